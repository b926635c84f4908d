//! Witnesses: voters that store entry IDs and memberships, but no commands (thesis §11.7.2).
//!
//! A witness follows the ordinary rules for votes, acknowledgements, leader stickiness and corruption
//! repair. It never campaigns and applies nothing. A membership has at most one witness among its
//! voters, so every quorum includes a node with the commands. `withholding` decides which entries a
//! witness may receive.
//!
//! Both sides check the other's kind. A data node ignores stripped entries, a witness ignores
//! commands and snapshots, and a leader ignores a reply that contradicts the membership.

pub(crate) mod copies;
pub(crate) mod entries;
mod format;
mod pacing;
pub(crate) mod state;
pub(crate) mod withholding;

use self::{copies::Unblocking, state::WitnessState};
use crate::{
    CopyReport, Entry, Index, NodeId, Payload, RaftCore, Redundancy,
    consensus::{leader::Leading, node::Node},
    health::reports::Reports,
};

impl RaftCore {
    /// Returns whether this node was started as a witness.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.node.is_witness
    }

    /// Returns the state of a cluster with a witness. Without one, this is the default value.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        let node = &self.node;
        let mut redundancy = Redundancy::default();
        if let Some(leading) = self.state.leading() {
            redundancy.is_degraded = leading.withholding.is_degraded();
            redundancy.is_single_copy = leading.withholding.is_single_copy(node);
            redundancy.single_copy_entries = node.commit_index().get()
                - withholding::two_copies_upto(node, &leading.replication).get();
        } else if self.witness.has_rejected_candidacy() {
            redundancy.awaited = node.other_voters();
            redundancy.awaited.retain(|&id| !node.memberships.current().is_witness(id));
        }
        redundancy
    }

    /// Returns `false` if two copies are [required](crate::Options::single_copy_filter), and the committed
    /// entry at `index` is not known to have them. The driver must then withhold the response until
    /// this returns `true`, or report an unknown outcome.
    ///
    /// Call this on every member, after the poll that has emitted the entry. Pass the entry if it is
    /// in memory, because its command may be exempt.
    #[must_use]
    pub fn has_required_copies(&self, index: Index, entry: Option<&Entry>) -> bool {
        let node = &self.node;
        // The leader of this term has enforced the requirement for its own entries.
        if node.log.term_at(index) == Some(node.term()) || index <= self.witness.copies_confirmed()
        {
            return true;
        }
        let membership = node.memberships.current();
        let is_required = membership.has_witness()
            && (node.options.single_copy_filter.is_some()
                || self.reports.does_any_peer_require_copies());
        let is_held_twice = index <= node.held_by_all() && 1 < membership.data_voters().count();
        let is_exempt = node.options.single_copy_filter.zip(entry).is_some_and(|(is_exempt, entry)| {
            matches!(&entry.payload, Payload::Command(command) if is_exempt(command))
        });
        !is_required || is_held_twice || is_exempt
    }
}

impl Leading {
    pub(crate) fn update_withholding(&mut self, node: &mut Node) {
        let first_blocked = || self.copies.first_blocked(node, &self.replication);
        if self.withholding.update(node, &self.replication, first_blocked) {
            self.broadcast_heartbeat(node);
        }
    }

    /// Returns the reason to campaign for the next term, if a failed data node blocks the log.
    pub(crate) fn maybe_unblock(&mut self, node: &mut Node) -> Option<Unblocking> {
        let is_transferring = self.transfer.is_some();
        if self.copies.must_repeat_trial(node, &self.replication) && !is_transferring {
            let noop = self.append(node, Payload::Blank);
            self.copies.begin_trial(noop.index, node.now);
        }
        self.copies
            .check_blockage(node, &self.replication, &self.withholding)
            .filter(|_| !is_transferring)
    }

    /// Carries what this node knew about the data voters into the term that has unblocked the log.
    pub(crate) fn resume_after_unblocking(&mut self, node: &Node, unblocking: &Unblocking) {
        unblocking.voters.iter().for_each(|&id| self.replication.presume_down(id));
        if unblocking.has_stalled {
            self.copies.begin_trial(self.replication.noop_index, node.now);
        }
    }

    /// Updates the index up to which committed entries have the required copies.
    pub(crate) fn update_confirmed_copies(
        &mut self,
        node: &Node,
        reports: &mut Reports,
        witness: &mut WitnessState,
    ) {
        if !node.memberships.current().has_witness() {
            return;
        }
        let is_required = node.options.single_copy_filter.is_some();
        witness.confirm_copies(if is_required {
            withholding::two_copies_upto(node, &self.replication)
        } else {
            node.commit_index()
        });
        // Members may be withholding responses until they learn of this.
        if is_required
            && self.replication.noop_index <= witness.copies_confirmed()
            && self.copies.confirm_inheritance()
        {
            reports.note_change(node);
        }
    }

    pub(crate) fn copy_report(&self, node: &Node, witness: &WitnessState) -> CopyReport {
        CopyReport { confirmed: witness.copies_confirmed(), behind: self.behind_witness(node) }
    }

    pub(crate) fn behind_witness(&self, node: &Node) -> Vec<NodeId> {
        self.withholding.behind_witness(node, &self.replication)
    }
}
