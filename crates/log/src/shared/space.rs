//! Divides the disk's remaining space between the kinds of writes.
//!
//! Proposals are rejected first, and votes last. The space in between holds the entries that were
//! already accepted, and the snapshots and rewritten segments that shrink the log.

use super::{frames::FrameWriter, index::SharedIndex};

/// The reserve includes this fraction of the disk, up to [`HEADROOM_BYTES_MAX`].
const HEADROOM_DIVISOR: u64 = 8;
const HEADROOM_BYTES_MAX: u64 = 128 << 20;

/// The reserve also includes this many regular segments, and space to rewrite the largest one.
const RESERVE_SEGMENTS: u64 = 2;

/// The assumed free space of a disk that does not report it. Small enough that sums do not
/// overflow.
const UNLIMITED: u64 = u64::MAX / 4;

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
    /// The file system's free space, if the disk reports it.
    pub(super) free_bytes: Option<u64>,
    /// The size at which the log would reach the reserve.
    pub(super) usable_bytes: u64,
}

impl LogSpace {
    pub(super) fn measure(frames: &FrameWriter, index: &SharedIndex) -> Self {
        let (log_bytes, largest) = {
            let index = index.lock();
            (index.file_bytes(), index.segments.values().map(|(_, bytes)| *bytes).max())
        };
        let maker = &frames.maker;
        let disk = maker.disk.space(&maker.dir).ok();
        let free_bytes = disk.map(|it| it.free.min(UNLIMITED));
        let segment_bytes = frames.position.segment_bytes.min(maker.size_limit);
        let headroom = disk.map_or(0, |it| HEADROOM_BYTES_MAX.min(it.capacity / HEADROOM_DIVISOR));
        let rewrite_bytes = largest.unwrap_or(segment_bytes);
        let reserve = headroom + RESERVE_SEGMENTS * segment_bytes + rewrite_bytes;
        let unused = free_bytes.unwrap_or(UNLIMITED) + maker.spares.bytes() + frames.free_bytes();
        Self {
            admission_bytes: unused.saturating_sub(reserve),
            entry_bytes: unused.saturating_sub((reserve / 2).max(rewrite_bytes + segment_bytes)),
            catch_up_bytes: unused.saturating_sub(rewrite_bytes + segment_bytes / 2),
            segment_bytes,
            free_bytes,
            usable_bytes: (unused + log_bytes - frames.free_bytes()).saturating_sub(reserve),
        }
    }
}
