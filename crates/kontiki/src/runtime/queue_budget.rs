//! The byte limit of a node's request queue, which the groups of a host share.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// One queue's view of the limit.
#[derive(Debug)]
pub(crate) struct QueueBudget {
    /// The size of the requests in this queue.
    own: AtomicUsize,
    /// The size of the requests in all queues that share the limit.
    total: Arc<AtomicUsize>,
    bytes_max: usize,
    /// Further space for short queues, so that one queue cannot block the others.
    reserve: usize,
}

impl QueueBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { own: AtomicUsize::new(0), total: Arc::default(), bytes_max, reserve: 0 }
    }

    /// Returns the budget of another queue with the same limit, and a reserve of the same size.
    pub(crate) fn share(&self) -> Self {
        let (total, bytes_max) = (Arc::clone(&self.total), self.bytes_max);
        Self { own: AtomicUsize::new(0), total, bytes_max, reserve: bytes_max }
    }

    /// Returns the size above which a request fits into no queue, even if all are empty.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Adds a request if it fits into the limit, or if this queue stays within half of the unused
    /// reserve.
    #[inline]
    pub(crate) fn try_acquire(&self, bytes: usize) -> bool {
        let own = self.own.load(Ordering::Relaxed).saturating_add(bytes);
        let add = |total: usize| {
            let unused = self.bytes_max.saturating_add(self.reserve).saturating_sub(total);
            let total = total.checked_add(bytes)?;
            (bytes == 0 || total <= self.bytes_max || own <= unused / 2).then_some(total)
        };
        let fits = self.total.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if fits {
            self.own.fetch_add(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Adds a request regardless of the limit.
    #[cfg(feature = "serde")]
    pub(crate) fn acquire(&self, bytes: usize) {
        self.own.fetch_add(bytes, Ordering::Relaxed);
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.own.fetch_sub(bytes, Ordering::Relaxed);
        self.total.fetch_sub(bytes, Ordering::Relaxed);
    }
}
