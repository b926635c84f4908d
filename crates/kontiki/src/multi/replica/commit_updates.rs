//! Delays a leader's commit index updates until its local callers have had their responses.
//!
//! Those callers usually propose again at once, and the new entries then carry the commit index.
//! This halves the turns of the followers.

use kontiki_raft::{Body, Envelope};

/// The delayed updates of one group, at most one per follower.
#[derive(Debug, Default)]
pub(crate) struct CommitUpdates {
    delayed: Vec<Envelope>,
    /// Whether the callers have had their responses, so that the next turn sends the updates.
    is_due: bool,
}

impl CommitUpdates {
    /// Returns the message unless it is delayed. `is_responding` means that the state machine is
    /// running and that local callers are waiting.
    pub(crate) fn filter(&mut self, envelope: Envelope, is_responding: bool) -> Option<Envelope> {
        if matches!(envelope.message.body, Body::AppendEntries(_)) {
            self.delayed.retain(|update| update.to != envelope.to);
            self.is_due &= !self.delayed.is_empty();
        }
        if !is_responding || !envelope.message.is_commit_update() {
            return Some(envelope);
        }
        self.delayed.push(envelope);
        None
    }

    /// Ends a turn, and returns the updates to send.
    pub(crate) fn release(&mut self, is_responding: bool) -> Vec<Envelope> {
        if std::mem::take(&mut self.is_due) {
            return std::mem::take(&mut self.delayed);
        }
        self.is_due = !is_responding && !self.delayed.is_empty();
        Vec::new()
    }

    pub(super) fn needs_turn(&self) -> bool {
        self.is_due
    }
}
