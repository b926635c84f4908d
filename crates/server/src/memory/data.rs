//! Counts the memory of the store, and fits the value cache into what is left.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use kontiki_store::Store;

use super::{Capacity, DeletionLimit, Extent, MemoryBudget, correction::Correction};
use crate::environment::Env;

/// Writes resume once the data is 2% below the capacity.
const HYSTERESIS_DIVISOR: u64 = 50;

/// The cache shrinks in steps of this fraction of the reserve, and not after every batch.
const CACHE_STEP_DIVISOR: u64 = 32;

/// The cache can exceed its limit by this fraction.
const CACHE_OVERSHOOT_DIVISOR: u64 = 8;

/// This fraction of the reserve absorbs errors of the count.
const MARGIN_DIVISOR: u64 = 8;

/// The process leaves this many margins unused. The cgroup also counts its code, its sockets and the
/// file pages that are not written back yet.
const KERNEL_MARGINS: u64 = 3;

/// A snapshot leaves the cache and the clients alone if they use less than this fraction of its room.
const LENT_DIVISOR: u64 = 8;

/// The frames of consecutive deletions that the allocator may hold at once.
const RETAINED_FRAMES: u64 = 3;

/// How often a large allocation waits for the allocator to return freed memory.
const ALLOCATOR_WAITS_MAX: usize = 30;

/// Applying measures the process whenever the commands add up to this fraction of the reserve.
const MEASUREMENT_DIVISOR: u64 = 32;

/// How often applying waits for the allocator. Together, the waits exceed its retention time.
const PACING_WAITS_MAX: usize = 15;

/// The state of the accounting.
#[derive(Debug, Default)]
pub(super) struct Data {
    counts: Mutex<Counts>,
    /// The memory of the store, plus the lasting correction.
    used: AtomicU64,
    /// The memory of the store at the last sample, plus the excess that it found. Deleting and
    /// compacting lower the count at once, but may leave only gaps, which a frame cannot use.
    occupied: AtomicU64,
    is_full: AtomicBool,
    /// The size of the commands that were applied since the process was measured for them.
    unmeasured: AtomicU64,
    /// The size of the process below which waiting for the allocator has proved useless.
    tolerated: AtomicU64,
    /// The limit of the value cache. The lock is held while the cache is resized.
    cache_limit: Mutex<u64>,
    /// The capacities of the members that apply entries.
    peers: Mutex<Vec<Capacity>>,
    /// How much smaller than `u64::MAX` the smallest of them is. Every write reads it.
    peer_shortfall: AtomicU64,
}

#[derive(Debug, Default)]
struct Counts {
    /// The memory of the store when it was opened.
    opened: u64,
    /// The configured size of the value cache.
    cache_bytes_max: u64,
    /// `None` if the memory of the process says nothing about this member.
    correction: Option<Correction>,
    claimed: u64,
}

/// Memory for the frame of a deletion or the index of a snapshot. It counts as data until dropped.
#[derive(Debug)]
pub(crate) struct DataClaim {
    budget: Arc<MemoryBudget>,
    store: Arc<Store>,
}

impl Drop for DataClaim {
    fn drop(&mut self) {
        let mut counts = self.budget.counts();
        counts.claimed = 0;
        self.budget.recount(&counts, &self.store);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MemoryBudget {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        lock(&self.store.counts)
    }

    /// Starts counting a store that was opened with a cache of `cache_bytes`.
    pub(crate) fn open(&self, store: &Store, cache_bytes: usize, measures_process: bool) {
        let cache_bytes = cache_bytes as u64;
        *self.counts() = Counts {
            opened: store.memory_bytes(),
            cache_bytes_max: cache_bytes,
            correction: measures_process.then(Correction::default),
            ..Counts::default()
        };
        *lock(&self.store.cache_limit) = cache_bytes;
        self.set_cache_bytes(with_overshoot(cache_bytes));
        self.update(store);
    }

    /// Whether the data has reached the capacity, so that writes must be rejected.
    pub(crate) fn is_full(&self) -> bool {
        self.store.is_full.load(Ordering::Relaxed)
    }

    /// The memory that counts toward the capacity. Unlike [`data_bytes`](Self::data_bytes), it
    /// excludes what a deletion or a snapshot takes temporarily.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.store.used.load(Ordering::Relaxed)
    }

    /// Recounts the store, and shrinks the cache if the data has grown into it.
    pub(crate) fn update(&self, store: &Store) {
        if self.limit.is_none() {
            return;
        }
        self.recount(&self.counts(), store);
        if self.cache_bytes_max() < self.cache.load(Ordering::Relaxed)
            // Applying must not wait for another thread that is already evicting.
            && let Ok(mut limit) = self.store.cache_limit.try_lock()
        {
            self.resize_cache(store, &mut limit);
        }
    }

    /// Like [`update`](Self::update), but also measures the process, and lets the cache grow. Blocks.
    pub(crate) fn sample(&self, env: &Env, store: &Store) {
        let measured = self.measure(env);
        let mut counts = self.counts();
        if let Some(measured) = measured {
            let stored = store.memory_bytes();
            let counted = stored
                + store.cached_bytes() as u64
                + self.temporary_bytes(&counts, store)
                + self.client_bytes();
            let unused = KERNEL_MARGINS * self.margin_bytes();
            let allowance = self.reserve_bytes() - self.client_bytes_min() - unused;
            let uncounted = measured.saturating_sub(counted.saturating_add(allowance));
            counts.correction.iter_mut().for_each(|it| it.record(uncounted, env.now()));
            self.store.occupied.store(stored + uncounted, Ordering::Relaxed);
        }
        self.recount(&counts, store);
        drop(counts);
        self.resize_cache(store, &mut lock(&self.store.cache_limit));
    }

    /// Whether the next call of [`pace`](Self::pace) may block.
    pub(crate) fn is_measurement_due(&self) -> bool {
        self.reserve_bytes() / MEASUREMENT_DIVISOR < self.store.unmeasured.load(Ordering::Relaxed)
    }

    /// Delays commands of `bytes` while the process has used up half of the reserve. Blocks.
    ///
    /// The allocator retains the buffers of the last second, so fast writes take far more memory than
    /// they are counted for, and sooner than a periodic sample would notice.
    pub(crate) fn pace(&self, env: &Env, bytes: u64) {
        let Some(limit) = self.limit else { return };
        let Data { unmeasured, tolerated, .. } = &self.store;
        if !self.is_measurement_due() {
            unmeasured.fetch_add(bytes, Ordering::Relaxed);
            return;
        }
        unmeasured.store(bytes, Ordering::Relaxed);
        let mut measured = 0;
        for _ in 0..PACING_WAITS_MAX {
            measured = self.measure(env).unwrap_or(0);
            if measured <= limit - self.reserve_bytes() / 2 {
                return tolerated.store(0, Ordering::Relaxed);
            }
            if measured <= tolerated.load(Ordering::Relaxed) {
                return;
            }
            env.wait_for_allocator();
        }
        self.counts().correction.iter_mut().for_each(Correction::confirm);
        // The memory is in use. Waiting again before it has grown would only stall every write.
        tolerated.store(measured + self.capacity.queue_bytes(), Ordering::Relaxed);
    }

    fn measure(&self, env: &Env) -> Option<u64> {
        let is_measured = self.counts().correction.is_some();
        is_measured.then(|| env.unreclaimable_bytes()).flatten()
    }

    fn margin_bytes(&self) -> u64 {
        self.reserve_bytes() / MARGIN_DIVISOR
    }

    /// The claim, or the frames that the reserve does not cover. A claimed frame becomes unflushed.
    fn temporary_bytes(&self, counts: &Counts, store: &Store) -> u64 {
        let frames = (store.unflushed_bytes() as u64).saturating_sub(self.capacity.queue_bytes());
        frames.max(counts.claimed)
    }

    fn recount(&self, counts: &Counts, store: &Store) {
        let used = store.memory_bytes() + counts.correction.map_or(0, |it| it.lasting);
        let capacity = self.capacity.bytes;
        let margin = if self.is_full() { capacity / HYSTERESIS_DIVISOR } else { 0 };
        self.store.used.store(used, Ordering::Relaxed);
        self.store.is_full.store(capacity - margin <= used, Ordering::Relaxed);
        self.set_data_bytes(used.saturating_add(self.temporary_bytes(counts, store)));
    }

    fn resize_cache(&self, store: &Store, limit: &mut u64) {
        let counts = self.counts();
        let passing = counts.correction.map_or(0, |it| it.latest - it.lasting);
        let spare = self.cache_bytes_max().saturating_sub(passing);
        let fitting = spare - spare.div_ceil(CACHE_OVERSHOOT_DIVISOR + 1);
        let step = (self.reserve_bytes() / CACHE_STEP_DIVISOR).max(1);
        let wanted = counts.cache_bytes_max;
        drop(counts);
        let bytes = wanted.min(fitting / step * step);
        if std::mem::replace(limit, bytes) != bytes {
            self.set_cache_bytes(with_overshoot(bytes));
            store.resize_cache(usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }

    /// The size of the store beyond which the member must not apply writes. A store that was opened
    /// above it may still replay a few, or it could never reach the deletions that follow them.
    fn store_bytes_max(&self) -> u64 {
        let opened = self.counts().opened;
        self.capacity.overrun_bytes().max(opened + self.capacity.queue_bytes())
    }

    /// How much the store may still grow. It ignores the correction, which may rise on all members
    /// at once, and must not stop them all.
    pub(crate) fn growth_bytes_max(&self, store: &Store) -> u64 {
        self.store_bytes_max().saturating_sub(store.memory_bytes())
    }

    /// The largest frame that the member may build. It exceeds the limit that a deletion carries,
    /// because the store may have grown since that was proposed.
    pub(crate) fn frame_bytes_max(&self, store: &Store) -> u64 {
        self.growth_bytes_max(store).saturating_add(self.margin_bytes())
    }

    /// Whether a frame of `bytes` needs no [claim](Self::claim).
    pub(crate) fn has_unused(&self, bytes: u64) -> bool {
        let gaps = self.store.occupied.load(Ordering::Relaxed).saturating_sub(self.used_bytes());
        let unused = self.cache_bytes_max().saturating_sub(self.cache.load(Ordering::Relaxed));
        bytes <= (unused.saturating_sub(gaps) / RETAINED_FRAMES).max(self.capacity.queue_bytes())
    }

    /// Frees `bytes` for the frame of a deletion. Blocks.
    pub(crate) fn claim(self: &Arc<Self>, env: &Env, store: &Arc<Store>, bytes: u64) -> DataClaim {
        let mut counts = self.counts();
        counts.claimed = bytes;
        self.recount(&counts, store);
        drop(counts);
        self.resize_cache(store, &mut lock(&self.store.cache_limit));
        // The allocator retains evicted values for a while, and cannot use their memory for one
        // large block. Clients that have borrowed the memory also need time to be disconnected.
        let bytes_max = self.limit.unwrap_or(u64::MAX) - self.margin_bytes();
        for _ in 0..ALLOCATOR_WAITS_MAX {
            if self.measure(env).is_none_or(|used| used.saturating_add(bytes) <= bytes_max) {
                break;
            }
            env.wait_for_allocator();
        }
        DataClaim { budget: Arc::clone(self), store: Arc::clone(store) }
    }

    /// Frees memory for the index of a snapshot, and returns the most that it may take. Blocks.
    pub(crate) fn claim_for_snapshot(
        self: &Arc<Self>,
        env: &Env,
        store: &Arc<Store>,
    ) -> (Option<DataClaim>, u64) {
        if self.limit.is_none() {
            return (None, u64::MAX);
        }
        let room = self.capacity.overrun_bytes().saturating_sub(store.memory_bytes());
        let clients = self.client_bytes();
        let borrowed = clients.saturating_sub(self.client_bytes_min());
        let lent = store.cached_bytes() as u64 + borrowed;
        // The size of the index is not known in advance, so it gets all the memory, unless the cache
        // and the clients make little difference.
        if room / LENT_DIVISOR < clients && room / LENT_DIVISOR < lent {
            return (Some(self.claim(env, store, room)), room);
        }
        if room / LENT_DIVISOR < lent {
            // Dropping the cache is enough, so the clients stay connected.
            let bytes = self.capacity.bytes.saturating_sub(self.used_bytes() + clients);
            return (Some(self.claim(env, store, bytes)), room - clients);
        }
        (Some(self.claim(env, store, store.memory_bytes().min(room))), room - lent)
    }

    /// Records the capacities of the members that apply entries.
    pub(crate) fn set_peers(&self, capacities: Vec<Capacity>) {
        let smallest = capacities.iter().map(|it| it.bytes).min().unwrap_or(u64::MAX);
        *lock(&self.store.peers) = capacities;
        self.store.peer_shortfall.store(u64::MAX - smallest, Ordering::Relaxed);
    }

    /// The smallest capacity among this member and those that apply entries.
    pub(crate) fn smallest_capacity_bytes(&self) -> u64 {
        self.capacity.bytes.min(u64::MAX - self.store.peer_shortfall.load(Ordering::Relaxed))
    }

    /// The tombstones that fit on every member that applies entries. Their stores are about as large
    /// as this member's.
    pub(crate) fn deletion_limit(&self, store: &Store) -> DeletionLimit {
        // The basis comes first, so that the sizes are at least as recent.
        let basis = Extent::of(store);
        let stored = store.memory_bytes();
        let occupied = self.store.occupied.load(Ordering::Relaxed);
        let peers = lock(&self.store.peers);
        let own = self.capacity.deletion_bytes_max(self.used_bytes().max(stored).max(occupied));
        let bytes = peers.iter().map(|it| it.deletion_bytes_max(stored)).fold(own, u64::min);
        let own_min = self.capacity.queue_bytes();
        let bytes_min = peers.iter().map(|it| it.queue_bytes()).fold(own_min, u64::min);
        DeletionLimit { bytes, bytes_min, basis }
    }
}

fn with_overshoot(cache_bytes: u64) -> u64 {
    cache_bytes.saturating_add(cache_bytes / CACHE_OVERSHOOT_DIVISOR)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki_store::StoreOptions;

    use super::*;
    use crate::environment::{BoxFuture, Completion, Environment};

    const MIB: u64 = 1 << 20;

    /// A process whose allocator returns one mebibyte per wait.
    #[derive(Debug, Default)]
    struct Process {
        live: AtomicU64,
        retained: AtomicU64,
        waits: AtomicU64,
    }

    impl Environment for Process {
        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn unix_time(&self) -> Duration {
            Duration::ZERO
        }

        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            unreachable!("the accounting runs no tasks")
        }

        fn yield_now(&self) -> BoxFuture<'static, ()> {
            unreachable!("the accounting runs no tasks")
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}

        fn spawn_blocking(&self, _: Box<dyn FnOnce() -> Completion + Send>) {}

        fn parallelism(&self) -> usize {
            1
        }

        fn fill_random(&self, _: &mut [u8]) {}

        fn unreclaimable_bytes(&self) -> Option<u64> {
            Some((self.live.load(Ordering::Relaxed) + self.retained.load(Ordering::Relaxed)) * MIB)
        }

        fn wait_for_allocator(&self) {
            let retained = self.retained.load(Ordering::Relaxed);
            self.retained.store(retained.saturating_sub(1), Ordering::Relaxed);
            self.waits.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn writes_wait_for_retained_memory_but_only_once_for_memory_in_use() {
        let process = Arc::new(Process::default());
        let env: Env = process.clone();
        let budget = MemoryBudget::new(Some(256 * MIB));
        budget.open(&Store::in_memory(StoreOptions::default()).unwrap(), 0, true);
        let waits = |live, retained| {
            process.live.store(live, Ordering::Relaxed);
            process.retained.store(retained, Ordering::Relaxed);
            (0..8).for_each(|_| budget.pace(&env, MIB));
            process.waits.swap(0, Ordering::Relaxed)
        };
        assert_eq!(waits(200, 24), 0);
        assert_eq!(waits(200, 30), 6);
        assert_eq!(waits(230, 0), 15);
        assert_eq!(waits(232, 0), 0);
        assert_eq!(waits(232, 5), 3);
    }
}
