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

use crate::{Config, EntryId, Index, NodeId, Term, Timestamp, VoteKind};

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

impl Failover {
    pub(crate) fn new(leader: NodeId, config: &Config, now: Timestamp) -> Self {
        Self {
            leader,
            until: now + config.election_timeout / 2,
            backoff: config.heartbeat_interval / FIRST_BACKOFF_DIVISOR,
            favorite: None,
        }
    }

    pub(crate) fn is_active(&self, now: Timestamp) -> bool {
        now < self.until
    }

    /// Makes `rival` the favorite, unless this node knows a better candidate. `own` is set if it is
    /// one itself. A candidate is given with its last entry.
    pub(crate) fn prefer(
        &mut self,
        rival: (NodeId, EntryId),
        own: Option<(NodeId, EntryId)>,
    ) -> bool {
        let rank = |(id, last): (NodeId, EntryId)| {
            (last.term, last.index, Reverse(id.get().wrapping_sub(self.leader.get())))
        };
        let rival = Some(rank(rival));
        if rival < self.favorite.max(own.map(rank)) {
            return false;
        }
        self.favorite = rival;
        true
    }

    /// Returns when to repeat a rejected election. A pre-vote has exponential backoff, because the voter's
    /// evidence usually arrives within milliseconds. A split vote is retried after a heartbeat interval.
    pub(crate) fn retry_delay(&self, kind: VoteKind, config: &Config) -> Duration {
        if kind == VoteKind::PreVote { self.backoff } else { config.heartbeat_interval }
    }

    /// Doubles the backoff when a pre-vote starts.
    pub(crate) fn count_attempt(&mut self, config: &Config) {
        self.backoff = config.heartbeat_interval.min(self.backoff * 2);
    }
}
