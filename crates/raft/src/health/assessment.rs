//! Which members could serve the data now.
//!
//! A vote or a heartbeat does not show that a member has a usable copy. Promotion, removal, transfers,
//! repair and monitoring all use the answers of this module, which rest on the members' `reports`:
//!
//! - A member *can vote* if it is reachable, its log is intact and recent, and its disk responds in time.
//! - A member *serves* if it can vote, however slowly, and its state machine is intact and recent.
//!
//! "Recent" means as far as any member had applied the log one election timeout ago.

use std::time::Duration;

use super::{
    liveness,
    reports::{self, Reports},
};
use crate::{
    HealthReport, Index, Membership, NodeId, Problem, ProgressState, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
};

/// What one node knows about the members.
#[derive(Clone, Copy)]
pub(crate) struct Assessment<'a> {
    pub(crate) node: &'a Node,
    pub(super) reports: &'a Reports,
    /// Set on the leader.
    pub(super) replication: Option<&'a Replication>,
    /// Only reports that echo a later round count.
    after: Round,
}

/// How good a leader a member would be. A greater value is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    /// It is unreachable, or its log, disk or state machine does not work.
    Broken,
    /// It works, but its disk is so slow that its election would take several attempts.
    Slow,
    /// It works, but must catch up first.
    Behind,
    Serving,
}

impl<'a> Assessment<'a> {
    pub(crate) fn new(
        node: &'a Node,
        reports: &'a Reports,
        replication: Option<&'a Replication>,
    ) -> Self {
        Self { node, reports, replication, after: Round::default() }
    }

    /// Ignores the reports that do not echo a round later than `after`.
    pub(crate) fn after(self, after: Round) -> Self {
        Self { after, ..self }
    }

    /// Returns whether data member `id` serves, and has applied `index`.
    pub(crate) fn serves(self, id: NodeId, index: Index) -> bool {
        let report = self.report_of(id);
        !self.node.memberships.current().is_witness(id)
            && report.as_ref().is_none_or(|(report, _)| index <= report.applied)
            && !self.own_problems(id).into_iter().any(Problem::prevents_serving)
    }

    /// Returns whether a voter still serves after the change to the joint membership `next`. A data
    /// voter that leaves may have the only usable copy, even if it is down. `committed` is the commit
    /// index when the change was requested.
    pub(crate) fn keeps_copy(self, next: &Membership, committed: Index) -> bool {
        let is_leaving =
            |&id: &NodeId| !next.is_witness(id) && !next.voters().any(|voter| voter == id);
        // Without the peers' earlier reports, this node would compare its state only with itself.
        let index = if self.reports.is_complete(self.node) { Index::ZERO } else { committed };
        !next.outgoing.iter().any(is_leaving) || next.data_voters().any(|id| self.serves(id, index))
    }

    /// Returns how good a leader follower `id` would be, apart from its disk space. Without a current
    /// report, its replies to appends decide.
    pub(crate) fn fitness(self, id: NodeId) -> Fitness {
        // A report stays current for longer than a follower may be silent.
        let mut problems = self.problems_from_replies(id);
        problems.extend(
            self.report_of(id)
                .into_iter()
                .flat_map(|(report, required)| self.reported_problems(&report, required)),
        );
        let fitness_with = |problem: Problem| {
            if problem == Problem::DiskTooSlow {
                Fitness::Slow
            } else if matches!(problem, Problem::LogBehind | Problem::StateBehind) {
                Fitness::Behind
            } else if problem.prevents_serving() {
                Fitness::Broken
            } else {
                Fitness::Serving
            }
        };
        problems.into_iter().map(fitness_with).min().unwrap_or(Fitness::Serving)
    }

    /// Returns whether the last report of `id` showed a corrupt or stalled state machine. Without periodic
    /// reports, nothing newer may be known. The news of its recovery may have been lost, so this can only
    /// decide between members.
    pub(crate) fn is_suspect(self, id: NodeId) -> bool {
        self.reports
            .last_report(id)
            .is_some_and(|report| report.is_state_corrupt || report.is_state_stalled)
    }

    /// Returns whether the disk of `id` is known to complete no writes. One with a long queue also
    /// reports a stall, but its log grows.
    pub(crate) fn is_disk_hung(self, id: NodeId) -> bool {
        let node = self.node;
        if id == node.config.id {
            return node.is_disk_hung();
        }
        let timeout = node.config.storage_stall_timeout;
        self.reports.current_report(node, id).is_some_and(|report| {
            report.health.is_stalled
                && timeout <= report.health.sync_time
                && report.stored_at.is_none_or(|at| at + timeout <= node.now)
        })
    }

    /// Returns whether `id` sends reports, but none of them is current.
    pub(crate) fn lacks_report(self, id: NodeId) -> bool {
        self.has_reports(id) && self.report_of(id).is_none()
    }

    /// Returns whether `id` can be expected to send reports.
    pub(crate) fn has_reports(self, id: NodeId) -> bool {
        self.reports.is_supported_by(self.node, id)
    }

    /// Returns whether all voters can be expected to send reports without a request.
    pub(crate) fn has_periodic_reports(self) -> bool {
        let mut voters = self.node.memberships.current().voters();
        voters.all(|id| self.reports.is_periodic_with(self.node, id))
    }

    /// Returns the applied index in the current report of `id`.
    pub(crate) fn reported_applied(self, id: NodeId) -> Option<Index> {
        self.report_of(id).map(|(report, _)| report.applied)
    }

    /// Returns whether this node is a leader that is sending a snapshot.
    pub(crate) fn is_sending_snapshot(self) -> bool {
        self.replication.is_some_and(|replication| {
            replication.progress.values().any(|progress| progress.sending.is_in_flight())
        })
    }

    /// Returns since when all reports of peer `id` have shown a usable copy of the data.
    pub(crate) fn serving_since(self, id: NodeId) -> Option<Timestamp> {
        self.reports.current_report(self.node, id)?.serving_since
    }

    pub(crate) fn sync_time(self, id: NodeId) -> Option<Duration> {
        if id == self.node.config.id {
            return Some(self.node.own_sync_time());
        }
        self.reports.current_report(self.node, id).map(|report| report.health.sync_time)
    }

    /// Returns the shorter of the times that the two ends have measured. If their clocks run at
    /// different rates, one of them measures too much.
    pub(crate) fn round_trip(self, one: NodeId, other: NodeId) -> Option<Duration> {
        let measured = |by: NodeId, peer: NodeId| {
            if by == self.node.config.id {
                return self.reports.current_report(self.node, peer)?.round_trip;
            }
            let round_trips = &self.reports.current_report(self.node, by)?.health.round_trips;
            round_trips.iter().find(|(id, _)| *id == peer).map(|(_, time)| *time)
        };
        Some(measured(one, other)?.min(measured(other, one)?))
    }

    /// Returns the report of `id`, and the index that it is measured against.
    pub(super) fn report_of(self, id: NodeId) -> Option<(HealthReport, Index)> {
        if id == self.node.config.id {
            return Some((
                self.reports.own_report(self.node),
                self.reports.required_index(self.node),
            ));
        }
        let report = self
            .reports
            .current_report(self.node, id)
            .filter(|report| Some(self.after) < report.echoed)?;
        Some((report.health.clone(), report.required))
    }

    /// Returns the problems of `id` that do not depend on a third member.
    pub(super) fn own_problems(self, id: NodeId) -> Vec<Problem> {
        match self.report_of(id) {
            Some((report, required)) => self.reported_problems(&report, required).collect(),
            None if self.has_reports(id) => vec![Problem::Unreachable],
            None => self.problems_from_replies(id),
        }
    }

    fn reported_problems(
        self,
        report: &HealthReport,
        required: Index,
    ) -> impl Iterator<Item = Problem> + use<> {
        // Without probes, the last syncs of an idle disk may be hours old.
        let is_too_slow = self.node.probes_disk()
            && !report.is_stalled
            && reports::vote_time_max(&self.node.config) <= report.sync_time;
        report.problems(required).chain(is_too_slow.then_some(Problem::DiskTooSlow))
    }

    /// Assesses a member that sends no reports by its replies to this leader.
    fn problems_from_replies(self, id: NodeId) -> Vec<Problem> {
        let Some(progress) = self.replication.and_then(|replication| replication.progress.get(&id))
        else {
            return vec![Problem::NoReports];
        };

        // Both kinds of round are send times on this node's clock.
        if !liveness::is_responsive(self.node, progress) || progress.acked_round < self.after {
            return vec![Problem::Unreachable];
        }
        let is_behind = progress.state() == ProgressState::Snapshot
            || progress.match_index() < self.reports.required_index(self.node);
        let conditions = [
            (progress.report.damaged.is_some() || !progress.is_counted(), Problem::LogCorrupt),
            (progress.report.is_full, Problem::DiskFull),
            (progress.report.needs_snapshot.is_some(), Problem::NeedsSnapshot),
            (is_behind, Problem::LogBehind),
        ];
        conditions.into_iter().filter_map(|(holds, problem)| holds.then_some(problem)).collect()
    }
}

impl HealthReport {
    /// Returns the problems that the report shows, if the member should have reached `required`.
    fn problems(&self, required: Index) -> impl Iterator<Item = Problem> + use<> {
        let is_log_behind = self.last.index < required;
        let is_state_behind = self.applied < required && !is_log_behind && !self.needs_snapshot;
        let conditions = [
            (self.is_log_corrupt, Problem::LogCorrupt),
            (self.is_stalled, Problem::DiskStalled),
            (self.is_full, Problem::DiskFull),
            (self.is_state_corrupt, Problem::StateCorrupt),
            (self.needs_snapshot, Problem::NeedsSnapshot),
            (is_log_behind, Problem::LogBehind),
            (is_state_behind, Problem::StateBehind),
            (self.is_state_stalled, Problem::StateStalled),
        ];
        conditions.into_iter().filter_map(|(holds, problem)| holds.then_some(problem))
    }

    /// Returns whether the report shows a usable copy of the data up to `required`.
    pub(crate) fn is_serving(&self, required: Index) -> bool {
        !self.problems(required).any(Problem::prevents_serving)
    }
}
