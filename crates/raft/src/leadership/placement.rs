//! When a leader gives up the leadership by its own decision, and to whom.
//!
//! There are three reasons, in this order:
//!
//! 1. It is unfit: its disk is full, it has no state, or it cannot read old entries (§5.3). None of
//!    these stops the node, but another one would be a better leader.
//! 2. A follower has a higher `priority`.
//! 3. A follower would commit much faster (see `slowness`).

use std::time::Duration;

use super::{
    priority::Tenures,
    slowness::{self, Observations},
    successor::Successors,
};
use crate::{NodeId, Slowness, Timestamp, consensus::node::Node, flow::progress::Progress};

/// The minimum interval between the transfers of an unfit leader, in election timeouts. If no node is fit to lead,
/// constant leader changes would make the cluster unavailable.
const TRANSFER_INTERVAL_TIMEOUTS: u32 = 10;

/// Decides which node should lead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    tenures: Tenures,
    /// When this node last started a leadership transfer because it was unfit.
    last_transfer: Option<Timestamp>,
}

impl Placement {
    /// Returns the successor of a leader with a local fault, subject to the rate limit.
    pub(super) fn replace_unfit_leader(&mut self, successors: Successors<'_>) -> Option<NodeId> {
        let node = successors.assessment.node;
        let interval = node.config.election_timeout * TRANSFER_INTERVAL_TIMEOUTS;
        if self.last_transfer.is_some_and(|last| node.now < last + interval) {
            return None;
        }
        let is_caught_up = |_, progress: &Progress| progress.caught_up_since.is_some();
        let mut successor = successors.best(is_caught_up);
        // Without a state, this leader rejects even the commands that would free a full follower.
        if successor.is_none() && node.applying.is_awaiting_snapshot() {
            successor = successors.best_with_data(is_caught_up);
        }
        successor.inspect(|_| self.last_transfer = Some(node.now))
    }

    /// Returns the follower that should replace a leader without a fault.
    pub(super) fn better_leader(
        &self,
        successors: Successors<'_>,
        observations: &Observations,
    ) -> Option<NodeId> {
        self.preferred(successors).or_else(|| self.faster(successors, observations))
    }

    /// Returns the voter with the highest priority above this node's, if one has been caught up for
    /// long enough.
    fn preferred(&self, successors: Successors<'_>) -> Option<NodeId> {
        let assessment = successors.assessment;
        let node = assessment.node;
        successors.best(|id, progress| {
            node.config.priority < progress.report.priority
                && self.is_trusted(node, id, progress)
                && !slowness::would_yield(assessment, id)
        })
    }

    /// Returns a much faster voter, once this node has been slow for long enough.
    fn faster(&self, successors: Successors<'_>, observations: &Observations) -> Option<NodeId> {
        let assessment = successors.assessment;
        let node = assessment.node;
        let own = node.config.id;
        if !node.options.yields_when_slow || !observations.is_own_replacement_due(node) {
            return None;
        }
        let has_slow_disk = slowness::slowness(assessment, own) == Some(Slowness::Disk);
        successors.best(|id, progress| {
            (has_slow_disk || node.config.priority <= progress.report.priority)
                && self.is_trusted(node, id, progress)
                && slowness::is_faster(assessment, id, own)
        })
    }

    fn is_trusted(&self, node: &Node, id: NodeId, progress: &Progress) -> bool {
        progress.caught_up_since.is_some_and(|since| self.tenures.is_trusted(node, id, since))
    }

    /// Returns the latest leader that this node has known since it started.
    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        self.tenures.last_leader()
    }

    pub(crate) fn note_leader(&mut self, node: &Node, leader: NodeId) {
        self.tenures.note_leader(node, leader);
    }

    pub(super) fn note_failed_transfer(&mut self, node: &Node, target: NodeId) {
        self.tenures.note_lost_leadership(node, target, Duration::ZERO);
    }

    /// Forgets all leaders, for the model checker.
    pub(crate) fn forget_tenures(&mut self) {
        self.tenures = Tenures::default();
    }
}
