//! The disk reserve: the decisions that keep a full disk recoverable, without I/O.
//!
//! Proposals are rejected first, and votes last. The space in between holds the entries that were
//! already accepted, and the snapshots and rewritten segments that shrink the data.
//!
//! Both logs and the server's store measure their own files, and call these functions.

use kontiki_disk::DiskSpace;

/// The reserve is at most this fraction of the disk.
const RESERVE_DIVISOR: u64 = 8;

/// A segment takes at most this fraction of the space, which is a quarter of a small disk's reserve.
const SEGMENT_DIVISOR: u64 = 4 * RESERVE_DIVISOR;

/// The largest part of a log's reserve that depends on the capacity.
const LOG_HEADROOM_BYTES_MAX: u64 = 128 << 20;

/// A log's reserve also includes this many regular segments.
const RESERVE_SEGMENTS: u64 = 2;

/// A log's size limit covers at least this many segments.
pub(crate) const SEGMENTS_PER_LIMIT: u64 = 8;

/// The assumed free space of a disk that does not report it. Small enough that sums do not
/// overflow.
const UNLIMITED: u64 = u64::MAX / 4;

/// Returns the reserve of a disk: `bytes_max`, or less on a small one.
#[must_use]
pub fn reserve_bytes(capacity: u64, bytes_max: u64) -> u64 {
    bytes_max.min(capacity / RESERVE_DIVISOR)
}

/// Returns the largest segment for files that can use `space_bytes`, but at least `bytes_min`. A new
/// segment may be allocated from the reserve, so it must be small in comparison.
#[must_use]
pub fn segment_limit(space_bytes: u64, bytes_min: u64) -> u64 {
    (space_bytes / SEGMENT_DIVISOR).max(bytes_min)
}

/// The free space at which writes stop and resume. The gap prevents flapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    stop_below: u64,
    resume_at: u64,
}

impl Watermarks {
    /// Writes stop with less than `stop_below` bytes, and resume with `resume_at` bytes.
    #[must_use]
    pub const fn new(stop_below: u64, resume_at: u64) -> Self {
        Self { stop_below, resume_at }
    }

    /// Returns whether the disk counts as full.
    #[must_use]
    pub const fn is_full(self, free_bytes: u64, was_full: bool) -> bool {
        free_bytes < if was_full { self.resume_at } else { self.stop_below }
    }
}

/// One measurement of a log and its disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    /// `None` if the disk does not report its space.
    pub(crate) disk: Option<DiskSpace>,
    /// The size of the segment files, without spares.
    pub(crate) file_bytes: u64,
    /// The unwritten part of the current segment.
    pub(crate) unwritten_bytes: u64,
    pub(crate) spare_bytes: u64,
    /// The regular size of the current segment.
    pub(crate) segment_bytes: u64,
    /// The space that the log needs to rewrite a segment.
    pub(crate) rewrite_bytes: u64,
}

/// The space that is left for the log's writes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSpace {
    /// The space outside the reserve. Reject proposals that do not fit into it.
    pub admission_bytes: u64,
    /// The space for accepted entries, which includes half of the reserve.
    pub entry_bytes: u64,
    /// The space for entries that a group needs before it can serve reads or be deleted.
    pub catch_up_bytes: u64,
    /// The regular size of the current segment.
    pub segment_bytes: u64,
    /// The written part of the segment files, including entries that are no longer needed.
    pub written_bytes: u64,
    /// The file system's free space, if the disk reports it.
    pub(crate) free_bytes: Option<u64>,
    /// The size at which the log would reach the reserve.
    usable_bytes: u64,
}

impl LogSpace {
    /// Divides the remaining space between the kinds of writes.
    pub(crate) fn new(measured: Measurement) -> Self {
        let Measurement { disk, unwritten_bytes, segment_bytes, rewrite_bytes, .. } = measured;
        let free_bytes = disk.map(|it| it.free.min(UNLIMITED));
        let headroom = disk.map_or(0, |it| reserve_bytes(it.capacity, LOG_HEADROOM_BYTES_MAX));
        let reserve = headroom + RESERVE_SEGMENTS * segment_bytes + rewrite_bytes;
        let unused = free_bytes.unwrap_or(UNLIMITED) + measured.spare_bytes + unwritten_bytes;
        let written_bytes = measured.file_bytes.saturating_sub(unwritten_bytes);
        Self {
            admission_bytes: unused.saturating_sub(reserve),
            entry_bytes: unused.saturating_sub((reserve / 2).max(rewrite_bytes + segment_bytes)),
            catch_up_bytes: unused.saturating_sub(rewrite_bytes + segment_bytes / 2),
            segment_bytes,
            written_bytes,
            free_bytes,
            usable_bytes: (unused + written_bytes).saturating_sub(reserve),
        }
    }

    /// Admits only what fits beside the reserve of a shared log with segments of `next_bytes`. Its next
    /// rotation would otherwise take the space of entries that it has accepted.
    pub(crate) fn before_growth_to(self, next_bytes: u64) -> Self {
        let growth = (RESERVE_SEGMENTS + 1) * next_bytes.saturating_sub(self.segment_bytes);
        Self { admission_bytes: self.admission_bytes.saturating_sub(growth), ..self }
    }

    /// Returns whether the log has reached the reserve, counting the entries that wait for it. Once
    /// it has, it needs a free segment to accept proposals again.
    #[must_use]
    pub const fn is_full(&self, queued_bytes: u64, was_full: bool) -> bool {
        let left = self.admission_bytes.saturating_sub(queued_bytes);
        Watermarks::new(1, self.segment_bytes).is_full(left, was_full)
    }

    /// Returns how much a log that only a purge can shrink needs one.
    #[must_use]
    pub fn purge_need(&self) -> PurgeNeed {
        PurgeNeed::of(self.written_bytes, self.affordable_bytes())
    }

    /// The size limit that leaves space for snapshots and state machines.
    pub(crate) fn affordable_bytes(&self) -> u64 {
        (self.usable_bytes / 4 * 3).max(SEGMENTS_PER_LIMIT * self.segment_bytes)
    }

    /// Whether a snapshot needs the space of a preallocated segment.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < self.segment_bytes)
    }
}

/// How much a log needs to be purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::exhaustive_enums, reason = "a caller must handle every level")]
pub enum PurgeNeed {
    /// The retention settings apply.
    None,
    /// The entries that no replica needs should be purged.
    Optional,
    /// Entries must be purged even if a replica then needs a snapshot.
    Required,
}

impl PurgeNeed {
    /// Garbage may take half of `limit`, so purges begin when the live data exceeds the other half.
    pub(crate) const fn of(live_bytes: u64, limit: u64) -> Self {
        if live_bytes <= limit / 2 {
            Self::None
        } else if live_bytes <= limit / 8 * 5 {
            Self::Optional
        } else {
            Self::Required
        }
    }
}
