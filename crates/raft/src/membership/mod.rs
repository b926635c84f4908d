//! Membership changes: how they enter the log and how the leader drives them (§6, thesis §4).
//!
//! A leader decides a requested change as `request` describes, and `reconfigure` computes its result.
//! `history` has the memberships that are in the log.
//! Every leader performs the remaining steps automatically, so a leader change does not interrupt
//! them (pitfall M1). The leader:
//!
//! - leaves a joint membership once it is committed,
//! - promotes learners that are marked for automatic promotion (see `promotion`),
//! - records the store IDs of its peers, and
//! - transfers leadership, or else steps down, when it is no longer a voter.

pub(crate) mod history;
pub(crate) mod peer_stores;
pub(crate) mod promotion;
mod reconfigure;
pub(crate) mod request;
pub(crate) mod retirement;

use std::sync::Arc;

use self::{
    promotion::PromotionStep,
    request::{RequestedChange, Requester, is_membership_settled},
    retirement::RetirementStep,
};
use crate::{
    ChangeSet, Index, Membership, NodeId, Payload, ProposalId, ProposalOutcome, RaftCore,
    Rejection, StoreId,
    consensus::{
        core::{Next, State},
        leader::Leading,
        node::Node,
        replicate::Replication,
    },
    flow::progress::Progress,
    health::{assessment::Assessment, reports::Reports},
};

impl RaftCore {
    /// Handles a local membership change request. A follower forwards it to the leader.
    pub(crate) fn on_change_membership(&mut self, id: ProposalId, change: ChangeSet) {
        let node = &mut self.node;
        match &mut self.state {
            State::Leader(leading) => {
                leading.request_change(node, &mut self.reports, Requester::Here(id), change);
            }
            // The leader reports the outcome.
            State::Follower(following) if following.reachable_leader().is_some() => {
                self.forwarded.push_change(id, change, node.now);
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {
                let why = Rejection::NotLeader { leader: None };
                node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
            }
        }
    }

    /// Handles a change forwarded by a follower, ignoring duplicates.
    pub(crate) fn on_forwarded_change(
        &mut self,
        from: NodeId,
        number: ProposalId,
        change: ChangeSet,
    ) {
        if let State::Leader(leading) = &mut self.state
            && leading.seen.entry(from).or_default().insert(number)
        {
            leading.request_change(
                &mut self.node,
                &mut self.reports,
                Requester::Follower(from, number),
                change,
            );
        }
    }

    /// Handles a peer's store ID from the transport. The first ID seen is recorded in the
    /// membership, so that a peer that returns with a wiped disk is detected (pitfall M7).
    pub(crate) fn on_peer_store(&mut self, id: NodeId, store: StoreId) {
        self.lead(|leading, node| leading.replication.remind_removed(node, id, false));
        let commit_index = self.node.commit_index();
        self.node.peer_stores.insert(id, store, &self.node.memberships, commit_index);
    }
}

impl Replication {
    /// Returns the index of a promotion that `to` must not receive yet, because the only voter so far
    /// has not stored it. It cannot commit before then anyway.
    ///
    /// The learner could otherwise be elected, while that voter crashes and loses the entry. That is
    /// safe, but resembles a rollback of the voter's disk. The restarted voter would report a dispute
    /// with a legitimate leader, and ignore its messages.
    pub(crate) fn unstored_promotion(&self, node: &Node, to: NodeId) -> Option<Index> {
        let [voter] = node.memberships.current().outgoing[..] else { return None };
        let at = node.memberships.current_at().index;
        let durable = node.writes.durable_index();
        let stored = self.progress.get(&voter).map_or(durable, Progress::match_index);
        (to != voter && stored.max(node.commit_index()) < at).then_some(at)
    }
}

impl Leading {
    /// Decides a change immediately if the voters are unchanged. Otherwise, starts a heartbeat
    /// round and decides once enough voters have acknowledged it.
    fn request_change(
        &mut self,
        node: &mut Node,
        reports: &mut Reports,
        requester: Requester,
        change: ChangeSet,
    ) {
        if self.requested_change.is_some() {
            let at = node.memberships.current_at();
            requester.reply(node, Err(Rejection::MembershipInProgress { at }));
            return;
        }
        let requested =
            RequestedChange::new(node, requester, change, self.replication.round, reports.round());
        self.requested_change = Some(requested);
        self.decide_change(node, reports);
        if self.requested_change.is_some() {
            self.broadcast_heartbeat(node);
            reports.request(node);
        }
    }

    /// Appends or rejects the requested change, unless it is still waiting for acknowledgements.
    fn decide_change(&mut self, node: &mut Node, reports: &Reports) {
        let Some(requested) = &self.requested_change else { return };
        let decision = match self.transfer_to() {
            Some(to) => Some(Err(Rejection::Transferring { to })),
            None => {
                requested.decide(self.assess(node, reports), &self.replication, &self.withholding)
            }
        };
        let Some(result) = decision else { return };
        let requester = requested.requester();
        self.requested_change = None;
        let result = result.map(|next| self.append(node, Payload::Membership(Arc::new(next))));
        requester.reply(node, result);
    }

    /// Performs the leader's automatic membership steps.
    pub(crate) fn maybe_reconfigure(&mut self, node: &mut Node, reports: &mut Reports) -> Next {
        for id in self.replication.forget_removed(node) {
            self.seen.remove(&id);
        }
        self.decide_change(node, reports);
        if let Some(next) = self.next_membership(node, reports) {
            self.append(node, Payload::Membership(Arc::new(next)));
            self.advance_commit(node); // the new quorum may be smaller
            Next::Same
        } else {
            self.maybe_retire(node, reports)
        }
    }

    /// Returns the next membership to append automatically, if one is due.
    fn next_membership(&mut self, node: &mut Node, reports: &mut Reports) -> Option<Membership> {
        let current = node.memberships.current();
        if !is_membership_settled(node, &self.replication) || self.transfer.is_some() {
            return None;
        }
        if current.is_joint() {
            return Some(reconfigure::leave(current));
        }
        if !current.is_voter(node.config.id) {
            return None; // left to the next leader
        }
        if promotion::needs_reports(node, &self.replication) {
            reports.keep_requesting(node);
        }
        let assessment = Assessment::new(node, reports, Some(&self.replication));
        match self.promoter.due_promotion(assessment, &self.replication) {
            PromotionStep::Promote(next) => return Some(next),
            PromotionStep::StartRound => self.broadcast_heartbeat(node),
            PromotionStep::Wait => {}
        }
        node.peer_stores.added_to(node.memberships.current())
    }

    /// Steps down a leader that is no longer a voter, with a transfer if there is a successor.
    fn maybe_retire(&mut self, node: &mut Node, reports: &Reports) -> Next {
        let is_voter = node.memberships.current().is_voter(node.config.id);
        if is_voter || !is_membership_settled(node, &self.replication) || self.transfer.is_some() {
            return Next::Same;
        }
        match self.retirement.step(node, &self.replication) {
            RetirementStep::StartRound => self.broadcast_heartbeat(node),
            RetirementStep::Wait => {}
            RetirementStep::Leave => {
                self.transfer_leadership(node, reports, None);
                if self.transfer.is_none() {
                    return Next::Follower; // no eligible transfer target
                }
            }
        }
        Next::Same
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Bytes, Change, Config, Effects, EntryId, Input, Recovered, Timestamp};

    const LEADER: NodeId = NodeId(1);

    /// Advances time until only heartbeats remain, completing every write immediately.
    fn run(core: &mut RaftCore, effects: &mut Effects) {
        for _ in 0..20 {
            let now = core.node.now + Duration::from_millis(100);
            core.step(now, Input::Timeout);
            core.poll(now, effects);
            if let Some(write) = effects.write.take() {
                core.step(now, Input::Persisted(write.ticket));
            }
        }
    }

    /// The map must not grow as members are added and removed over the cluster's lifetime.
    #[test]
    fn pending_store_ids_are_dropped_once_recorded_or_removed() {
        let membership = Arc::new(Membership::of_voters([(LEADER, "a:1")]));
        let memberships = vec![(EntryId::ZERO, membership)];
        let recovered = Recovered { memberships, is_pristine: true, ..Recovered::default() };
        let mut core = RaftCore::new(Config::new(LEADER, 7), recovered, Timestamp(0)).unwrap();
        let mut effects = Effects::default();
        run(&mut core, &mut effects);
        let change = |core: &mut RaftCore, change| {
            let (id, change) = (ProposalId(1), ChangeSet::one(change));
            core.step(core.node.now, Input::ChangeMembership { id, change });
        };
        let (address, context) = ("b:1".into(), Bytes::new());
        change(&mut core, Change::AddLearner { address, context, auto_promote: false });
        run(&mut core, &mut effects);
        let peer = |id| Input::PeerStore { id, store: StoreId(7) };
        core.step(core.node.now, peer(NodeId(2)));
        assert_eq!(core.node.peer_stores.len(), 1);
        run(&mut core, &mut effects);
        let member = core.node.memberships.current().member(NodeId(2)).unwrap();
        assert_eq!((member.store, core.node.peer_stores.len()), (Some(StoreId(7)), 0));

        // The peer reconnects while its removal is in progress.
        change(&mut core, Change::Remove(NodeId(2)));
        core.step(core.node.now, peer(NodeId(2)));
        assert_eq!(core.node.peer_stores.len(), 1);
        run(&mut core, &mut effects);
        assert_eq!(core.node.peer_stores.len(), 0);
    }
}
