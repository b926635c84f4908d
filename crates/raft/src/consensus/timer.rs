//! When a node votes and campaigns: leader stickiness and the election timer (§5.2, thesis §4.2.3).
//!
//! For one election timeout after receiving an append or heartbeat from its leader, a node rejects
//! vote and pre-vote requests without adopting their term, and does not campaign. A leader rejects
//! them in the same way until one election timeout after the latest round that a quorum
//! acknowledged, and then steps down (check-quorum). After quiescence, that timeout starts when the
//! leader wakes. This keeps a node that cannot reach a live leader from deposing it. Lease reads
//! depend on it for safety (see `requests::lease`). A higher term in any other message is still adopted.
//!
//! - Stickiness is not persisted, so a restarted node observes it for one election timeout. The
//!   wait is skipped only if no leader can be relying on it: on a new node, on a sole founder with
//!   an unused log, or on an intact node that was the only voter before its current term and voted
//!   for itself in it.
//! - A [`VoteKind::Transfer`] election skips the pre-vote and overrides stickiness, because the
//!   leader itself initiates it: to transfer leadership (see `leadership::transfer`), or to skip terms for
//!   corruption repair. The leader serves no lease reads in either case.
//! - A high priority or a broken connection to the leader shortens the election delay, but never to
//!   less than the stickiness period.
//! - Stickiness ends early if a leader without leases has exited (see `leadership::failover`).

use std::time::Duration;

use super::node::Node;
use crate::{
    Config, Index, NodeId, Recovered, Term, Timestamp, VoteKind, leadership::failover::Failover,
};

/// The number of election timeouts that a learner waits after leader stickiness has ended.
const LEARNER_DELAY_TIMEOUTS: u32 = 2;

/// The random part of the election delay is divided by the priority plus one, up to this limit.
/// With less jitter, nodes with the same high priority would campaign simultaneously.
const JITTER_DIVISOR_MAX: u32 = 8;

/// The number of election timeouts that a stuck leader gives its peers to elect a replacement. Its
/// undelivered entries make its log the most up-to-date, so it would win any election that it
/// entered.
const STUCK_PENALTY_TIMEOUTS: u32 = 3;

/// The time limit of an election doubles at most this often.
const ELECTION_DOUBLINGS_MAX: u32 = 7;

/// The state that decides when a node votes and campaigns.
#[derive(Clone, Debug)]
pub(crate) struct ElectionTimer {
    /// The end of leader stickiness. Until then, this node neither votes nor campaigns, except in a
    /// transfer election (thesis §4.2.3, §6.4.1).
    pub(super) sticky_until: Timestamp,
    /// When to campaign, unless a leader makes contact first.
    pub(super) deadline: Timestamp,
    /// Set while the timers are suspended: the time of the last leader contact.
    quiescent: Option<Timestamp>,
    /// Set after the exit of the leader, until there is a new one.
    pub(super) failover: Option<Failover>,
    /// See [`RaftCore::stuck_in`](crate::RaftCore::stuck_in).
    pub(super) stuck_in: Option<Term>,
    /// Whether this learner has rejected a candidate's log since it last had a leader.
    pub(super) has_rejected_log: bool,
    /// Whether the deadline is that of an election in which this node has voted.
    is_awaiting_result: bool,
    /// How many of those have timed out since this node last had a leader.
    timed_out_elections: u32,
}

impl ElectionTimer {
    pub(super) fn at_startup(config: &Config, recovered: &Recovered, now: Timestamp) -> Self {
        let can_skip_stickiness = can_skip_stickiness(config.id, recovered);
        // Leader stickiness may have been in effect just before the restart (pitfall R9).
        let sticky_until = if can_skip_stickiness { now } else { now + config.election_timeout };
        Self {
            sticky_until,
            deadline: now,
            quiescent: None,
            failover: None,
            stuck_in: None,
            has_rejected_log: false,
            is_awaiting_result: false,
            timed_out_elections: 0,
        }
    }

    pub(crate) fn sticky_until(&self) -> Timestamp {
        self.sticky_until
    }

    pub(crate) fn stuck_in(&self) -> Option<Term> {
        self.stuck_in
    }

    pub(crate) fn is_quiescent(&self) -> bool {
        self.quiescent.is_some()
    }

    pub(crate) fn quiesce(&mut self, leader_seen: Timestamp) {
        self.quiescent = Some(leader_seen);
    }

    /// Ends quiescence. Returns the time of the last leader contact, if the timers were suspended.
    pub(crate) fn wake(&mut self) -> Option<Timestamp> {
        self.quiescent.take()
    }

    /// Returns the failover that is in progress at `now`.
    pub(crate) fn active_failover(&mut self, now: Timestamp) -> Option<&mut Failover> {
        self.failover.as_mut().filter(|failover| failover.is_active(now))
    }

    /// Forgets what this node has learned while it had no leader.
    pub(super) fn end_leaderless_period(&mut self) {
        self.failover = None;
        self.has_rejected_log = false;
        self.forget_elections();
    }

    /// Records that the deadline has passed.
    pub(super) fn note_timeout(&mut self) {
        let has_timed_out = std::mem::take(&mut self.is_awaiting_result);
        self.timed_out_elections =
            ELECTION_DOUBLINGS_MAX.min(self.timed_out_elections + u32::from(has_timed_out));
    }

    fn forget_elections(&mut self) {
        self.is_awaiting_result = false;
        self.timed_out_elections = 0;
    }

    /// Moves the timers to fixed times after `now`, for the model checker.
    pub(crate) fn normalize(
        &mut self,
        now: Timestamp,
        sticky_until: Timestamp,
        deadline: Timestamp,
    ) {
        self.sticky_until = sticky_until;
        self.deadline = deadline;
        self.quiescent = self.quiescent.map(|_| now);
        self.forget_elections();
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
/// A restored cluster starts after entry 1, which is never a membership change. If its only voter has
/// never voted and has no later entry, the cluster has never had a leader.
///
/// A corrupt log may have lost a membership, a term or a vote, so neither argument holds for it.
fn can_skip_stickiness(id: NodeId, recovered: &Recovered) -> bool {
    let Recovered { hard_state, memberships, last, damaged, is_pristine, .. } = recovered;
    let is_alone = memberships.last().is_some_and(|(_, newest)| newest.is_lone_voter(id));
    let before = memberships.iter().rev().find(|(at, _)| at.term < hard_state.term);
    let was_alone = before.is_some_and(|(_, membership)| membership.is_lone_voter(id));
    let is_vote_ours = hard_state.voted_for == Some(id);
    let is_unused = last.index <= Index(1)
        && last.term == hard_state.term
        && memberships.len() == 1
        && hard_state.voted_for.is_none();
    *is_pristine || (is_alone && ((was_alone && is_vote_ours) || is_unused) && damaged.is_none())
}

impl Node {
    /// Resets the election timer to a random delay in `(t, 2t]`, plus any extra delay for an unfit
    /// node. The delay strictly exceeds the stickiness period, so that voters do not reject the
    /// election on behalf of a failed leader (pitfall B12). Randomization makes split votes rare
    /// (§5.2).
    pub(super) fn arm_election(&mut self) {
        self.arm_election_with(self.config.election_timeout);
    }

    /// Resets the election timer after this node has voted, for itself or for another candidate.
    pub(super) fn await_election_result(&mut self) {
        self.timer.is_awaiting_result = true;
        self.arm_election_with(self.vote_timeout());
    }

    /// Returns the base timeout of an election in which this node votes.
    ///
    /// A vote needs a sync on the candidate and then one on the voter. If they outlast the timeout, every
    /// election is abandoned before it completes. The timeout therefore doubles whenever one fails, until
    /// it allows for two syncs that are not stalled.
    ///
    /// Deviation: in §5.2, every election has the same range of timeouts.
    fn vote_timeout(&self) -> Duration {
        let timeout = self.config.election_timeout;
        let timeout_max = timeout.max(self.config.storage_stall_timeout.saturating_mul(2));
        timeout_max.min(timeout * (1 << self.timer.timed_out_elections))
    }

    fn arm_election_with(&mut self, timeout: Duration) {
        self.timer.deadline = self.now
            + timeout
            + self.election_penalty()
            + self.random_delay(self.jitter_max(timeout));
    }

    /// Sets the election timer at startup. A new cluster has no leader, so there is no stickiness
    /// period. After a restart, stickiness lasts one election timeout, which gives a live leader
    /// time to make contact. A lone voter cannot split the vote, so it needs no random delay.
    ///
    /// Deviation: in Figure 2, a restarted node may vote immediately (pitfall R9).
    pub(super) fn arm_first_election(&mut self) {
        let earliest = self.timer.sticky_until.max(self.now) + self.election_penalty();
        let is_alone = self.memberships.current().is_lone_voter(self.config.id);
        let half = self.jitter_max(self.config.election_timeout / 2);
        let delay = match is_alone {
            true if self.has_empty_log() => self.config.sole_founder_delay,
            true => Duration::ZERO,
            false => self.random_delay(half),
        };
        self.timer.deadline = earliest + delay;
    }

    /// Extends leader stickiness to one election timeout after `at`, and resets the election timer.
    pub(super) fn renew_stickiness(&mut self, at: Timestamp) {
        self.timer.sticky_until = self.timer.sticky_until.max(at + self.config.election_timeout);
        self.timer.end_leaderless_period();
        self.arm_election();
    }

    /// Shortens the election timer after a rejection. A rejection often means that the voter's
    /// leader stickiness lasts a few more milliseconds, or that it campaigned at the same time. A
    /// pre-vote changes no state until it succeeds, so there is no reason to wait for a full
    /// timeout. The delay is random, so that two candidates do not collide again.
    ///
    /// Deviation: §5.2 waits for a full timeout after a failed election.
    pub(super) fn retry_election_soon(&mut self, kind: VoteKind) {
        let now = self.now;
        // Repeating a pre-vote is free, but a new election discards the votes that are in flight from
        // distant nodes or wait for a slow disk.
        let (at_least, at_random) = if kind == VoteKind::PreVote {
            (self.config.election_timeout / 16, self.config.election_timeout / 4)
        } else {
            (self.vote_timeout() / 2, self.vote_timeout() / 2)
        };
        let deadline = now + at_least + self.random_delay(at_random);
        self.timer.deadline = self.timer.deadline.min(deadline);
        if let Some(failover) = self.timer.active_failover(now) {
            let retry_at = now + failover.retry_delay(kind, &self.config);
            self.timer.deadline = self.timer.deadline.min(retry_at);
        }
    }

    /// Shortens the election timer when the leader's process appears to have exited. No election
    /// can succeed before leader stickiness ends, but there is no need to wait much longer. If the
    /// leader is alive, its next heartbeat resets the timer.
    ///
    /// Deviation: §5.2 always waits for the full election timeout.
    pub(crate) fn hurry_election(&mut self) {
        let soon = self.config.election_timeout / 8;
        let deadline = self.timer.sticky_until.max(self.now)
            + self.election_penalty()
            + self.random_delay(soon);
        self.timer.deadline = self.timer.deadline.min(deadline);
    }

    /// Restarts the election timer after quiescence. It counts from the last leader contact, or
    /// else a woken node would reject votes although the leader is long gone. An expired timer gets
    /// a short random delay, because several nodes may wake at the same time.
    pub(crate) fn resume_election(&mut self, leader_seen: Option<Timestamp>) {
        let timeout = self.config.election_timeout;
        if let Some(seen) = leader_seen {
            self.timer.sticky_until = self.timer.sticky_until.max(seen + timeout);
            self.timer.deadline = self.timer.sticky_until
                + self.election_penalty()
                + self.random_delay(self.jitter_max(timeout));
        }
        let soon = self.now + self.random_delay(timeout / 8);
        self.timer.deadline = self.timer.deadline.max(soon);
    }

    /// Ends leader stickiness, because `leader` has exited and has never held a lease.
    pub(crate) fn begin_failover(&mut self, leader: NodeId) {
        self.timer.sticky_until = self.now;
        self.timer.failover = Some(Failover::new(leader, &self.config, self.now));
    }

    /// Gives a better candidate time to complete the failover.
    pub(crate) fn defer_to_rival(&mut self) {
        let interval = self.config.heartbeat_interval;
        self.timer.deadline =
            self.now + interval + self.election_penalty() + self.random_delay(interval);
    }

    /// Returns the extra election delay of a node that would be a poor leader: its disk is full,
    /// its state machine is unusable, or its entries do not reach its peers.
    pub(crate) fn election_penalty(&self) -> Duration {
        let unable = if self.could_serve() { Duration::ZERO } else { self.config.election_timeout };
        unable + self.stuck_penalty()
    }

    /// Returns the extra election delay after stepping down as stuck. It applies until the term
    /// changes.
    fn stuck_penalty(&self) -> Duration {
        let is_stuck = self.timer.stuck_in == Some(self.term);
        if is_stuck {
            self.config.election_timeout * STUCK_PENALTY_TIMEOUTS
        } else {
            Duration::ZERO
        }
    }

    /// Returns the maximum random delay added to the stickiness period. At the default priority, it
    /// is the full `timeout`. It is never zero, so an election always starts after the voters'
    /// stickiness has ended (pitfall B12).
    fn jitter_max(&self, timeout: Duration) -> Duration {
        // A witness leaves fewer candidates, so a shorter delay still avoids split votes.
        let timeout = if self.memberships.current().has_witness() { timeout / 2 } else { timeout };
        timeout / (1 + u32::from(self.config.priority)).min(JITTER_DIVISOR_MAX)
    }

    fn random_delay(&mut self, max: Duration) -> Duration {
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
        let due = self.timer.sticky_until + self.config.election_timeout * LEARNER_DELAY_TIMEOUTS;
        self.timer.has_rejected_log && self.is_learner() && due <= self.now
    }

    pub(super) fn is_learner(&self) -> bool {
        let membership = self.memberships.current();
        membership.member(self.config.id).is_some() && !membership.is_voter(self.config.id)
    }
}
