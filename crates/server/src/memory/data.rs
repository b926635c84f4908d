//! Counts the memory of the store, and fits the value cache into what is left.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use kontiki_store::Store;

use super::{Capacity, DeletionLimit, Extent, Ledger, Limits, MemoryBudget, lock};
use crate::environment::Env;

/// The cache can exceed its limit by this fraction.
const CACHE_OVERSHOOT_DIVISOR: u64 = 8;

/// This fraction of the reserve absorbs errors of the count.
const MARGIN_DIVISOR: u64 = 8;

/// A snapshot leaves the cache alone if it uses less than this fraction of the room.
const CACHE_KEPT_DIVISOR: u64 = 8;

/// The frames of consecutive deletions that the allocator may hold at once.
const RETAINED_FRAMES: u64 = 3;

/// How often a large allocation waits for the allocator to return freed memory.
const ALLOCATOR_WAITS_MAX: usize = 30;

/// How often applying waits for the allocator. Together, the waits exceed its retention time.
const PACING_WAITS_MAX: usize = 15;

/// The state of the accounting.
#[derive(Debug, Default)]
pub(super) struct Data {
    /// Whether all memory of the process counts toward the limit.
    measures_process: AtomicBool,
    /// The memory of the store when the limits were set.
    opened: AtomicU64,
    /// See [`MemoryBudget::set_ceiling`].
    ceiling: AtomicU64,
    /// The size of the commands that were applied since the process was measured for them.
    unmeasured: AtomicU64,
    /// The size of the process below which waiting for the allocator has proved useless.
    tolerated: AtomicU64,
    /// Held while the cache is resized.
    resizing: Mutex<()>,
    /// The capacities of the members that apply entries.
    peers: Mutex<Vec<Capacity>>,
    /// How much smaller than `u64::MAX` the smallest of them is. Every write reads it.
    peer_shortfall: AtomicU64,
}

/// Memory for the frame of a deletion or the index of a snapshot. It is reserved until dropped.
#[derive(Debug)]
pub(crate) struct DataClaim {
    budget: Arc<MemoryBudget>,
    store: Arc<Store>,
}

impl Drop for DataClaim {
    fn drop(&mut self) {
        self.budget.recount(&self.store);
        self.budget.change(|ledger| ledger.claimed = None);
    }
}

impl MemoryBudget {
    /// Starts counting a store that was opened with the cache of `limits`.
    pub(crate) fn open(limits: Limits, store: &Store, measures_process: bool) -> Arc<Self> {
        let budget = Self::new(limits);
        budget.store.measures_process.store(measures_process, Relaxed);
        budget.change(|ledger| ledger.cache = with_overshoot(limits.cache_bytes as u64));
        budget.set_ceiling(None);
        budget.set_limits(limits, store);
        budget
    }

    /// Adopts new limits. Blocks.
    pub(crate) fn set_limits(&self, limits: Limits, store: &Store) {
        self.store.opened.store(store.memory_bytes(), Relaxed);
        self.store.tolerated.store(0, Relaxed);
        self.change(|ledger| ledger.limits = limits);
        self.pressure.notify_one(); // the correction depends on the reserve
        self.update(store);
    }

    /// Recounts the store, and shrinks the cache if the data has grown into it.
    pub(crate) fn update(&self, store: &Store) {
        if !self.is_limited() {
            return;
        }
        let ledger = self.recount(store);
        self.check_pressure(&ledger);
        if self.cache_bytes_max(&ledger) < ledger.cache
            // Applying must not wait for another thread that is already evicting.
            && let Ok(_resizing) = self.store.resizing.try_lock()
        {
            self.resize_cache(store);
        }
    }

    pub(crate) fn recount(&self, store: &Store) -> Ledger {
        self.change(|ledger| {
            ledger.data = store.memory_bytes();
            ledger.unflushed =
                (store.unflushed_bytes() as u64).saturating_sub(self.capacity().queue_bytes());
        })
    }

    /// Returns `None` if the memory of the process says nothing about this member.
    pub(crate) fn measure(&self, env: &Env) -> Option<u64> {
        self.store.measures_process.load(Relaxed).then(|| env.unreclaimable_bytes()).flatten()
    }

    /// Whether the next call of [`pace`](Self::pace) may block.
    pub(crate) fn is_measurement_due(&self) -> bool {
        self.step_bytes() < self.store.unmeasured.load(Relaxed)
    }

    /// Delays commands of `bytes` while the process has used up half of the reserve. Blocks.
    ///
    /// The allocator retains the buffers of the last second, so fast writes take far more memory than
    /// they are counted for, and sooner than a periodic sample would notice.
    pub(crate) fn pace(&self, env: &Env, bytes: u64) {
        if !self.is_limited() {
            return;
        }
        let Data { unmeasured, tolerated, .. } = &self.store;
        if !self.is_measurement_due() {
            unmeasured.fetch_add(bytes, Relaxed);
            return;
        }
        unmeasured.store(bytes, Relaxed);
        let mut measured = 0;
        for _ in 0..PACING_WAITS_MAX {
            measured = self.measure(env).unwrap_or(0);
            if measured <= self.capacity().with_eighths(4) {
                return tolerated.store(0, Relaxed);
            }
            if measured <= tolerated.load(Relaxed) {
                return;
            }
            env.wait_for_allocator();
        }
        // The memory is in use. Waiting again before it has grown would only stall every write.
        tolerated.store(measured + self.capacity().queue_bytes(), Relaxed);
    }

    fn margin_bytes(&self) -> u64 {
        self.reserve_bytes() / MARGIN_DIVISOR
    }

    /// The size that the cache should have, unless it has it.
    pub(crate) fn new_cache_bytes(&self) -> Option<u64> {
        let ledger = self.ledger();
        let spare = self.cache_bytes_max(&ledger);
        let fitting = spare - spare.div_ceil(CACHE_OVERSHOOT_DIVISOR + 1);
        let step = self.step_bytes();
        let wanted = ledger.limits.cache_bytes as u64;
        Some(wanted.min(fitting / step * step))
            .filter(|bytes| with_overshoot(*bytes) != ledger.cache)
    }

    /// Shrinks the cache, or lets it grow. Blocks.
    pub(crate) fn fit_cache(&self, store: &Store) {
        let _resizing = lock(&self.store.resizing);
        self.resize_cache(store);
    }

    /// Blocks until the cache has given up what clients have reserved. Large reads could otherwise
    /// allocate that memory sooner than the cache returns it.
    pub(crate) fn wait_for_cache(&self, env: &Env, store: &Store) {
        if self.cache_bytes_max(&self.ledger()) < store.cached_bytes() as u64 {
            self.fit_cache(store);
            env.wait_for_allocator();
        }
    }

    fn resize_cache(&self, store: &Store) {
        if let Some(bytes) = self.new_cache_bytes() {
            self.change(|ledger| ledger.cache = with_overshoot(bytes));
            store.resize_cache(usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }

    /// How much the store may still grow. It ignores the correction, which may rise on all members
    /// at once, and must not stop them all. A store that was opened above its limit may still replay
    /// a few writes, or it could never reach the deletions that follow them.
    pub(crate) fn growth_bytes_max(&self, store: &Store) -> u64 {
        let capacity = self.capacity();
        let replayed = self.store.opened.load(Relaxed) + capacity.queue_bytes();
        capacity.overrun_bytes().max(replayed).saturating_sub(store.memory_bytes())
    }

    /// Limits writes to a store of `bytes`, because the process cannot grow any further.
    pub(crate) fn set_ceiling(&self, bytes: Option<u64>) {
        self.store.ceiling.store(bytes.unwrap_or(u64::MAX), Relaxed);
    }

    /// How much writes may add before the member is blocked.
    pub(crate) fn write_bytes_max(&self, store: &Store) -> u64 {
        let below_ceiling = self.store.ceiling.load(Relaxed).saturating_sub(self.data_bytes());
        self.growth_bytes_max(store).min(below_ceiling)
    }

    /// The largest frame that the member may build. It exceeds the limit that a deletion carries,
    /// because the store may have grown since that was proposed.
    pub(crate) fn frame_bytes_max(&self, store: &Store) -> u64 {
        self.growth_bytes_max(store).saturating_add(self.margin_bytes())
    }

    /// Whether a frame of `bytes` needs no [claim](Self::claim).
    pub(crate) fn has_unused(&self, bytes: u64) -> bool {
        let ledger = self.ledger();
        let unused = self.cache_bytes_max(&ledger).saturating_sub(ledger.cache);
        bytes <= (unused / RETAINED_FRAMES).max(self.capacity().queue_bytes())
    }

    /// Frees `bytes` for the frame of a deletion. Blocks.
    pub(crate) fn claim(self: &Arc<Self>, env: &Env, store: &Arc<Store>, bytes: u64) -> DataClaim {
        self.change(|ledger| ledger.claimed = Some(bytes));
        self.recount(store);
        self.pressure.notify_one();
        self.fit_cache(store);
        // The allocator retains evicted values for a while, and cannot use their memory for one
        // large block. Clients that have borrowed the memory also need time to be disconnected.
        let bytes_max = self.capacity().with_eighths(7);
        for _ in 0..ALLOCATOR_WAITS_MAX {
            if self.measure(env).is_none_or(|used| used.saturating_add(bytes) <= bytes_max) {
                break;
            }
            env.wait_for_allocator();
        }
        DataClaim { budget: Arc::clone(self), store: Arc::clone(store) }
    }

    /// Frees memory for the index of a snapshot, and returns the most that it may take. Blocks.
    ///
    /// Its size is not known in advance, so no client is disconnected before it has grown.
    pub(crate) fn claim_for_snapshot(
        self: &Arc<Self>,
        env: &Env,
        store: &Arc<Store>,
    ) -> (Option<DataClaim>, u64) {
        if !self.is_limited() {
            return (None, u64::MAX);
        }
        let data = self.recount(store).data;
        let capacity = self.capacity();
        let used = self.used_bytes();
        let free = capacity.bytes.saturating_sub(used);
        // A member without a store serves nothing, so its clients must not stand in the way.
        let room = capacity.overrun_bytes().saturating_sub(if store.applied().0 == 0 {
            data
        } else {
            used
        });
        let cached = store.cached_bytes() as u64;
        if room / CACHE_KEPT_DIVISOR < cached {
            return (Some(self.claim(env, store, free)), room);
        }
        (Some(self.claim(env, store, data.min(free))), room - cached)
    }

    /// Records the capacities of the members that apply entries.
    pub(crate) fn set_peers(&self, capacities: Vec<Capacity>) {
        let smallest = capacities.iter().map(|capacity| capacity.bytes).min().unwrap_or(u64::MAX);
        *lock(&self.store.peers) = capacities;
        self.store.peer_shortfall.store(u64::MAX - smallest, Relaxed);
    }

    /// The smallest capacity among this member and those that apply entries.
    pub(crate) fn smallest_capacity_bytes(&self) -> u64 {
        self.capacity().bytes.min(u64::MAX - self.store.peer_shortfall.load(Relaxed))
    }

    /// The tombstones that fit on every member that applies entries. Their stores are about as large
    /// as this member's.
    pub(crate) fn deletion_limit(&self, store: &Store) -> DeletionLimit {
        // The basis comes first, so that the sizes are at least as recent.
        let basis = Extent::of(store);
        let stored = store.memory_bytes();
        // A frame cannot use the gaps between keys.
        let Ledger { data, correction, .. } = self.ledger();
        let occupied = data.saturating_add_signed(correction).saturating_sub(self.margin_bytes());
        let peers = lock(&self.store.peers);
        let own = self.capacity().deletion_bytes_max(stored.max(occupied));
        let bytes = peers.iter().map(|it| it.deletion_bytes_max(stored)).fold(own, u64::min);
        let own_min = self.capacity().queue_bytes();
        let bytes_min = peers.iter().map(|it| it.queue_bytes()).fold(own_min, u64::min);
        DeletionLimit { bytes, bytes_min, basis }
    }
}

fn with_overshoot(cache_bytes: u64) -> u64 {
    cache_bytes.saturating_add(cache_bytes / CACHE_OVERSHOOT_DIVISOR)
}
