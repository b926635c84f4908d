//! Fault injection, which `kontiki dev` uses to demonstrate failure handling.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use kontiki::unstable::Isolation;

/// Fault injection controls for one server. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    isolation: Isolation,
    is_disk_full: Arc<AtomicBool>,
}

impl Faults {
    /// Partitions the server from its peers, or heals the partition. Clients can still reach it.
    #[doc(alias("partition", "isolate"))]
    pub fn cut_off(&self, is_on: bool) {
        self.isolation.set(is_on);
    }

    /// Enables or disables a simulated full disk. This does not write any data.
    pub fn fill_disk(&self, is_on: bool) {
        self.is_disk_full.store(is_on, Ordering::Relaxed);
    }

    pub(crate) fn isolation(&self) -> &Isolation {
        &self.isolation
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }
}

impl PartialEq for Faults {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.is_disk_full, &other.is_disk_full)
    }
}

impl Eq for Faults {}
