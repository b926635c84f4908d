//! The limits that follow from a member's memory limit.
//!
//! ```text
//!   0          80%       capacity     + ¼ reserve     + ⅜ reserve      limit
//!   │ accepted  │ warning │ NOSPACE    │ only deletions │ blocked        │
//!                                        are applied
//! ```

use super::detection::Available;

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

/// The value cache defaults to a quarter of the memory. More than the maximum is better used elsewhere.
const CACHE_DIVISOR: u64 = 4;
const CACHE_BYTES_MAX: u64 = 1 << 30;
const CACHE_BYTES_UNKNOWN: u64 = 256 << 20;

/// The most that requests and responses take, however large the memory is.
pub(super) const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// All memory limits of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// `None` disables the budget.
    pub(crate) limit_bytes: Option<u64>,
    /// The size of the value cache while there is memory for it.
    pub(crate) cache_bytes: usize,
    /// The requests and responses that are processed at once. Further ones wait.
    pub(crate) message_bytes: usize,
}

impl Limits {
    /// Resolves `--memory-limit-bytes` and `--cache-bytes`.
    pub(crate) fn new(
        limit: Option<u64>,
        cache: Option<usize>,
        available: Option<Available>,
    ) -> Self {
        let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
        let soft = available.map(|available| available.soft_bytes);
        let hard = available.map(|available| available.hard_bytes);
        let limit_bytes = limit.or(hard).filter(|bytes| *bytes != 0);
        let cacheable = limit_bytes.into_iter().chain(soft).min();
        let default_cache = cacheable.map_or(CACHE_BYTES_UNKNOWN, |bytes| bytes / CACHE_DIVISOR);
        let messages = limit_bytes.or(soft).unwrap_or(0) / RESERVE_DIVISOR;
        Self {
            limit_bytes,
            cache_bytes: cache.unwrap_or(size(default_cache.min(CACHE_BYTES_MAX))),
            message_bytes: size(messages.max(RESERVE_BYTES_MIN)).min(MESSAGE_BYTES_MAX),
        }
    }

    pub(crate) fn capacity(self) -> Capacity {
        Capacity::of(self.limit_bytes)
    }

    /// The messages of one user, over all connections.
    pub(super) fn user_bytes(self) -> usize {
        self.message_bytes / 2
    }

    /// The messages of one connection, and separately its requests that wait.
    pub(super) fn connection_bytes(self) -> usize {
        self.message_bytes / 4
    }

    pub(crate) fn log(self, message: &str) {
        tracing::info!(
            memory_limit_bytes = self.limit_bytes,
            capacity_bytes = self.limit_bytes.map(|_| self.capacity().bytes),
            value_cache_bytes = self.cache_bytes,
            message_bytes = self.message_bytes,
            user_bytes = self.user_bytes(),
            connection_bytes = self.connection_bytes(),
            "{message}",
        );
    }
}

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
    /// The size of that store on disk.
    #[prost(uint64, optional, tag = "6")]
    pub(crate) disk_bytes: Option<u64>,
    /// A blocked member has deleted its store, or asks for its turn to do so.
    #[prost(bool, tag = "7")]
    pub(crate) is_replacing: bool,
    /// The process is at its limit, although the data has not reached the capacity.
    #[prost(bool, tag = "8")]
    pub(crate) is_exhausted: bool,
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

    /// The capacity plus this many eighths of the reserve.
    pub(crate) fn with_eighths(self, eighths: u64) -> u64 {
        self.bytes.saturating_add(self.reserve_bytes / 8 * eighths)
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
    fn the_cache_uses_a_quarter_of_memory_up_to_a_gibibyte() {
        let cache = |limit| Limits::new(limit, None, None).cache_bytes >> 20;
        assert_eq!([Some(512 << 20), Some(64 << 30), None].map(cache), [128, 1024, 256]);
    }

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
