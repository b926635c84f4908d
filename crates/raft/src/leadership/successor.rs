//! The choice of a successor. Every leadership transfer gets its target here.

use crate::{
    MemberRole, NodeId, consensus::replicate::Replication, flow::progress::Progress,
    health::assessment::Assessment,
};

/// The followers to which a leader could transfer its leadership.
#[derive(Clone, Copy)]
pub(super) struct Successors<'a> {
    pub(super) assessment: Assessment<'a>,
    replication: &'a Replication,
}

impl<'a> Successors<'a> {
    pub(super) fn new(assessment: Assessment<'a>, replication: &'a Replication) -> Self {
        Self { assessment, replication }
    }

    /// Chooses among the voters that satisfy `is_fit` and are able to lead. Prefers the fittest, then
    /// caught-up followers, then the highest priority, then the highest match index.
    pub(super) fn best(self, is_fit: impl Fn(NodeId, &Progress) -> bool) -> Option<NodeId> {
        self.best_with_data(|id, progress| !progress.report.is_full && is_fit(id, progress))
    }

    /// Like [`best`](Self::best), but accepts a full disk.
    pub(super) fn best_with_data(
        self,
        is_fit: impl Fn(NodeId, &Progress) -> bool,
    ) -> Option<NodeId> {
        let membership = self.assessment.node.memberships.current();
        let is_voter =
            |id| membership.member(id).is_some_and(|member| member.role == MemberRole::Voter);
        let followers = self.replication.progress.iter();
        let fit = followers.filter(|&(&id, progress)| {
            is_voter(id) && progress.has_usable_data() && is_fit(id, progress)
        });
        let best = fit.max_by_key(|&(&id, progress)| {
            let is_caught_up = progress.caught_up_since.is_some();
            (
                self.assessment.fitness(id),
                !self.assessment.is_suspect(id),
                is_caught_up,
                progress.report.priority,
                progress.match_index(),
                progress.acked_round,
            )
        });
        best.map(|(&id, _)| id)
    }
}
