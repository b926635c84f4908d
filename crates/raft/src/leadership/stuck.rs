//! Detection of a leader whose heartbeats are delivered but whose entries are not.
//!
//! Some networks drop only large packets, for example when a tunnel has a smaller MTU than the
//! endpoints assume. Heartbeats are small, so they would keep such a leader in place forever:
//!
//! ```text
//!   leader                                      follower
//!     │  20 kB of entries ═══════════╳             │
//!     │  heartbeat ───────────────────────────────►│
//!     │◄───────────────────────── "no new entries" │
//! ```
//!
//! The links between the peers may be healthy. If the peers can form a quorum, the leader therefore
//! steps down and delays its next campaign.

use std::time::Duration;

use crate::{
    Index, ProgressState, RaftCore, Term, Timestamp, consensus::node::Node,
    consensus::replicate::Leading, flow::progress::Progress,
};

/// The number of election timeouts without progress after which a leader is stuck. If every node
/// has the same fault, this also limits the rate of leader changes.
const STUCK_TIMEOUTS: u32 = 10;

/// The lower bound on that period, because a short election timeout does not make a slow link
/// faster.
const STUCK_TIME_MIN: Duration = Duration::from_secs(5);

/// The number of election timeouts that a stuck leader gives its peers to elect a replacement. Its
/// undelivered entries make its log the most up-to-date, so it would win any election that it
/// entered.
const PENALTY_TIMEOUTS: u32 = 3;

impl RaftCore {
    /// Returns the last term in which this node stepped down because a quorum acknowledged its
    /// heartbeats but did not receive its entries. This indicates that large outgoing packets are
    /// being dropped.
    #[doc(alias = "mtu")]
    #[must_use]
    pub fn stuck_in(&self) -> Option<Term> {
        self.node.stuck_in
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

impl Leading {
    /// Returns the index that must reach a quorum before the commit index can advance (§5.4.2).
    pub(crate) fn next_to_commit(&self, node: &Node) -> Index {
        node.commit_index.next().max(self.noop_index)
    }

    /// See [`RaftCore::is_stuck`].
    pub(crate) fn is_stuck(&self, node: &Node) -> bool {
        let timeout = node.config.election_timeout;
        let limit = (timeout * STUCK_TIMEOUTS).max(STUCK_TIME_MIN);
        if !self.has_uncommitted() || node.now < self.progressed_at + limit {
            return false;
        }
        let (id, next) = (node.config.id, self.next_to_commit(node));
        let is_withheld = self.withholding.released < next;
        let has_it = |it: &Progress| next <= it.arrived() || (it.is_witness() && is_withheld);
        // A full disk or a snapshot transfer also explains a lack of progress.
        let could_have_it = |progress: &Progress| {
            node.is_responsive(progress)
                && !progress.report.is_full
                && progress.state() != ProgressState::Snapshot
        };
        let has_quorum = |holds: &dyn Fn(&Progress) -> bool| {
            node.memberships.current().has_quorum(|voter| match self.progress.get(&voter) {
                Some(progress) => holds(progress),
                None => voter == id,
            })
        };
        !has_quorum(&has_it) && has_quorum(&|progress| has_it(progress) || could_have_it(progress))
    }

    /// Returns whether the responsive peers form a quorum without this node. It would not vote for
    /// any of them, because its log is more up-to-date.
    pub(crate) fn is_replaceable(&self, node: &Node) -> bool {
        let membership = node.memberships.current();
        let responsive = |voter| self.progress.get(&voter).filter(|it| node.is_responsive(it));
        // A witness votes only for a candidate that has its entries.
        let best = membership.data_voters().filter_map(responsive).map(Progress::arrived).max();
        membership.has_quorum(|voter| {
            responsive(voter).is_some_and(|it| !it.is_witness() || Some(it.arrived()) <= best)
        })
    }
}

impl Node {
    /// Returns the extra election delay after stepping down as stuck. It applies until the term
    /// changes.
    pub(crate) fn stuck_penalty(&self) -> Duration {
        let is_stuck = self.stuck_in == Some(self.term);
        if is_stuck { self.config.election_timeout * PENALTY_TIMEOUTS } else { Duration::ZERO }
    }

    fn is_responsive(&self, progress: &Progress) -> bool {
        self.now < Timestamp(progress.counted().1.get()) + self.config.election_timeout
    }
}
