//! A limit in bytes, whose waiters are served in order.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of one permit. Permit counts have 32 bits.
pub(super) const UNIT_BYTES: usize = 1 << 10;

/// A request for more than the pool takes the entire pool, because it could otherwise never succeed.
#[derive(Debug)]
pub(super) struct Pool {
    free: Arc<Semaphore>,
    units: AtomicUsize,
}

impl Pool {
    pub(super) fn new(bytes: usize) -> Self {
        let units = bytes / UNIT_BYTES;
        Self { free: Arc::new(Semaphore::new(units)), units: units.into() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.units.load(Relaxed) * UNIT_BYTES
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.bytes().saturating_sub(self.free.available_permits() * UNIT_BYTES)
    }

    /// Only the unused part can shrink, so the one task that calls this does so periodically.
    pub(super) fn resize(&self, bytes: usize) {
        let units = self.units.load(Relaxed);
        let added = (bytes / UNIT_BYTES).saturating_sub(units);
        let removed = self.free.forget_permits(units.saturating_sub(bytes / UNIT_BYTES));
        self.free.add_permits(added);
        self.units.store(units + added - removed, Relaxed);
    }

    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.permits(bytes)).ok()
    }

    pub(super) async fn take(&self, bytes: usize) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.permits(bytes)).await;
        permit.expect("a pool is never closed")
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.bytes()) / UNIT_BYTES).unwrap_or(u32::MAX).max(1)
    }
}
