//! Snapshots: the whole state as a byte stream. A snapshot is taken instantly, and written out
//! concurrently with further writes.
//!
//! ```text
//!   0        8         12      20     28         36                 44         48
//!   │ magic  │ version │ index │ term │ revision │ compact revision │ segments │ crc   │   header
//!   │ 1 u8   │ header of the segment, 64 bytes │ length u64 │ frames …               │   segments
//!   │ 0 u8   │ frames u64 │ crc u32                                                 │   end
//! ```
//!
//! Integers are little-endian. Segments are copied frame by frame in their on-disk format (see
//! `segment` and `frame`), so nothing is re-encoded. The header's CRC covers the header, and the
//! final CRC covers all preceding bytes.
//!
//! Events that compaction has not removed yet are included. The reader identifies them from the
//! compact revision.

pub(crate) mod changes;
pub(crate) mod export;
mod indexer;
pub(crate) mod latest;
pub(crate) mod live_keys;
pub(crate) mod loader;
pub(crate) mod restore;

use std::{fmt, io};

use crate::{
    error::Fatal,
    storage::{
        frame::Position,
        history::{History, Part},
    },
    store::Store,
};

pub(crate) const MAGIC: [u8; 8] = *b"ktkstore";
pub(crate) const VERSION: u32 = 2;
pub(crate) const HEADER_BYTES: usize = 52;
pub(crate) const END: u8 = 0;
pub(crate) const SEGMENT: u8 = 1;

/// The amount of frame data that is buffered before each write.
const WRITE_BYTES: usize = 1 << 20;

/// An immutable point-in-time view of a [`Store`].
///
/// It keeps its segment files open, so their disk space is not reclaimed until it is dropped.
#[derive(Clone)]
pub struct StoreSnapshot {
    pub(crate) history: History,
}

impl fmt::Debug for StoreSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSnapshot")
            .field("position", &self.history.position)
            .finish_non_exhaustive()
    }
}

impl Store {
    /// Takes a snapshot of the state after the last applied command. This is cheap, because no data
    /// is copied or written.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the store has failed.
    pub fn snapshot(&self) -> Result<StoreSnapshot, Fatal> {
        let shared = self.shared();
        let mut state = shared.write_state()?;
        Ok(StoreSnapshot { history: History::of(&mut state) })
    }
}

impl StoreSnapshot {
    /// Returns the log index and term of the last command in the snapshot.
    #[must_use]
    pub fn applied(&self) -> (u64, u64) {
        (self.history.position.applied_index, self.history.position.applied_term)
    }

    /// Returns the revision of the snapshot.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.history.position.revision
    }

    /// Returns the oldest readable revision, or -1 if the store was never compacted.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.history.position.compact_revision
    }

    /// Writes the snapshot to `out` in blocks of about 1 MiB. This call blocks, but the store can
    /// be used concurrently.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`, or an error if a frame fails checksum verification.
    pub fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let mut writer = Writer { out, crc: 0, waiting: Vec::new(), frames: 0, failure: None };
        let parts = &self.history.parts;
        writer.put(&encode_header(&self.history.position, parts.len())?)?;
        for part in parts {
            writer.put_part(part)?;
        }
        writer.finish()
    }
}

/// A buffered writer that maintains a running checksum.
struct Writer<'a> {
    out: &'a mut dyn io::Write,
    crc: u32,
    waiting: Vec<u8>,
    frames: u64,
    /// The error from `out`. It is saved here because a frame callback can only return a store
    /// error.
    failure: Option<io::Error>,
}

impl Writer<'_> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.out.write_all(bytes)
    }

    fn put_part(&mut self, part: &Part) -> io::Result<()> {
        self.put(&[SEGMENT])?;
        self.put(&part.header.encode())?;
        self.put(&part.len().to_le_bytes())?;
        let walked = part.frames(&mut |_, frame| {
            self.frames += 1;
            for piece in frame.chunks(WRITE_BYTES) {
                self.waiting.extend_from_slice(piece);
                if WRITE_BYTES <= self.waiting.len() {
                    self.put_waiting().map_err(|error| self.keep(error))?;
                }
            }
            Ok(())
        });
        match (walked, self.failure.take()) {
            (Ok(()), _) => self.put_waiting(),
            (Err(_), Some(failure)) => Err(failure),
            (Err(fatal), None) => Err(io::Error::other(fatal)),
        }
    }

    fn put_waiting(&mut self) -> io::Result<()> {
        let waiting = std::mem::take(&mut self.waiting);
        self.put(&waiting)?;
        self.waiting = waiting;
        self.waiting.clear();
        Ok(())
    }

    fn keep(&mut self, error: io::Error) -> Fatal {
        self.failure = Some(error);
        Fatal::io("write a snapshot of", io::Error::other("the snapshot writer failed"))
    }

    fn finish(mut self) -> io::Result<()> {
        self.put(&[END])?;
        let frames = self.frames;
        self.put(&frames.to_le_bytes())?;
        let crc = self.crc;
        self.out.write_all(&crc.to_le_bytes())
    }
}

pub(crate) fn encode_header(position: &Position, segments: usize) -> io::Result<Vec<u8>> {
    let segments = u32::try_from(segments).map_err(io::Error::other)?;
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(&MAGIC);
    header.extend_from_slice(&VERSION.to_le_bytes());
    header.extend_from_slice(&position.applied_index.to_le_bytes());
    header.extend_from_slice(&position.applied_term.to_le_bytes());
    header.extend_from_slice(&position.revision.to_le_bytes());
    header.extend_from_slice(&position.compact_revision.to_le_bytes());
    header.extend_from_slice(&segments.to_le_bytes());
    header.extend_from_slice(&crc32c::crc32c(&header).to_le_bytes());
    Ok(header)
}
