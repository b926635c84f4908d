//! Tracks whether another member has a migration that this node lacks.
//!
//! A member that is rolled back has nothing to offer, and stays silent. So an offer expires, unless it is
//! repeated in a new round.

use std::time::Duration;

use kontiki_raft::Timestamp;

/// The time before this node asks for an offer again, and then for the answer.
const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct LaterOffer {
    pub(super) version: u32,
    /// Whether a round has started since.
    is_questioned: bool,
    pub(super) due_at: Option<Timestamp>,
}

impl LaterOffer {
    pub(super) fn new(version: u32) -> Self {
        Self { version, ..Self::default() }
    }

    pub(super) fn on_round(&mut self) {
        if !std::mem::replace(&mut self.is_questioned, true) {
            self.due_at = None;
        }
    }

    /// Returns whether to start a round.
    pub(super) fn poll(&mut self, now: Timestamp) -> bool {
        let is_due = *self.due_at.get_or_insert(now + INTERVAL) <= now;
        if is_due && self.is_questioned {
            *self = Self::default();
            return false;
        }
        is_due
    }
}
