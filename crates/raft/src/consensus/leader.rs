//! The leader role: `replicate`, and the points at which the extensions act on it.
//!
//! Each extension owns its state, and returns its decisions. This module executes them in order.

use std::collections::BTreeMap;

use super::{
    core::{Next, RaftCore, State},
    node::Node,
    replicate::Replication,
};
use crate::{
    AppendEntriesReply, EntryId, NodeId, Payload, Timestamp, VoteKind,
    health::{assessment::Assessment, reports::Reports},
    leadership::{stuck, transfer::Transfer},
    membership::{promotion::Promoter, request::RequestedChange, retirement::Retirement},
    repair::readmission,
    requests::{lease::Lease, read::Reads, seen::Seen},
    witness::{copies::Copies, state::WitnessState, withholding::Withholding},
};

/// The leader's state, which is dropped when it steps down.
#[derive(Clone, Debug)]
pub(crate) struct Leading {
    pub(crate) replication: Replication,
    heartbeat_due: Timestamp,
    /// When quiescence last ended. No follower was asked for a response while it lasted.
    woken_at: Timestamp,

    pub(crate) reads: Reads,
    pub(crate) lease: Lease,
    /// The IDs of recently forwarded proposals, for deduplication.
    pub(crate) seen: BTreeMap<NodeId, Seen>,
    pub(crate) transfer: Option<Transfer>,
    /// The pending membership change. There is at most one.
    pub(crate) requested_change: Option<RequestedChange>,
    pub(crate) promoter: Promoter,
    pub(crate) retirement: Retirement,
    pub(crate) withholding: Withholding,
    pub(crate) copies: Copies,
}

impl RaftCore {
    /// Becomes the leader and appends a no-op entry. Committing it also commits the entries of
    /// earlier terms (§5.4.2, §8).
    pub(super) fn become_leader(&mut self) {
        let node = &mut self.node;
        assert!(
            matches!(self.state, State::Candidate(_)) && node.voted_for == Some(node.config.id),
            "only a candidate that voted for itself can become the leader",
        );
        let mut leading = Box::new(Leading::new(node));
        leading.replication.classify_followers(node);
        leading.replication.was_any_peer_full = self.reports.was_any_peer_full();
        if let Some(unblocking) = self.witness.end_leaderless_period() {
            leading.resume_after_unblocking(node, &unblocking);
        }
        node.timer.end_leaderless_period();
        if let State::Candidate(election) = &self.state
            && let Some(former) = self.placement.last_leader()
            && election.has_replaced(former)
        {
            leading.replication.presume_down(former);
        }
        leading.append(node, Payload::Blank);
        self.state = State::Leader(leading);
    }

    /// Steps down if this node can no longer lead. Otherwise, sends heartbeats if they are due.
    pub(super) fn on_leader_timeout(&mut self) -> Next {
        let Self { node, state: State::Leader(leading), .. } = self else { return Next::Same };
        let is_deposed = leading.quorum_expires(node) <= node.now;
        if !is_deposed
            && leading.is_stuck(node)
            && stuck::is_replaceable(node, &leading.replication)
        {
            node.timer.stuck_in = Some(node.term);
            return Next::Follower;
        }
        let is_stalled = leading.stall_deadline(node).is_some_and(|deadline| deadline <= node.now);
        if is_deposed || is_stalled {
            return Next::Follower;
        }
        if leading.expire_transfer(node, &mut self.placement) == Next::Follower {
            return Next::Follower;
        }
        // A late timer shows that this node was paused, which is not the fault of its followers.
        if leading.heartbeat_due + node.config.election_timeout / 4 <= node.now {
            leading.withholding.resume(node.now);
        }
        if leading.heartbeat_due <= node.now {
            leading.heartbeat_due = node.now + node.config.heartbeat_interval;
            leading.replication.count_heartbeat(node);
            leading.replication.retry_snapshots(node);
            if !leading.replication.can_skip_heartbeat(node) {
                leading.broadcast_heartbeat(node);
            }
            self.review_placement();
        }
        Next::Same
    }
}

impl Leading {
    fn new(node: &Node) -> Self {
        Self {
            replication: Replication::new(node),
            heartbeat_due: node.now + node.config.heartbeat_interval,
            woken_at: Timestamp(0),
            reads: Reads::default(),
            lease: Lease::default(),
            seen: BTreeMap::new(),
            transfer: None,
            requested_change: None,
            promoter: Promoter::default(),
            retirement: Retirement::default(),
            withholding: Withholding::default(),
            copies: Copies::default(),
        }
    }

    /// Appends an entry in the current term.
    pub(crate) fn append(&mut self, node: &mut Node, payload: Payload) -> EntryId {
        let is_membership = matches!(payload, Payload::Membership(_));
        let id = self.replication.append(node, payload);
        if is_membership {
            self.retirement = Retirement::default();
            // The quorum has changed, so pending reads may now be confirmed (pitfall R4).
            self.reads.confirm_reads(node, &self.replication);
        }
        id
    }

    /// Starts a new round.
    pub(crate) fn broadcast_heartbeat(&mut self, node: &mut Node) {
        self.reads.on_round(node.now, self.replication.round);
        self.replication.send_heartbeats(node);
    }

    fn start_read_round(&mut self, node: &mut Node) {
        match self.reads.try_start_narrow_round(node, &self.replication) {
            Some(followers) => {
                followers.into_iter().for_each(|id| self.replication.send_heartbeat(node, id));
            }
            None => self.broadcast_heartbeat(node),
        }
    }

    pub(super) fn on_append_entries_reply(
        &mut self,
        node: &mut Node,
        from: NodeId,
        reply: AppendEntriesReply,
    ) {
        if self.replication.on_append_entries_reply(node, from, reply) {
            self.replication.note_stall(node, from, &reply);
            self.reads.confirm_reads(node, &self.replication);
            if let Some(transfer) = &mut self.transfer {
                transfer.maybe_send_timeout_now(node, &self.replication);
            }
        }
    }

    pub(crate) fn advance_commit(&mut self, node: &mut Node) {
        if self.replication.maybe_commit(node) {
            self.reads.confirm_reads(node, &self.replication);
        }
    }

    /// Performs any work that the last input has made possible.
    pub(super) fn settle(
        &mut self,
        node: &mut Node,
        reports: &mut Reports,
        witness: &mut WitnessState,
    ) -> Next {
        self.advance_commit(node);
        if self.transfer.is_none()
            && let Some(term) = readmission::maybe_skip_terms(node, &self.replication)
        {
            return Next::Candidate(VoteKind::Transfer, term);
        }
        if let Some(unblocking) = self.maybe_unblock(node) {
            witness.begin_unblocking(unblocking);
            return Next::Candidate(VoteKind::Transfer, node.term.next());
        }
        self.maybe_reconfigure(node, reports)
    }

    /// Sends the entries and rounds that the inputs since the last poll have made due.
    pub(super) fn flush(
        &mut self,
        node: &mut Node,
        reports: &mut Reports,
        witness: &mut WitnessState,
    ) {
        self.update_withholding(node);
        let released = self.withholding.released();
        self.replication.announce_durable(node);
        self.replication.replicate(node, reports, released);
        self.reads.complete_committed(node, &self.replication);
        if self.reads.next_round_at().is_some_and(|at| at <= node.now) {
            self.start_read_round(node);
        }
        self.replication.note_caught_up(node, released);
        self.replication.update_held_by_all(node);
        self.update_confirmed_copies(node, reports, witness);
    }

    /// Cancels snapshot transfers and rejects pending requests when the leader steps down.
    pub(super) fn resign(self, node: &mut Node, leader: Option<NodeId>) {
        self.replication.cancel_snapshots(node);
        if let Some(requested) = self.requested_change {
            requested.abandon(node, leader);
        }
        self.reads.reject_reads(node, leader);
    }

    /// Returns the check-quorum deadline, at which the leader steps down unless a quorum has
    /// acknowledged a later round (thesis §6.2).
    pub(crate) fn quorum_expires(&self, node: &Node) -> Timestamp {
        Timestamp(self.replication.quorum_round(node).0).max(self.woken_at)
            + node.config.election_timeout
    }

    /// Returns when this leader steps down because of a pending write. If every quorum needs its disk,
    /// a successor would be no faster, so it stays as long as that disk completes any writes.
    fn stall_deadline(&self, node: &Node) -> Option<Timestamp> {
        let deadline = node.stall_deadline()?;
        if node.now < deadline || stuck::is_replaceable(node, &self.replication) {
            return Some(deadline);
        }
        Some(deadline.max(node.disk.synced_at() + node.config.storage_stall_timeout))
    }

    pub(super) fn leader_deadline(&self, node: &Node) -> Timestamp {
        let transfer = self.transfer.as_ref().map(Transfer::deadline);
        [self.heartbeat_due, self.quorum_expires(node)]
            .into_iter()
            .chain(self.stall_deadline(node))
            .chain(transfer)
            .chain(self.reads.deadline())
            .fold(self.heartbeat_due, Timestamp::min)
    }

    /// Gives the followers one election timeout to respond after quiescence.
    pub(crate) fn restart_timers(&mut self, node: &Node) {
        self.woken_at = node.now;
        self.withholding.resume(node.now);
        self.heartbeat_due = node.now + node.config.heartbeat_interval;
    }

    /// Returns what this leader knows about the members.
    pub(crate) fn assess<'a>(&'a self, node: &'a Node, reports: &'a Reports) -> Assessment<'a> {
        Assessment::new(node, reports, Some(&self.replication))
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.replication.shrink_to_fit();
        self.reads.shrink_to_fit();
    }
}
