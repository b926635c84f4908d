//! Accessors for the store's position, revisions and sizes.

use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

#[cfg(doc)]
use super::StoreOptions;
use super::{Shared, Store, TRY_LOCK_TIMEOUT};
use crate::{
    maintenance::write_times::WriteTimes, mvcc::state::State, storage::files::STATE_BYTES,
};

/// Statistics that can be read without waiting for the state lock.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    revision: AtomicI64,
    compact_revision: AtomicI64,
    keys: AtomicUsize,
    disk_bytes: AtomicU64,
    live_bytes: AtomicU64,
    quota_usage_bytes: AtomicU64,
    unflushed_bytes: AtomicUsize,
    footprint_bytes: AtomicU64,
    deletable_bytes: AtomicU64,
    applied_index: AtomicU64,
    pub(crate) memory_bytes: AtomicU64,
    pub(crate) cached_bytes: AtomicUsize,
}

impl Stats {
    pub(super) fn of(state: &State) -> Self {
        let stats = Self::default();
        stats.update(state);
        stats.update_sizes(state);
        stats
    }

    /// The caller must hold the state lock.
    pub(super) fn update(&self, state: &State) {
        self.revision.store(state.position.revision, Ordering::Release);
        self.compact_revision.store(state.position.compact_revision, Ordering::Release);
        self.keys.store(state.index.live_len(), Ordering::Relaxed);
        self.update_footprint(state);
        self.applied_index.store(state.position.applied_index, Ordering::Release);
    }

    fn update_sizes(&self, state: &State) {
        self.disk_bytes.store(state.segments.disk_bytes(), Ordering::Relaxed);
        let live_bytes = state.segments.live_bytes();
        self.live_bytes.store(live_bytes, Ordering::Relaxed);
        let quota_usage = live_bytes.saturating_sub(state.index.tombstone_bytes());
        self.quota_usage_bytes.store(quota_usage, Ordering::Relaxed);
        self.update_footprint(state);
    }

    fn update_footprint(&self, state: &State) {
        let files = STATE_BYTES + self.disk_bytes.load(Ordering::Relaxed);
        self.footprint_bytes.store(files + state.unallocated_bytes(), Ordering::Relaxed);
        self.unflushed_bytes.store(state.tail.bytes(), Ordering::Relaxed);
        self.deletable_bytes.store(state.deletable_bytes(), Ordering::Relaxed);
        self.update_memory(state);
    }

    pub(crate) fn update_memory(&self, state: &State) {
        self.memory_bytes.store(state.memory_bytes(), Ordering::Relaxed);
        self.cached_bytes.store(state.index.cached_bytes(), Ordering::Relaxed);
    }
}

impl Store {
    /// Returns the number of live keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.shared().stats.keys.load(Ordering::Relaxed)
    }

    /// Returns a histogram of flush latencies.
    #[must_use]
    pub fn write_times(&self) -> WriteTimes {
        self.shared().meters.flushes.read()
    }

    /// Returns a histogram of the times from the start of a compaction until its space was reclaimed.
    /// Compactions that overlap count as one.
    #[must_use]
    pub fn compaction_times(&self) -> WriteTimes {
        self.shared().meters.compactions.read()
    }

    /// Returns a histogram of the durations of [defragmentations](Self::defragment).
    #[must_use]
    pub fn defragmentation_times(&self) -> WriteTimes {
        self.shared().meters.defragmentations.read()
    }

    /// Returns the number of versions and tombstones that compactions have removed since the store
    /// was opened.
    #[must_use]
    pub fn compacted_versions(&self) -> u64 {
        self.shared().meters.compacted_versions.load(Ordering::Relaxed)
    }

    /// Returns the index and term of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> (u64, u64) {
        let position = self.shared().state.read().position;
        (position.applied_index, position.applied_term)
    }

    /// Returns the index of the last applied log entry. Unlike [`applied`](Self::applied), it does not
    /// block.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.shared().stats.applied_index.load(Ordering::Acquire)
    }

    /// Returns the index of the last entry whose effects are durable. The log must not be purged
    /// beyond this index.
    #[must_use]
    pub fn durable_applied(&self) -> u64 {
        self.shared().durable_applied.load(Ordering::Acquire)
    }

    /// Returns the current revision. As in etcd, an empty store is at revision 1.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.shared().stats.revision.load(Ordering::Acquire)
    }

    /// Returns the oldest readable revision. As in etcd, this is -1 if the store was never
    /// compacted.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.shared().stats.compact_revision.load(Ordering::Acquire)
    }

    /// Returns the size of the store's files in bytes, excluding index checkpoints.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.refresh_sizes();
        STATE_BYTES + shared.stats.disk_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the retained events in bytes, including unflushed events.
    #[must_use]
    pub fn size_in_use_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.refresh_sizes();
        shared.stats.live_bytes.load(Ordering::Relaxed)
    }

    /// Returns the part of [`size_bytes`](Self::size_bytes) that no compaction can reclaim: the
    /// retained events and the state file. It includes unflushed events, and is never zero.
    #[must_use]
    pub fn size_needed_bytes(&self) -> u64 {
        STATE_BYTES + self.size_in_use_bytes()
    }

    /// Returns the part of [`size_in_use_bytes`](Self::size_in_use_bytes) that counts toward a
    /// quota.
    ///
    /// The tombstones of deleted keys do not count. Compaction retains those of the current
    /// revision, so they could exceed the quota while no write can advance the revision.
    #[must_use]
    pub fn quota_usage_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.refresh_sizes();
        shared.stats.quota_usage_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the applied frames that are not durable yet. [`apply`](Self::apply)
    /// blocks while this exceeds [`StoreOptions::pending_bytes_max`].
    #[must_use]
    pub fn unflushed_bytes(&self) -> usize {
        self.shared().stats.unflushed_bytes.load(Ordering::Relaxed)
    }

    /// Returns the [`deletion_bytes`](Self::deletion_bytes) of a command that deletes all keys. Does
    /// not block.
    #[must_use]
    pub fn deletable_bytes(&self) -> u64 {
        self.shared().stats.deletable_bytes.load(Ordering::Relaxed)
    }

    /// Returns the largest [`size_bytes`](Self::size_bytes) that flushing and then deleting all
    /// keys and leases can result in. Compaction temporarily needs one more segment. Does not
    /// block.
    #[must_use]
    pub fn footprint_bytes(&self) -> u64 {
        self.shared().stats.footprint_bytes.load(Ordering::Relaxed)
    }
}

impl Shared {
    pub(crate) fn update_sizes(&self, state: &State) {
        self.stats.update_sizes(state);
    }

    /// Refreshes the size statistics, unless the lock is contended.
    fn refresh_sizes(&self) {
        if let Some(state) = self.state.try_read_for(TRY_LOCK_TIMEOUT) {
            self.stats.update_sizes(&state);
        }
    }
}
