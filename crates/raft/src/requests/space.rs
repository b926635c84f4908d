//! Whether a quorum has the disk space for a proposal.
//!
//! An entry that no quorum can store uses up the reserve of a full follower, and blocks the deletions
//! behind it. While a voter reports a full disk, only followers that reply and store entries therefore
//! count. Otherwise, silence rejects nothing.
//!
//! A new leader has no replies yet. A full voter therefore sends it a health report with its vote.

use crate::{
    NodeId, RaftCore,
    consensus::{node::Node, replicate::Replication},
    flow::progress::Progress,
    health::liveness,
    witness::withholding,
};

/// What the leader knows about the space on its own disk and on those of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Available,
    /// It depends on a follower's first reply. That needs no space, unlike the first commit.
    Unknown,
    Lacking,
}

impl Space {
    pub(super) fn of(node: &Node, replication: &Replication, needs_two_copies: bool) -> Self {
        let membership = node.memberships.current();
        let is_full_voter = |(&id, progress): (&NodeId, &Progress)| {
            progress.report.is_full && membership.is_voter(id)
        };
        let has_full_voter = replication.progress.iter().any(is_full_voter);
        // Otherwise, the other data node would run out of the space that it needs for deletions.
        let needs_data_voters = needs_two_copies && withholding::can_commit_single_copy(node);
        let may_have_space = |progress: &Progress| {
            let is_gone = has_full_voter
                && (liveness::has_stopped_replying(node, progress)
                    || liveness::has_stopped_storing(node, progress));
            let is_excluded = progress.is_witness() && needs_data_voters;
            !progress.report.is_full && !is_gone && !is_excluded
        };
        let has_quorum = |needs_reply: bool| {
            membership.has_quorum(|voter| match replication.progress.get(&voter) {
                Some(progress) => {
                    may_have_space(progress) && (progress.replies.has_any || !needs_reply)
                }
                None => voter == node.config.id,
            })
        };
        if node.disk.is_full() || !has_quorum(false) {
            return Self::Lacking;
        }
        let is_scarce = has_full_voter || replication.was_any_peer_full;
        if is_scarce && !has_quorum(true) { Self::Unknown } else { Self::Available }
    }
}

impl RaftCore {
    /// Tells a candidate about a full disk, before it can accept the proposals that wait for it.
    pub(crate) fn report_full_disk(&mut self, candidate: NodeId) {
        if self.node.disk.is_full() {
            self.reports.send_to(&self.node, candidate);
        }
    }
}
