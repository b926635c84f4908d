//! Limits that scale with the capacity of the disk, or with the memory.

use std::path::Path;

use kontiki::{Config, Disk, unstable::lifecycle::space};
use kontiki_store::StoreOptions;

use crate::{
    ServerConfig,
    memory::Capacity,
    storage::data_dir::{log_dir, store_dir},
};

/// The default reserve: enough to rewrite two store segments and allocate two log segments.
pub(super) const RESERVE_BYTES_MAX: u64 = 256 << 20;

/// Caps the log retained for lagging peers at a quarter of the disk.
const LOG_DIVISOR: u64 = 4;

/// The capacity never limits a log or store segment to less than this.
const SEGMENT_LIMIT_MIN: u64 = 1 << 20;

/// The minimum number of entries per log purge. On a small disk, the usual number of large entries
/// would occupy all the space that the log may use.
const PURGE_ENTRIES: u64 = 1024;
const SMALL_DISK_PURGE_ENTRIES: u64 = 16;
const SMALL_DISK_BYTES: u64 = 4 << 30;

/// A queue holds at least one full message of entries.
const QUEUE_BYTES_MIN: u64 = 1 << 20;

/// The limits of the log and the store on a disk of a given capacity.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizing {
    /// A new spare segment can be allocated from the reserve, so it must be small in comparison.
    pub(crate) log_segment_bytes: u64,
    /// Without this cap, an offline peer could fill a small disk until it returned.
    pub(crate) log_bytes_max: u64,
    pub(crate) purge_entries_min: u64,
    /// Compaction copies up to one segment into the reserve before it frees any space.
    pub(crate) store_segment_bytes: u64,
}

impl Sizing {
    /// The limits for the disk of the Raft log.
    pub(crate) fn of_log(disk: &dyn Disk, config: &ServerConfig) -> Self {
        Self::of_dir(disk, &log_dir(&config.data_dir), config)
    }

    /// The limits for the disk of the store.
    pub(crate) fn of_store(disk: &dyn Disk, config: &ServerConfig) -> Self {
        Self::of_dir(disk, &store_dir(&config.data_dir), config)
    }

    /// `dir` may be on a separate disk, or may not exist yet.
    fn of_dir(disk: &dyn Disk, dir: &Path, config: &ServerConfig) -> Self {
        let space = disk.space(dir).or_else(|_| disk.space(&config.data_dir));
        Self::new(space.map_or(u64::MAX, |space| space.capacity), SEGMENT_LIMIT_MIN, config)
    }

    /// The capacity never limits a segment to less than `segment_bytes_min`, which must not be 0.
    pub(crate) fn new(capacity: u64, segment_bytes_min: u64, config: &ServerConfig) -> Self {
        // A power of two, so that a file system whose reported size varies keeps its spares.
        let segment_limit = 1 << space::segment_limit(capacity, segment_bytes_min).ilog2();
        let log_limit = (capacity / LOG_DIVISOR).max(config.log_keep_bytes);
        let is_small = capacity < SMALL_DISK_BYTES;
        Self {
            log_segment_bytes: config.log_segment_bytes.min(segment_limit),
            log_bytes_max: config.log_bytes_max.min(log_limit),
            purge_entries_min: if is_small { SMALL_DISK_PURGE_ENTRIES } else { PURGE_ENTRIES },
            store_segment_bytes: StoreOptions::default().segment_bytes.min(segment_limit),
        }
    }

    pub(crate) fn store_options(self) -> StoreOptions {
        StoreOptions { segment_bytes: self.store_segment_bytes, ..StoreOptions::default() }
    }
}

/// The sizes of the queues and buffers that the memory reserve covers. The largest reserve leaves
/// their defaults unchanged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueSizing {
    /// The size of each large queue.
    bytes: usize,
    /// Each entry in the log takes memory, so its size is limited too.
    log_bytes_max: u64,
}

impl QueueSizing {
    pub(crate) fn new(capacity: Capacity) -> Self {
        let is_largest = capacity.reserve_bytes == Capacity::of(None).reserve_bytes;
        Self {
            bytes: usize::try_from(capacity.queue_bytes().max(QUEUE_BYTES_MIN))
                .unwrap_or(usize::MAX),
            log_bytes_max: if is_largest { u64::MAX } else { capacity.reserve_bytes },
        }
    }

    pub(crate) fn tune(self, config: &mut Config) {
        // The write window keeps the uncommitted entries well below the largest possible entry.
        config.uncommitted_bytes_max = self.bytes.max(config.entry_bytes_max);
        config.unapplied_bytes_max = self.bytes;
        config.log_cache_bytes_max = config.log_cache_bytes_max.min(self.bytes / 2);
        config.inflight_bytes_max = config.inflight_bytes_max.min(self.bytes);
        config.log_bytes_max =
            config.log_bytes_max.min(self.log_bytes_max.max(config.log_keep_bytes));
    }

    pub(crate) fn limit_store(self, mut options: StoreOptions) -> StoreOptions {
        options.flush_bytes = options.flush_bytes.min(self.bytes / 2);
        options.pending_bytes_max = self.bytes;
        options
    }

    pub(crate) fn snapshot_buffer_bytes(self) -> usize {
        self.bytes
    }

    pub(crate) fn audit_bytes(self) -> usize {
        self.bytes / 4
    }
}

/// The default of `--disk-reserve-bytes`.
pub(crate) fn default_reserve(capacity: u64) -> u64 {
    space::reserve_bytes(capacity, RESERVE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizing(mebibytes: u64) -> Sizing {
        Sizing::new(mebibytes << 20, SEGMENT_LIMIT_MIN, &ServerConfig::default())
    }

    #[test]
    fn plenty_of_memory_leaves_the_queues_unchanged() {
        let mut defaults = Config::new(kontiki::NodeId(1), 0);
        defaults.log_bytes_max = 5 << 30;
        let store = StoreOptions::default();
        for limit in [None, Some(8 << 30)] {
            let queues = QueueSizing::new(Capacity::of(limit));
            let mut config = defaults.clone();
            queues.tune(&mut config);
            assert_eq!(format!("{config:?}"), format!("{defaults:?}"));
            assert_eq!(format!("{:?}", queues.limit_store(store.clone())), format!("{store:?}"));
        }
    }

    #[test]
    fn log_segments_are_small_on_a_small_disk() {
        let segment = |mebibytes| sizing(mebibytes).log_segment_bytes >> 20;
        assert_eq!([0, 128, 200, 324, 2047, 2048, 1 << 20].map(segment), [1, 4, 4, 8, 32, 64, 64]);
    }

    #[test]
    fn the_reserve_fits_two_store_segments_and_two_log_segments() {
        for mebibytes in 32..4096 {
            let Sizing { store_segment_bytes, log_segment_bytes, .. } = sizing(mebibytes);
            let segments = 2 * (store_segment_bytes + log_segment_bytes);
            assert!(segments <= default_reserve(mebibytes << 20), "disk of {mebibytes} MiB");
        }
    }

    #[test]
    fn the_log_retained_for_an_offline_peer_is_limited_on_a_small_disk() {
        let retained = |mebibytes| sizing(mebibytes).log_bytes_max >> 20;
        assert_eq!([16, 400, 4_000, 100_000].map(retained), [16, 100, 1_000, 1_024]);
    }
}
