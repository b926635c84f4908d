//! Limits on the bytes that one command writes.
//!
//! A command is atomic because it is written in one frame, and offsets within a segment have 32
//! bits. A small command can write a lot: `ignore_value` copies values, and range deletes and
//! lease revocations write a tombstone per key. Each command therefore reserves its space before
//! its first change. If the current segment lacks the space, the command starts a new one. If an
//! empty segment lacks it too, the command is rejected.
//!
//! A frame is in memory until it is flushed, so a command can also come with a limit on its
//! tombstones.
//!
//! Rejection depends only on replicated state, never on batching or file layout.

mod footprint;

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    api::{
        range_end::Span,
        request::{DeleteRangeRequest, PutRequest, RequestOp},
    },
    error::StoreError,
    index::sorted::Versioned as _,
    mvcc::state::State,
    storage::{
        frame::{FRAME_ALIGN, FRAME_HEADER_BYTES},
        record::HEADER_BYTES,
        segment::SEGMENT_HEADER_BYTES,
    },
};

/// The header and the maximum padding of a frame.
const FRAME_OVERHEAD: u64 = (FRAME_HEADER_BYTES + FRAME_ALIGN) as u64;

/// A command that writes this much gets a buffer of its own, which is never grown or copied.
const LARGE_WRITE_BYTES: u64 = 4 << 20;

/// These limits decide the results of commands, so they must be the same on all replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteLimits {
    /// The maximum size of a segment.
    segment_bytes: u64,
    /// The value bytes that a bounded transaction may copy through `ignore_value`.
    pub(crate) copied_bytes: u64,
    /// The tombstone bytes that the current command may write for ranges and leases.
    pub(crate) deletion_bytes: u64,
}

impl Default for WriteLimits {
    fn default() -> Self {
        Self { segment_bytes: u32::MAX.into(), copied_bytes: 32 << 20, deletion_bytes: u64::MAX }
    }
}

/// An operation that writes records.
#[derive(Clone, Copy)]
pub(crate) enum WriteOp<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
}

impl<'a> WriteOp<'a> {
    pub(crate) fn of(op: &'a RequestOp) -> Option<Self> {
        match op {
            RequestOp::Put(put) => Some(Self::Put(put)),
            RequestOp::DeleteRange(delete) => Some(Self::Delete(delete)),
            RequestOp::Range(_) | RequestOp::Txn(_) | RequestOp::Empty => None,
        }
    }
}

/// The bytes that a command writes.
#[derive(Debug, Default)]
struct WriteSize {
    records: u64,
    /// The part of `records` that `ignore_value` copies.
    copied: u64,
    /// The part of `records` that range deletions write.
    deleted: u64,
}

/// The size of a tombstone, which is also that of a record without its value.
pub(crate) fn tombstone_bytes(key: &[u8]) -> u64 {
    (HEADER_BYTES + key.len()) as u64
}

impl State {
    /// The most that one command can write. Its frame may also have to list the tables.
    pub(crate) fn command_bytes_max(&self) -> u64 {
        let fixed = SEGMENT_HEADER_BYTES as u64 + FRAME_OVERHEAD + self.tables.listing_bytes();
        self.limits.segment_bytes.saturating_sub(fixed)
    }

    /// Reserves capacity in the open frame for `bytes` of records and new table entries. This may
    /// end the frame, so a command must call it before it changes anything.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<(), StoreError> {
        if self.command_bytes_max() < bytes {
            return Err(StoreError::WriteTooLarge);
        }
        let is_large = LARGE_WRITE_BYTES <= bytes;
        if is_large || !self.fits(bytes) {
            self.end_frame();
            self.roll_unless_fits(bytes);
            if is_large {
                let frame_bytes = bytes + FRAME_OVERHEAD + self.tables.listing_bytes();
                self.tail.start_chunk(usize::try_from(frame_bytes).unwrap_or_default());
            }
            self.tail.begin();
        }
        Ok(())
    }

    /// Rejects the current command if `bytes` of tombstones exceed its limit.
    pub(crate) fn check_deletion(&self, bytes: u64) -> Result<(), StoreError> {
        let bytes_max = self.limits.deletion_bytes;
        if bytes_max < bytes {
            return Err(StoreError::DeletionTooLarge { bytes, bytes_max });
        }
        Ok(())
    }

    /// The size of the tombstones for all live keys.
    pub(crate) fn deletable_bytes(&self) -> u64 {
        (self.index.live_len() * HEADER_BYTES + self.index.live_key_bytes()) as u64
    }

    /// Like [`reserve`](Self::reserve), for the records of `ops`.
    pub(crate) fn reserve_ops<'a>(
        &mut self,
        ops: impl Iterator<Item = WriteOp<'a>> + Clone,
        copied_max: u64,
    ) -> Result<(), StoreError> {
        if self.upper_bound(ops.clone()).is_some_and(|bytes| self.fits(bytes)) {
            return Ok(());
        }
        let size = self.write_size(ops);
        if copied_max < size.copied {
            return Err(StoreError::WriteTooLarge);
        }
        self.check_deletion(size.deleted)?;
        self.reserve(size.records)
    }

    /// Starts a new segment unless a new frame with `bytes` fits. No frame may be open.
    pub(crate) fn roll_unless_fits(&mut self, bytes: u64) {
        if !self.fits(FRAME_HEADER_BYTES as u64 + bytes) && !self.tail.is_at_segment_start() {
            self.tail.roll();
        }
    }

    /// Whether the segment has capacity for `bytes`, padding and the largest possible trailer.
    fn fits(&self, bytes: u64) -> bool {
        let trailer = self.tables.listing_bytes() + self.tables.changed_bytes();
        self.tail.offset() + bytes + FRAME_ALIGN as u64 + trailer <= self.limits.segment_bytes
    }

    /// Bounds the records of `ops` without an index lookup. `None` if they copy values, or
    /// may delete many keys.
    fn upper_bound<'a>(&self, ops: impl Iterator<Item = WriteOp<'a>>) -> Option<u64> {
        let (mut bytes, mut deletes_range) = (0, false);
        for op in ops {
            match op {
                WriteOp::Put(put) if put.ignore_value => return None,
                WriteOp::Put(put) => bytes += tombstone_bytes(&put.key) + put.value.len() as u64,
                WriteOp::Delete(delete) => {
                    bytes += tombstone_bytes(&delete.key);
                    deletes_range |= !delete.range_end.is_empty();
                }
            }
        }
        if !deletes_range {
            return Some(bytes);
        }
        // A tombstone is no larger than the record that it deletes.
        let deletable = bytes + self.deletable_bytes();
        (deletable <= self.limits.deletion_bytes.min(LARGE_WRITE_BYTES))
            .then_some(bytes + deletable)
    }

    /// The exact size: an overestimate would reject log entries that earlier releases applied.
    fn write_size<'a>(&self, ops: impl Iterator<Item = WriteOp<'a>>) -> WriteSize {
        let mut size = WriteSize::default();
        // The value lengths of keys that `ops` have put and not deleted.
        let mut written: BTreeMap<&[u8], u64> = BTreeMap::new();
        // The keys and ranges whose index entries `ops` have superseded.
        let mut superseded: BTreeSet<&[u8]> = BTreeSet::new();
        let mut deleted: Vec<Span<'_>> = Vec::new();
        for op in ops {
            match op {
                WriteOp::Put(put) => {
                    let key = &put.key[..];
                    let mut len = put.value.len() as u64;
                    if put.ignore_value {
                        let known = written.get(key).map(|&len| (len, len));
                        let (min, max) = known.unwrap_or_else(|| self.value_len(key));
                        size.copied += min;
                        len = max;
                    }
                    size.records += tombstone_bytes(key) + len;
                    written.insert(key, len);
                    superseded.insert(key);
                }
                WriteOp::Delete(delete) => {
                    let span = Span::new(&delete.key, &delete.range_end);
                    let Some(bounds) = span.bounds() else { continue };
                    for (key, _) in written.extract_if(bounds, |_, _| true) {
                        size.records += tombstone_bytes(key);
                    }
                    let tombstones = self.tombstones_in(span, &superseded, &deleted);
                    size.records += tombstones;
                    match span {
                        Span::One(key) => _ = superseded.insert(key),
                        _ => {
                            size.deleted += tombstones;
                            deleted.push(span);
                        }
                    }
                }
            }
        }
        size
    }

    /// The size of the tombstones for the live keys of `span`, except for those in `keys` or `spans`.
    fn tombstones_in(&self, span: Span<'_>, keys: &BTreeSet<&[u8]>, spans: &[Span<'_>]) -> u64 {
        let spans: Vec<_> = spans.iter().filter(|other| other.overlaps(span)).collect();
        let (mut bytes, mut scratch) = (0, Vec::new());
        for (key, _) in self.index.span(span).filter(|(_, entry)| entry.is_live_at(i64::MAX)) {
            let key = key.load(&mut scratch);
            if !keys.contains(key) && !spans.iter().any(|other| other.contains(key)) {
                bytes += tombstone_bytes(key);
            }
        }
        bytes
    }

    /// Bounds on the length of a key's value. They are equal unless it is compressed.
    fn value_len(&self, key: &[u8]) -> (u64, u64) {
        let hit = self.index.get(key).and_then(|entry| entry.at(i64::MAX));
        let location = hit.map(|hit| hit.location).unwrap_or_default();
        (location.value_len_min(key) as u64, location.value_len_max(key) as u64)
    }
}

#[cfg(test)]
mod tests;
