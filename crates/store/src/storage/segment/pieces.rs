//! Scans a segment in pieces, so that memory does not depend on the size of its frames.
//!
//! A small frame is one piece. A large frame is read twice. The first pass verifies its checksum and
//! keeps the running checksum after each block. The second pass compares each block with those, and
//! cuts the bytes between records or trailer entries. No unverified byte is ever returned.

use std::sync::Arc;

use super::{Scan, Segment, UNREADABLE};
use crate::{
    error::Fatal,
    storage::{
        frame::{FRAME_HEADER_BYTES, FrameHeader, UNCOVERED_BYTES},
        location::Location,
        record::{Event, Records, whole_records},
        tables::whole_entries_len,
    },
};

/// A frame up to this size is read once, as one piece.
const WHOLE_BYTES_MAX: usize = 4 << 20;

/// The read size within a larger frame.
const BLOCK_BYTES: usize = 256 << 10;

/// A verified part of a frame. The pieces of a frame, concatenated, are its bytes.
#[derive(Clone, Debug)]
pub(crate) struct Piece<'w> {
    /// The header and the file offset of the frame.
    pub(crate) header: FrameHeader,
    pub(crate) frame_offset: u64,
    /// The file offset of `bytes`.
    pub(crate) offset: u64,
    pub(crate) bytes: &'w [u8],
    /// The whole entries of the trailer that are in this piece.
    pub(crate) trailer: &'w [u8],
    count: u32,
}

impl<'w> Piece<'w> {
    /// A complete frame that is already verified.
    pub(crate) fn whole(offset: u64, header: FrameHeader, frame: &'w [u8]) -> Self {
        let trailer = header.trailer(frame);
        Self { header, frame_offset: offset, offset, bytes: frame, trailer, count: header.count }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.offset == self.frame_offset
    }

    pub(crate) fn is_last(&self) -> bool {
        self.end() == self.frame_offset + u64::from(self.header.len)
    }

    /// The file offset after this piece.
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    pub(crate) fn records(&self) -> Records<'w> {
        Records::new(&self.bytes[self.header_len()..], self.count)
    }

    /// The file offset of the first of the [records](Self::records).
    pub(crate) fn records_offset(&self) -> u64 {
        self.offset + self.header_len() as u64
    }

    /// Returns each event with its record and its location in `segment`, which has this number.
    pub(crate) fn located<'a>(
        &self,
        segment: &'a Segment,
        number: u32,
    ) -> impl Iterator<Item = Result<(Event<'w>, &'w [u8], Location), Fatal>> + use<'a, 'w> {
        let mut offset = self.records_offset();
        self.records().map(move |item| {
            let (event, record) = item.map_err(|what| segment.damaged(offset, what))?;
            let location = Location::of(number, offset, &event)
                .ok_or_else(|| segment.damaged(offset, "record offset is out of range"))?;
            offset += record.len() as u64;
            Ok((event, record, location))
        })
    }

    fn header_len(&self) -> usize {
        if self.is_first() { FRAME_HEADER_BYTES } else { 0 }
    }
}

/// A position between two pieces. A scan that resumes inside a frame does not verify all of it again.
#[derive(Clone, Debug)]
pub(crate) struct ScanPosition {
    /// The offset of the frame that contains the next piece.
    frame_offset: u64,
    large: Option<LargeFrame>,
}

impl ScanPosition {
    /// The start of the frame at `offset`.
    pub(crate) fn at(offset: u64) -> Self {
        Self { frame_offset: offset, large: None }
    }

    /// The file offset of the next piece.
    pub(crate) fn offset(&self) -> u64 {
        self.frame_offset + self.large.as_ref().map_or(0, |large| large.returned as u64)
    }
}

/// A verified frame that is being returned in pieces.
#[derive(Clone, Debug)]
struct LargeFrame {
    header: FrameHeader,
    /// The running checksum before each block, and after the last.
    checksums: Arc<[u32]>,
    /// The length of the earlier pieces.
    returned: usize,
    records_left: u32,
}

/// The result of one step of a scan.
#[derive(Debug)]
pub(crate) enum PieceStep<'w> {
    Piece(Piece<'w>),
    End,
    /// Bytes that are not an intact frame, with their offset and the reason.
    Broken(u64, &'static str),
}

/// Iterates over the pieces of a segment's frames.
#[derive(Debug)]
pub(crate) struct Pieces<'a> {
    scan: Scan<'a>,
    large: Option<LargeFrame>,
    /// Verified bytes of the large frame, up to the end of a block, and their offset in the frame.
    blocks: Vec<u8>,
    blocks_start: usize,
}

impl Segment {
    /// Scans the frames from `from`, which must be a position in this segment, to the offset `end`.
    pub(crate) fn pieces(&self, from: ScanPosition, end: u64) -> Pieces<'_> {
        let ScanPosition { frame_offset, large } = from;
        let returned = large.as_ref().map_or(0, |large| large.returned);
        let blocks_start = returned - returned % BLOCK_BYTES;
        Pieces { scan: self.scan(frame_offset, end), large, blocks: Vec::new(), blocks_start }
    }
}

impl Pieces<'_> {
    /// Sets the size of the read buffer for small frames.
    pub(crate) fn with_window(self, window_bytes: usize) -> Self {
        Self { scan: self.scan.with_window(window_bytes), ..self }
    }

    /// The position before the next piece.
    pub(crate) fn position(&self) -> ScanPosition {
        ScanPosition { frame_offset: self.scan.offset, large: self.large.clone() }
    }

    /// Reads the next piece, treating a broken frame as corruption.
    pub(crate) fn next_intact(&mut self) -> Result<Option<Piece<'_>>, Fatal> {
        let segment = self.scan.segment;
        match self.step()? {
            PieceStep::Piece(piece) => Ok(Some(piece)),
            PieceStep::End => Ok(None),
            PieceStep::Broken(offset, what) => Err(segment.damaged(offset, what)),
        }
    }

    /// Verifies the next frame without reading it a second time, and returns its header. The scan
    /// must be between frames.
    pub(crate) fn skip_frame(&mut self) -> Result<Option<FrameHeader>, Fatal> {
        if self.scan.is_at_end() {
            return Ok(None);
        }
        let offset = self.scan.offset;
        let header =
            self.verify_frame()?.map_err(|what| self.scan.segment.damaged(offset, what))?;
        self.large = None;
        self.scan.offset += u64::from(header.len);
        Ok(Some(header))
    }

    /// Reads the next piece. No piece of a broken frame is returned.
    ///
    /// # Errors
    ///
    /// Fails if the frame has an unsupported version, or changes after it was verified.
    pub(crate) fn step(&mut self) -> Result<PieceStep<'_>, Fatal> {
        let offset = self.scan.offset;
        if self.large.is_none() {
            if self.scan.is_at_end() {
                return Ok(PieceStep::End);
            }
            match self.verify_frame()? {
                Err(what) => return Ok(PieceStep::Broken(offset, what)),
                Ok(_) if self.large.is_some() => {}
                Ok(header) => {
                    self.scan.offset += u64::from(header.len);
                    let frame = self.scan.read(offset, header.frame_len())?;
                    return Ok(PieceStep::Piece(Piece::whole(offset, header, frame)));
                }
            }
        }
        self.next_of_large().map(PieceStep::Piece)
    }

    /// Verifies the next frame, and prepares to return it in pieces if it is large. The inner error
    /// is the reason why it is broken.
    fn verify_frame(&mut self) -> Result<Result<FrameHeader, &'static str>, Fatal> {
        let header = match self.scan.header()? {
            Ok(header) => header,
            Err(what) => return Ok(Err(what)),
        };
        if header.frame_len() <= WHOLE_BYTES_MAX {
            return Ok(self.scan.verify(&header).map(|()| header));
        }
        let mut checksum = self.scan.segment.header.salt;
        let mut checksums = vec![checksum];
        for start in (0..header.frame_len()).step_by(BLOCK_BYTES) {
            self.blocks.clear();
            let Ok(next) = self.read_block(&header, start, checksum) else {
                return Ok(Err(UNREADABLE));
            };
            checksum = next;
            checksums.push(checksum);
        }
        if checksum != header.checksum() {
            return Ok(Err("frame checksum mismatch"));
        }
        self.blocks.clear();
        self.blocks_start = 0;
        let checksums = checksums.into();
        self.large =
            Some(LargeFrame { header, checksums, returned: 0, records_left: header.count });
        Ok(Ok(header))
    }

    /// Appends the block that begins `start` bytes into the frame, and continues `checksum` over it.
    fn read_block(
        &mut self,
        header: &FrameHeader,
        start: usize,
        checksum: u32,
    ) -> Result<u32, Fatal> {
        let segment = self.scan.segment;
        let offset = self.scan.offset + start as u64;
        let before = self.blocks.len();
        self.blocks.resize(before + BLOCK_BYTES.min(header.frame_len() - start), 0);
        let block = &mut self.blocks[before..];
        segment.file.read_at(offset, block).map_err(|error| segment.unreadable(offset, &error))?;
        Ok(crc32c::crc32c_append(checksum, &block[UNCOVERED_BYTES.saturating_sub(start)..]))
    }

    /// Reads blocks until they contain a whole record or entry, and returns all whole ones.
    fn next_of_large(&mut self) -> Result<Piece<'_>, Fatal> {
        let mut large = self.large.take().expect("a large frame was verified");
        let header = large.header;
        let frame_offset = self.scan.offset;
        let consumed = (large.returned - self.blocks_start).min(self.blocks.len());
        self.blocks.drain(..consumed);
        self.blocks_start += consumed;
        // Not zero only after resuming inside a block.
        let skipped = large.returned - self.blocks_start;
        let (len, count) = loop {
            let start = self.blocks_start + self.blocks.len();
            let block = start / BLOCK_BYTES;
            if self.read_block(&header, start, large.checksums[block])?
                != large.checksums[block + 1]
            {
                return Err(self.scan.segment.damaged(frame_offset, "frame checksum mismatch"));
            }
            let (len, count) = large.cut(&self.blocks[skipped..]);
            if 0 < len {
                break (len, count);
            }
        };
        let bytes = &self.blocks[skipped..skipped + len];
        let trailer = bytes.get(large.bytes_before_trailer()..).unwrap_or_default();
        let offset = frame_offset + large.returned as u64;
        large.returned += len;
        large.records_left -= count;
        if large.returned < header.frame_len() {
            self.large = Some(large);
        } else {
            self.scan.offset += u64::from(header.len);
        }
        Ok(Piece { header, frame_offset, offset, bytes, trailer, count })
    }
}

impl LargeFrame {
    /// Returns the length and the record count of the longest piece that `bytes` begins with.
    fn cut(&self, bytes: &[u8]) -> (usize, u32) {
        if self.returned + bytes.len() == self.header.frame_len() {
            return (bytes.len(), self.records_left);
        }
        let start = if self.returned == 0 { FRAME_HEADER_BYTES } else { 0 };
        let (len, count) = whole_records(&bytes[start..], self.records_left);
        let before_trailer = self.bytes_before_trailer();
        match bytes.get(before_trailer..) {
            Some(trailer) if count == self.records_left => {
                (before_trailer + whole_entries_len(trailer), count)
            }
            _ => (start + len, count),
        }
    }

    /// The distance from the next piece to the trailer.
    fn bytes_before_trailer(&self) -> usize {
        self.header.trailer_start().saturating_sub(self.returned)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_disk::MemoryDisk;

    use super::*;
    use crate::storage::{
        frame::{FrameKind, Position},
        record::{Event, Revision, Version},
        segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
        tables::{Tables, parse},
    };

    const START: u64 = SEGMENT_HEADER_BYTES as u64;
    const RECORDS: u32 = 4_000;
    const ENTRIES: usize = 700;

    /// A segment with a small frame, a large one and another small one, and their bytes.
    fn segment() -> (Segment, Vec<u8>) {
        let mut bytes = Vec::new();
        for (seq, count, entries) in [(1, 2, 0), (2, RECORDS, ENTRIES), (3, 1, 0)] {
            let start = bytes.len();
            bytes.resize(start + FRAME_HEADER_BYTES, 0);
            for sub in 0..count {
                let at = Revision { main: 1, sub };
                let version = Version { at, create_revision: 1, version: 1, lease: 0 };
                let len = if sub == 100 { 3 * BLOCK_BYTES } else { 1001 };
                Event::plain(version, b"key", &vec![7; len]).encode(&mut bytes);
            }
            let mut tables = Tables::default();
            for entry in 0..entries {
                tables.set_metadata(&entry.to_string().into(), Some(&[1; 1001]));
            }
            let content = (count, &tables.take_entries(false)[..]);
            let what = (FrameKind::Batch, seq, 0);
            FrameHeader::seal_with(&mut bytes, start, 5, what, &Position::default(), content);
        }
        let header = SegmentHeader {
            salt: 5,
            epoch: 1,
            seq: 1,
            last_seq: 1,
            generation: 0,
            prev_frame_seq: 0,
        };
        let segment = Segment::create(&MemoryDisk::volatile(), "/segment".into(), header).unwrap();
        segment.file.write_at(START, &bytes).unwrap();
        (segment, bytes)
    }

    #[test]
    fn pieces_are_small_and_add_up_to_the_frames() {
        let (segment, bytes) = segment();
        let end = START + bytes.len() as u64;
        for resumes in [false, true] {
            let mut pieces = segment.pieces(ScanPosition::at(START), end);
            let mut read = Vec::new();
            let mut counts = [0; 4];
            while let Some(piece) = pieces.next_intact().unwrap() {
                assert_eq!(piece.offset, START + read.len() as u64);
                assert!(piece.bytes.len() <= 4 * BLOCK_BYTES);
                read.extend_from_slice(piece.bytes);
                counts[0] += piece.records().map(Result::unwrap).count();
                counts[1] += parse(piece.trailer).map(Result::unwrap).count();
                counts[2] += usize::from(piece.is_first());
                counts[3] += usize::from(piece.is_last());
                if resumes {
                    pieces = segment.pieces(pieces.position(), end);
                }
            }
            assert!(read == bytes);
            assert_eq!(counts, [RECORDS as usize + 3, ENTRIES, 3, 3]);
        }
    }

    #[test]
    fn no_corrupt_byte_of_a_large_frame_is_returned() {
        let (segment, bytes) = segment();
        let end = START + bytes.len() as u64;
        let mut pieces = segment.pieces(ScanPosition::at(START), end);
        pieces.skip_frame().unwrap();
        let before = pieces.position();
        pieces.next_intact().unwrap();
        let corrupt = end - 10_000;
        segment.file.write_at(corrupt, b"rot").unwrap();

        let mut again = segment.pieces(before.clone(), end);
        assert!(matches!(again.step(), Ok(PieceStep::Broken(at, _)) if at == before.offset()));
        // This scan verified the frame before it changed.
        while let Ok(piece) = pieces.next_intact() {
            assert!(piece.unwrap().end() <= corrupt);
        }
    }
}
