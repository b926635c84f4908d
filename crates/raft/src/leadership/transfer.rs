//! Leadership transfer (thesis §3.10).
//!
//! The leader stops accepting proposals, replicates its whole log to the target, and sends it
//! `TimeoutNow`. The transfer is part of the leader state, so it ends when the leader steps down.
//! It also expires after one election timeout, which bounds how long writes are rejected (pitfall
//! B17).

use crate::{
    Body, NodeId, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
};

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    to: NodeId,
    deadline: Timestamp,
    /// The latest round when `TimeoutNow` was last sent.
    timeout_now_round: Option<Round>,
}

impl Transfer {
    pub(super) fn new(node: &Node, to: NodeId) -> Self {
        Self { to, deadline: node.now + node.config.election_timeout, timeout_now_round: None }
    }

    pub(crate) fn to(&self) -> NodeId {
        self.to
    }

    pub(crate) fn deadline(&self) -> Timestamp {
        self.deadline
    }

    /// Sends `TimeoutNow` once the target has the whole log. If the target acknowledges a later
    /// round, it is still a follower, so the message is presumed lost and is resent.
    pub(crate) fn maybe_send_timeout_now(&mut self, node: &mut Node, replication: &Replication) {
        let last = node.log.last();

        let Some(progress) = replication.progress.get(&self.to) else { return };
        let is_asked = self.timeout_now_round.is_some_and(|round| progress.acked_round <= round);
        if is_asked || progress.match_index() < last.index {
            return;
        }
        self.timeout_now_round = Some(replication.round);
        node.send(self.to, Body::TimeoutNow { last });
    }
}
