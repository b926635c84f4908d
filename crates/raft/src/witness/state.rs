//! What a member of a cluster with a witness remembers across roles.

use super::copies::Unblocking;
use crate::Index;

/// The part of the witness extension that outlives a term.
#[derive(Clone, Debug, Default)]
pub(crate) struct WitnessState {
    /// The committed entries up to this index are known to have the copies that a leader requires.
    copies_confirmed: Index,
    /// Whether a witness has rejected this node's latest vote request since it last had a leader.
    has_rejected_candidacy: bool,
    /// Set while this node campaigns because a failed data voter blocked its log.
    unblocking: Option<Unblocking>,
}

impl WitnessState {
    pub(super) fn copies_confirmed(&self) -> Index {
        self.copies_confirmed
    }

    /// Records that the committed entries up to `upto` have the required copies.
    pub(crate) fn confirm_copies(&mut self, upto: Index) {
        self.copies_confirmed = self.copies_confirmed.max(upto);
    }

    pub(super) fn has_rejected_candidacy(&self) -> bool {
        self.has_rejected_candidacy
    }

    /// Records the witness's response to this node's vote request.
    pub(crate) fn note_vote(&mut self, is_granted: bool) {
        self.has_rejected_candidacy = !is_granted;
    }

    pub(crate) fn begin_unblocking(&mut self, unblocking: Unblocking) {
        self.unblocking = Some(unblocking);
    }

    /// Forgets what this node has learned without a leader. Returns why it left its term, if it did.
    pub(crate) fn end_leaderless_period(&mut self) -> Option<Unblocking> {
        self.has_rejected_candidacy = false;
        self.unblocking.take()
    }
}
