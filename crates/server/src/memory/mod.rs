//! The memory budget of a member.
//!
//! ```text
//!   │ data │ borrowed by clients │ value cache │ unused │ reserve │
//!   │◄──────────────────── capacity ──────────────────►│
//! ```
//!
//! The reserve covers the process, its bounded queues and a minimum for clients. The capacity goes to
//! the data first, then to clients, and the rest to the value cache.

pub(crate) mod clients;
mod correction;
mod data;
mod deletion;
pub(crate) mod detection;
mod limits;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::Notify;

pub(crate) use data::DataClaim;
pub(crate) use deletion::{DeletionLimit, Extent};
pub(crate) use limits::{Capacity, MemoryReport};

/// Clients can always use this fraction of the reserve, so that they can delete data.
const CLIENT_DIVISOR: u64 = 4;

/// Accounts for the memory of the data and the clients.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    /// `None` if the budget is disabled.
    limit: Option<u64>,
    capacity: Capacity,
    store: data::Data,
    data: AtomicU64,
    clients: AtomicU64,
    /// Notified when the value cache may have to shrink.
    pub(crate) pressure: Notify,
    /// The cache size that the other consumers currently leave.
    cache: AtomicU64,
}

/// Memory that a client uses. It is released on drop.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    budget: Arc<MemoryBudget>,
    bytes: u64,
}

impl MemoryBudget {
    pub(crate) fn new(limit: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            limit,
            capacity: Capacity::of(limit),
            store: data::Data::default(),
            data: AtomicU64::new(0),
            clients: AtomicU64::new(0),
            pressure: Notify::new(),
            cache: AtomicU64::new(0),
        })
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    pub(crate) fn capacity(&self) -> Capacity {
        self.capacity
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.capacity.reserve_bytes
    }

    /// The most that the data may take.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.capacity.bytes
    }

    /// What clients can use even if the data has reached the capacity.
    pub(crate) fn client_bytes_min(&self) -> u64 {
        self.reserve_bytes() / CLIENT_DIVISOR
    }

    /// What clients can use beside the current data.
    pub(crate) fn client_bytes_max(&self) -> u64 {
        let spare = self.capacity_bytes().saturating_sub(self.data_bytes());
        spare.saturating_add(self.client_bytes_min())
    }

    pub(crate) fn client_bytes(&self) -> u64 {
        self.clients.load(Ordering::Relaxed)
    }

    /// How much clients must give back, because the data has grown into what they had borrowed.
    pub(crate) fn overdrawn_bytes(&self) -> u64 {
        self.client_bytes().saturating_sub(self.client_bytes_max())
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.data.load(Ordering::Relaxed)
    }

    /// Records the memory of the keys, their history, the leases and the metadata.
    pub(crate) fn set_data_bytes(&self, bytes: u64) {
        self.data.store(bytes, Ordering::Relaxed);
        self.check_cache();
    }

    /// What the data and the clients leave for the value cache.
    pub(crate) fn cache_bytes_max(&self) -> u64 {
        let borrowed = self.client_bytes().saturating_sub(self.client_bytes_min());
        self.capacity_bytes().saturating_sub(self.data_bytes()).saturating_sub(borrowed)
    }

    /// Records the current limit of the value cache.
    pub(crate) fn set_cache_bytes(&self, bytes: u64) {
        self.cache.store(bytes, Ordering::Relaxed);
    }

    fn check_cache(&self) {
        if self.cache_bytes_max() < self.cache.load(Ordering::Relaxed) {
            self.pressure.notify_one();
        }
    }

    /// Charges memory to the clients, unless they would exceed their limit.
    pub(crate) fn try_charge(self: &Arc<Self>, bytes: u64) -> Option<ClientMemory> {
        let mut charge = ClientMemory { budget: Arc::clone(self), bytes: 0 };
        charge.try_resize(bytes).then_some(charge)
    }
}

impl ClientMemory {
    /// Changes the size of the charge. Returns `false`, and changes nothing, if the increase does not fit.
    pub(crate) fn try_resize(&mut self, bytes: u64) -> bool {
        let (budget, held) = (&self.budget, self.bytes);
        let bytes_max = if bytes <= held { u64::MAX } else { budget.client_bytes_max() };
        let resize = |total: u64| (total - held).checked_add(bytes).filter(|sum| *sum <= bytes_max);
        if budget.clients.fetch_update(Ordering::Relaxed, Ordering::Relaxed, resize).is_err() {
            return false;
        }
        self.bytes = bytes;
        budget.check_cache();
        true
    }

    /// Changes the size of the charge even if that overdraws the budget, for memory that is already in use.
    pub(crate) fn resize(&mut self, bytes: u64) {
        // The sum wraps around if this is a decrease.
        self.budget.clients.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
        self.budget.check_cache();
    }
}

impl Drop for ClientMemory {
    fn drop(&mut self) {
        self.budget.clients.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
