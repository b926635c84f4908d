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
mod cursor;
pub(crate) mod empty;
mod frame_writer;
mod indexer;
pub(crate) mod latest;
pub(crate) mod live_keys;
pub(crate) mod loader;
mod marker;
pub(crate) mod restore;
mod view;

use std::{
    fmt, io,
    sync::{Arc, OnceLock, Weak},
};

use crate::{
    error::Fatal,
    storage::{
        frame::Position,
        history::{History, Part},
        segment::{SEGMENT_HEADER_BYTES, pieces::ScanPosition},
    },
    store::{Shared, Store},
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
    /// A snapshot must not keep the index of a replaced state in memory.
    store: Weak<Shared>,
    /// The memory of the index, and the encoded size of the leases and metadata.
    index_bytes: u64,
    table_bytes: u64,
    /// The end section, once it has been written.
    end: Arc<OnceLock<Vec<u8>>>,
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
        Ok(StoreSnapshot {
            history: History::of(&mut state),
            store: Arc::downgrade(&shared),
            index_bytes: state.index.memory_bytes() as u64,
            table_bytes: state.tables.listing_bytes(),
            end: Arc::default(),
        })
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

    /// Returns the encoded size of the leases and the metadata. A [scan](Self::live_keys) copies them.
    #[must_use]
    pub fn table_bytes(&self) -> u64 {
        self.table_bytes
    }

    /// Writes the snapshot to `out` in blocks of about 1 MiB. This call blocks, but the store can
    /// be used concurrently.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`, or an error if a frame fails checksum verification.
    pub fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let mut writer = Writer { out, crc: 0, waiting: Vec::new(), frames: 0 };
        let parts = &self.history.parts;
        writer.put(&encode_header(&self.history.position, parts.len())?)?;
        for part in parts {
            writer.put_part(part)?;
        }
        let Writer { out, crc, frames, .. } = writer;
        out.write_all(self.end.get_or_init(|| encode_end(frames, crc)))
    }
}

/// A buffered writer that maintains a running checksum.
struct Writer<'a> {
    out: &'a mut dyn io::Write,
    crc: u32,
    waiting: Vec<u8>,
    frames: u64,
}

impl Writer<'_> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.out.write_all(bytes)
    }

    fn put_part(&mut self, part: &Part) -> io::Result<()> {
        self.put(&section_header(part))?;
        if let Some((segment, end)) = &part.file {
            let mut pieces = segment.pieces(ScanPosition::at(SEGMENT_HEADER_BYTES as u64), *end);
            while let Some(piece) = pieces.next_intact().map_err(io::Error::other)? {
                self.frames += u64::from(piece.is_first());
                self.buffer(piece.bytes)?;
            }
        }
        for chunk in &part.chunks {
            let mut start = 0;
            while start < chunk.bytes.len() {
                start += cursor::frame_in(chunk, start).0.frame_len();
                self.frames += 1;
            }
            self.buffer(&chunk.bytes)?;
        }
        self.put_waiting()
    }

    fn buffer(&mut self, bytes: &[u8]) -> io::Result<()> {
        for block in bytes.chunks(WRITE_BYTES) {
            self.waiting.extend_from_slice(block);
            if WRITE_BYTES <= self.waiting.len() {
                self.put_waiting()?;
            }
        }
        Ok(())
    }

    fn put_waiting(&mut self) -> io::Result<()> {
        let waiting = std::mem::take(&mut self.waiting);
        self.put(&waiting)?;
        self.waiting = waiting;
        self.waiting.clear();
        Ok(())
    }
}

/// Encodes what precedes the frames of a segment.
fn section_header(part: &Part) -> Vec<u8> {
    [&[SEGMENT][..], &part.header.encode(), &part.len().to_le_bytes()].concat()
}

/// Encodes the end section. `crc` is the checksum of all earlier bytes.
fn encode_end(frames: u64, crc: u32) -> Vec<u8> {
    let mut end = [&[END][..], &frames.to_le_bytes()].concat();
    end.extend_from_slice(&crc32c::crc32c_append(crc, &end).to_le_bytes());
    end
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
