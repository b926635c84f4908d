//! Segments. A segment is a file of frames that is append-only until it is sealed. After that, it
//! can only be replaced by a compacted copy under another name.
//!
//! ```text
//!   0        8         12     16      24    32         40    44     48               56     60
//!   │ magic  │ version │ salt │ epoch │ seq │ last seq │ gen │ zero │ prev frame seq │ zero │ crc │
//!   64
//!   │ frame │ frame │ …
//! ```
//!
//! `seq` is the segment's sequence number, starting at 1. A segment that compaction has rewritten
//! replaces the segments from `seq` to `last seq`, and has a higher `gen` than they do.
//! `prev frame seq` is the number of the last frame before the segment, which lets recovery detect
//! a missing segment.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{ByteReader, Disk, DiskFile};
use parking_lot::Mutex;

use crate::{
    error::{Fatal, OpenError},
    storage::{
        frame::{FRAME_HEADER_BYTES, FRAME_VERSION, FrameHeader, HeaderAt},
        location::Location,
        record::{Event, decode},
    },
};

pub(crate) mod pieces;

/// The size of the segment header, which is also the offset of the first frame.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;

const MAGIC: [u8; 8] = *b"KTKEVNT1";
const VERSION: u32 = 1;

/// The size of the read buffer for scans.
const WINDOW_BYTES: usize = 1 << 20;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The seed of the segment's frame checksums.
    pub(crate) salt: u32,
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
    /// The last of the segments that this one replaces.
    pub(crate) last_seq: u64,
    pub(crate) generation: u32,
    pub(crate) prev_frame_seq: u64,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        let fields: [&[u8]; 10] = [
            &MAGIC,
            &VERSION.to_le_bytes(),
            &self.salt.to_le_bytes(),
            &self.epoch.to_le_bytes(),
            &self.seq.to_le_bytes(),
            &self.last_seq.to_le_bytes(),
            &self.generation.to_le_bytes(),
            &[0; 4],
            &self.prev_frame_seq.to_le_bytes(),
            &[0; 4],
        ];
        let mut at = 0;
        for field in fields {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        }
        let crc = crc32c::crc32c(&bytes[..at]);
        bytes[at..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header. The error is the version if that is unsupported, or `None` for corruption.
    pub(crate) fn decode(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Result<Self, Option<u32>> {
        let (covered, crc) = bytes.split_at(SEGMENT_HEADER_BYTES - 4);
        if crc != crc32c::crc32c(covered).to_le_bytes() {
            return Err(None);
        }
        let mut reader = ByteReader::new(covered);
        let mut parse = || {
            let (magic, version) = (reader.array::<8>()?, reader.u32()?);
            let (salt, epoch, seq, last_seq) =
                (reader.u32()?, reader.u64()?, reader.u64()?, reader.u64()?);
            let (generation, _, prev_frame_seq) = (reader.u32()?, reader.u32()?, reader.u64()?);
            let header = Self { salt, epoch, seq, last_seq, generation, prev_frame_seq };
            Some((magic, version, header))
        };
        let (magic, version, header) = parse().ok_or(None)?;
        if magic != MAGIC || header.last_seq < header.seq {
            return Err(None);
        }
        if version != VERSION { Err(Some(version)) } else { Ok(header) }
    }
}

/// A segment file.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    pub(crate) marks: Marks,
}

/// The minimum distance between marks.
const MARK_BYTES: u64 = 64 << 10;

/// A sparse index of frame end offsets and the revision after each. Readers populate it, so that
/// later scans from a revision need not start at the beginning of the segment.
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<Vec<(i64, u64)>>);

impl Marks {
    pub(crate) fn note(&self, revision: i64, end: u64) {
        let mut marks = self.0.lock();
        if marks.last().is_none_or(|&(_, last)| last + MARK_BYTES <= end) {
            marks.push((revision, end));
        }
    }

    /// Returns the offset from which to scan for all frames that end at `revision` or later.
    pub(crate) fn before(&self, revision: i64) -> Option<u64> {
        let marks = self.0.lock();
        let count = marks.partition_point(|&(after, _)| after < revision);
        Some(marks.get(count.checked_sub(1)?)?.1)
    }

    /// The revision after the first frame.
    pub(crate) fn first_revision(&self) -> Option<i64> {
        self.0.lock().first().map(|&(revision, _)| revision)
    }
}

impl Segment {
    /// Creates the file and writes its header, without syncing.
    pub(crate) fn create(
        disk: &dyn Disk,
        path: PathBuf,
        header: SegmentHeader,
    ) -> io::Result<Self> {
        // An earlier attempt may have left a partial file when the disk was full.
        match disk.remove(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        let file = disk.create(&path)?;
        file.write_at(0, &header.encode())?;
        Ok(Self { file, path, header, marks: Marks::default() })
    }

    /// Opens a segment file. Returns `Ok(None)` if it has no intact header.
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, OpenError> {
        let unreadable = |error| OpenError::unreadable(path, 0, &error);
        let io = |error| OpenError::Io { path: path.to_owned(), source: Arc::new(error) };
        let file = disk.open(path).map_err(io)?;
        if file.len().map_err(io)? < SEGMENT_HEADER_BYTES as u64 {
            return Ok(None);
        }
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        file.read_at(0, &mut bytes).map_err(unreadable)?;
        match SegmentHeader::decode(&bytes) {
            Ok(header) => {
                Ok(Some(Self { file, path: path.to_owned(), header, marks: Marks::default() }))
            }
            Err(None) => Ok(None),
            Err(Some(found)) => {
                Err(OpenError::Version { path: path.to_owned(), found, known: VERSION })
            }
        }
    }

    /// Reads and verifies one record into `buf`.
    pub(crate) fn read<'b>(
        &self,
        location: Location,
        buf: &'b mut Vec<u8>,
    ) -> Result<Event<'b>, Fatal> {
        buf.resize(location.record_len(), 0);
        let offset = u64::from(location.offset);
        self.file.read_at(offset, buf).map_err(|error| self.unreadable(offset, &error))?;
        decode(buf).map_err(|what| self.damaged(offset, what))
    }

    /// Creates a corruption error.
    pub(crate) fn damaged(&self, offset: u64, what: impl Into<String>) -> Fatal {
        Fatal::Corrupt { file: self.path.clone(), offset, what: what.into() }
    }

    /// Creates the error for unreadable data, which counts as corruption.
    pub(crate) fn unreadable(&self, offset: u64, error: &io::Error) -> Fatal {
        self.damaged(offset, format!("read failed: {error}"))
    }

    /// Scans the frames from `offset` to `end`.
    fn scan(&self, offset: u64, end: u64) -> Scan<'_> {
        Scan {
            segment: self,
            offset,
            end,
            window: Vec::new(),
            window_offset: 0,
            window_bytes: WINDOW_BYTES,
        }
    }
}

/// Reads and verifies the frames of a segment through a window, for [`pieces`].
#[derive(Debug)]
struct Scan<'a> {
    segment: &'a Segment,
    /// The offset of the next frame.
    offset: u64,
    end: u64,
    window: Vec<u8>,
    window_offset: u64,
    window_bytes: usize,
}

/// An unreadable frame is treated like any other broken frame. At the end of a segment it may be a
/// torn write, because some drives cannot read a sector after a power failure until it is
/// rewritten.
pub(crate) const UNREADABLE: &str = "read failed";

impl Scan<'_> {
    /// Sets the size of the read buffer.
    fn with_window(self, window_bytes: usize) -> Self {
        Self { window_bytes, ..self }
    }

    fn is_at_end(&self) -> bool {
        self.end <= self.offset
    }

    /// Reads the header of the next frame. The inner error is the reason why the frame is broken.
    fn header(&mut self) -> Result<Result<FrameHeader, &'static str>, Fatal> {
        let offset = self.offset;
        let left = self.end - offset;
        if left < FRAME_HEADER_BYTES as u64 {
            return Ok(Err("frame is truncated"));
        }
        let salt = self.segment.header.salt;
        let Ok(header) = self.read(offset, FRAME_HEADER_BYTES) else { return Ok(Err(UNREADABLE)) };
        match FrameHeader::read(header, salt) {
            HeaderAt::Intact(header) if left < u64::from(header.len) => {
                Ok(Err("frame is truncated"))
            }
            HeaderAt::Intact(header) => Ok(Ok(header)),
            HeaderAt::Broken => Ok(Err("frame checksum mismatch")),
            HeaderAt::Version(found) => {
                let what = format!("unsupported frame version {found}; expected {FRAME_VERSION}");
                Err(self.segment.damaged(offset, what))
            }
        }
    }

    /// Reads all of the next frame into the window, and verifies it.
    fn verify(&mut self, header: &FrameHeader) -> Result<(), &'static str> {
        let salt = self.segment.header.salt;
        let frame = self.read(self.offset, header.frame_len()).map_err(|_| UNREADABLE)?;
        if header.covers(frame, salt) { Ok(()) } else { Err("frame checksum mismatch") }
    }

    fn read(&mut self, offset: u64, len: usize) -> Result<&[u8], Fatal> {
        let window_end = self.window_offset + self.window.len() as u64;
        if offset < self.window_offset || window_end < offset + len as u64 {
            let rest = usize::try_from(self.end - offset).unwrap_or(usize::MAX);
            self.window.resize(len.max(self.window_bytes).min(rest), 0);
            self.window_offset = offset;
            if let Err(error) = self.segment.file.read_at(offset, &mut self.window) {
                // The unreadable part may be in the read-ahead, so retry with only the requested
                // bytes.
                self.window.resize(len, 0);
                let again = self.segment.file.read_at(offset, &mut self.window);
                again.map_err(|_| self.segment.unreadable(offset, &error))?;
            }
        }
        let start =
            usize::try_from(offset - self.window_offset).expect("the offset is inside the window");
        Ok(&self.window[start..start + len])
    }
}
