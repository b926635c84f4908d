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
    Index, ProgressState,
    consensus::{node::Node, replicate::Replication},
    flow::progress::Progress,
    health::liveness,
};

/// The number of election timeouts without progress after which a leader is stuck. If every node
/// has the same fault, this also limits the rate of leader changes.
const STUCK_TIMEOUTS: u32 = 10;

/// The lower bound on that period, because a short election timeout does not make a slow link
/// faster.
const STUCK_TIME_MIN: Duration = Duration::from_secs(5);

/// See [`RaftCore::is_stuck`](crate::RaftCore::is_stuck). A witness is sent only the entries up to `released`.
pub(crate) fn is_stuck(node: &Node, replication: &Replication, released: Index) -> bool {
    let timeout = node.config.election_timeout;
    let limit = (timeout * STUCK_TIMEOUTS).max(STUCK_TIME_MIN);
    if !replication.has_uncommitted() || node.now < replication.progressed_at + limit {
        return false;
    }
    let next = replication.next_to_commit(node);
    let is_withheld = released < next;
    let has_entry =
        |progress: &Progress| next <= progress.arrived() || (progress.is_witness() && is_withheld);
    // A full disk or a snapshot transfer also explains a lack of progress.
    let could_have_entry = |progress: &Progress| {
        liveness::supports_quorum(node, progress)
            && !progress.report.is_full
            && progress.state() != ProgressState::Snapshot
    };
    let has_quorum = |holds: &dyn Fn(&Progress) -> bool| {
        node.memberships.current().has_quorum(|voter| match replication.progress.get(&voter) {
            Some(progress) => holds(progress),
            None => voter == node.config.id,
        })
    };
    !has_quorum(&has_entry)
        && has_quorum(&|progress| has_entry(progress) || could_have_entry(progress))
}

/// Returns whether the responsive peers form a quorum without this node. It would not vote for
/// any of them, because its log is more up-to-date.
pub(crate) fn is_replaceable(node: &Node, replication: &Replication) -> bool {
    let membership = node.memberships.current();
    let responsive = |voter| {
        replication
            .progress
            .get(&voter)
            .filter(|progress| liveness::supports_quorum(node, progress))
    };
    // A witness votes only for a candidate that has its entries.
    let best = membership.data_voters().filter_map(responsive).map(Progress::arrived).max();
    membership.has_quorum(|voter| {
        responsive(voter)
            .is_some_and(|progress| !progress.is_witness() || Some(progress.arrived()) <= best)
    })
}
