//! Logs the changes of a node's cluster once each: its members, its quorum and its silent learners.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{
    Index, Member, MemberRole, Membership, Problem, Promotion, Timestamp, Tolerance,
};

use super::Driver;
use crate::{StateMachine, Status};

/// An election with a quorum rarely takes this many election timeouts.
const LEADERLESS_TIMEOUTS: u32 = 2;

/// What the log has said about the membership.
#[derive(Debug)]
pub(super) struct MembershipLog {
    /// The last membership that was logged, and its entry. `None` before the first turn.
    logged: Option<(Index, Arc<Membership>)>,
    /// Whether a later one may be in the log.
    is_outdated: bool,
}

impl MembershipLog {
    pub(super) fn new() -> Self {
        Self { logged: None, is_outdated: true }
    }

    pub(super) fn on_change(&mut self) {
        self.is_outdated = true;
    }
}

/// What the log has said about the quorum.
#[derive(Debug, Default)]
pub(super) struct QuorumLog {
    leaderless_since: Option<Timestamp>,
    is_lost: bool,
}

impl<S: StateMachine> Driver<S> {
    /// Logs the members at the start, and then each change once its last step is committed.
    #[inline]
    pub(super) fn log_membership(&mut self) {
        if self.membership_log.is_outdated {
            self.log_new_membership();
        }
    }

    fn log_new_membership(&mut self) {
        let id = self.identity.id;
        let core = self.node.core();
        let Some((at, current)) = core.memberships().last() else { return };
        let Some((logged_at, logged)) = &self.membership_log.logged else {
            let members: Vec<String> = current.members.iter().map(with_role).collect();
            tracing::info!(%id, members = members.join(", "), "starting with this membership");
            self.log_removal(current);
            self.membership_log.logged = Some((at.index, Arc::clone(current)));
            return;
        };
        let Some((committed_at, committed)) = self.node.committed_membership() else { return };
        self.membership_log.is_outdated = committed_at != at;
        // A node that has joined or restarted replays changes that precede the membership of its start.
        let is_replayed = committed.next_id < logged.next_id || committed_at.index < *logged_at;
        if is_replayed || committed.is_joint() || committed == *logged {
            return;
        }
        let changes = describe_changes(logged, &committed);
        if !changes.is_empty() {
            let voters = committed.voters().count();
            tracing::info!(
                %id, index = %committed_at.index, voters, learners = committed.members.len() - voters,
                "membership changed: {}", changes.join("; "),
            );
        }
        if !logged.has_removed(id) {
            self.log_removal(&committed);
        }
        self.membership_log.logged = Some((committed_at.index, committed));
    }

    fn log_removal(&self, membership: &Membership) {
        // A host discards a removed replica automatically.
        if membership.has_removed(self.identity.id) && !self.is_multi_group {
            tracing::warn!(
                id = %self.identity.id,
                "this node was removed from its cluster, and serves no more requests; stop it. It can \
                 join again only as a new member, with an empty data directory",
            );
        }
    }

    /// Logs when this node has had neither a leader nor a quorum for a while, and when that ends.
    pub(super) fn log_quorum(&mut self, status: &Status) {
        let id = self.identity.id;
        let log = &mut self.quorum_log;
        let Some(health) = &status.health else { return };
        let is_reachable = |id| {
            health.member(id).is_some_and(|peer| !peer.problems.contains(&Problem::Unreachable))
        };
        // A learner never campaigns, so it keeps its last leader.
        let is_current =
            status.membership.is_voter(id) || status.membership.has_quorum(is_reachable);
        if let Some(leader) = status.soft_state.leader.filter(|_| is_current) {
            let since = log.leaderless_since.take().unwrap_or(status.now);
            if std::mem::take(&mut log.is_lost) {
                let after = Duration::from_secs((status.now - since).as_secs());
                tracing::warn!(%id, %leader, ?after, "quorum restored");
            }
            return;
        }
        let since = *log.leaderless_since.get_or_insert(status.now);
        let timeout = self.node.core().config().election_timeout * LEADERLESS_TIMEOUTS;
        // These have their own messages.
        let is_explained = !status.awaited_founders.is_empty() || status.membership.has_removed(id);
        let has_quorum = matches!(health.tolerance, Tolerance::Failures(_));
        if log.is_lost || is_explained || has_quorum || status.now < since + timeout {
            return;
        }
        log.is_lost = true;
        let problems = health.members.iter().filter(|member| member.is_voter).filter_map(|voter| {
            let problem = voter.problems.iter().find(|problem| **problem != Problem::NoReports)?;
            Some(format!("{} {problem}", located(status.membership.member(voter.id)?)))
        });
        tracing::warn!(
            %id, voters = status.membership.voters().count(),
            problems = problems.collect::<Vec<_>>().join(", "),
            "quorum lost: this node reaches no majority of working voters, so it serves no writes \
             and no linearizable reads; start or reconnect the missing voters",
        );
    }

    /// Passes the silent learners to the handles, and logs the new ones.
    pub(super) fn publish_silent_learners(&self) {
        let silent = self.node.core().silent_learners();
        self.silent_learners.send_if_modified(|published| {
            for learner in silent.iter().filter(|learner| !published.contains(learner)) {
                tracing::info!(
                    id = %self.identity.id, %learner,
                    "a learner does not respond, so the cluster no longer waits for it; remove it \
                     unless it will return",
                );
            }
            std::mem::replace(published, silent) != *published
        });
    }
}

/// Describes each member that differs, except in its store ID. `after` is not joint.
fn describe_changes(before: &Membership, after: &Membership) -> Vec<String> {
    let mut changes = Vec::new();
    for member in &after.members {
        let Some(old) = before.member(member.id) else {
            changes.push(format!("added {}", with_role(member)));
            continue;
        };
        match (before.is_voter(member.id), after.is_voter(member.id)) {
            (false, true) => changes.push(format!("promoted {} to voter", located(member))),
            (true, false) => changes.push(format!("demoted {} to learner", located(member))),
            _ => {}
        }
        if old.address != member.address {
            changes.push(format!("moved {} to {}", located(old), member.address));
        }
        if old.context != member.context {
            changes.push(format!("updated the metadata of {}", located(member)));
        }
    }
    let removed = before.members.iter().filter(|member| after.member(member.id).is_none());
    changes.extend(removed.map(|member| format!("removed {}", located(member))));
    changes
}

fn located(Member { id, address, .. }: &Member) -> String {
    format!("{id} at {address}")
}

fn with_role(member: &Member) -> String {
    let replaced = match member.role {
        MemberRole::Learner { promotion: Promotion::Replacing(old) } => Some(old),
        _ => None,
    };
    let role = match member.role {
        _ if member.is_witness() => "witness",
        MemberRole::Learner { .. } => "learner",
        _ => "voter",
    };
    let purpose = replaced.map(|old| format!(" to replace {old}")).unwrap_or_default();
    format!("{role} {}{purpose}", located(member))
}
