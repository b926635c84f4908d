//! The first election of a cluster, which is unanimous.
//!
//! A founder that has lost its disk restarts with an empty log and the initial membership, like a new
//! one. A majority of such nodes would elect a leader that has no data. A founder that still has an
//! entry rejects their candidates (§5.4.1), and cannot be outvoted while it is down or partitioned if
//! they need every vote.
//!
//! Once an entry is committed, every quorum has a node with an entry, and only those can win. The rule
//! therefore never delays a later election. A restored log starts after entry 1, and is not empty.

use super::{core::RaftCore, node::Node};
use crate::{Index, NodeId};

impl Node {
    pub(super) fn has_empty_log(&self) -> bool {
        self.log.last().index == Index::ZERO
    }

    /// Returns whether this node needs the votes of all voters to become the leader.
    ///
    /// Deviation: in §5.2, a majority always suffices.
    pub(super) fn needs_every_vote(&self) -> bool {
        self.config.awaits_all_founders && self.has_empty_log()
    }
}

impl RaftCore {
    /// Returns the voters that have kept this node from winning the cluster's first election, because
    /// they did not respond or rejected it. Empty once its log has an entry.
    ///
    /// See [`Config::awaits_all_founders`](crate::Config::awaits_all_founders).
    #[must_use]
    pub fn awaited_founders(&self) -> &[NodeId] {
        if self.node.needs_every_vote() { &self.missing_votes } else { &[] }
    }

    /// Records whose votes are missing, if this node is about to abandon a first election.
    pub(super) fn note_missing_votes(&mut self) {
        if let Some(election) = self.state.election().filter(|_| self.node.needs_every_vote()) {
            self.missing_votes = election.missing_votes(&self.node);
        }
    }
}
