//! Which members could serve the data now, and how many failures the cluster therefore tolerates.
//!
//! A vote or a heartbeat does not show that a member has a usable copy. Promotion, removal, repair
//! and monitoring all use the answers of this module, which rest on the members' `reports`:
//!
//! - A member *can vote* if it is reachable, its log is intact and recent, and its disk responds.
//! - A member *serves* if it can vote, and its state machine is intact and recent.
//!
//! "Recent" means as far as any member had applied the log one election timeout ago.

use std::{collections::BTreeSet, fmt, time::Duration};

use crate::{
    EntryId, HealthReport, Index, Membership, NodeId, ProgressState, RaftCore, Round, Slowness,
    Timestamp, consensus::node::Node, consensus::replicate::Leading,
};

/// The health of a cluster, as one member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// How many more voters may fail now.
    pub tolerance: Tolerance,
    /// How many voters may fail if all members are healthy.
    pub full_tolerance: usize,
    /// All members, sorted by ID.
    pub members: Vec<MemberHealth>,
}

/// How many further failures a cluster survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tolerance {
    /// After this many voters fail, in any combination, a voter that serves still reaches a quorum
    /// of voters that can vote and have disk space.
    Failures(usize),
    /// There is no such quorum now.
    Unavailable,
    /// A voter does not send reports. See [`Problem::NoReports`].
    Unknown,
}

/// The health of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member's ID.
    pub id: NodeId,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// The last index that it has applied, if it is a data node and has reported one.
    pub applied: Option<Index>,
    /// Whether it has a usable, recent copy of the data. A witness never does.
    pub is_serving: bool,
    /// Whether the cluster is known to keep serving if this member stops now.
    pub is_safe_to_stop: bool,
    /// Whether it sends no reports, and this leader has judged it by its replies. Its links to the
    /// other members, its state machine and an idle disk are then assumed to work.
    pub is_partly_known: bool,
    /// What is wrong with it, with the most serious problem first.
    pub problems: Vec<Problem>,
    /// Why it has been much slower than its peers for some seconds, if it is such a voter. This does not
    /// reduce the tolerance.
    pub slowness: Option<Slowness>,
    /// The latest round-trip time between the observing member and this one, if it is another.
    pub round_trip: Option<Duration>,
}

/// A reason why a member is of less use to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Problem {
    /// It is down, or its link to the observing member has failed in at least one direction.
    Unreachable,
    /// It runs an older version or uses a transport without [extensions](crate::Extension). Only the
    /// leader can assess such a member.
    NoReports,
    /// Its log is corrupt, so it does not vote.
    LogCorrupt,
    /// Its disk does not complete writes.
    DiskStalled,
    /// Its disk is full.
    DiskFull,
    /// Its state machine has found corruption.
    StateCorrupt,
    /// Its state machine has no usable state until a snapshot arrives.
    NeedsSnapshot,
    /// Its log lacks entries, so it must catch up before it can take over.
    LogBehind,
    /// Its state machine has not applied entries that its log has.
    StateBehind,
    /// It cannot exchange messages with this other voter.
    NoLink(NodeId),
    /// Its state machine has not finished an entry or a snapshot for several seconds.
    StateStalled,
}

impl Problem {
    /// Returns a stable name in `snake_case`, for metric labels and machine-readable output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::NoReports => "no_reports",
            Self::LogCorrupt => "log_corrupt",
            Self::DiskStalled => "disk_stalled",
            Self::DiskFull => "disk_full",
            Self::StateCorrupt => "state_corrupt",
            Self::NeedsSnapshot => "needs_snapshot",
            Self::LogBehind => "log_behind",
            Self::StateBehind => "state_behind",
            Self::StateStalled => "state_stalled",
            Self::NoLink(_) => "no_link",
        }
    }

    fn prevents_voting(self) -> bool {
        match self {
            Self::Unreachable
            | Self::NoReports
            | Self::LogCorrupt
            | Self::DiskStalled
            | Self::LogBehind => true,
            Self::DiskFull
            | Self::StateCorrupt
            | Self::NeedsSnapshot
            | Self::StateBehind
            | Self::StateStalled
            | Self::NoLink(_) => false,
        }
    }

    fn prevents_serving(self) -> bool {
        !matches!(self, Self::DiskFull | Self::NoLink(_))
    }
}

/// The text follows the name of the member, as in "n2 is unreachable".
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "is unreachable",
            Self::NoReports => "does not report its health",
            Self::LogCorrupt => "has a corrupt log",
            Self::DiskStalled => "has a stalled disk",
            Self::DiskFull => "has a full disk",
            Self::StateCorrupt => "has corrupt data",
            Self::NeedsSnapshot => "needs a snapshot",
            Self::LogBehind => "lacks recent entries",
            Self::StateBehind => "has not applied recent entries",
            Self::StateStalled => "has a stalled state machine",
            Self::NoLink(peer) => return write!(f, "cannot reach {peer}"),
        })
    }
}

impl Health {
    /// Returns the health of member `id`.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the voter with the most serious problem, unless the tolerance is full.
    #[must_use]
    pub fn limited_by(&self) -> Option<(NodeId, Problem)> {
        if self.tolerance == Tolerance::Failures(self.full_tolerance) {
            return None;
        }
        let voters = self.members.iter().filter(|member| member.is_voter);
        let problems = voters.filter_map(|member| Some((member.id, *member.problems.first()?)));
        problems.min_by_key(|(_, problem)| *problem)
    }
}

impl MemberHealth {
    fn can_vote(&self) -> bool {
        !self.problems.iter().any(|problem| problem.prevents_voting())
    }

    fn has(&self, problem: Problem) -> bool {
        self.problems.contains(&problem)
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

impl RaftCore {
    /// Returns the health of the cluster, based on the current reports of its members.
    ///
    /// Returns `None` unless this node has been [reporting](Self::enable_reports) for one election
    /// timeout.
    #[must_use]
    pub fn health(&self) -> Option<Health> {
        self.node.has_complete_reports().then(|| self.health_after(Round::default()))
    }

    /// Like [`health`](Self::health), but a member is unreachable until it has responded to the
    /// [request](Self::request_reports) that returned `request`.
    #[must_use]
    pub fn health_after(&self, request: Round) -> Health {
        Assessment { node: &self.node, leading: self.state.leading(), after: request }.health()
    }
}

/// What one node knows about the members.
#[derive(Clone, Copy)]
pub(crate) struct Assessment<'a> {
    pub(crate) node: &'a Node,
    pub(crate) leading: Option<&'a Leading>,
    /// Only reports that echo a later round count.
    pub(crate) after: Round,
}

impl Assessment<'_> {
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
        let is_leaving = |&id: &NodeId| !next.is_witness(id) && !next.voters().any(|it| it == id);
        // Without the peers' earlier reports, this node would compare its state only with itself.
        let index = if self.node.has_complete_reports() { Index::ZERO } else { committed };
        !next.outgoing.iter().any(is_leaving) || next.data_voters().any(|id| self.serves(id, index))
    }

    /// Returns the report of `id`, and the index that it is measured against.
    fn report_of(self, id: NodeId) -> Option<(HealthReport, Index)> {
        if id == self.node.config.id {
            return Some((self.node.own_report(), self.node.required_index()));
        }
        let report = self.node.current_report(id).filter(|it| Some(self.after) < it.echoed)?;
        Some((report.health.clone(), report.required))
    }

    /// Returns the problems of `id` that do not depend on a third member.
    fn own_problems(self, id: NodeId) -> Vec<Problem> {
        match self.report_of(id) {
            Some((report, required)) => report.problems(required).collect(),
            None if self.node.reports.is_supported_by(id) => vec![Problem::Unreachable],
            None => self.problems_from_replies(id),
        }
    }

    /// Assesses a member that sends no reports by its replies to this leader.
    fn problems_from_replies(self, id: NodeId) -> Vec<Problem> {
        let Some(progress) = self.leading.and_then(|leading| leading.progress.get(&id)) else {
            return vec![Problem::NoReports];
        };
        let node = self.node;
        let is_silent =
            Timestamp(progress.acked_round.get()) + node.config.election_timeout <= node.now;
        // Both kinds of round are send times on this node's clock.
        if is_silent || progress.acked_round < self.after {
            return vec![Problem::Unreachable];
        }
        let is_behind = progress.state() == ProgressState::Snapshot
            || progress.match_index() < node.required_index();
        let conditions = [
            (progress.report.damaged.is_some() || !progress.is_counted(), Problem::LogCorrupt),
            (progress.report.is_full, Problem::DiskFull),
            (progress.report.needs_snapshot.is_some(), Problem::NeedsSnapshot),
            (is_behind, Problem::LogBehind),
        ];
        conditions.into_iter().filter_map(|(holds, problem)| holds.then_some(problem)).collect()
    }

    fn health(self) -> Health {
        let membership = self.node.memberships.current();
        let behind_witness = self.behind_witness();
        let mut members: Vec<MemberHealth> =
            membership.members.iter().map(|it| self.member(it.id, &behind_witness)).collect();
        let quorums = Quorums { membership, members: &members, needs_space: true };
        let full_tolerance = membership.tolerated_failures();
        let is_known = !members.iter().any(|it| it.is_voter && it.has(Problem::NoReports));
        let mut tolerance = quorums.tolerance(full_tolerance);
        if !is_known && tolerance != Tolerance::Failures(full_tolerance) {
            tolerance = Tolerance::Unknown;
        }
        // Once full disks have stopped the writes, a restart may be the way to free space.
        let quorums = Quorums { needs_space: quorums.survives(&[]), ..quorums };
        let safe: Vec<bool> = members.iter().map(|it| quorums.survives(&[it.id])).collect();
        for (member, is_safe) in members.iter_mut().zip(safe) {
            member.is_safe_to_stop = is_safe || !member.is_voter;
        }
        Health { tolerance, full_tolerance, members }
    }

    fn member(self, id: NodeId, behind_witness: &[NodeId]) -> MemberHealth {
        let membership = self.node.memberships.current();
        let is_witness = membership.is_witness(id);
        let is_voter = membership.is_voter(id);
        let mut problems: BTreeSet<Problem> = self.own_problems(id).into_iter().collect();
        if is_witness {
            problems.remove(&Problem::StateBehind);
        }
        if behind_witness.contains(&id) && !problems.contains(&Problem::Unreachable) {
            problems.insert(Problem::LogBehind);
        }
        let voters = membership.replica_ids().filter(|&it| is_voter && membership.is_voter(it));
        problems.extend(voters.filter(|&peer| self.lacks_link(id, peer)).map(Problem::NoLink));
        MemberHealth {
            id,
            is_voter,
            applied: self.report_of(id).filter(|_| !is_witness).map(|(report, _)| report.applied),
            is_serving: !is_witness && !problems.iter().any(|it| it.prevents_serving()),
            is_safe_to_stop: false,
            is_partly_known: self.leading.is_some()
                && id != self.node.config.id
                && !self.node.reports.is_supported_by(id),
            problems: problems.into_iter().collect(),
            slowness: self.node.lasting_slowness(id),
            round_trip: self.node.round_trip(self.node.config.id, id),
        }
    }

    /// Returns whether two peers that this node reaches cannot reach each other.
    fn lacks_link(self, one: NodeId, other: NodeId) -> bool {
        let reports = self.node.current_report(one).zip(self.node.current_report(other));
        one != other
            && reports.is_some_and(|(first, second)| {
                !first.health.reachable.contains(&other) || !second.health.reachable.contains(&one)
            })
    }

    /// Returns the data voters that could not get the vote of a witness.
    fn behind_witness(self) -> Vec<NodeId> {
        let node = self.node;
        let membership = node.memberships.current();
        if let Some(leading) = self.leading {
            return leading.copy_report(node).behind;
        }
        // While entries are being written, only the leader can compare two logs.
        let from_leader = membership.replica_ids().find_map(|id| {
            let (term, behind) = node.current_report(id)?.behind.as_ref()?;
            (node.term <= *term).then(|| behind.clone())
        });
        from_leader.unwrap_or_else(|| {
            let last_of = |id| self.report_of(id).map(|(report, _)| report.last);
            let witnesses = membership.voters().filter(|&id| membership.is_witness(id));
            let held: Vec<EntryId> = witnesses.filter_map(last_of).collect();
            let is_behind = |last: EntryId| held.iter().any(|&it| !last.is_up_to_date_with(it));
            membership.data_voters().filter(|&id| last_of(id).is_some_and(is_behind)).collect()
        })
    }
}

/// Decides which combinations of failures leave a working cluster.
#[derive(Clone, Copy)]
struct Quorums<'a> {
    membership: &'a Membership,
    members: &'a [MemberHealth],
    needs_space: bool,
}

impl Quorums<'_> {
    fn tolerance(self, full: usize) -> Tolerance {
        let voters: Vec<NodeId> =
            self.members.iter().filter(|it| it.is_voter).map(|it| it.id).collect();
        let survived = (0..=full).take_while(|&count| self.survives_any(count, &voters, &[]));
        survived.last().map_or(Tolerance::Unavailable, Tolerance::Failures)
    }

    /// Returns whether the cluster survives the loss of `failed` and of any `count` of `candidates`.
    fn survives_any(self, count: usize, candidates: &[NodeId], failed: &[NodeId]) -> bool {
        let Some(remaining) = count.checked_sub(1) else { return self.survives(failed) };
        (0..candidates.len()).all(|nth| {
            let failed = [failed, &candidates[nth..=nth]].concat();
            self.survives_any(remaining, &candidates[nth + 1..], &failed)
        })
    }

    /// Returns whether a serving voter reaches a quorum without the members in `failed`.
    fn survives(self, failed: &[NodeId]) -> bool {
        let usable = self.members.iter().filter(|member| {
            let lacks_space = self.needs_space && member.has(Problem::DiskFull);
            member.is_voter && member.can_vote() && !lacks_space && !failed.contains(&member.id)
        });
        usable.clone().filter(|member| member.is_serving).any(|leader| {
            self.membership.has_quorum(|id| {
                !leader.has(Problem::NoLink(id)) && usable.clone().any(|member| member.id == id)
            })
        })
    }
}
