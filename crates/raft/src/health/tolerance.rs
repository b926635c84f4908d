//! How many failures a cluster tolerates, and which members may stop.

use std::collections::BTreeSet;

use super::assessment::Assessment;
use crate::{
    EntryId, Health, MemberHealth, Membership, NodeId, Problem, Tolerance,
    leadership::slowness::Observations,
};

impl Assessment<'_> {
    /// Returns the health of the cluster. A leader passes the data voters that its witness might reject.
    pub(super) fn health(
        self,
        observations: &Observations,
        behind_witness: Option<Vec<NodeId>>,
    ) -> Health {
        let membership = self.node.memberships.current();
        let behind_witness = behind_witness.unwrap_or_else(|| self.behind_witness());
        let mut members: Vec<MemberHealth> = membership
            .members
            .iter()
            .map(|member| MemberHealth {
                slowness: observations.lasting_slowness(self.node, member.id),
                ..self.member(member.id, &behind_witness)
            })
            .collect();
        let quorums = Quorums::new(membership, &members);
        let full_tolerance = membership.tolerated_failures();
        let is_known =
            !members.iter().any(|member| member.is_voter && member.has(Problem::NoReports));
        let mut tolerance = quorums.tolerance(full_tolerance);
        // Slow voters still commit, although they would take long to elect a leader.
        if tolerance == Tolerance::Unavailable
            && (Quorums { needs_speed: false, ..quorums }).survives(&[])
        {
            tolerance = Tolerance::Failures(0);
        }
        if !is_known && tolerance != Tolerance::Failures(full_tolerance) {
            tolerance = Tolerance::Unknown;
        }
        // Once full disks have stopped the writes, a restart may be the way to free space.
        let quorums = Quorums { needs_space: quorums.survives(&[]), ..quorums };
        let safe: Vec<bool> = members.iter().map(|member| quorums.survives(&[member.id])).collect();
        for (member, is_safe) in members.iter_mut().zip(safe) {
            member.is_safe_to_stop = is_safe || !member.is_voter;
        }
        Health { tolerance, full_tolerance, members }
    }

    /// Returns whether the voters of `remaining` pass the test for a safe stop of all others.
    pub(crate) fn survives_removal(
        self,
        remaining: &Membership,
        behind_witness: &[NodeId],
    ) -> bool {
        let has_witness = remaining.voters().any(|id| remaining.is_witness(id));
        let behind_witness = if has_witness { behind_witness } else { &[] };
        let assess = |id| MemberHealth { is_voter: true, ..self.member(id, behind_witness) };
        let members: Vec<MemberHealth> = remaining.voters().map(assess).collect();
        Quorums::new(remaining, &members).survives(&[])
    }

    /// Returns whether a removal repairs a cluster that already depends on an impaired member: only members
    /// without a vote are `leaving`, and a quorum of the `remaining` voters completes its writes.
    pub(crate) fn is_repair(self, remaining: &Membership, leaving: &[NodeId]) -> bool {
        let stall_timeout = self.node.config.storage_stall_timeout;
        let completes_writes = |id| self.sync_time(id).is_some_and(|time| time < stall_timeout);
        leaving.iter().all(|&id| !self.member(id, &[]).can_vote())
            && remaining.has_quorum(completes_writes)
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
        let voters = membership.replica_ids().filter(|&peer| is_voter && membership.is_voter(peer));
        problems.extend(voters.filter(|&peer| self.lacks_link(id, peer)).map(Problem::NoLink));
        MemberHealth {
            id,
            is_voter,
            applied: self.reported_applied(id).filter(|_| !is_witness),
            is_serving: !is_witness && !problems.iter().any(|problem| problem.prevents_serving()),
            is_safe_to_stop: false,
            is_partly_known: self.replication.is_some()
                && id != self.node.config.id
                && !self.has_reports(id),
            problems: problems.into_iter().collect(),
            slowness: None,
            round_trip: self.round_trip(self.node.config.id, id),
        }
    }

    /// Returns whether two peers that this node reaches cannot reach each other.
    fn lacks_link(self, one: NodeId, other: NodeId) -> bool {
        let report_of = |id| self.reports.current_report(self.node, id);
        let reports = report_of(one).zip(report_of(other));
        one != other
            && reports.is_some_and(|(first, second)| {
                !first.health.reachable.contains(&other) || !second.health.reachable.contains(&one)
            })
    }

    /// Returns the data voters that could not get the vote of a witness, as far as a follower knows.
    fn behind_witness(self) -> Vec<NodeId> {
        let node = self.node;
        let membership = node.memberships.current();

        // While entries are being written, only the leader can compare two logs.
        let from_leader = membership.replica_ids().find_map(|id| {
            let (term, behind) = self.reports.current_report(node, id)?.behind.as_ref()?;
            (node.term() <= *term).then(|| behind.clone())
        });
        from_leader.unwrap_or_else(|| {
            let last_of = |id| self.report_of(id).map(|(report, _)| report.last);
            let witnesses = membership.voters().filter(|&id| membership.is_witness(id));
            let held: Vec<EntryId> = witnesses.filter_map(last_of).collect();
            let is_behind =
                |last: EntryId| held.iter().any(|&entry| !last.is_up_to_date_with(entry));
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
    /// Whether a disk that is too slow for elections counts as failed.
    needs_speed: bool,
}

impl<'a> Quorums<'a> {
    fn new(membership: &'a Membership, members: &'a [MemberHealth]) -> Self {
        Self { membership, members, needs_space: true, needs_speed: true }
    }

    fn tolerance(self, full: usize) -> Tolerance {
        let voters: Vec<NodeId> =
            self.members.iter().filter(|member| member.is_voter).map(|member| member.id).collect();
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
            let can_vote =
                if self.needs_speed { member.can_vote() } else { member.can_vote_eventually() };
            member.is_voter && can_vote && !lacks_space && !failed.contains(&member.id)
        });
        usable.clone().filter(|member| member.is_serving).any(|leader| {
            self.membership.has_quorum(|id| {
                !leader.has(Problem::NoLink(id)) && usable.clone().any(|member| member.id == id)
            })
        })
    }
}
