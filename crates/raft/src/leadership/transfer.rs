//! Leadership transfer (thesis §3.10).
//!
//! The leader stops accepting proposals, replicates its whole log to the target, and sends it
//! `TimeoutNow`. The transfer is part of the leader state, so it ends when the leader steps down.
//! It also expires after one election timeout, which bounds how long writes are rejected (pitfall
//! B17).

use std::time::Duration;

use crate::{
    Body, EntryId, MemberRole, NodeId, Payload, RaftCore, Round, Timestamp, VoteKind,
    consensus::core::Next, consensus::node::Node, consensus::replicate::Leading,
    flow::progress::Progress,
};

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Timestamp,
    /// The latest round when `TimeoutNow` was last sent.
    timeout_now_round: Option<Round>,
}

impl RaftCore {
    /// Campaigns immediately at the leader's request. The request is stale unless `last` is the
    /// last entry of this node's log: a leader appends nothing during a transfer, so a later entry
    /// shows that the transfer was aborted.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, last: EntryId) {
        let node = &self.node;
        if self.follows(from) && node.log.last() == last && node.can_campaign() {
            self.become_candidate(VoteKind::Transfer, node.term.next());
        }
    }
}

impl Leading {
    /// Chooses a transfer target among the voters that satisfy `is_fit` and are able to lead.
    /// Prefers caught-up followers, then the highest priority, then the highest match index.
    /// Returns `None` during a transfer, because a second one could block writes for longer than an
    /// election timeout.
    pub(crate) fn successor(
        &self,
        node: &Node,
        is_fit: impl Fn(NodeId, &Progress) -> bool,
    ) -> Option<NodeId> {
        self.best_voter(node, |id, progress| progress.could_lead() && is_fit(id, progress))
    }

    /// Like [`successor`](Self::successor), but leaves the ability to lead to `is_fit`.
    pub(crate) fn best_voter(
        &self,
        node: &Node,
        is_fit: impl Fn(NodeId, &Progress) -> bool,
    ) -> Option<NodeId> {
        if self.transfer.is_some() {
            return None;
        }
        let membership = node.memberships.current();
        let is_voter = |id| membership.member(id).is_some_and(|it| it.role == MemberRole::Voter);
        let fit =
            self.progress.iter().filter(|&(&id, progress)| is_voter(id) && is_fit(id, progress));
        let best = fit.max_by_key(|(_, progress)| {
            let is_caught_up = progress.caught_up_since.is_some();
            (is_caught_up, progress.report.priority, progress.match_index(), progress.acked_round)
        });
        best.map(|(&id, _)| id)
    }

    /// Starts a transfer to `to`, or to the best successor. Does nothing if there is no eligible
    /// target. The caller observes the result in the status.
    pub(crate) fn on_transfer_leadership(&mut self, node: &mut Node, to: Option<NodeId>) {
        let Some(to) = self.successor(node, |id, _| to.is_none_or(|to| to == id)) else { return };
        self.start_transfer(node, to);
    }

    pub(crate) fn start_transfer(&mut self, node: &mut Node, to: NodeId) {
        let deadline = node.now + node.config.election_timeout;
        self.transfer = Some(Transfer { to, deadline, timeout_now_round: None });
        self.maybe_send_timeout_now(node);
    }

    /// Sends `TimeoutNow` once the target has the whole log. If the target acknowledges a later
    /// round, it is still a follower, so the message is presumed lost and is resent.
    pub(crate) fn maybe_send_timeout_now(&mut self, node: &mut Node) {
        let last = node.log.last();
        let Some(transfer) = &mut self.transfer else { return };
        let to = transfer.to;
        let Some(progress) = self.progress.get(&to) else { return };
        let is_asked =
            transfer.timeout_now_round.is_some_and(|round| progress.acked_round <= round);
        if is_asked || progress.match_index() < last.index {
            return;
        }
        transfer.timeout_now_round = Some(self.round);
        node.send(to, Body::TimeoutNow { last });
    }

    /// Returns the target of the transfer in progress.
    pub(crate) fn transfer_to(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.to)
    }

    /// Aborts a transfer that has timed out. `TimeoutNow` may still be in flight, and it overrides
    /// leader stickiness, so the leader appends a no-op entry and suspends its lease until that
    /// entry commits. After that, a target without the entry cannot win (§5.4.1), and a target with
    /// the entry ignores the stale `TimeoutNow`.
    pub(crate) fn expire_transfer(&mut self, node: &mut Node) -> Next {
        let now = node.now;
        let is_voter = node.memberships.current().is_voter(node.config.id);
        if self.transfer.as_ref().is_none_or(|transfer| now < transfer.deadline) {
            return Next::Same;
        }
        let target = self.transfer.take().map(|transfer| transfer.to);
        if !is_voter {
            return Next::Follower; // a non-voter steps down regardless
        }
        if let Some(target) = target {
            node.note_lost_leadership(target, Duration::ZERO);
        }
        let noop = self.append(node, Payload::Blank);
        self.lease_blocked_until = Some(noop.index);
        Next::Same
    }
}
