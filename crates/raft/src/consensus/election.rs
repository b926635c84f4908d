//! Leader election (§5.2, §5.4.1), with pre-vote (thesis §9.6). `timer` decides when one starts.
//!
//! When its randomized election timeout expires, a node first runs a pre-vote. Only if a quorum
//! grants it does the node increment its term, vote for itself and request real votes. A
//! partitioned node therefore cannot depose the leader when it reconnects, and terms increase only
//! when needed. A node with a corrupt log or a stalled disk does not campaign.
//!
//! A vote is durable before it is sent (thesis §3.8). The same applies to a candidate's own vote,
//! which counts only once it is durable.

use std::{collections::BTreeMap, time::Duration};

use super::{
    core::{Next, RaftCore, State},
    node::Node,
};
use crate::{Body, NodeId, RequestVote, RequestVoteReply, Term, Timestamp, VoteKind, witness};

/// The state of an election or pre-vote in which this node is the candidate.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    kind: VoteKind,
    /// The term that the votes are for.
    for_term: Term,
    /// The responses so far, keyed by voter so that duplicates count once.
    votes: BTreeMap<NodeId, bool>,
    /// When to resend the request to voters that have not responded.
    resend_at: Timestamp,
    /// The current resend interval.
    backoff: Duration,
}

impl RaftCore {
    pub(crate) fn on_election_timeout(&mut self) {
        self.node.timer.note_timeout();
        self.note_missing_votes();
        // Reset the timer first, so that another election follows if this one fails.
        self.node.arm_election();
        if self.node.can_campaign() {
            if let Some(failover) = self.node.timer.active_failover(self.node.now) {
                failover.count_attempt(&self.node.config);
            }
            self.become_pre_candidate();
        } else if self.node.is_witness {
            self.become_follower(self.node.term, None); // stop reporting a silent leader
            witness::entries::probe_membership(&mut self.node);
        }
    }

    /// Handles an explicit campaign request. Pre-vote and leader stickiness still apply.
    pub(super) fn on_campaign(&mut self) {
        let is_leader = matches!(self.state, State::Leader(_));
        if !is_leader && self.node.timer.sticky_until <= self.node.now {
            self.on_election_timeout();
        }
    }

    fn become_pre_candidate(&mut self) {
        self.become_follower(self.node.term, None);
        self.start_election(VoteKind::PreVote, self.node.term.next());
    }

    /// Enters a new term and votes for itself (§5.2).
    pub(crate) fn become_candidate(&mut self, kind: VoteKind, term: Term) {
        // The new term is this node's own, so it does not end the failover.
        let failover = self.node.timer.failover.take();
        self.become_follower(term, None);
        let node = &mut self.node;
        node.timer.failover = failover;
        node.voted_for = Some(node.config.id);
        node.writes.note_hard_state();
        node.await_election_result();
        self.start_election(kind, term);
    }

    fn start_election(&mut self, kind: VoteKind, for_term: Term) {
        let node = &mut self.node;
        let backoff = node.config.heartbeat_interval / 2;
        let resend_at = node.now + backoff;
        let election = Election { kind, for_term, votes: BTreeMap::new(), resend_at, backoff };
        election.request_votes(node);
        self.state = match kind {
            VoteKind::PreVote => State::PreCandidate(election),
            VoteKind::Vote | VoteKind::Transfer => State::Candidate(election),
        };
        self.maybe_win();
    }

    /// Grants at most one vote per term, and only to a candidate with an up-to-date log (§5.2,
    /// §5.4.1). `on_message` has rejected an earlier term, and adopted a later one.
    ///
    /// A node responds even if it does not consider itself a voter, because the candidate may have a
    /// newer membership (pitfall B16).
    pub(super) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        let is_vote_free = self.node.is_vote_free(from, request);
        let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());
        let granted = is_vote_free && is_up_to_date && !self.objects_to_vote(from, request);
        if granted && request.kind != VoteKind::PreVote {
            self.vote_for(from);
        }
        if !is_up_to_date {
            self.node.note_outdated_candidate();
        }
        self.report_full_disk(from);
        self.node.reply_vote(from, request, granted);
    }

    /// Returns whether an extension withholds a vote that Figure 2 would grant.
    fn objects_to_vote(&mut self, candidate: NodeId, request: RequestVote) -> bool {
        // A node with a corrupt log may also have lost a vote, so it grants none.
        self.node.corruption.is_some()
            || (request.kind == VoteKind::PreVote && !self.yields_to(candidate, request.last))
    }

    fn vote_for(&mut self, candidate: NodeId) {
        if matches!(self.state, State::PreCandidate(_)) {
            self.become_follower(self.node.term, None); // yield to the candidate
        }
        if self.node.voted_for.is_none() {
            self.node.voted_for = Some(candidate);
            self.node.writes.note_hard_state();
        }
        self.node.await_election_result(); // give the candidate time to win
    }

    /// Counts a vote response, if this node is still a candidate or pre-candidate.
    pub(super) fn on_request_vote_reply(&mut self, from: NodeId, reply: RequestVoteReply) {
        let (State::PreCandidate(election) | State::Candidate(election)) = &mut self.state else {
            return;
        };
        let membership = self.node.memberships.current();
        if !membership.is_voter(from) || !election.count_vote(from, reply) {
            return;
        }
        if membership.is_witness(from) {
            self.witness.note_vote(reply.granted);
        }
        if !reply.granted {
            self.node.retry_election_soon(reply.kind);
        }
        self.maybe_win();
    }

    /// Re-evaluates the election, which may have been waiting for this node's own vote to be
    /// durable.
    pub(super) fn maybe_win(&mut self) {
        let Some(election) = self.state.election() else { return };
        let next = election.result(&self.node);
        if next == Next::Follower {
            self.note_missing_votes();
        }
        self.enter(next);
    }
}

impl Election {
    pub(super) fn resend_at(&self) -> Timestamp {
        self.resend_at
    }

    /// Returns whether the election suggests that the former leader `id` has failed.
    pub(super) fn has_replaced(&self, id: NodeId) -> bool {
        self.kind == VoteKind::Vote && !self.votes.contains_key(&id)
    }

    /// Returns the voters that have not responded, or have rejected the pre-vote. A rejected vote
    /// shows only that another node campaigns too.
    pub(super) fn missing_votes(&self, node: &Node) -> Vec<NodeId> {
        let is_pre_vote = self.kind == VoteKind::PreVote;
        let mut voters = node.other_voters();
        voters.retain(|voter| self.votes.get(voter).is_none_or(|granted| is_pre_vote && !granted));
        voters
    }

    /// Sends the vote request to every voter that has not responded.
    fn request_votes(&self, node: &mut Node) {
        let Self { kind, for_term, .. } = *self;
        let mut silent = node.other_voters();
        silent.retain(|voter| !self.votes.contains_key(voter));
        let request = RequestVote { kind, for_term, last: node.log.last() };
        for voter in silent {
            node.send(voter, Body::RequestVote(request));
        }
    }

    /// Resends the vote request, because it or its response may have been lost (§5.1). Uses
    /// exponential backoff, because unresponsive voters may be down.
    pub(super) fn maybe_resend_requests(&mut self, node: &mut Node) {
        if node.now < self.resend_at {
            return;
        }
        self.backoff *= 2;
        self.resend_at = node.now + self.backoff;
        // No request is sent until this node's own vote is durable.
        if node.writes.is_hard_state_durable() {
            self.request_votes(node);
        }
    }

    /// Records a response. Returns `false` for a response to an earlier election, which is
    /// identified by its kind and term (pitfall B11).
    fn count_vote(&mut self, from: NodeId, reply: RequestVoteReply) -> bool {
        if self.kind != reply.kind || self.for_term != reply.for_term {
            return false;
        }
        // A delayed rejection must not overwrite a granted vote.
        *self.votes.entry(from).or_insert(reply.granted) |= reply.granted;
        true
    }

    /// Returns the transition that the votes so far justify. The election succeeds as soon as a
    /// quorum grants it, or all voters in the first one (see `founding`). It fails when a quorum rejects
    /// it, and is retried at the next timeout.
    fn result(&self, node: &Node) -> Next {
        let id = node.config.id;
        let is_pre_vote = self.kind == VoteKind::PreVote;
        // A candidate cannot win until its own vote is durable, even if it is no longer a voter.
        let is_ours_cast = is_pre_vote || node.writes.is_hard_state_durable();
        let membership = node.memberships.current();
        let has_granted = |voter| voter == id || self.votes.get(&voter) == Some(&true);
        let has_won = is_ours_cast
            && membership.has_quorum(has_granted)
            && (!node.needs_every_vote() || membership.voters().all(has_granted));
        let has_lost = membership.has_quorum(|voter| self.votes.get(&voter) == Some(&false));
        if has_won && is_pre_vote {
            Next::Candidate(VoteKind::Vote, node.term.next())
        } else if has_won {
            Next::Leader
        } else if has_lost {
            Next::Follower
        } else {
            Next::Same
        }
    }
}

impl Node {
    /// Returns whether this node has voted for no other candidate in the term of the request. A
    /// pre-vote asks about a future term.
    fn is_vote_free(&self, candidate: NodeId, request: RequestVote) -> bool {
        match request.kind {
            VoteKind::PreVote => self.term < request.for_term,
            VoteKind::Vote | VoteKind::Transfer => {
                request.for_term == self.term
                    && self.voted_for.is_none_or(|voted_for| voted_for == candidate)
            }
        }
    }

    /// A learner whose log is ahead of a candidate's may be what keeps the cluster without a leader.
    fn note_outdated_candidate(&mut self) {
        self.timer.has_rejected_log |= self.is_learner();
    }

    /// Rejects a vote request without comparing logs.
    pub(super) fn reject_vote(&mut self, from: NodeId, request: RequestVote) {
        self.reply_vote(from, request, false);
    }

    fn reply_vote(&mut self, to: NodeId, request: RequestVote, granted: bool) {
        let RequestVote { kind, for_term, .. } = request;
        self.send(to, Body::RequestVoteReply(RequestVoteReply { kind, for_term, granted }));
    }
}
