//! Moves the replicas of a lost host to its replacement, in the groups that this host leads.

use std::sync::Arc;

use kontiki_log::shared::HostId;
use kontiki_raft::{
    Change, ChangeSet, Member, MemberRole, ProgressStatus, Promotion, Round, Status, Timestamp,
};

use super::Engine;
use crate::{
    GroupError,
    multi::{
        api::handle::{MoveStep, plan_move},
        net::survey::Finding,
        replica::{group::Group, kind, placement},
    },
};

/// The maximum number of replicas that the leaders on one host copy at once. A complete copy waits an
/// election timeout for its promotion, and does not count meanwhile.
const COPIES_MAX: usize = 64;

impl Engine {
    /// Starts further moves. Reports an obstacle only if no move is in flight.
    pub(super) fn replace_members(
        &mut self,
        now: Timestamp,
        lost: HostId,
        target: HostId,
        kinds: &[Arc<str>],
    ) -> Finding {
        let (mut obstacle, mut waiting, mut due) = (None, Vec::new(), Vec::new());
        let mut in_flight = 0;
        let mut copies = 0;
        for (id, group) in self.groups.iter().filter(|(_, it)| it.has_member_on(lost)) {
            match self.plan_replacement(group, lost, target, kinds) {
                Err(finding) => obstacle = obstacle.or(Some(finding)),
                Ok(changes) if changes.is_empty() && self.is_moving(now, group) => {
                    in_flight += 1;
                    copies += usize::from(!is_copied(group));
                }
                Ok(changes) => {
                    waiting.push(id);
                    due.extend((group.is_leader() && !changes.is_empty()).then_some((id, changes)));
                }
            }
        }
        for (id, changes) in due.into_iter().take(COPIES_MAX.saturating_sub(copies)) {
            let Some(group) = self.schedule(now, id) else { continue };
            let expect = Some(group.instance.core().status().last);
            group.replacement_started_at = Some(now);
            group.instance.change_membership(now, ChangeSet { changes, expect });
        }
        let waiting = waiting.first().map(|&id| Finding::Waiting(id, waiting.len() as u64));
        match in_flight {
            0 => obstacle.or(waiting).unwrap_or(Finding::Nothing),
            _ => Finding::InProgress,
        }
    }

    /// Whether this replica leads a move that has just started, or whose new replica responds.
    fn is_moving(&self, now: Timestamp, group: &Group) -> bool {
        let is_recent = |at: Timestamp| now < at + self.setup.settings.request_timeout;
        let status = group.instance.core().status();
        let responds = replacements(&status).any(|progress| is_recent(progress.acked_at));
        responds || (group.is_leader() && group.replacement_started_at.is_some_and(is_recent))
    }

    /// Returns the changes that the leader must propose, or none while a change is in progress.
    fn plan_replacement(
        &self,
        group: &Group,
        lost: HostId,
        target: HostId,
        kinds: &[Arc<str>],
    ) -> Result<Vec<Change>, Finding> {
        let (peers, membership) = (&self.context.peers, &group.membership);
        let old = placement::member_on(membership, lost);
        let kind = kind::of_group(&self.entries[&group.id].spec.kind);
        if old.is_some_and(|it| !it.is_witness()) && !kinds.iter().any(|it| **it == *kind) {
            return Err(Finding::UnknownKind(kind.into()));
        }
        if group.instance.soft_state().leader.is_none() || !group.has_quorum(peers) {
            return Err(Finding::NoQuorum(group.id));
        }
        let Some(old) = old.filter(|_| group.is_settled()) else {
            return Ok(Vec::new());
        };
        if let MemberRole::Learner { promotion } = old.role {
            let mut changes = vec![Change::Remove(old.id)];
            // A move to the lost host is aborted, and its source keeps the vote.
            if !matches!(promotion, Promotion::Replacing(_)) && !group.has_member_on(target) {
                changes.push(Change::AddLearner {
                    address: placement::address_of(target),
                    context: old.context.clone(),
                    auto_promote: promotion == Promotion::WhenCaughtUp,
                });
            }
            return Ok(changes);
        }
        match plan_move(membership, group.id, lost, target) {
            Ok(MoveStep::Start { change, .. }) => Ok(vec![change]),
            // An earlier move to a third host can still complete if that host is running.
            Err(GroupError::AlreadyPlaced { host, .. })
                if host == target || !(host == self.identity.host || peers.is_healthy(host)) =>
            {
                Err(Finding::AlreadyPlaced(group.id, host))
            }
            Ok(MoveStep::Wait | MoveStep::Done) | Err(_) => Ok(Vec::new()),
        }
    }
}

/// Whether the new replica of a move only awaits its promotion. It must have applied its own addition,
/// so that a host with slow restores or a full disk does not receive all groups at once.
fn is_copied(group: &Group) -> bool {
    let core = group.instance.core();
    let status = core.status();
    let added = status.membership_at.index;
    let has_applied = |id| {
        let health = core.health_after(Round::default());
        health.member(id).is_some_and(|it| it.is_serving && Some(added) <= it.applied)
    };
    replacements(&status).any(|progress| {
        let is_witness = status.membership.member(progress.id).is_some_and(Member::is_witness);
        added <= progress.match_index
            && !progress.report.is_full
            && (is_witness || has_applied(progress.id))
    })
}

/// Returns the progress of the learners that are to replace a member. Only a leader has any.
fn replacements<'a>(status: &'a Status<'_>) -> impl Iterator<Item = &'a ProgressStatus> {
    status.progress.iter().filter(|progress| {
        let role = status.membership.member(progress.id).map(|member| member.role);
        matches!(role, Some(MemberRole::Learner { promotion: Promotion::Replacing(_) }))
    })
}
