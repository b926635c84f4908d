//! Exports keys from a snapshot for a backup, and builds snapshots from backups.

use std::io::{self, Seek, SeekFrom, Write};

use bytes::Bytes;

use crate::{
    leases::Lease,
    mvcc::metadata::with_prefix,
    snapshot::{END, HEADER_BYTES, SEGMENT, StoreSnapshot, cursor::Cursor, encode_header},
    storage::{
        frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, Position},
        history::StoredEvent,
        segment::SegmentHeader,
        tables::Tables,
    },
};

/// The target size of a frame.
pub(super) const FRAME_BYTES: usize = 1 << 20;
/// The target size of a segment.
const SEGMENT_BYTES: usize = 64 << 20;

/// The limit for one record, and for the leases. It keeps every segment below 4 GiB.
const ITEM_BYTES_MAX: u64 = 1 << 30;

/// The checksum seed of each segment. A restore assigns a new salt to each file.
const SALT: u32 = 1;

/// The log index and term of a state that is built from a backup.
pub(super) const BEGIN: (u64, u64) = (1, 1);

impl StoreSnapshot {
    /// Calls `each` with the latest version of every live key and its sub revision, in order of
    /// last modification.
    ///
    /// # Errors
    ///
    /// Returns the first error from `each`, or an error if the store is corrupt.
    pub fn keys(
        &self,
        each: &mut dyn FnMut(StoredEvent<'_>, u32) -> io::Result<()>,
    ) -> io::Result<()> {
        self.keys_from(self.revision(), false, &|| true, Some(each)).map(drop)
    }

    /// Returns all leases.
    ///
    /// # Errors
    ///
    /// Fails if the store is corrupt.
    pub fn leases(&self) -> io::Result<Vec<Lease>> {
        Ok(self.tables()?.leases().values().copied().collect())
    }

    /// Returns all metadata records, sorted by key. Reads the whole snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the store is corrupt.
    pub fn metadata(&self) -> io::Result<Vec<(Bytes, Bytes)>> {
        Ok(with_prefix(self.tables()?.metadata(), &[]))
    }

    fn tables(&self) -> io::Result<Tables> {
        let mut tables = Tables::default();
        let mut cursor = Cursor::default();
        while cursor.advance(&self.history, &mut |_, trailer| {
            tables.replay(trailer).map_err(io::Error::other)
        })? {}
        Ok(tables)
    }
}

/// Builds a snapshot for [`Store::restore`](crate::Store::restore) from external data, such as a
/// backup.
#[derive(Debug)]
pub struct SnapshotBuilder<W> {
    out: W,
    position: Position,
    /// The checksum of the data written after the header.
    crc: u32,
    len: usize,
    frame: Vec<u8>,
    records: u32,
    leases: Vec<u8>,
    segment: Vec<u8>,
    segments: u32,
    frames: u64,
    frames_before: u64,
}

impl<W: Write + Seek> SnapshotBuilder<W> {
    /// Starts a snapshot at `revision`, with all earlier history compacted. `leases` yields `(id,
    /// ttl)` pairs, and each lease restarts with its full TTL.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`, or [`io::ErrorKind::InvalidInput`] if the leases exceed 1 GiB.
    pub fn new(
        out: W,
        revision: i64,
        leases: impl IntoIterator<Item = (i64, i64)>,
    ) -> io::Result<Self> {
        let (applied_index, applied_term) = BEGIN;
        let position =
            Position { applied_index, applied_term, revision, compact_revision: revision };
        let mut tables = Tables::default();
        for (id, ttl) in leases {
            tables.set_lease(id, Some(Lease { id, ttl, renewed_at: BEGIN.0 }));
        }
        Self::with_tables(out, position, tables)
    }

    pub(crate) fn with_tables(
        mut out: W,
        position: Position,
        mut tables: Tables,
    ) -> io::Result<Self> {
        out.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
        check_size("the lease table", tables.listing_bytes())?;
        Ok(Self {
            out,
            position,
            crc: 0,
            len: 0,
            frame: vec![0; FRAME_HEADER_BYTES],
            records: 0,
            leases: tables.take_entries(true),
            segment: Vec::new(),
            segments: 0,
            frames: 0,
            frames_before: 0,
        })
    }

    /// Adds a key with the given sub revision. Add each key once, ordered by revision and then by
    /// sub revision. Version 0 adds a deletion, which must be at the snapshot's revision.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`, or [`io::ErrorKind::InvalidInput`] if the key and value exceed
    /// 1 GiB.
    pub fn put(&mut self, event: StoredEvent<'_>, sub_revision: u32) -> io::Result<()> {
        let event = event.at(sub_revision);
        check_size("a key-value pair", event.encoded_len() as u64)?;
        event.encode(&mut self.frame);
        self.records += 1;
        if FRAME_BYTES <= self.frame.len() {
            self.end_frame()?;
        }
        Ok(())
    }

    /// Completes the snapshot. Returns the writer, and the log index and term that the snapshot
    /// corresponds to.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`.
    pub fn finish(mut self) -> io::Result<(W, (u64, u64))> {
        if 0 < self.records || self.frames == 0 {
            self.end_frame()?;
        }
        self.end_segment()?;
        self.write(&[END])?;
        self.write(&self.frames.to_le_bytes())?;
        let header = encode_header(&self.position, self.segments as usize)?;
        let crc = crc32c::crc32c_combine(crc32c::crc32c(&header), self.crc, self.len);
        self.out.write_all(&crc.to_le_bytes())?;
        self.out.seek(SeekFrom::Start(0))?;
        self.out.write_all(&header)?;
        self.out.seek(SeekFrom::Start(0))?;
        Ok((self.out, (self.position.applied_index, self.position.applied_term)))
    }

    fn end_frame(&mut self) -> io::Result<()> {
        self.frames += 1;
        let what = (FrameKind::Batch, self.frames, self.frames - 1);
        let leases = std::mem::take(&mut self.leases);
        let count = (self.records, &leases[..]);
        FrameHeader::seal_with(&mut self.frame, 0, SALT, what, &self.position, count);
        self.segment.extend_from_slice(&self.frame);
        self.frame.clear();
        self.frame.resize(FRAME_HEADER_BYTES, 0);
        self.records = 0;
        if SEGMENT_BYTES <= self.segment.len() { self.end_segment() } else { Ok(()) }
    }

    fn end_segment(&mut self) -> io::Result<()> {
        if self.segment.is_empty() {
            return Ok(());
        }
        self.segments += 1;
        let (seq, prev_frame_seq) = (self.segments.into(), self.frames_before);
        let header = SegmentHeader {
            salt: SALT,
            epoch: 0,
            seq,
            last_seq: seq,
            generation: 0,
            prev_frame_seq,
        };
        let segment = std::mem::take(&mut self.segment);
        self.write(&[SEGMENT])?;
        self.write(&header.encode())?;
        self.write(&(segment.len() as u64).to_le_bytes())?;
        self.write(&segment)?;
        self.frames_before = self.frames;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.len += bytes.len();
        self.out.write_all(bytes)
    }
}

pub(super) fn check_size(what: &str, bytes: u64) -> io::Result<()> {
    if bytes <= ITEM_BYTES_MAX {
        return Ok(());
    }
    let message = format!("cannot build a snapshot: {what} of {bytes} bytes exceeds 1 GiB");
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}
