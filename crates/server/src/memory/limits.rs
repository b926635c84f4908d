//! The limits that follow from a member's memory limit.
//!
//! ```text
//!   0          80%       capacity     + ¼ reserve     + ⅜ reserve      limit
//!   │ accepted  │ warning │ NOSPACE    │ only deletions │ blocked        │
//!                                        are applied
//! ```

/// The reserve is an eighth of the limit, within these bounds, and at most half of it.
const RESERVE_DIVISOR: u64 = 8;
const RESERVE_BYTES_MIN: u64 = 64 << 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Each of the large queues takes this fraction of the reserve.
const QUEUE_DIVISOR: u64 = 16;

/// Writes that were already accepted, and deletions, may use this fraction of the reserve.
const OVERRUN_DIVISOR: u64 = 4;

/// The write window is this fraction of the headroom, so that the windows of all members fit.
const WINDOW_DIVISOR: u64 = 16;

/// With a reserve of this size, the writes that peers have in flight need no limit.
const LARGE_RESERVE_BYTES: u64 = 256 << 20;

/// The division of a member's memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    /// The most that the data may take.
    pub(crate) bytes: u64,
    pub(crate) reserve_bytes: u64,
}

/// What a member announces about its memory. Fields are only ever added.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct MemoryReport {
    /// `None` if the member has no limit.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) capacity_bytes: Option<u64>,
    #[prost(uint64, tag = "2")]
    pub(crate) reserve_bytes: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_full: bool,
    /// The member has stopped applying entries.
    #[prost(bool, tag = "4")]
    pub(crate) is_blocked: bool,
    /// The memory of an intact store. It is announced only while a peer is blocked.
    #[prost(uint64, optional, tag = "5")]
    pub(crate) data_bytes: Option<u64>,
}

impl MemoryReport {
    pub(crate) fn capacity(self) -> Capacity {
        let limited = |bytes| Capacity { bytes, reserve_bytes: self.reserve_bytes };
        self.capacity_bytes.map_or(Capacity::of(None), limited)
    }
}

impl Capacity {
    /// `None` disables the budget.
    pub(crate) fn of(limit: Option<u64>) -> Self {
        let Some(limit) = limit else {
            return Self { bytes: u64::MAX, reserve_bytes: RESERVE_BYTES_MAX };
        };
        let reserve_bytes =
            (limit / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX).min(limit / 2);
        Self { bytes: limit - reserve_bytes, reserve_bytes }
    }

    /// The size of each large queue, such as the unflushed frames. It is 64 MiB with the largest
    /// reserve.
    pub(crate) fn queue_bytes(self) -> u64 {
        self.reserve_bytes / QUEUE_DIVISOR
    }

    /// The most that the data and the frame of a deletion should take together.
    pub(crate) fn overrun_bytes(self) -> u64 {
        self.bytes.saturating_add(self.reserve_bytes / OVERRUN_DIVISOR)
    }

    /// The tombstones that fit beside `data_bytes`. A full member can still delete in parts.
    pub(crate) fn deletion_bytes_max(self, data_bytes: u64) -> u64 {
        self.overrun_bytes().saturating_sub(data_bytes).max(self.queue_bytes())
    }

    /// The limit on the growth from one member's in-flight proposals.
    pub(crate) fn write_window(self, data_bytes: u64) -> u64 {
        let headroom = self.bytes.saturating_sub(data_bytes);
        (headroom.max(self.reserve_bytes / 2) / WINDOW_DIVISOR).max(1)
    }

    /// The write window that peers must respect, if the reserve is small.
    pub(crate) fn announced_window(self) -> Option<u64> {
        (self.reserve_bytes < LARGE_RESERVE_BYTES).then(|| self.queue_bytes().max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn queues_shrink_only_with_a_small_limit() {
        let queue = |mebibytes: u64| Capacity::of(Some(mebibytes * MIB)).queue_bytes() / MIB;
        assert_eq!([64, 256, 1024, 8192, 1 << 20].map(queue), [2, 4, 8, 64, 64]);
        assert_eq!(Capacity::of(None).queue_bytes(), 64 * MIB);
    }

    #[test]
    fn a_member_above_its_capacity_can_still_delete() {
        let capacity = Capacity::of(Some(256 * MIB));
        let limit = |mebibytes: u64| capacity.deletion_bytes_max(mebibytes * MIB) / MIB;
        assert_eq!([100, 192, 1_000].map(limit), [108, 16, 4]);
    }
}
