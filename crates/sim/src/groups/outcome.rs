//! Checks that the hosts recover automatically once all faults have ended.

use std::{collections::BTreeSet, time::Duration};

use kontiki::{
    GroupError, ProposeError, Raft, Rejection, Role, StateMachine, Status, Witness, groups::GroupId,
};

use super::{Hosts, Ledger, load::Load};
use crate::{Failure, kernel::lock};

/// The time for stalls to end, and for repairs, moves and snapshot retries to finish.
const RECOVERY_SECONDS: u64 = 120;

pub(super) fn check(hosts: &mut Hosts) -> Result<(), Failure> {
    // No request is sent until the groups have settled, because it would wake them.
    let mut problem = None;
    for _ in 0..RECOVERY_SECONDS / 3 {
        hosts.run_for(Duration::from_secs(3))?;
        reopen_stopped(hosts)?;
        problem = find_problem(hosts)?;
        if problem.is_none() {
            break;
        }
    }
    problem.map_or(Ok(()), |what| Err(hosts.failure(what)))?;
    for group in all_groups(hosts) {
        for (host, raft) in replicas::<Ledger>(hosts, group) {
            let floor = lock(&hosts.checker).acknowledged(group);
            match hosts.block_on(async move { raft.read(Ledger::count).await })? {
                Ok(count) => lock(&hosts.checker).on_response(group, floor, count),
                // An operator's last request may still have been in progress.
                Err(_) if !replicas::<Ledger>(hosts, group).iter().any(|(id, _)| *id == host) => {}
                Err(error) => return Err(hosts.failure(format!("{group} on host {host}: {error}"))),
            }
        }
    }
    hosts.run_for(Duration::ZERO)
}

/// Checks that each idle group accepts a write if all hosts report free space. It may reject the
/// first attempt, because its leader has not heard from the followers since their disks were full.
pub(super) fn check_writes(hosts: &mut Hosts, load: &Load) -> Result<(), Failure> {
    for group in all_groups(hosts) {
        if is_rejected(hosts, load, group)? {
            hosts.run_for(Duration::from_secs(1))?;
            if is_rejected(hosts, load, group)? {
                let what = "rejects writes although all hosts report free space";
                return Err(hosts.failure(format!("guarantee A: the idle group {group} {what}")));
            }
        }
    }
    hosts.run_for(Duration::ZERO)
}

/// Whether a write is rejected for lack of space, which no host reports.
fn is_rejected(hosts: &mut Hosts, load: &Load, group: GroupId) -> Result<bool, Failure> {
    let Some((_, raft)) = replicas::<Ledger>(hosts, group).pop() else { return Ok(false) };
    let error = hosts.block_on(load.clone().write_once(raft, group))?;
    if !matches!(error, Some(ProposeError::Rejected(Rejection::NoSpace))) {
        return Ok(false);
    }
    for host in hosts.ids().into_iter().filter_map(|id| hosts.host(id)).collect::<Vec<_>>() {
        let status = hosts.block_on(async move { host.status().await })?;
        if !status.is_ok_and(|it| !it.is_storage_full) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn all_groups(hosts: &Hosts) -> BTreeSet<GroupId> {
    hosts.ids().into_iter().filter_map(|id| hosts.host(id)).flat_map(|host| host.groups()).collect()
}

fn replicas<S: StateMachine>(hosts: &Hosts, group: GroupId) -> Vec<(u64, Raft<S>)> {
    hosts
        .ids()
        .into_iter()
        .filter_map(|id| Some((id, hosts.host(id)?.group(group).ok()?)))
        .collect()
}

/// Does what an application must do for replicas that were shut down or could not read their log.
fn reopen_stopped(hosts: &mut Hosts) -> Result<(), Failure> {
    for host in hosts.ids().into_iter().filter_map(|id| hosts.host(id)).collect::<Vec<_>>() {
        for group in host.groups().into_iter().filter(|&it| host.group::<Ledger>(it).is_err()) {
            let host = host.clone();
            drop(hosts.block_on(async move { host.open::<Ledger>(group).await })?);
        }
    }
    Ok(())
}

fn statuses<S: StateMachine>(
    hosts: &mut Hosts,
    group: GroupId,
) -> Result<Vec<(u64, Status)>, Failure> {
    let mut statuses = Vec::new();
    for (host, raft) in replicas::<S>(hosts, group) {
        statuses.extend(hosts.block_on(async move { raft.status().await })?.map(|it| (host, it)));
    }
    Ok(statuses)
}

fn find_problem(hosts: &mut Hosts) -> Result<Option<String>, Failure> {
    let groups = all_groups(hosts);
    for &group in &groups {
        let statuses =
            [statuses::<Ledger>(hosts, group)?, statuses::<Witness>(hosts, group)?].concat();
        let is_deleted = |id| {
            hosts
                .host(id)
                .is_some_and(|it| matches!(it.group::<Ledger>(group), Err(GroupError::Deleted(_))))
        };
        let is_deleted = hosts.ids().into_iter().any(is_deleted);
        if let Some(problem) =
            is_deleted.then_some("outlived its deletion").or(disagreement(&statuses))
        {
            let describe = |(host, it): &(u64, Status)| {
                let Status { soft_state, last, commit_index, applied_index, damaged, .. } = it;
                let members: Vec<_> =
                    it.membership.members.iter().map(|m| (m.id, &m.address, m.role)).collect();
                format!(
                    "\n  host {host}: {} {soft_state:?}, last {last}, committed {commit_index}, \
                     applied {applied_index}, damaged {damaged:?}, members {members:?}, \
                     log start {}, progress {:?}",
                    it.identity.id, it.log_start, it.progress,
                )
            };
            return Ok(Some(format!(
                "{group} {problem}{}",
                statuses.iter().map(describe).collect::<String>()
            )));
        }
    }
    for id in hosts.ids() {
        let Some(host) = hosts.host(id) else { return Ok(Some(format!("host {id} is down"))) };
        match hosts.block_on(async move { host.status().await })? {
            Ok(it) if it.quiescent_groups == it.running_groups && it.memory_bytes == 0 => {}
            status => return Ok(Some(format!("host {id} is not idle: {status:?}"))),
        }
    }
    let checker = lock(&hosts.checker);
    let orphan = (0..64).map(GroupId).find(|it| !groups.contains(it) && checker.has_stored(*it));
    Ok(orphan.map(|group| format!("the state of {group} was not removed")))
}

/// Returns why the replicas of a group have not settled, if they have not.
fn disagreement(statuses: &[(u64, Status)]) -> Option<&'static str> {
    let Some((_, leader)) = statuses.iter().find(|(_, it)| it.soft_state.role == Role::Leader)
    else {
        return Some("has no leader");
    };
    let members = leader.membership.members.iter().map(|it| (it.address.to_string(), it.id));
    let replicas = statuses.iter().map(|(host, it)| (host.to_string(), it.identity.id));
    if members.collect::<BTreeSet<_>>() != replicas.collect() {
        return Some("has replicas that differ from its members");
    }
    let is_current = |(_, it): &(u64, Status)| {
        it.soft_state.leader == Some(leader.identity.id)
            && it.applied_index == leader.last.index
            && it.damaged.is_none()
    };
    (!statuses.iter().all(is_current)).then_some("has a replica that is not up to date")
}
