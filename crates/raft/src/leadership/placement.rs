//! When a leader gives up the leadership by its own decision, and to whom.
//!
//! There are three reasons, in this order:
//!
//! 1. It is unfit: its disk is full, its state machine is missing, corrupt or stalled, or it cannot
//!    read old entries (§5.3). None of these stops the node, but another one would be a better leader.
//! 2. A follower has a higher `priority`.
//! 3. A follower would commit much faster (see `slowness`).

use std::time::Duration;

use super::{
    priority::Tenures,
    slowness::{self, Observations},
    successor::Successors,
};
use crate::{
    NodeId, Reporting, Slowness, Timestamp, consensus::node::Node, flow::progress::Progress,
    health::assessment::Fitness,
};

/// The minimum interval between the transfers of an unfit leader, in election timeouts. If no node is fit to lead,
/// constant leader changes would make the cluster unavailable.
const TRANSFER_INTERVAL_TIMEOUTS: u32 = 10;

/// Why a leader is unfit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaderFault {
    /// Its disk is full, or cannot read old entries.
    Disk,
    /// Its state machine is corrupt, or needs a snapshot.
    UnusableState,
    StalledState,
}

impl LeaderFault {
    /// Returns the most serious fault that the node currently has.
    pub(super) fn of(node: &Node) -> Option<Self> {
        // Only periodic reports show whether a peer's state machine is any better. Two corrupt members would
        // otherwise pass the leadership back and forth.
        let knows_peers = node.options.reporting == Some(Reporting::Periodic);
        if node.applying.is_awaiting_snapshot() || (node.applying.is_corrupt() && knows_peers) {
            Some(Self::UnusableState)
        } else if node.disk.is_full() {
            Some(Self::Disk)
        } else {
            (node.applying.is_stalled() && knows_peers).then_some(Self::StalledState)
        }
    }
}

/// Decides which node should lead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    tenures: Tenures,
    /// When this node last started a leadership transfer because it was unfit.
    last_transfer: Option<Timestamp>,
}

impl Placement {
    /// Returns the successor of a leader with a local fault, subject to the rate limit.
    pub(super) fn replace_unfit_leader(
        &mut self,
        successors: Successors<'_>,
        fault: LeaderFault,
    ) -> Option<NodeId> {
        let assessment = successors.assessment;
        let node = assessment.node;
        let interval = node.config.election_timeout * TRANSFER_INTERVAL_TIMEOUTS;
        if self.last_transfer.is_some_and(|last| node.now < last + interval) {
            return None;
        }
        let works = |id, progress: &Progress| {
            progress.caught_up_since.is_some() && Fitness::Broken < assessment.fitness(id)
        };
        let successor = match fault {
            LeaderFault::Disk => successors.best(works),
            // Without a state, this leader does not even process the commands that would free a full follower.
            LeaderFault::UnusableState => {
                successors.best(works).or_else(|| successors.best_with_data(works))
            }
            // The entry may take as long on every member, so a successor must have got past it.
            LeaderFault::StalledState => successors.best(|id, progress| {
                works(id, progress)
                    && assessment
                        .reported_applied(id)
                        .is_some_and(|applied| node.applying.applied() < applied)
            }),
        };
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
                && assessment.fitness(id) == Fitness::Serving
                && !slowness::is_passed_over(assessment, id)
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
