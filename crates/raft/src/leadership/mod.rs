//! Which node leads: transfers on request and by policy, and the replacement of a failed leader.

pub(crate) mod failover;
pub(crate) mod placement;
mod priority;
pub(crate) mod slowness;
pub(crate) mod stuck;
mod successor;
pub(crate) mod transfer;

use self::{
    placement::{LeaderFault, Placement},
    successor::Successors,
    transfer::Transfer,
};
use crate::{
    EntryId, NodeId, Payload, RaftCore, Term, VoteKind,
    consensus::{
        core::{Next, State},
        leader::Leading,
        node::Node,
    },
    health::reports::Reports,
};

impl RaftCore {
    /// Returns the last term in which this node stepped down because a quorum acknowledged its
    /// heartbeats but did not receive its entries. This indicates that large outgoing packets are
    /// being dropped.
    #[doc(alias = "mtu")]
    #[must_use]
    pub fn stuck_in(&self) -> Option<Term> {
        self.node.timer.stuck_in()
    }

    /// Returns whether this node is a leader that cannot commit, because a quorum acknowledges its
    /// heartbeats but does not receive its entries.
    ///
    /// The leader steps down if its peers can elect a replacement. Otherwise this remains true.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.state.leading().is_some_and(|leading| leading.is_stuck(&self.node))
    }
}

/// Transfers.
impl RaftCore {
    pub(crate) fn on_transfer_leadership(&mut self, to: Option<NodeId>) {
        if let State::Leader(leading) = &mut self.state {
            leading.transfer_leadership(&mut self.node, &self.reports, to);
        }
    }

    /// Campaigns immediately at the leader's request. The request is stale unless `last` is the
    /// last entry of this node's log: a leader appends nothing during a transfer, so a later entry
    /// shows that the transfer was aborted.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, last: EntryId) {
        let node = &self.node;
        if self.follows(from) && node.log.last() == last && node.can_campaign() {
            self.become_candidate(VoteKind::Transfer, node.term().next());
        }
    }

    /// Transfers leadership if another node should have it. Runs once per heartbeat interval.
    pub(crate) fn review_placement(&mut self) {
        self.transfer_if_unfit();
        let State::Leader(leading) = &mut self.state else { return };
        let Some(successors) = leading.successors(&self.node, &self.reports) else { return };
        let Some(to) = self.placement.better_leader(successors, &self.observations) else { return };
        // This leader works, so it can wait for proof that its successor does too.
        if successors.assessment.lacks_report(to) {
            self.reports.keep_requesting(&self.node);
        } else {
            leading.start_transfer(&mut self.node, to);
        }
    }

    /// Attempts a leadership transfer if this node has a fault.
    pub(crate) fn transfer_if_unfit(&mut self) {
        if let Some(fault) = LeaderFault::of(&self.node) {
            self.try_transfer_leadership(fault);
        }
    }

    /// Transfers leadership because of a local fault, if there is a successor.
    pub(crate) fn try_transfer_leadership(&mut self, fault: LeaderFault) {
        let State::Leader(leading) = &mut self.state else { return };
        let Some(successors) = leading.successors(&self.node, &self.reports) else { return };
        if let Some(to) = self.placement.replace_unfit_leader(successors, fault) {
            leading.start_transfer(&mut self.node, to);
        }
    }
}

impl Leading {
    /// Starts a transfer to `to`, or to the best successor. Does nothing if there is no eligible
    /// target. The caller observes the result in the status.
    pub(crate) fn transfer_leadership(
        &mut self,
        node: &mut Node,
        reports: &Reports,
        to: Option<NodeId>,
    ) {
        let Some(successors) = self.successors(node, reports) else { return };
        if let Some(to) = successors.best(|id, _| to.is_none_or(|to| to == id)) {
            self.start_transfer(node, to);
        }
    }

    /// Returns `None` during a transfer, because a second one could block writes for longer than an
    /// election timeout.
    fn successors<'a>(&'a self, node: &'a Node, reports: &'a Reports) -> Option<Successors<'a>> {
        self.transfer
            .is_none()
            .then(|| Successors::new(self.assess(node, reports), &self.replication))
    }

    fn start_transfer(&mut self, node: &mut Node, to: NodeId) {
        self.transfer
            .insert(Transfer::new(node, to))
            .maybe_send_timeout_now(node, &self.replication);
    }

    /// Returns the target of the transfer in progress.
    pub(crate) fn transfer_to(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(Transfer::to)
    }

    /// Aborts a transfer that has timed out. `TimeoutNow` may still be in flight, and it overrides
    /// leader stickiness, so the leader appends a no-op entry and suspends its lease until that
    /// entry commits. After that, a target without the entry cannot win (§5.4.1), and a target with
    /// the entry ignores the stale `TimeoutNow`.
    pub(crate) fn expire_transfer(&mut self, node: &mut Node, placement: &mut Placement) -> Next {
        let Some(expired) = self.transfer.take_if(|transfer| transfer.deadline() <= node.now)
        else {
            return Next::Same;
        };
        if !node.memberships.current().is_voter(node.config.id) {
            return Next::Follower; // a non-voter steps down regardless
        }
        placement.note_failed_transfer(node, expired.to());
        let noop = self.append(node, Payload::Blank);
        self.lease.block_until(noop.index);
        Next::Same
    }

    pub(crate) fn is_stuck(&self, node: &Node) -> bool {
        stuck::is_stuck(node, &self.replication, self.withholding.released())
    }
}

/// Fast failover.
impl RaftCore {
    /// Deviation: §5.2 waits for the election timeout, even if the leader is known to have failed.
    pub(crate) fn on_peer_exited(&mut self, id: NodeId) {
        let is_leader = self.follows(id);
        if is_leader {
            self.wake(self.node.now);
        }
        self.on_unreachable(id);
        self.lead(|leading, _| leading.replication.presume_down(id));
        let State::Follower(following) = &self.state else { return };
        if !is_leader || !following.is_leader_lease_free() {
            return;
        }
        let node = &mut self.node;
        node.begin_failover(id);
        if node.election_penalty().is_zero() {
            self.on_election_timeout();
        } else {
            node.hurry_election();
        }
    }

    /// Decides a pre-vote that this node would normally grant. If it is itself campaigning after the
    /// leader's exit, only one of the two candidates continues.
    pub(crate) fn yields_to(&mut self, rival: NodeId, last: EntryId) -> bool {
        let is_campaigning = matches!(self.state, State::PreCandidate(_));
        let own = is_campaigning.then(|| (self.node.config.id, self.node.log.last()));
        let Some(failover) = self.node.timer.active_failover(self.node.now) else { return true };
        if !failover.prefer((rival, last), own) {
            return false;
        }
        if is_campaigning {
            self.become_follower(self.node.term(), None);
        }
        self.node.defer_to_rival();
        true
    }
}
