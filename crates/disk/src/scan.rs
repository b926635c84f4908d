//! Reads the frames of a segment in order, and distinguishes a torn tail from corruption.
//!
//! The distinction relies on one invariant: the writer starts a frame only after the previous one
//! is durable. Any frame that has a successor was therefore acknowledged, and only the last frame
//! can be torn. `docs/internals/log-format.md`, "Torn writes and corruption", gives the rules,
//! their order and their rationale.

use std::{mem, ops::Range, path::Path};

use crate::{
    DiskError, DiskFile, FRAME_ALIGN, Frame, SEGMENT_HEADER_BYTES, SegmentHeader,
    frame::{FRAME_VERSION, FrameHeader, HeaderAt, SECTOR, has_unwritten_sector, unmask},
};

/// The size of the read buffer. A frame that crosses its end is read again with the following data,
/// so the buffer is several times the size of a large group commit.
pub(crate) const WINDOW_BYTES: usize = 4 << 20;

/// The unit of the kernel's reads.
const PAGE: u64 = 4096;

/// The maximum sequence number gap that is plausible when searching for headers after a corrupt
/// region. No segment holds more frames, so a header with a larger gap is a checksum collision.
pub(crate) const SEQ_AHEAD_MAX: u64 = 1 << 32;

/// Reads the frames of one segment in order, and distinguishes a torn tail from corruption.
#[derive(Debug)]
pub struct Scan<'a> {
    file: &'a dyn DiskFile,
    path: &'a Path,
    salt: u32,
    len: u64,
    /// The offset of the next frame.
    offset: u64,
    /// The sequence number and checksum of the previous frame.
    seq: u64,
    crc: u32,
    /// The read error that caused the frame at `offset` to be treated as torn.
    unreadable: Option<DiskError>,
    window: Vec<u8>,
    /// The file offset of `window`.
    window_offset: u64,
}

/// The end of the intact frames in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    /// The offset where the next frame must be written.
    pub offset: u64,
    /// The sequence number of the last frame.
    pub seq: u64,
    /// The checksum of the last frame.
    pub crc: u32,
    /// The end offset of a torn frame, or `offset` if there is none. The bytes in between must be
    /// zeroed before the next write.
    pub remains_end: u64,
}

impl<'a> Scan<'a> {
    /// Creates a scan that starts at the first frame of the segment.
    #[must_use]
    pub fn new(file: &'a dyn DiskFile, path: &'a Path, header: &SegmentHeader) -> Self {
        Self {
            file,
            path,
            salt: header.salt,
            len: header.bytes,
            offset: SEGMENT_HEADER_BYTES,
            seq: header.prev_frame_seq,
            crc: header.prev_frame_crc,
            unreadable: None,
            window: Vec::new(),
            window_offset: 0,
        }
    }

    /// Returns the next intact frame, or `None` if there are no more. After `None`, call
    /// [`finish`](Self::finish) to check the rest of the segment for corruption.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Damaged`] if a fully written frame is corrupt, [`DiskError::Version`]
    /// if a frame has a newer format, and [`DiskError::Io`] if a read fails.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, DiskError> {
        let Some(header) = self.header()? else { return Ok(None) };
        let (offset, crc_before) = (self.offset, self.crc);
        if let Err(error) = self.read(offset, header.len) {
            if !self.is_unfinished(header.len) {
                return Err(error);
            }
            self.unreadable = Some(error);
            return Ok(None);
        }
        let frame = self.read(offset, header.len)?;
        if crc32c::crc32c_append(crc_before, &frame[8..]) != header.crc {
            if has_unwritten_sector(frame, offset) {
                return Ok(None);
            }
            return Err(self.damaged("record checksum mismatch"));
        }
        self.offset += header.len as u64;
        self.seq = header.spec.seq;
        self.crc = header.crc;
        let salt = self.salt;
        let frame = self.read(offset, header.len)?;
        let payload = &mut frame[FRAME_ALIGN..];
        unmask(salt, header.mask, payload);
        Ok(Some(Frame { offset, crc: header.crc, mask: header.mask, spec: header.spec, payload }))
    }

    /// Returns the header at the current offset, or `None` if it is unwritten or torn, or the
    /// segment ends. Fails if it cannot belong to the next frame.
    fn header(&mut self) -> Result<Option<FrameHeader>, DiskError> {
        if self.offset == self.len {
            return Ok(None);
        }
        let (offset, salt) = (self.offset, self.salt);
        let bytes = self.read(offset, FRAME_ALIGN)?;
        let bytes = bytes.first_chunk().expect("the read returned a full header");
        let header = match HeaderAt::read(bytes, salt) {
            HeaderAt::Unwritten | HeaderAt::Torn => return Ok(None),
            HeaderAt::Corrupt => {
                return Err(self.damaged("record header checksum mismatch"));
            }
            HeaderAt::Intact(header) => header,
        };
        if !header.is_supported() {
            return Err(DiskError::Version {
                path: self.path.to_owned(),
                found: header.version.into(),
                supported: FRAME_VERSION.into(),
            });
        }
        if header.spec.seq != self.seq + 1 {
            let (found, expected) = (header.spec.seq, self.seq + 1);
            return Err(self.damaged(format!("expected record {expected}, found record {found}")));
        }
        if self.len - offset < header.len as u64 {
            return Err(self.damaged("record extends past the end of the file"));
        }
        Ok(Some(header))
    }

    /// Checks the bytes after the last intact frame and returns the tail of the segment.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Damaged`] if a later frame exists, which proves that the invalid frame
    /// was acknowledged.
    ///
    /// # Panics
    ///
    /// Panics if intact frames remain. Call [`next_frame`](Self::next_frame) until it returns
    /// `None` first.
    pub fn finish(mut self) -> Result<Tail, DiskError> {
        assert!(
            self.header()?.is_none() || self.next_frame()?.is_none(),
            "finish called before the last frame was read"
        );
        let end = self.offset;
        let mut remains_end = end;
        let mut at = end;
        // Frames in the window have been unmasked in place, so read from the file again.
        let mut window = mem::take(&mut self.window);
        while at < self.len {
            let step = WINDOW_BYTES.min(usize::try_from(self.len - at).unwrap_or(WINDOW_BYTES));
            window.resize(step, 0);
            let unreadable = read_around(self.file, at, &mut window);
            if !is_zero(&window) {
                if let Some(found) = find_header(&window, self.salt, self.seq + 2, at == end) {
                    if let Some(error) = self.unreadable {
                        return Err(error);
                    }
                    let (position, seq) = (at + found.0 as u64, found.1);
                    return Err(self.damaged(format!(
                        "an acknowledged record is missing or corrupt, but later record {seq} \
                         exists at byte {position}"
                    )));
                }
                let used = window.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
                remains_end = at + used as u64;
            }
            // Include unreadable sectors, because rewriting a sector makes it readable again.
            remains_end = unreadable.last().map_or(remains_end, |last| last.end.max(remains_end));
            at += step as u64;
        }
        Ok(Tail { offset: end, seq: self.seq, crc: self.crc, remains_end })
    }

    /// Returns whether the partly unreadable frame at the current offset is a torn write.
    ///
    /// A sector that was being written during a power failure may be unreadable until it is
    /// rewritten. An unreadable range therefore counts as unwritten if it can contain only this
    /// frame. A range that extends past the frame's end is no such evidence: it may hide the next
    /// frame, which would prove that this one was acknowledged.
    fn is_unfinished(&self, len: usize) -> bool {
        let end = self.offset + len as u64;
        let next_sector = (end.next_multiple_of(SECTOR) + SECTOR).min(self.len);
        let mut frame = vec![0; usize::try_from(next_sector - self.offset).unwrap_or(len)];
        for bad in read_around(self.file, self.offset, &mut frame) {
            if end < bad.end && bad.start < end {
                let start = usize::try_from(bad.start.saturating_sub(self.offset)).unwrap_or(len);
                frame[start..len].fill(0xFF);
            }
        }
        has_unwritten_sector(&frame[..len], self.offset)
    }

    /// Returns `len` bytes at `offset`, refilling the window if necessary.
    fn read(&mut self, offset: u64, len: usize) -> Result<&mut [u8], DiskError> {
        let window_end = self.window_offset + self.window.len() as u64;
        if offset < self.window_offset || window_end < offset + len as u64 {
            let rest = usize::try_from(self.len - offset).unwrap_or(usize::MAX);
            self.window.resize(len.max(WINDOW_BYTES).min(rest), 0);
            self.window_offset = offset;
            if self.file.read_at(offset, &mut self.window).is_err() {
                // The unreadable sector may lie beyond the requested range.
                self.window.resize(len, 0);
                self.file
                    .read_at(offset, &mut self.window)
                    .map_err(DiskError::io("read", self.path))?;
            }
        }
        let start =
            usize::try_from(offset - self.window_offset).expect("the offset is inside the window");
        Ok(&mut self.window[start..start + len])
    }

    fn damaged(&self, what: impl Into<String>) -> DiskError {
        DiskError::damaged(self.path, self.offset, what)
    }
}

/// Returns the position and sequence number of the first header with a plausible sequence number of
/// at least `first_seq`. `bytes` must start at a multiple of [`FRAME_ALIGN`].
fn find_header(bytes: &[u8], salt: u32, first_seq: u64, skip_first: bool) -> Option<(usize, u64)> {
    let plausible = first_seq..first_seq.saturating_add(SEQ_AHEAD_MAX);
    let (chunks, _) = bytes.as_chunks::<FRAME_ALIGN>();
    chunks
        .iter()
        .enumerate()
        .skip(usize::from(skip_first))
        .filter_map(|(at, chunk)| Some((at * FRAME_ALIGN, chunk.first_chunk()?)))
        .filter_map(|(at, chunk)| Some((at, FrameHeader::decode(chunk, salt)?)))
        .map(|(at, header)| (at, header.spec.seq))
        .find(|(_, seq)| plausible.contains(seq))
}

/// Compares whole blocks, because `memcmp` is also fast in debug builds.
fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Reads into `buf` from `offset`, substituting zeros for unreadable sectors. Returns the
/// unreadable byte ranges, as whole sectors clipped to the range of `buf`.
#[doc(alias = "bad_sectors")]
pub fn read_around(file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> Vec<Range<u64>> {
    let mut unreadable = Vec::new();
    // A failing read can take seconds, so only the bad pages are read sector by sector.
    read_pieces(file, offset, buf, &[WINDOW_BYTES as u64, PAGE, SECTOR], &mut unreadable);
    unreadable
}

/// Reads pieces that are aligned to the first of `sizes`, and retries each failed piece with the
/// next size.
fn read_pieces(
    file: &dyn DiskFile,
    offset: u64,
    mut buf: &mut [u8],
    sizes: &[u64],
    unreadable: &mut Vec<Range<u64>>,
) {
    let Some((size, smaller)) = sizes.split_first() else {
        let end = offset + buf.len() as u64;
        buf.fill(0);
        match unreadable.last_mut() {
            Some(last) if last.end == offset => last.end = end,
            _ => unreadable.push(offset..end),
        }
        return;
    };
    let mut at = offset;
    while !buf.is_empty() {
        let len = usize::try_from(size - at % size).map_or(buf.len(), |len| len.min(buf.len()));
        let (piece, rest) = buf.split_at_mut(len);
        if file.read_at(at, piece).is_err() {
            read_pieces(file, at, piece, smaller, unreadable);
        }
        at += len as u64;
        buf = rest;
    }
}
