//! Leader election (§5.2, §5.4.1), with pre-vote (thesis §9.6) and leader stickiness (thesis
//! §4.2.3).
//!
//! When its randomized election timeout expires, a node first runs a pre-vote. Only if a quorum
//! grants it does the node increment its term, vote for itself and request real votes. A
//! partitioned node therefore cannot depose the leader when it reconnects, and terms increase only
//! when needed. A node with a corrupt log or a stalled disk does not campaign.
//!
//! A vote is durable before it is sent (thesis §3.8). The same applies to a candidate's own vote,
//! which counts only once it is durable.
//!
//! # Leader stickiness
//!
//! For one election timeout after receiving an append or heartbeat from its leader, a node rejects
//! vote and pre-vote requests without adopting their term, and does not campaign. A leader rejects
//! them in the same way until one election timeout after the latest round that a quorum
//! acknowledged, and then steps down (check-quorum). After quiescence, that timeout starts when the
//! leader wakes. This keeps a node that cannot reach a live leader from deposing it. Lease reads
//! depend on it for safety (see `read`). A higher term in any other message is still adopted.
//!
//! - Stickiness is not persisted, so a restarted node observes it for one election timeout. The
//!   wait is skipped only if no leader can be relying on it: on a new node, or on an intact node
//!   that was the only voter before its current term and voted for itself in it.
//! - A [`VoteKind::Transfer`] election skips the pre-vote and overrides stickiness, because the
//!   leader itself initiates it: to transfer leadership (see `transfer`), or to skip terms for
//!   corruption repair. The leader serves no lease reads in either case.
//! - A high priority or a broken connection to the leader shortens the election delay, but never to
//!   less than the stickiness period.
//! - Stickiness ends early if a leader without leases has exited (see `failover`).

use std::{collections::BTreeMap, time::Duration};

use crate::{
    Body, NodeId, RaftCore, Recovered, RequestVote, RequestVoteReply, Term, Timestamp, VoteKind,
    consensus::core::{Next, State},
    consensus::node::Node,
};

/// The number of election timeouts that a learner waits after leader stickiness has ended.
const LEARNER_DELAY_TIMEOUTS: u32 = 2;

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

impl Election {
    pub(crate) fn resend_at(&self) -> Timestamp {
        self.resend_at
    }

    /// Returns whether the election suggests that the former leader `id` has failed.
    pub(crate) fn has_replaced(&self, id: NodeId) -> bool {
        self.kind == VoteKind::Vote && !self.votes.contains_key(&id)
    }
}

/// Returns whether a restarted node may skip the leader stickiness period, because no leader can be
/// relying on its previous incarnation (pitfall R9).
///
/// Being the only voter is not sufficient. A leader that has removed itself keeps leading until its
/// last change is known to be committed (pitfall B18), and relies on the stickiness of the one
/// remaining voter. The node must also have been the only voter before the current term, and have
/// voted for itself in it. Then:
///
/// - No other node leads the current term. It would have needed this node's vote, because even a
///   newer membership requires this node to leave the old one.
/// - Stickiness from earlier terms had ended before this node voted for itself.
/// - This node has sent nothing in a later term, because messages are withheld until their term is
///   durable.
///
/// A corrupt log may have lost a membership, a term or a vote, so the argument does not hold for
/// it.
pub(crate) fn can_skip_stickiness(id: NodeId, recovered: &Recovered) -> bool {
    let Recovered { hard_state, memberships, damaged, is_pristine, .. } = recovered;
    let is_alone = memberships.last().is_some_and(|(_, newest)| newest.is_lone_voter(id));
    let before = memberships.iter().rev().find(|(at, _)| at.term < hard_state.term);
    let was_alone = before.is_some_and(|(_, membership)| membership.is_lone_voter(id));
    let is_vote_ours = hard_state.voted_for == Some(id);
    *is_pristine || (is_alone && was_alone && is_vote_ours && damaged.is_none())
}

impl RaftCore {
    /// Handles a vote response, if this node is still a candidate or pre-candidate.
    pub(crate) fn on_request_vote_reply(&mut self, from: NodeId, reply: RequestVoteReply) {
        if let State::PreCandidate(election) | State::Candidate(election) = &mut self.state {
            let next = election.on_request_vote_reply(&mut self.node, from, reply);
            self.enter(next);
        }
    }

    /// Re-evaluates the election, which may have been waiting for this node's own vote to be
    /// durable.
    pub(crate) fn maybe_win(&mut self) {
        if let State::PreCandidate(election) | State::Candidate(election) = &self.state {
            let next = election.result(&self.node);
            self.enter(next);
        }
    }

    pub(crate) fn on_election_timeout(&mut self) {
        // Reset the timer first, so that another election follows if this one fails.
        self.node.arm_election();
        if self.node.can_campaign() {
            self.node.count_failover_attempt();
            self.become_pre_candidate();
        } else if self.node.is_witness {
            self.become_follower(self.node.term, None); // stop reporting a silent leader
            self.node.probe_membership();
        }
    }

    /// Handles an explicit campaign request. Pre-vote and leader stickiness still apply.
    pub(crate) fn on_campaign(&mut self) {
        let is_leader = matches!(self.state, State::Leader(_));
        if !is_leader && self.node.sticky_until <= self.node.now {
            self.on_election_timeout();
        }
    }

    fn become_pre_candidate(&mut self) {
        self.become_follower(self.node.term, None);
        self.start_election(VoteKind::PreVote, self.node.term.next());
    }

    /// Enters a new term and votes for itself (§5.2).
    pub(crate) fn become_candidate(&mut self, kind: VoteKind, term: Term) {
        let failover = self.node.failover.take();
        self.become_follower(term, None);
        let node = &mut self.node;
        node.failover = failover;
        node.voted_for = Some(node.config.id);
        node.writes.note_hard_state();
        node.arm_election();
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
    /// §5.4.1). A node responds even if it does not consider itself a voter, because the candidate
    /// may have a newer membership (pitfall B16).
    pub(crate) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        let is_up_to_date = request.last.is_up_to_date_with(self.node.log.last());
        self.node.has_rejected_log |= !is_up_to_date && self.node.is_learner();
        // A node with a corrupt log may also have lost a vote, so it grants none.
        let is_up_to_date = is_up_to_date && self.node.corruption.is_none();
        let granted = match request.kind {
            VoteKind::PreVote => {
                self.node.term < request.for_term
                    && is_up_to_date
                    && self.yields_to(from, request.last)
            }
            VoteKind::Vote | VoteKind::Transfer => {
                let is_vote_free = self.node.voted_for.is_none_or(|voted_for| voted_for == from);
                request.for_term == self.node.term && is_vote_free && is_up_to_date
            }
        };
        if granted && request.kind != VoteKind::PreVote {
            if matches!(self.state, State::PreCandidate(_)) {
                self.become_follower(self.node.term, None); // yield to the candidate
            }
            if self.node.voted_for.is_none() {
                self.node.voted_for = Some(from);
                self.node.writes.note_hard_state();
            }
            self.node.arm_election(); // give the candidate time to win
        }
        self.node.reply_vote(from, request, granted);
    }
}

impl Election {
    /// Shortens the election timer after a rejection. A rejection often means that the voter's
    /// leader stickiness lasts a few more milliseconds, or that it campaigned at the same time. A
    /// pre-vote changes no state until it succeeds, so there is no reason to wait for a full
    /// timeout. The delay is random, so that two candidates do not collide again.
    ///
    /// Deviation: §5.2 waits for a full timeout after a failed election.
    fn retry_election_soon(&self, node: &mut Node) {
        let timeout = node.config.election_timeout;
        // A real election waits longer, because votes from distant nodes may be in flight.
        let is_pre_vote = self.kind == VoteKind::PreVote;
        // Repeating a pre-vote is free, but a new election discards those votes.
        let (at_least, at_random) =
            if is_pre_vote { (timeout / 16, timeout / 4) } else { (timeout / 2, timeout / 2) };
        let deadline = node.now + at_least + node.random_delay(at_random);
        node.election_deadline = node.election_deadline.min(deadline);
        node.retry_failover(self.kind);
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
    pub(crate) fn maybe_resend_requests(&mut self, node: &mut Node) {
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

    /// Counts a vote response. Responses to an earlier election are identified by their kind and
    /// term, and are ignored (pitfall B11).
    fn on_request_vote_reply(
        &mut self,
        node: &mut Node,
        from: NodeId,
        reply: RequestVoteReply,
    ) -> Next {
        if !node.memberships.current().is_voter(from) {
            return Next::Same; // not a voter
        }
        if self.kind != reply.kind || self.for_term != reply.for_term {
            return Next::Same;
        }
        // A delayed rejection must not overwrite a granted vote.
        *self.votes.entry(from).or_insert(reply.granted) |= reply.granted;
        if node.memberships.current().is_witness(from) {
            node.is_rejected_by_witness = !reply.granted;
        }
        if !reply.granted {
            self.retry_election_soon(node);
        }
        self.result(node)
    }

    /// Returns the transition that the votes so far justify. The election succeeds as soon as a
    /// quorum grants it. It fails when a quorum rejects it, and is retried at the next timeout.
    fn result(&self, node: &Node) -> Next {
        let (id, is_pre_vote) = (node.config.id, self.kind == VoteKind::PreVote);
        // A candidate cannot win until its own vote is durable, even if it is no longer a voter.
        let is_ours_cast = is_pre_vote || node.writes.is_hard_state_durable();
        let membership = node.memberships.current();
        let has_won = is_ours_cast
            && membership.has_quorum(|voter| voter == id || self.votes.get(&voter) == Some(&true));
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
    /// Resets the election timer to a random delay in `(t, 2t]`, plus any extra delay for an unfit
    /// node. The delay strictly exceeds the stickiness period, so that voters do not reject the
    /// election on behalf of a failed leader (pitfall B12). Randomization makes split votes rare
    /// (§5.2).
    pub(crate) fn arm_election(&mut self) {
        let timeout = self.config.election_timeout;
        self.election_deadline = self.now
            + timeout
            + self.election_penalty()
            + self.random_delay(self.jitter_max(timeout));
    }

    /// Sets the election timer at startup. A new cluster has no leader, so there is no stickiness
    /// period. After a restart, stickiness lasts one election timeout, which gives a live leader
    /// time to make contact. A lone voter cannot split the vote, so it needs no random delay.
    ///
    /// Deviation: in Figure 2, a restarted node may vote immediately (pitfall R9).
    pub(crate) fn arm_first_election(&mut self) {
        let earliest = self.sticky_until.max(self.now) + self.election_penalty();
        let is_alone = self.memberships.current().is_lone_voter(self.config.id);
        let half = self.jitter_max(self.config.election_timeout / 2);
        let spread = if is_alone { Duration::ZERO } else { self.random_delay(half) };
        self.election_deadline = earliest + spread;
    }

    /// Shortens the election timer when the leader's process appears to have exited. No election
    /// can succeed before leader stickiness ends, but there is no need to wait much longer. If the
    /// leader is alive, its next heartbeat resets the timer.
    ///
    /// Deviation: §5.2 always waits for the full election timeout.
    pub(crate) fn hurry_election(&mut self) {
        let soon = self.config.election_timeout / 8;
        let deadline =
            self.sticky_until.max(self.now) + self.election_penalty() + self.random_delay(soon);
        self.election_deadline = self.election_deadline.min(deadline);
    }

    /// Restarts the election timer after quiescence. It counts from the last leader contact, or
    /// else a woken node would reject votes although the leader is long gone. An expired timer gets
    /// a short random delay, because several nodes may wake at the same time.
    pub(crate) fn resume_election(&mut self, leader_seen: Option<Timestamp>) {
        let timeout = self.config.election_timeout;
        if let Some(seen) = leader_seen {
            self.sticky_until = self.sticky_until.max(seen + timeout);
            self.election_deadline = self.sticky_until
                + self.election_penalty()
                + self.random_delay(self.jitter_max(timeout));
        }
        let soon = self.now + self.random_delay(timeout / 8);
        self.election_deadline = self.election_deadline.max(soon);
    }

    /// Returns the extra election delay of a node that would be a poor leader: its disk is full,
    /// its state machine needs a snapshot, or its entries do not reach its peers.
    pub(crate) fn election_penalty(&self) -> Duration {
        let unable = if self.could_serve() { Duration::ZERO } else { self.config.election_timeout };
        unable + self.stuck_penalty()
    }

    pub(crate) fn random_delay(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rng.up_to(nanos))
    }

    /// Returns whether this node may campaign. A witness may not, and neither may a node with a
    /// stalled disk or a corrupt log.
    pub(crate) fn can_campaign(&self) -> bool {
        if self.is_witness || self.memberships.current().is_witness(self.config.id) {
            return false;
        }
        let is_needed = self.is_electable() || self.is_blocking_election();
        is_needed && !self.is_storage_stalled() && self.corruption.is_none()
    }

    /// Returns whether this node is a learner whose log prevents the election of any voter.
    ///
    /// A candidate asks a learner only if it has a promotion that a later leader has overwritten. If
    /// that leader reached no other node before it failed, only the learner has the most up-to-date
    /// log. It then campaigns, after the voters have had time to elect one of their own. It needs a
    /// quorum of its membership's voters, so quorums still intersect, and it retires like a leader
    /// that has removed itself.
    ///
    /// Deviation: in thesis §4.2.1, a non-voting member never campaigns.
    fn is_blocking_election(&self) -> bool {
        let due = self.sticky_until + self.config.election_timeout * LEARNER_DELAY_TIMEOUTS;
        self.has_rejected_log && self.is_learner() && due <= self.now
    }

    fn is_learner(&self) -> bool {
        let membership = self.memberships.current();
        membership.member(self.config.id).is_some() && !membership.is_voter(self.config.id)
    }

    /// Rejects a vote request without comparing logs.
    pub(crate) fn reject_vote(&mut self, from: NodeId, request: RequestVote) {
        self.reply_vote(from, request, false);
    }

    fn reply_vote(&mut self, to: NodeId, request: RequestVote, granted: bool) {
        let RequestVote { kind, for_term, .. } = request;
        self.send(to, Body::RequestVoteReply(RequestVoteReply { kind, for_term, granted }));
    }

    /// Extends leader stickiness to one election timeout after `at`, and resets the election timer.
    pub(crate) fn renew_stickiness(&mut self, at: Timestamp) {
        self.sticky_until = self.sticky_until.max(at + self.config.election_timeout);
        self.end_leaderless_period();
        self.arm_election();
    }

    /// Forgets what this node has learned while it had no leader.
    pub(crate) fn end_leaderless_period(&mut self) {
        self.failover = None;
        self.is_rejected_by_witness = false;
        self.has_rejected_log = false;
        self.unblocking = None;
    }
}
