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

use super::pacing::{Degraded, Pacer};
use crate::{
    Index, NodeId, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
    flow::progress::Progress,
    health::liveness,
};

/// The leader's state for withholding entries from witnesses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Withholding {
    /// The last index that a witness may receive. It never decreases.
    released: Index,
    is_degraded: bool,
    /// In degraded mode, the latest round when an entry first needed the witness.
    degraded_after: Option<Round>,
    /// When the leader itself last resumed after a pause, which is not the fault of its followers.
    resumed_at: Timestamp,
    /// The index that the data voters must reach next, and since when.
    target: Option<(Index, Timestamp)>,
    pacer: Pacer,
}

impl Withholding {
    /// Chooses the mode, and releases entries to the witnesses, except from `first_blocked` on.
    /// Returns whether the leader must start a heartbeat round.
    #[must_use]
    pub(super) fn update(
        &mut self,
        node: &Node,
        replication: &Replication,
        first_blocked: impl FnOnce() -> Option<Index>,
    ) -> bool {
        if !replication.progress.values().any(Progress::is_witness) {
            *self = Self::default();
            return false;
        }
        self.update_mode(node, replication);
        let mut needs_round = false;
        if !self.is_degraded {
            self.degraded_after = None;
            self.pacer.skip_arrivals(replication);
        } else if self.degraded_after.is_none() && replication.has_uncommitted() {
            // An idle leader sends nothing, because that would wake quiescent followers.
            self.degraded_after = Some(replication.round);
            needs_round = true;
        }
        let mut released = node.commit_index();
        // A leader that has lost its quorum cannot commit. Its entries would only make the witness
        // reject the other candidates.
        if let Some(since) =
            self.degraded_after.filter(|&since| since < replication.quorum_round(node))
        {
            // A witness must not get ahead of every node that it could elect. The leader loses unsynced
            // entries in a crash, and cannot be elected once it has removed itself.
            let electable = node.memberships.current().data_voters();
            let held = electable.map(|id| held_by(node, replication, id)).max().unwrap_or_default();
            let unblocked = first_blocked().map_or(held, |index| held.min(index.prev()));
            let limit = unblocked.min(node.writes.durable_index());
            let degraded = Degraded { since, released: self.released };
            released = released.max(self.pacer.pace(node, replication, degraded, limit));
        }
        self.released = self.released.max(released);
        needs_round
    }

    fn update_mode(&mut self, node: &Node, replication: &Replication) {
        let membership = node.memberships.current();
        let timeout = node.config.election_timeout / 2;
        let is_available = membership.has_quorum(|id| {
            replication.progress.get(&id).is_none_or(|progress| {
                let is_silent = self.is_silent(node, progress);
                let is_failed = is_silent || progress.is_presumed_down || !progress.is_counted();
                !progress.is_witness() && !is_failed
            })
        });
        let held = membership.quorum_value(|id| held_by(node, replication, id));
        let durable = node.writes.durable_index();
        // The mode follows entries, because heartbeats may arrive while large packets are dropped.
        // Recovery has a shorter time limit, so that a slow follower does not make the mode flap.
        match self.target {
            Some((index, since)) if held < index => {
                self.is_degraded |= since.max(self.resumed_at) + timeout <= node.now;
            }
            target => {
                let was_quick = target.is_some_and(|(_, since)| node.now < since + timeout / 2);
                self.is_degraded &= !was_quick && held < durable;
                self.target = (held < durable).then_some((durable, node.now));
            }
        }
        self.is_degraded |= !is_available;
    }

    /// Gives the data voters time to respond after the leader was paused or quiescent.
    pub(crate) fn resume(&mut self, now: Timestamp) {
        self.resumed_at = now;
    }

    pub(crate) fn released(&self) -> Index {
        self.released
    }

    pub(super) fn is_degraded(&self) -> bool {
        self.is_degraded
    }

    pub(super) fn is_silent(&self, node: &Node, progress: &Progress) -> bool {
        liveness::is_silent(node, progress, self.resumed_at)
    }

    pub(super) fn may_supply_copy(&self, node: &Node, progress: &Progress) -> bool {
        liveness::may_supply_copy(node, progress, self.resumed_at)
    }

    pub(super) fn is_single_copy(&self, node: &Node) -> bool {
        self.is_degraded && has_quorum_with_witnesses(node)
    }

    /// Returns the data voters that may lack an entry that the witness has.
    pub(crate) fn behind_witness(&self, node: &Node, replication: &Replication) -> Vec<NodeId> {
        let needed = if self.is_degraded {
            node.writes.durable_index() // any of these entries may be released at any time
        } else if can_commit_single_copy(node) {
            self.released
        } else {
            return Vec::new(); // every quorum includes a data voter with the committed entries
        };
        let behind =
            replication.data_voters(node).filter(|(_, progress)| progress.counted_index() < needed);
        behind.map(|(id, _)| id).collect()
    }
}

/// Returns the index up to which member `id` durably holds the commands.
fn held_by(node: &Node, replication: &Replication, id: NodeId) -> Index {
    match replication.progress.get(&id) {
        Some(progress) if progress.is_witness() => Index::ZERO,
        Some(progress) => progress.counted_index(),
        None => node.writes.durable_index(),
    }
}

/// Returns the last committed index that did not rely on a witness for its second copy.
pub(super) fn two_copies_upto(node: &Node, replication: &Replication) -> Index {
    if !can_commit_single_copy(node) {
        return node.commit_index();
    }
    // The match index of a follower that has not replied in this term is unknown.
    let copied = |progress: &Progress| match progress.counted_index() {
        Index::ZERO if progress.is_counted() => node.held_by_all(),
        matched => matched,
    };
    let others = replication.data_voters(node);
    others.map(|(_, progress)| copied(progress)).max().unwrap_or_default().min(node.commit_index())
}

/// Returns whether a witness could stand in for the second copy of an entry.
pub(crate) fn can_commit_single_copy(node: &Node) -> bool {
    let membership = node.memberships.current();
    membership.members.iter().any(|member| member.is_witness() && membership.is_voter(member.id))
        && has_quorum_with_witnesses(node)
}

/// Returns whether this node and the witnesses form a quorum.
fn has_quorum_with_witnesses(node: &Node) -> bool {
    let membership = node.memberships.current();
    membership.has_quorum(|id| id == node.config.id || membership.is_witness(id))
}
