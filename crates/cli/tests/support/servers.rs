//! The process harness, and the rules by which the tests share the machine.

use std::{
    sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

pub(crate) use kontiki_test_support::{Process, free_ports, servers::*};

static MACHINE: RwLock<()> = RwLock::new(());

/// Excludes all other tests that run servers. For tests that saturate the CPU or the disk, or that
/// measure latency without a wide margin.
pub(crate) fn alone() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a test concurrently with others, except those that hold [`alone`].
pub(crate) fn shared() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().unwrap_or_else(PoisonError::into_inner)
}

/// Asserts a time limit. Only the slow tests enforce it, because they need an idle machine.
#[track_caller]
pub(crate) fn assert_within(limit: Duration, elapsed: Duration, what: &str) {
    assert!(elapsed < limit || !cfg!(feature = "slow-tests"), "{what} took {elapsed:?}");
}
