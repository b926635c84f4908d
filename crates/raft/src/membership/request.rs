//! Membership changes: how they enter the log and how the leader drives them (§6, thesis §4).
//!
//! At most one change is in progress, and none starts before the leader has committed an entry in
//! its term (pitfall B1). A requested change of voters is confirmed like a linearizable read: a
//! quorum of the old voters and a quorum of the new voters must acknowledge a round that started
//! after the request. Earlier acknowledgements may be stale, and a newly elected leader has none.
//! New health reports must also show that the change leaves a usable copy of the data.
//!
//! Every leader performs the remaining steps automatically, so a leader change does not interrupt
//! them (pitfall M1). The leader:
//!
//! - leaves a joint membership once it is committed,
//! - promotes learners that are marked for automatic promotion (see `promotion`),
//! - records the store IDs of its peers, and
//! - transfers leadership, or else steps down, when it is no longer a voter.

use std::sync::Arc;

use crate::{
    Body, ChangeError, ChangeSet, Entry, EntryId, Index, Membership, NodeId, Payload, ProposalId,
    ProposalOutcome, RaftCore, Rejection, Round, StoreId, Timestamp,
    consensus::core::{Next, State},
    consensus::node::Node,
    consensus::replicate::Leading,
    flow::progress::Progress,
    health::assessment::Assessment,
    membership::reconfigure,
};

/// A requested change that the leader has not yet accepted or rejected.
#[derive(Clone, Debug)]
pub(crate) struct RequestedChange {
    requester: Requester,
    change: ChangeSet,
    /// The latest round at the time of the request. Acknowledging a later round proves liveness.
    after: Round,
    /// The same for health reports.
    reports_after: Round,
    /// The commit index at the time of the request.
    committed: Index,
    deadline: Timestamp,
}

/// The recipient of a change's outcome.
#[derive(Clone, Copy, Debug)]
enum Requester {
    Here(ProposalId),
    /// A follower that forwarded the change, and its ID for the request.
    Follower(NodeId, ProposalId),
}

/// The maximum number of store IDs waiting to be recorded. It exceeds any realistic member count.
const PEER_STORES_MAX: usize = 64;

impl RaftCore {
    /// Handles a local membership change request. A follower forwards it to the leader.
    pub(crate) fn on_change_membership(&mut self, id: ProposalId, change: ChangeSet) {
        let node = &mut self.node;
        match &mut self.state {
            State::Leader(leading) => leading.request_change(node, Requester::Here(id), change),
            // The leader reports the outcome.
            State::Follower(following) if following.reachable_leader().is_some() => {
                node.forwarded.push_change(id, change, node.now);
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {
                let why = Rejection::NotLeader { leader: None };
                node.proposal_outcomes.push(ProposalOutcome::Rejected { id, why });
            }
        }
    }

    /// Handles a peer's store ID from the transport. The first ID seen is recorded in the
    /// membership, so that a peer that returns with a wiped disk is detected (pitfall M7).
    pub(crate) fn on_peer_store(&mut self, id: NodeId, store: StoreId) {
        self.lead(|leading, node| leading.remind_removed(node, id, false));
        let node = &mut self.node;
        let current = node.memberships.current();
        let is_recorded = current.member(id).is_some_and(|member| member.store.is_some());
        if !is_recorded && node.peer_stores.len() < PEER_STORES_MAX {
            node.peer_stores.entry(id).or_insert(store);
            node.forget_peer_stores();
        }
    }
}

impl Leading {
    /// Updates the progress map after a membership change. A new member gets a new session, so that
    /// replies from an earlier session are ignored (pitfall M5). Replication to a removed member
    /// continues briefly, so that it learns of its removal.
    pub(crate) fn sync_progress(&mut self, node: &mut Node) {
        // Replication to a new member starts with the entry that adds it.
        let before = node.log.last().index.prev();
        let (id, now) = (node.config.id, node.now);
        let replicas = node.memberships.current().replicas();
        let leaves_at = now + node.config.election_timeout;
        self.retiring_since = None;
        for (peer, progress) in &mut self.progress {
            progress.leaves_at = (!replicas.contains(peer)).then_some(leaves_at);
        }
        for peer in replicas {
            if peer != id && !self.progress.contains_key(&peer) {
                let session = self.next_session.take_next();
                self.progress.insert(peer, Progress::new(session, before, Round::default()));
            }
        }
        self.classify_followers(node);
        // The quorum has changed, so pending reads may now be confirmed (pitfall R4).
        self.confirm_reads(node);
    }

    /// Handles a change forwarded by a follower, ignoring duplicates.
    pub(crate) fn on_forwarded_change(
        &mut self,
        node: &mut Node,
        from: NodeId,
        number: ProposalId,
        change: ChangeSet,
    ) {
        if self.seen.entry(from).or_default().insert(number) {
            self.request_change(node, Requester::Follower(from, number), change);
        }
    }

    /// Decides a change immediately if the voters are unchanged. Otherwise, starts a heartbeat
    /// round and decides once enough voters have acknowledged it.
    fn request_change(&mut self, node: &mut Node, requester: Requester, change: ChangeSet) {
        let at = node.memberships.current_at();
        if self.requested_change.is_some() {
            node.reply_to_change(requester, Err(Rejection::MembershipInProgress { at }));
            return;
        }
        // A forwarding follower waits for one election timeout, and must receive a rejection before
        // then.
        let deadline = node.now + node.config.election_timeout / 2;
        let after = self.round;
        let reports_after = node.reports.round();
        let committed = node.commit_index;
        self.requested_change =
            Some(RequestedChange { requester, change, after, reports_after, committed, deadline });
        self.decide_change(node);
        if self.requested_change.is_some() {
            self.broadcast_heartbeat(node);
            node.request_reports();
        }
    }

    /// Appends or rejects the requested change, unless it is still waiting for acknowledgements.
    fn decide_change(&mut self, node: &mut Node) {
        let Some(requested) = &self.requested_change else { return };
        let result = match self.plan_change(node, &requested.change) {
            Ok(next) if !next.is_joint() => Ok(next),
            Ok(next) => match self.confirm_voters(node, &next, requested) {
                Err(_) if node.now < requested.deadline => return,
                result => result.map(|()| next),
            },
            Err(why) => Err(why),
        };
        let result = result.map(|next| self.append(node, Payload::Membership(Arc::new(next))));
        if let Some(RequestedChange { requester, .. }) = self.requested_change.take() {
            node.reply_to_change(requester, result);
        }
    }

    /// Rejects the pending change when the leader steps down. The change is not in the log. A
    /// forwarding follower gets no reply, because it detects the leader change itself.
    pub(crate) fn reject_requested_change(&self, node: &mut Node, leader: Option<NodeId>) {
        if let Some(RequestedChange { requester: Requester::Here(id), .. }) = self.requested_change
        {
            let why = Rejection::NotLeader { leader };
            node.proposal_outcomes.push(ProposalOutcome::Rejected { id, why });
        }
    }

    /// Validates a change and returns the first membership to append for it.
    fn plan_change(&self, node: &Node, change: &ChangeSet) -> Result<Membership, Rejection> {
        if let Some(transfer) = &self.transfer {
            return Err(Rejection::Transferring { to: transfer.to });
        }
        // Until the no-op entry commits, an earlier leader may have a pending change that this one
        // lacks, and the two changes could commit with disjoint quorums (pitfall B1).
        if node.commit_index < self.noop_index {
            return Err(Rejection::NotReady);
        }
        let (at, current) = (node.memberships.current_at(), node.memberships.current());
        if node.commit_index < at.index || current.is_joint() {
            return Err(Rejection::MembershipInProgress { at });
        }
        if change.expect.is_some_and(|expected| !node.is_unchanged_since(expected)) {
            return Err(Rejection::MembershipChanged { now: at });
        }
        let next = reconfigure::change(current, change, |id| self.is_caught_up(id))
            .map_err(Rejection::InvalidChange)?;
        node.check_size(Payload::Membership(Arc::new(next.clone())).byte_len())?;
        Ok(next)
    }

    /// Checks the replies and reports since the request of the joint membership `next`.
    fn confirm_voters(
        &self,
        node: &Node,
        next: &Membership,
        requested: &RequestedChange,
    ) -> Result<(), Rejection> {
        if !self.would_decide(node, next, requested.after) {
            return Err(Rejection::NoQuorum);
        }
        let assessment = Assessment { node, leading: Some(self), after: requested.reports_after };
        let added_by = node.memberships.current_at().index;
        let mut promoted = next.data_voters().filter(|id| !next.outgoing.contains(id));
        if let Some(id) = promoted.find(|&id| !assessment.serves(id, added_by)) {
            return Err(Rejection::InvalidChange(ChangeError::NotCaughtUp(id)));
        }
        if !assessment.keeps_copy(next, requested.committed) {
            return Err(Rejection::NoQuorum);
        }
        Ok(())
    }

    /// Returns whether the joint membership `next` could be completed. A quorum of the old voters
    /// and a quorum of the new voters must have acknowledged a round later than `after`, have disk
    /// space, and be able to vote. A follower that is still repairing its log does not count,
    /// because it could not help to elect a replacement if this leader failed.
    ///
    /// Without this check, a change could start and never finish, blocking all commits. For
    /// example, a voter that is needed for the quorum must not be removed while another is down.
    fn would_decide(&self, node: &Node, next: &Membership, after: Round) -> bool {
        next.has_quorum(|voter| match self.progress.get(&voter) {
            Some(progress) => {
                let may_vote = progress.readmission().is_none();
                after < progress.counted().1 && may_vote && !progress.report.is_full
            }
            None => voter == node.config.id && !node.storage.is_full,
        })
    }

    /// Performs the leader's automatic membership steps.
    pub(crate) fn maybe_reconfigure(&mut self, node: &mut Node) -> Next {
        self.forget_removed(node);
        self.decide_change(node);
        if let Some(next) = self.next_membership(node) {
            self.append(node, Payload::Membership(Arc::new(next)));
            self.maybe_commit(node); // the new quorum may be smaller
            Next::Same
        } else {
            self.maybe_retire(node)
        }
    }

    /// Returns the next membership to append automatically, if one is due.
    fn next_membership(&mut self, node: &mut Node) -> Option<Membership> {
        let current = node.memberships.current();
        if !self.is_membership_settled(node) || self.transfer.is_some() {
            return None;
        }
        if current.is_joint() {
            return Some(reconfigure::leave(current));
        }
        if !current.is_voter(node.config.id) {
            return None; // left to the next leader
        }
        self.due_promotion(node).or_else(|| node.with_peer_stores())
    }

    /// Returns whether the current membership and an entry of this term are both committed. Until
    /// then, a recovered membership may still be overwritten, and a joint membership may be stored
    /// by only one of its voter sets (pitfall M2).
    fn is_membership_settled(&self, node: &Node) -> bool {
        self.noop_index.max(node.memberships.current_at().index) <= node.commit_index
    }

    /// Resumes replication to a removed member. A node that was down or partitioned during its
    /// removal would otherwise consider itself a member forever. If `is_unaware` is set, the node
    /// is known to have missed its removal, and also receives a snapshot if it needs one.
    pub(crate) fn remind_removed(&mut self, node: &Node, id: NodeId, is_unaware: bool) {
        if !node.memberships.current().has_removed(id) {
            return;
        }
        let (last, leaves_at) = (node.log.last().index, node.now + node.config.election_timeout);
        let Self { progress, next_session, .. } = self;
        let new = || Progress::new(next_session.take_next(), last, Round::default());
        let progress = progress.entry(id).or_insert_with(new);
        progress.leaves_at = Some(leaves_at);
        progress.is_unaware |= is_unaware;
    }

    /// Drops the progress of removed members that have learned of their removal or have timed out.
    fn forget_removed(&mut self, node: &mut Node) {
        let (at, now) = (node.memberships.current_at().index, node.now);
        let should_drop = |progress: &Progress| {
            let is_over = |leaves_at| leaves_at <= now && !progress.sending.is_in_flight();
            let leaves_at = progress.leaves_at;
            leaves_at.is_some_and(|at_last| is_over(at_last) || progress.knows_committed(at))
        };
        let progress = self.progress.iter();
        let gone: Vec<NodeId> =
            progress.filter(|(_, progress)| should_drop(progress)).map(|(&id, _)| id).collect();
        for id in gone {
            self.seen.remove(&id);
            if let Some(progress) = self.progress.remove(&id) {
                node.snapshot_effects.extend(progress.sending.cancel(id));
            }
        }
    }

    /// Steps down a leader that is no longer a voter. It keeps leading, without counting itself,
    /// until the change is committed and a quorum has received that commit index. It then transfers
    /// leadership, so that its peers need not wait for an election timeout (thesis §4.2.2, pitfall
    /// B18).
    fn maybe_retire(&mut self, node: &mut Node) -> Next {
        let is_voter = node.memberships.current().is_voter(node.config.id);
        if is_voter || !self.is_membership_settled(node) || self.transfer.is_some() {
            return Next::Same;
        }
        let (newest, heard) = (self.round, self.quorum_round(node));
        match self.retiring_since {
            None => {
                self.broadcast_heartbeat(node);
                self.retiring_since = Some(newest);
            }
            Some(since) if since < heard => {
                self.on_transfer_leadership(node, None);
                if self.transfer.is_none() {
                    return Next::Follower; // no eligible transfer target
                }
            }
            Some(_) => {}
        }
        Next::Same
    }
}

impl Node {
    /// Appends an entry to the log. A membership takes effect immediately, whether or not it is
    /// committed (thesis §4.1).
    pub(crate) fn append_entry(&mut self, entry: Entry) {
        let id = entry.id;
        let membership = match &entry.payload {
            Payload::Membership(membership) => Some(Arc::clone(membership)),
            Payload::Blank | Payload::Command(_) | Payload::Session(_) => None,
        };
        self.writes.note_entries(id.index);
        self.log.append(entry);
        if let Some(membership) = membership {
            self.memberships.push(id, membership);
        }
    }

    /// Truncates the log at `from`, inclusive, and reverts any membership in the removed entries.
    pub(crate) fn truncate_log(&mut self, from: Index) {
        self.log.truncate(from);
        self.memberships.truncate(from);
    }

    /// Returns whether this node may campaign: it is a voter, or the change that removes it is not
    /// known to be committed. If only this node's log contains that change, no other node can win
    /// an election (thesis §4.2.2).
    pub(crate) fn is_electable(&self) -> bool {
        let (id, at) = (self.config.id, self.memberships.current_at());
        let was_voter = self.memberships.previous().is_some_and(|former| former.is_voter(id));
        self.memberships.current().is_voter(id) || (self.commit_index < at.index && was_voter)
    }

    fn reply_to_change(&mut self, requester: Requester, result: Result<EntryId, Rejection>) {
        match requester {
            Requester::Here(id) => self.proposal_outcomes.push(match result {
                Ok(at) => ProposalOutcome::Appended { id, at },
                Err(why) => ProposalOutcome::Rejected { id, why },
            }),
            Requester::Follower(from, number) => {
                self.send(from, Body::ProposeReply(vec![(number, result)]));
            }
        }
    }

    /// Returns whether `entry` is in the log and the membership has not changed since. A node
    /// restored from a snapshot knows only an entry at which its membership was in effect, and not
    /// the entry that introduced it.
    fn is_unchanged_since(&self, entry: EntryId) -> bool {
        let at = self.memberships.current_at();
        entry == at || (at.index < entry.index && self.log.id_at(entry.index) == Some(entry))
    }

    /// Returns the current membership with any unrecorded store IDs added, or `None` if there are
    /// none.
    fn with_peer_stores(&self) -> Option<Membership> {
        let current = self.memberships.current();
        let is_new = |id| self.peer_stores.contains_key(&id);
        if !current.members.iter().any(|member| member.store.is_none() && is_new(member.id)) {
            return None;
        }
        let mut next = Membership::clone(current);
        for member in next.members.iter_mut().filter(|member| member.store.is_none()) {
            member.store = self.peer_stores.get(&member.id).copied();
        }
        Some(next)
    }

    /// Drops the pending store IDs of peers that are recorded or removed in a committed membership.
    /// Unknown peers are kept, because a peer may connect before the entry that adds it arrives.
    pub(crate) fn forget_peer_stores(&mut self) {
        let (at, current) = (self.memberships.current_at(), self.memberships.current());
        if at.index <= self.commit_index {
            let is_recorded = |id| current.member(id).is_some_and(|member| member.store.is_some());
            self.peer_stores.retain(|&id, _| !is_recorded(id) && !current.has_removed(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Bytes, Change, Config, Effects, Input, Recovered};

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
