//! Checks that the busy group's leader stops accepting writes that would use up a follower's reserve.
//!
//! The recovery alone does not show this, because a host also drops entries to protect its reserve. The
//! writes then time out, instead of failing with `NoSpace`.

use std::{collections::BTreeSet, mem, time::Duration};

use kontiki::{
    Role, StateMachine as _,
    groups::GroupId,
    unstable::{LogJob, Observation},
};
use kontiki_raft::{Entry, Payload};

use super::{Hosts, Ledger, faults::Impaired, load::BUSY_GROUP, replicas::Replicas};
use crate::kernel::lock;

const GROUP: GroupId = GroupId(BUSY_GROUP);

/// A leader relies on the space of a silent follower for two election timeouts, and must first learn
/// of the full disk.
const REJECT_LIMIT: Duration = Duration::from_secs(4);

/// What the replicas of the group have done since the last check.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The hosts on which the replica has reported free space.
    with_space: BTreeSet<u64>,
    /// Whether a leader has appended a command that needs space.
    has_accepted: bool,
}

impl Activity {
    pub(super) fn observe(&mut self, (host, group): (u64, GroupId), observation: &Observation<'_>) {
        match observation {
            _ if group != GROUP => {}
            Observation::Polled(status) if !status.is_storage_full => {
                self.with_space.insert(host);
            }
            Observation::Submitted(LogJob::Write(write), state) if state.role == Role::Leader => {
                let needs_space = |entry: &Entry| matches!(&entry.payload, Payload::Command(command) if !Ledger::needs_no_space(command));
                self.has_accepted |= write.batch.entries.iter().any(needs_space);
            }
            _ => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Overrun {
    /// Since when every follower has been full or silent.
    since: Option<Duration>,
}

impl Overrun {
    /// Returns whether the leader has accepted a write since the last call, although it had to reject it.
    pub(super) fn check(&mut self, hosts: &Hosts, impaired: &Impaired) -> bool {
        let mut checker = lock(&hosts.checker);
        let activity = mem::take(&mut checker.busy_activity);
        // Without the load, the group could quiesce, and its leader would not notice the silence.
        if !impaired.is_overloaded || !lacks_space(hosts, impaired, &checker.replicas, &activity) {
            self.since = None;
            return false;
        }
        let is_due = *self.since.get_or_insert(hosts.now()) + REJECT_LIMIT < hosts.now();
        if is_due {
            checker.count("checks that a leader rejects writes");
        }
        is_due && activity.has_accepted
    }
}

/// Whether the leader has a healthy voter with a full disk, and no reachable follower with space.
fn lacks_space(
    hosts: &Hosts,
    impaired: &Impaired,
    replicas: &Replicas,
    activity: &Activity,
) -> bool {
    let members = replicas.members(GROUP);
    let is_healthy = |host: u64| !impaired.hosts.contains(&host);
    let leads =
        |host| replicas.running(host, GROUP).is_some_and(|view| view.state.role == Role::Leader);
    let mut member_hosts = members.iter().map(|member| member.host);
    let Some(leader) = member_hosts.find(|&host| is_healthy(host) && leads(host)) else {
        return false;
    };
    let is_full = |host| {
        let view = replicas.running(host, GROUP);
        is_healthy(host)
            && view.is_some_and(|view| view.is_full)
            && !activity.with_space.contains(&host)
    };
    let is_silent = |host| {
        let is_cut = |link| hosts.links.cut.contains(&link);
        hosts.host(host).is_none() || is_cut((host, leader)) || is_cut((leader, host))
    };
    let mut followers = members.iter().filter(|member| member.host != leader);
    followers.clone().any(|member| !member.is_learner && is_full(member.host))
        && followers.all(|member| is_full(member.host) || is_silent(member.host))
}
