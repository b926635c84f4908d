//! The segments of a store, and the number of live bytes in each.

use std::{
    collections::{BTreeMap, btree_map::Range},
    sync::Arc,
};

use crate::storage::{
    location::Location,
    segment::{Segment, SegmentHeader},
};

/// All segments, by their process-local numbers.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    usage: BTreeMap<u32, SegmentUsage>,
    /// The total over all segments.
    live_bytes: u64,
}

/// A segment and its usage.
#[derive(Clone, Debug)]
pub(crate) struct SegmentUsage {
    pub(crate) header: SegmentHeader,
    /// `None` until the segment is first flushed.
    pub(crate) segment: Option<Arc<Segment>>,
    /// The durable length of the file.
    pub(crate) end: u64,
    /// Bytes of records that the index points to.
    pub(crate) live_bytes: u64,
    /// The segment is the result of a rewrite that has not replaced its sources yet.
    pub(crate) is_copy: bool,
    pub(crate) tombstones: RetainedTombstones,
}

/// The obsolete records that remain in a rewritten segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetainedTombstones {
    /// The size of the tombstones that are retained because of puts in older segments. See
    /// [`rewrite`](crate::maintenance::rewrite).
    pub(crate) bytes: u64,
    /// The highest revision of those tombstones.
    pub(crate) upto: i64,
    /// Apart from those tombstones, no record is obsolete at this compact revision.
    pub(crate) clean_at: i64,
}

impl Default for RetainedTombstones {
    fn default() -> Self {
        Self { bytes: 0, upto: 0, clean_at: -1 }
    }
}

impl SegmentUsage {
    /// A segment that has not been flushed yet.
    pub(crate) fn unwritten(header: SegmentHeader) -> Self {
        let tombstones = RetainedTombstones::default();
        Self { header, segment: None, end: 0, live_bytes: 0, is_copy: false, tombstones }
    }

    /// A segment whose file ends at `end`.
    pub(crate) fn on_disk(segment: Arc<Segment>, end: u64) -> Self {
        let unwritten = Self::unwritten(segment.header);
        Self { segment: Some(segment), end, ..unwritten }
    }

    /// The size of the records that a rewrite would copy.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.live_bytes + self.tombstones.bytes
    }
}

impl Segments {
    pub(crate) fn get(&self, number: u32) -> Option<&SegmentUsage> {
        self.usage.get(&number)
    }

    /// The sequence number of a segment, or 0 if it is unknown.
    pub(crate) fn seq(&self, number: u32) -> u64 {
        self.get(number).map_or(0, |usage| usage.header.seq)
    }

    /// The file that contains a flushed record.
    pub(crate) fn file(&self, location: Location) -> Option<&Arc<Segment>> {
        self.get(location.segment)?.segment.as_ref()
    }

    pub(crate) fn insert(&mut self, number: u32, usage: SegmentUsage) {
        self.live_bytes += usage.live_bytes;
        let former = self.usage.insert(number, usage);
        assert!(former.is_none(), "segment {number} already exists");
    }

    /// Replaces `sources` with the rewritten segment `number`. The index must no longer refer to
    /// them.
    pub(crate) fn replace(&mut self, sources: impl IntoIterator<Item = u32>, number: u32) {
        for source in sources {
            let usage = self.usage.remove(&source).expect("the source segment exists");
            assert_eq!(usage.live_bytes, 0, "the index points to a segment that was rewritten");
        }
        self.usage.get_mut(&number).expect("the copy exists").is_copy = false;
    }

    /// Records the durable length of a segment.
    pub(crate) fn written(&mut self, number: u32, segment: &Arc<Segment>, end: u64) {
        let usage =
            self.usage.entry(number).or_insert_with(|| SegmentUsage::unwritten(segment.header));
        usage.segment.get_or_insert_with(|| Arc::clone(segment));
        usage.end = end;
    }

    /// Counts newly appended records as live.
    pub(crate) fn grow(&mut self, number: u32, header: SegmentHeader, bytes: u64) {
        let usage = self.usage.entry(number).or_insert_with(|| SegmentUsage::unwritten(header));
        usage.live_bytes += bytes;
        self.live_bytes += bytes;
    }

    /// Counts a record in an existing segment as live.
    pub(crate) fn add_live(&mut self, location: Location) {
        let usage = self.usage.get_mut(&location.segment).expect("indexed segments exist");
        usage.live_bytes += location.record_len() as u64;
        self.live_bytes += location.record_len() as u64;
    }

    /// Counts a record as obsolete.
    pub(crate) fn subtract_live(&mut self, location: Location) {
        let usage = self.usage.get_mut(&location.segment).expect("indexed segments exist");
        usage.live_bytes -= location.record_len() as u64;
        self.live_bytes -= location.record_len() as u64;
    }

    /// Bytes of records that the index points to.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The total durable length of the segment files.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.usage.values().map(|usage| usage.end).sum()
    }

    pub(crate) fn iter(&self) -> Range<'_, u32, SegmentUsage> {
        self.usage.range(..)
    }

    /// The flushed segments in sequence order, excluding incomplete rewrites.
    pub(crate) fn in_order(&self) -> Vec<(u32, SegmentUsage)> {
        let on_disk = self.iter().filter(|(_, usage)| usage.segment.is_some() && !usage.is_copy);
        let mut usage: Vec<_> = on_disk.map(|(number, usage)| (*number, usage.clone())).collect();
        usage.sort_unstable_by_key(|(_, usage)| usage.header.seq);
        usage
    }
}
