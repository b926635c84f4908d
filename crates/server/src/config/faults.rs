//! Fault injection, which `kontiki dev` uses to demonstrate failure handling.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use kontiki::Isolation;

/// Switches for the troubles of one server. Clones are the same switches.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    isolation: Isolation,
    is_disk_full: Arc<AtomicBool>,
}

impl Faults {
    /// Cuts the server off from the others, or connects it again. Clients still reach it.
    pub fn cut_off(&self, is_on: bool) {
        self.isolation.set(is_on);
    }

    /// Has the server take its disk for full, or not any more. Nothing is written for it.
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
