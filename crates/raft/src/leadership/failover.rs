//! Fast failover: an immediate election when the leader's process has exited (§5.2, thesis §4.2.3).
//!
//! Leader stickiness is needed for safety only while the leader may hold a read lease. A leader that
//! never holds one says so in the ID of each replication session. When the transport reports that
//! such a leader has exited, a follower ends its own stickiness and starts a pre-vote.
//!
//! The report may be wrong, so a node acts only on its own evidence. A pre-vote succeeds only if a
//! quorum has lost the leader, and the leader's next append restores stickiness.
//!
//! All survivors start their pre-votes at about the same time. To avoid a split vote, a node grants
//! one only to the best candidate that it knows, which may be itself. The order is by log, and then by
//! the ID that follows the failed leader's.

use std::{cmp::Reverse, time::Duration};

use crate::{
    EntryId, Index, NodeId, RaftCore, Term, Timestamp, VoteKind, consensus::core::State,
    consensus::node::Node,
};

/// The backoff between rejected pre-votes starts at this fraction of the heartbeat interval.
const FIRST_BACKOFF_DIVISOR: u32 = 100;

/// An election that follows the exit of a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    leader: NodeId,
    /// The order of candidates ends here, because the first one may be unable to reach a quorum.
    until: Timestamp,
    backoff: Duration,
    /// The best candidate whose pre-vote this node has granted.
    favorite: Option<Rank>,
}

/// A higher rank wins.
type Rank = (Term, Index, Reverse<u64>);

impl RaftCore {
    /// Lets the followers of this node elect a successor as soon as they receive
    /// [`Input::PeerExited`](crate::Input::PeerExited) for it. Applies from its next term as the
    /// leader, and never if lease reads are enabled. Disabled by default.
    pub fn allow_fast_failover(&mut self, is_allowed: bool) {
        self.node.allows_fast_failover = is_allowed;
    }

    /// Deviation: §5.2 waits for the election timeout, even if the leader is known to have failed.
    pub(crate) fn on_peer_exited(&mut self, id: NodeId) {
        let is_leader = self.follows(id);
        if is_leader {
            self.wake(self.node.now);
        }
        self.on_unreachable(id);
        self.lead(|leading, _| leading.presume_down(id));
        let State::Follower(following) = &self.state else { return };
        if !is_leader || !following.is_leader_lease_free() {
            return;
        }
        let node = &mut self.node;
        node.sticky_until = node.now;
        node.failover = Some(Failover {
            leader: id,
            until: node.now + node.config.election_timeout / 2,
            backoff: node.config.heartbeat_interval / FIRST_BACKOFF_DIVISOR,
            favorite: None,
        });
        if node.election_penalty().is_zero() {
            self.on_election_timeout();
        } else {
            node.hurry_election();
        }
    }

    /// Decides a pre-vote that this node would normally grant. If it is itself campaigning after the
    /// leader's exit, only one of the two candidates continues.
    pub(crate) fn yields_to(&mut self, rival: NodeId, last: EntryId) -> bool {
        let own = (self.node.config.id, self.node.log.last());
        let Some(failover) = self.node.active_failover() else { return true };
        let rank = |(id, last): (NodeId, EntryId)| {
            (last.term, last.index, Reverse(id.get().wrapping_sub(failover.leader.get())))
        };
        let is_campaigning = matches!(self.state, State::PreCandidate(_));
        let rival = Some(rank((rival, last)));
        if rival < failover.favorite.max(is_campaigning.then(|| rank(own))) {
            return false;
        }
        failover.favorite = rival;
        if is_campaigning {
            self.become_follower(self.node.term, None);
        }
        let node = &mut self.node;
        let interval = node.config.heartbeat_interval;
        node.election_deadline =
            node.now + interval + node.election_penalty() + node.random_delay(interval);
        true
    }
}

impl Node {
    /// Returns whether this node may promise its followers that it holds no lease.
    pub(crate) fn is_lease_free(&self) -> bool {
        self.allows_fast_failover && self.config.clock_drift_ppm_max == 0
    }

    fn active_failover(&mut self) -> Option<&mut Failover> {
        self.failover.as_mut().filter(|failover| self.now < failover.until)
    }

    /// Repeats a rejected pre-vote with exponential backoff. The voter's evidence usually arrives
    /// within milliseconds. A split vote is retried after a heartbeat interval.
    pub(crate) fn retry_failover(&mut self, kind: VoteKind) {
        let (now, interval) = (self.now, self.config.heartbeat_interval);
        let Some(failover) = self.active_failover() else { return };
        let deadline = now + if kind == VoteKind::PreVote { failover.backoff } else { interval };
        self.election_deadline = self.election_deadline.min(deadline);
    }

    /// Doubles the backoff when a pre-vote starts.
    pub(crate) fn count_failover_attempt(&mut self) {
        let limit = self.config.heartbeat_interval;
        if let Some(failover) = self.active_failover() {
            failover.backoff = limit.min(failover.backoff * 2);
        }
    }
}
