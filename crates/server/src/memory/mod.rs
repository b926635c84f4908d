//! The memory budget of a member.
//!
//! ```text
//!   │ data │ clients │ correction │ value cache │ unused │ reserve │
//!   │◄──────── used ─────────────►│
//!   │◄──────────────────── capacity ────────────────────►│
//! ```
//!
//! Data and clients are counted before they allocate, by upper bounds. A measurement of the process
//! then corrects the sum, in either direction. The capacity goes to the data first, then to clients,
//! and the rest to the value cache. Only the count of the data makes a member full, because a restart
//! may need all of it.
//!
//! The reserve covers the process, its bounded queues, a minimum for clients and the kernel.
//!
//! The budget has these gaps:
//!
//! - Without a measurement, the upper bounds apply, and the holes that deleted keys leave are not
//!   counted. This is the case on macOS, in an embedded server with an explicit limit and without
//!   `owns_process`, and with `--memory-mlock` from 2 GiB on.
//! - The kernel's socket buffers and the connections to `--listen-metrics-urls` are not charged.
//! - A hash or the first scan of a backup delays compaction. If the data is replaced meanwhile, the
//!   member can be blocked although its peers have the same limit.
//! - After a resize, open connections keep their limits. The limits per user, the Raft and store
//!   queues and the allocator's settings change only at the next start.

pub(crate) mod clients;
mod data;
mod deletion;
pub(crate) mod detection;
mod exhaustion;
mod limits;
#[cfg(test)]
mod tests;

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use tokio::sync::Notify;

pub(crate) use data::DataClaim;
pub(crate) use deletion::{DeletionLimit, Extent};
pub(crate) use exhaustion::Exhaustion;
pub(crate) use limits::{Capacity, Limits, MemoryReport};

/// Clients can always use this fraction of the reserve, so that they can delete data.
const CLIENT_DIVISOR: u64 = 4;

/// This fraction of the reserve covers the process and its queues.
const PROCESS_DIVISOR: u64 = 4;

/// The process is measured again, and the cache resized, in steps of this fraction of the reserve.
const STEP_DIVISOR: u64 = 32;

/// Writes resume once the data is 2% below the capacity.
const HYSTERESIS_DIVISOR: u64 = 50;

/// A charge requests a measurement only if the clients' total crosses a multiple of this.
const GRANULE_BYTES: u64 = 256 << 10;

/// Accounts for the memory of the data and the clients.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    ledger: Mutex<Ledger>,
    shared: Shared,
    store: data::Data,
    /// Notified when the process must be measured, or the value cache must shrink.
    pub(crate) pressure: Notify,
}

/// The figures that only applying and measuring change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ledger {
    pub(crate) limits: Limits,
    /// The store's count of its keys, their history, the leases and the metadata.
    pub(crate) data: u64,
    /// See [`DataClaim`].
    claimed: Option<u64>,
    /// The frames that the reserve does not cover.
    unflushed: u64,
    /// The last measurement.
    pub(crate) resident: Option<u64>,
    /// What it found beyond the counts, the cache and the process's part of the reserve.
    correction: i64,
    /// The counts that were certainly allocated at that time.
    allocated: u64,
    /// The most that the cache can hold.
    cache: u64,
}

/// The figures that every request reads or changes, without a lock.
#[derive(Debug, Default)]
struct Shared {
    clients: AtomicU64,
    /// The part of `clients` that may not be allocated yet.
    reserved: AtomicU64,
    // The rest follows from the ledger.
    capacity: AtomicU64,
    reserve: AtomicU64,
    data: AtomicU64,
    clients_max: AtomicU64,
    is_full: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ledger {
    /// What a deletion or a snapshot takes. A claimed frame becomes unflushed.
    pub(crate) fn temporary(&self) -> u64 {
        self.unflushed.max(self.claimed.unwrap_or(0))
    }

    /// What the data leaves of `bytes`.
    fn spare_of(&self, bytes: u64) -> u64 {
        bytes.saturating_add_signed(-self.correction).saturating_sub(self.data + self.temporary())
    }
}

impl MemoryBudget {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        let ledger = Ledger {
            limits,
            data: 0,
            claimed: None,
            unflushed: 0,
            resident: None,
            correction: 0,
            allocated: 0,
            cache: 0,
        };
        let budget = Self {
            ledger: Mutex::new(ledger),
            shared: Shared::default(),
            store: data::Data::default(),
            pressure: Notify::new(),
        };
        budget.change(|_| {});
        Arc::new(budget)
    }

    pub(crate) fn ledger(&self) -> Ledger {
        *lock(&self.ledger)
    }

    /// Changes the ledger, and derives the shared figures.
    fn change(&self, change: impl FnOnce(&mut Ledger)) -> Ledger {
        let mut ledger = lock(&self.ledger);
        let data_before = ledger.data;
        change(&mut ledger);
        // Deleting and compacting lower the count at once, but may leave only gaps. That memory is
        // free once a measurement says so.
        if ledger.resident.is_some() {
            ledger.correction += data_before.saturating_sub(ledger.data).cast_signed();
        }
        let Capacity { bytes: capacity, reserve_bytes } = ledger.limits.capacity();
        let margin = if self.is_full() { capacity / HYSTERESIS_DIVISOR } else { 0 };
        let clients_max = ledger.spare_of(capacity).saturating_add(reserve_bytes / CLIENT_DIVISOR);
        self.shared.is_full.store(capacity - margin <= ledger.data, Relaxed);
        self.shared.capacity.store(capacity, Relaxed);
        self.shared.reserve.store(reserve_bytes, Relaxed);
        self.shared.data.store(ledger.data, Relaxed);
        self.shared.clients_max.store(clients_max, Relaxed);
        *ledger
    }

    /// Corrects the counts from the `resident` memory of the process, which includes `cached` bytes.
    pub(crate) fn correct(&self, resident: u64, cached: u64) {
        self.change(|ledger| {
            ledger.resident = Some(resident);
            ledger.allocated = ledger.data + self.allocated_client_bytes();
            let explained = ledger.allocated + cached + self.reserve_bytes() / PROCESS_DIVISOR;
            let most = resident.cast_signed() - explained.cast_signed();
            // Any part of the reservations may be allocated by now. Assuming none would count them
            // twice, and assuming all would cancel them. So the correction changes only if it must.
            let reserved = ledger.temporary() + self.shared.reserved.load(Relaxed);
            ledger.correction =
                ledger.correction.clamp(most.saturating_sub_unsigned(reserved), most);
        });
    }

    /// Requests a measurement if the counts have changed much, or the cache is in the way.
    fn check_pressure(&self, ledger: &Ledger) {
        let drift = ledger.allocated.abs_diff(ledger.data + self.allocated_client_bytes());
        let is_outdated = ledger.resident.is_some() && self.step_bytes() < drift;
        if is_outdated || self.cache_bytes_max(ledger) < ledger.cache {
            self.pressure.notify_one();
        }
    }

    /// Whether growth that is not counted could soon reach the limit.
    pub(crate) fn is_tight(&self) -> bool {
        let Ledger { resident: Some(resident), claimed, data, .. } = self.ledger() else {
            return false;
        };
        claimed.is_some() || self.capacity_bytes() < resident.max(data + self.client_bytes())
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.capacity_bytes() != u64::MAX
    }

    pub(crate) fn capacity(&self) -> Capacity {
        Capacity { bytes: self.capacity_bytes(), reserve_bytes: self.reserve_bytes() }
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.shared.reserve.load(Relaxed)
    }

    /// The most that the data may take.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.shared.capacity.load(Relaxed)
    }

    fn step_bytes(&self) -> u64 {
        (self.reserve_bytes() / STEP_DIVISOR).max(1)
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.shared.data.load(Relaxed)
    }

    /// Whether the data has reached the capacity, so that writes must be rejected.
    pub(crate) fn is_full(&self) -> bool {
        self.shared.is_full.load(Relaxed)
    }

    /// The corrected sum of the data and the clients. Below the capacity, no client is short of memory.
    pub(crate) fn used_bytes(&self) -> u64 {
        let ledger = self.ledger();
        (ledger.data + ledger.temporary() + self.client_bytes())
            .saturating_add_signed(ledger.correction)
    }

    /// The larger of the data's count and the used part of the capacity. Takes no lock.
    pub(crate) fn occupied_bytes(&self) -> u64 {
        let spare = self.client_bytes_less(16).saturating_sub(self.client_bytes());
        self.capacity_bytes().saturating_sub(spare).max(self.data_bytes())
    }

    /// What clients can charge even if the data has reached the capacity.
    pub(crate) fn client_bytes_min(&self) -> u64 {
        self.reserve_bytes() / CLIENT_DIVISOR
    }

    /// What clients can charge beside the current data.
    pub(crate) fn client_bytes_max(&self) -> u64 {
        self.shared.clients_max.load(Relaxed)
    }

    /// The same, less this many sixteenths of their minimum.
    pub(crate) fn client_bytes_less(&self, sixteenths: u64) -> u64 {
        self.client_bytes_max().saturating_sub(self.client_bytes_min() / 16 * sixteenths)
    }

    pub(crate) fn client_bytes(&self) -> u64 {
        self.shared.clients.load(Relaxed)
    }

    fn allocated_client_bytes(&self) -> u64 {
        self.client_bytes().saturating_sub(self.shared.reserved.load(Relaxed))
    }

    /// What the data and the clients leave for the value cache. Brief reservations use the clients'
    /// minimum first, so that they evict nothing.
    fn cache_bytes_max(&self, ledger: &Ledger) -> u64 {
        let brief = self.shared.reserved.load(Relaxed).min(self.client_bytes_min());
        let clients = self.client_bytes().saturating_sub(brief);
        ledger.spare_of(self.capacity_bytes()).saturating_sub(clients)
    }

    /// Changes a client's charge, unless the total would then exceed `total_max`.
    fn try_recharge(&self, from: u64, to: u64, is_reserved: bool, total_max: u64) -> bool {
        let recharge = |total: u64| Some(total - from + to).filter(|sum| *sum <= total_max);
        let Ok(before) = self.shared.clients.try_update(Relaxed, Relaxed, recharge) else {
            return false;
        };
        if is_reserved {
            // The sum wraps around if this is a decrease.
            self.shared.reserved.fetch_add(to.wrapping_sub(from), Relaxed);
        }
        if before / GRANULE_BYTES != (before - from + to) / GRANULE_BYTES {
            self.check_pressure(&self.ledger());
        }
        true
    }

    /// Records that a reservation of `bytes` is now allocated.
    fn on_allocated(&self, bytes: u64) {
        self.shared.reserved.fetch_sub(bytes, Relaxed);
    }
}
