//! When a witness counts towards commits (§5.4.1).
//!
//! A witness that holds an entry rejects every candidate without it, but cannot supply that entry.
//! The leader therefore withholds entries from it:
//!
//! - In *normal* mode, the witness receives only committed entries. The data voters commit on their
//!   own, and the witness can vote for any of those that did.
//! - In *degraded* mode, it also receives the entries that are durable on the leader. The leader
//!   enters this mode when the data voters cannot commit, and leaves it when they keep up again.
//!
//! Withholding is equivalent to network delay, so the commit and election rules are unchanged and the
//! mode is not persisted. The wrong mode costs availability or redundancy, but never consistency.
//! `pacing` and `copies` withhold entries for longer.

use crate::{
    Index, NodeId, RaftCore, Round, Timestamp, consensus::node::Node,
    consensus::replicate::Leading, flow::progress::Progress, witness::pacing::Pacing,
};

/// How well a cluster with a witness is protected against a further failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redundancy {
    /// Whether this node is a leader that needs the witness to commit, because too few data voters
    /// keep up.
    pub is_degraded: bool,
    /// Whether the leader is degraded, and no second data node is required for a commit.
    pub is_single_copy: bool,
    /// On the leader, the number of committed entries that are not known to be on two data nodes.
    pub single_copy_entries: u64,
    /// Without a leader, the other data voters if the witness has rejected this node's candidacy.
    /// One of them still leads or has entries that this node lacks, and must become reachable.
    pub awaited: Vec<NodeId>,
}

/// The leader's state for withholding entries from witnesses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Withholding {
    /// The last index that a witness may receive. It never decreases.
    pub(crate) released: Index,
    pub(crate) is_degraded: bool,
    /// In degraded mode, the latest round when an entry first needed the witness.
    pub(crate) degraded_after: Option<Round>,
    /// When the leader itself last resumed after a pause, which is not the fault of its followers.
    pub(crate) resumed_at: Timestamp,
    /// The index that the data voters must reach next, and since when.
    target: Option<(Index, Timestamp)>,
    pub(crate) pacing: Option<Pacing>,
}

impl Withholding {
    /// Gives the data voters time to respond after the leader was paused or quiescent.
    pub(crate) fn resume(&mut self, now: Timestamp) {
        self.resumed_at = now;
    }
}

impl RaftCore {
    /// Returns the state of a cluster with a witness. Without one, this is the default value.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        let (node, mut redundancy) = (&self.node, Redundancy::default());
        if let Some(leading) = self.state.leading() {
            redundancy.is_degraded = leading.withholding.is_degraded;
            redundancy.is_single_copy = leading.is_single_copy(node);
            redundancy.single_copy_entries =
                node.commit_index.get() - leading.two_copies_upto(node).get();
        } else if node.is_rejected_by_witness {
            redundancy.awaited = node.other_voters();
            redundancy.awaited.retain(|&id| !node.memberships.current().is_witness(id));
        }
        redundancy
    }
}

impl Leading {
    /// Stops waiting for a follower until it replies.
    pub(crate) fn presume_down(&mut self, id: NodeId) {
        if let Some(progress) = self.progress.get_mut(&id) {
            progress.is_presumed_down = true;
        }
    }

    /// Chooses the mode, and releases entries to the witnesses.
    pub(crate) fn update_withholding(&mut self, node: &mut Node) {
        if !self.progress.values().any(Progress::is_witness) {
            self.withholding = Withholding::default();
            return;
        }
        self.update_mode(node);
        if !self.withholding.is_degraded {
            self.withholding.degraded_after = None;
            self.skip_arrivals();
        } else if self.withholding.degraded_after.is_none() && self.has_uncommitted() {
            // An idle leader sends nothing, because that would wake quiescent followers.
            self.withholding.degraded_after = Some(self.round);
            self.broadcast_heartbeat(node);
        }
        let mut released = node.commit_index;
        // A leader that has lost its quorum cannot commit. Its entries would only make the witness
        // reject the other candidates.
        if self.withholding.degraded_after.is_some_and(|it| it < self.quorum_round(node)) {
            // A witness must not get ahead of every node that it could elect. The leader loses unsynced
            // entries in a crash, and cannot be elected once it has removed itself.
            let electable = node.memberships.current().data_voters();
            let held = electable.map(|id| self.held_by(node, id)).max().unwrap_or_default();
            let unblocked = self.first_blocked(node).map_or(held, |index| held.min(index.prev()));
            released = released.max(self.pace(node, unblocked.min(node.writes.durable_index())));
        }
        self.withholding.released = self.withholding.released.max(released);
    }

    fn update_mode(&mut self, node: &Node) {
        let (membership, timeout) = (node.memberships.current(), node.config.election_timeout / 2);
        let is_available = membership.has_quorum(|id| {
            self.progress.get(&id).is_none_or(|progress| {
                let is_silent = self.is_silent(node, progress);
                let is_failed = is_silent || progress.is_presumed_down || !progress.is_counted();
                !progress.is_witness() && !is_failed
            })
        });
        let held = membership.quorum_value(|id| self.held_by(node, id));
        let (durable, state) = (node.writes.durable_index(), &mut self.withholding);
        // The mode follows entries, because heartbeats may arrive while large packets are dropped.
        // Recovery has a shorter time limit, so that a slow follower does not make the mode flap.
        match state.target {
            Some((index, since)) if held < index => {
                state.is_degraded |= since.max(state.resumed_at) + timeout <= node.now;
            }
            target => {
                let was_quick = target.is_some_and(|(_, since)| node.now < since + timeout / 2);
                state.is_degraded &= !was_quick && held < durable;
                state.target = (held < durable).then_some((durable, node.now));
            }
        }
        state.is_degraded |= !is_available;
    }

    /// Returns whether a follower has not acknowledged a round for half an election timeout.
    pub(crate) fn is_silent(&self, node: &Node, progress: &Progress) -> bool {
        let timeout = (node.config.election_timeout / 2).max(2 * node.config.heartbeat_interval);
        let acked_at = Timestamp(progress.acked_round.get()).max(self.withholding.resumed_at);
        node.quiescent.is_none() && acked_at + timeout <= node.now
    }

    /// Returns the index up to which member `id` durably holds the commands.
    fn held_by(&self, node: &Node, id: NodeId) -> Index {
        match self.progress.get(&id) {
            Some(progress) if progress.is_witness() => Index::ZERO,
            Some(progress) => progress.counted().0,
            None => node.writes.durable_index(),
        }
    }

    fn is_single_copy(&self, node: &Node) -> bool {
        self.withholding.is_degraded && node.has_quorum_with_witnesses()
    }

    /// Returns the last committed index that did not rely on a witness for its second copy.
    pub(crate) fn two_copies_upto(&self, node: &Node) -> Index {
        if !node.can_commit_single_copy() {
            return node.commit_index;
        }
        // The match index of a follower that has not replied in this term is unknown.
        let copied = |progress: &Progress| match progress.counted().0 {
            Index::ZERO if progress.is_counted() => node.held_by_all,
            matched => matched,
        };
        let others = self.data_voters(node);
        others.map(|(_, it)| copied(it)).max().unwrap_or_default().min(node.commit_index)
    }

    /// Returns the data voters that may lack an entry that the witness has.
    pub(crate) fn behind_witness(&self, node: &Node) -> Vec<NodeId> {
        let needed = if self.withholding.is_degraded {
            node.writes.durable_index() // any of these entries may be released at any time
        } else if node.can_commit_single_copy() {
            self.withholding.released
        } else {
            return Vec::new(); // every quorum includes a data voter with the committed entries
        };
        let behind = self.data_voters(node).filter(|(_, it)| it.counted().0 < needed);
        behind.map(|(id, _)| id).collect()
    }
}

impl Node {
    /// Returns whether a witness could stand in for the second copy of an entry.
    pub(crate) fn can_commit_single_copy(&self) -> bool {
        let membership = self.memberships.current();
        membership.members.iter().any(|it| it.is_witness() && membership.is_voter(it.id))
            && self.has_quorum_with_witnesses()
    }

    /// Returns whether this node and the witnesses form a quorum.
    fn has_quorum_with_witnesses(&self) -> bool {
        let membership = self.memberships.current();
        membership.has_quorum(|id| id == self.config.id || membership.is_witness(id))
    }
}
