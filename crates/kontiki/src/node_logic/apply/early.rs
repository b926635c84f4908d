//! Keeps stored state within the durable log while a node applies entries early.
//!
//! A persistent state machine learns how far it may flush. A snapshot stores the state too, so it waits
//! until the log has caught up, and early apply pauses for that long.

use kontiki_raft::RaftCore;

use crate::machine::durable_log::DurableLog;

#[derive(Debug)]
pub(crate) struct EarlyApply {
    log: DurableLog,
    is_snapshot_waiting: bool,
}

impl EarlyApply {
    pub(crate) const fn new(log: DurableLog) -> Self {
        Self { log, is_snapshot_waiting: false }
    }

    /// Updates the state machine's limit. Call it after each poll, before any job of that poll runs.
    pub(crate) fn publish(&self, core: &RaftCore) {
        self.log.advance(core.settled_index());
    }

    /// Makes a snapshot wait if the state is ahead of the log. Returns whether it does.
    pub(crate) fn defer_snapshot(&mut self, core: &mut RaftCore) -> bool {
        self.is_snapshot_waiting = core.is_apply_ahead();
        if self.is_snapshot_waiting {
            core.pause_early_apply(true);
        }
        self.is_snapshot_waiting
    }

    /// Returns `true` once when the waiting snapshot may be taken.
    pub(crate) fn take_due_snapshot(&mut self, core: &RaftCore) -> bool {
        !core.is_apply_ahead() && std::mem::take(&mut self.is_snapshot_waiting)
    }
}
