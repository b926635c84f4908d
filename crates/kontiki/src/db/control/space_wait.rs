//! Lets an engine that cannot continue after a failed write wait for space within that write.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{db::Interrupt, error::ENTRY_PROCEDURE, platform::lock};

/// A failed write costs little, and the node must notice its shutdown.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// After this long without a failed write, a full disk is reported again.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(in crate::db) struct SpaceWait {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// `None` while nothing could end a wait, as before the node starts.
    interrupt: Option<Interrupt>,
    failed_at: Option<Instant>,
}

impl SpaceWait {
    /// Lets writes wait until `interrupt` is set, or makes them fail.
    pub(in crate::db) fn set_interrupt(&self, interrupt: Option<Interrupt>) {
        let is_ending = interrupt.is_none();
        lock(&self.state).interrupt = interrupt;
        if is_ending {
            self.changed.notify_all();
        }
    }

    /// Returns whether to repeat the write.
    pub(in crate::db) fn wait(&self) -> bool {
        let mut state = lock(&self.state);
        if state.interrupt.as_ref().is_none_or(Interrupt::is_set) {
            return false;
        }
        if state.failed_at.replace(Instant::now()).is_none_or(|at| REPORT_INTERVAL < at.elapsed()) {
            tracing::error!(
                "the database's disk is full; free space, and this node continues. If one entry \
                 fills the disk of every member, see {ENTRY_PROCEDURE}",
            );
        }
        let waited = self.changed.wait_timeout(state, RETRY_INTERVAL);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
        true
    }
}
