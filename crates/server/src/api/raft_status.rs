//! The status responses that data nodes and witnesses derive from their Raft node.

use kontiki::{
    NodeId, Role, Status, Tolerance,
    health::{Health, Problem, Redundancy},
};

use crate::{
    config::settings::Timing,
    proto::{
        API_VERSION, etcdserverpb as pb,
        kontikipb::{
            HealthProblem, HealthResponse, MemberHealth, RedundancyResponse, WitnessStatus,
        },
    },
    state::members::MemberRegistry,
    status::Refusal,
};

/// The part of `Maintenance.Status` that needs no store.
pub(super) fn status(registry: &MemberRegistry, status: &Status) -> pb::StatusResponse {
    let leader = registry.id_of(status.soft_state.leader);
    let mut errors = Vec::new();
    if leader == 0 {
        errors.push(Refusal::NoLeader.message().to_owned());
    }
    if let Some(damaged) = &status.damaged {
        // `kontiki status`, including older releases, matches "of the log are damaged".
        errors.push(format!(
            "kontiki: entries {} to {} of the log are damaged; this member cannot vote until it \
             has recovered them from its peers",
            damaged.start(),
            damaged.end()
        ));
    }
    if status.is_disk_hung {
        errors.push(crate::status::disk_hung().message().to_owned());
    }
    if let Some(peer) = status.disputed_peer {
        errors.push(format!(
            "kontiki: a server that connects as {} has this cluster's ID but another history; keep all \
             data directories until you know which side has the data that you need",
            registry.name_of(peer)
        ));
    }
    if !status.awaited_founders.is_empty() {
        let names: Vec<_> =
            status.awaited_founders.iter().map(|&id| registry.name_of(id)).collect();
        errors.push(format!(
            "kontiki: waiting for {}: this member has no data, and a new cluster needs all of its \
             initial members; start them, or rebuild the cluster from one that has data",
            names.join(" and ")
        ));
    }
    errors.extend(redundancy_error(registry, &status.redundancy));
    pb::StatusResponse {
        header: Some(header(registry, status)),
        version: API_VERSION.to_owned(),
        leader,
        raft_index: status.commit_index.get(),
        raft_term: status.soft_state.term.get(),
        raft_applied_index: status.applied_index.get(),
        errors,
        ..pb::StatusResponse::default()
    }
}

fn redundancy_error(registry: &MemberRegistry, redundancy: &Redundancy) -> Option<String> {
    let awaited: Vec<_> = redundancy.awaited.iter().map(|&node| registry.name_of(node)).collect();
    if !awaited.is_empty() {
        return Some(format!(
            "kontiki: waiting for {}: it still leads or has writes that this member lacks; restart \
             or reconnect it",
            awaited.join(" or ")
        ));
    }
    let count = redundancy.single_copy_entries;
    redundancy.is_degraded.then(|| {
        format!(
            "kontiki: degraded: a data node is down or behind and {count} entries have a single \
             copy; restart or replace that node"
        )
    })
}

pub(super) fn redundancy(
    registry: &MemberRegistry,
    status: &Status,
    timing: &Timing,
) -> RedundancyResponse {
    let witnesses = registry.members().into_iter().filter(|it| it.is_witness).map(|witness| {
        let peer = status.progress.iter().find(|peer| peer.id == witness.node);
        let replied = peer.filter(|peer| peer.round_trip.is_some());
        WitnessStatus {
            id: witness.id,
            is_active: replied
                .is_some_and(|peer| status.now < peer.acked_at + timing.election_timeout),
            match_index: peer.map_or(0, |peer| peer.match_index.get()),
        }
    });
    let redundancy = &status.redundancy;
    RedundancyResponse {
        header: Some(header(registry, status)),
        witnesses: witnesses.collect(),
        is_leader: status.soft_state.role == Role::Leader,
        is_degraded: redundancy.is_degraded,
        is_single_copy: redundancy.is_single_copy,
        single_copy_entries: redundancy.single_copy_entries,
        awaited: redundancy.awaited.iter().map(|&node| registry.id_of(Some(node))).collect(),
    }
}

/// Translates `health` from node IDs to member IDs and names.
pub(super) fn health(
    registry: &MemberRegistry,
    status: &Status,
    health: &Health,
) -> HealthResponse {
    let listed = registry.list();
    let members = health.members.iter().map(|member| {
        let id = registry.id_of(Some(member.id));
        let name = listed.iter().find(|it| it.id == id).map(|it| it.name.clone());
        MemberHealth {
            id,
            name: name.unwrap_or_default(),
            is_voter: member.is_voter,
            is_witness: status.membership.is_witness(member.id),
            applied_index: member.applied.map(kontiki::Index::get),
            is_safe_to_stop: member.is_safe_to_stop,
            is_partly_known: member.is_partly_known,
            problems: problems(registry, member.id, &member.problems),
            slowness: member.slowness.map(|cause| HealthProblem {
                name: cause.name().to_owned(),
                description: cause.to_string(),
                peer: 0,
            }),
        }
    });
    HealthResponse {
        header: Some(header(registry, status)),
        leader: registry.id_of(status.soft_state.leader),
        tolerated_failures: tolerated_failures(health),
        tolerated_failures_max: signed(health.full_tolerance),
        limited_by: registry.id_of(health.limited_by().map(|(node, _)| node)),
        members: members.collect(),
        last_index: status.last.index.get(),
        last_term: status.last.term.get(),
    }
}

/// Returns -1 if there is no usable quorum, and `None` if the tolerance is unknown.
pub(super) fn tolerated_failures(health: &Health) -> Option<i64> {
    match health.tolerance {
        Tolerance::Failures(count) => Some(signed(count)),
        Tolerance::Unavailable => Some(-1),
        _ => None,
    }
}

/// Describes the voters' problems, if one of them is more than an unreachable or lagging member.
pub(super) fn voter_problems(registry: &MemberRegistry, health: &Health) -> Option<Vec<String>> {
    let voters = health.members.iter().filter(|member| member.is_voter);
    let found: Vec<_> =
        voters.filter_map(|member| Some((member.id, *member.problems.first()?))).collect();
    let is_explained = found.iter().any(|(_, cause)| {
        // A member that has just stopped first shows as a missing link.
        !matches!(
            cause,
            Problem::Unreachable | Problem::NoLink(_) | Problem::LogBehind | Problem::StateBehind
        )
    });
    let describe = |&(id, cause): &(NodeId, Problem)| {
        format!("{} {}", registry.name_of(id), problem(registry, id, cause).description)
    };
    is_explained.then(|| found.iter().map(describe).collect())
}

fn problems(registry: &MemberRegistry, of: NodeId, all: &[Problem]) -> Vec<HealthProblem> {
    let mut described: Vec<_> = all.iter().map(|&it| problem(registry, of, it)).collect();
    // A blocked member has two problems with one cause.
    described.dedup_by(|a, b| a.description == b.description);
    described
}

pub(super) fn problem(registry: &MemberRegistry, of: NodeId, problem: Problem) -> HealthProblem {
    let name = problem.name().to_owned();
    let memory = registry.memory_reports().into_iter().find(|(member, _)| member.node == of);
    let memory = memory.map(|(_, report)| report).unwrap_or_default();
    match problem {
        // The library knows only that the member is full, or that its state is unusable.
        Problem::StateCorrupt | Problem::DiskFull if memory.is_blocked => {
            HealthProblem { name, description: "is out of memory".to_owned(), peer: 0 }
        }
        Problem::DiskFull if memory.is_full => {
            HealthProblem { name, description: "has no memory for more data".to_owned(), peer: 0 }
        }
        Problem::DiskFull if registry.is_at_quota(of) => HealthProblem {
            name,
            description: "has reached --quota-backend-bytes".to_owned(),
            peer: 0,
        },
        // The library's text has the node ID, which looks like the name of another member.
        Problem::NoLink(peer) => HealthProblem {
            name,
            description: format!("cannot reach {}", registry.name_of(peer)),
            peer: registry.id_of(Some(peer)),
        },
        _ => HealthProblem { name, description: problem.to_string(), peer: 0 },
    }
}

fn signed(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn header(registry: &MemberRegistry, status: &Status) -> pb::ResponseHeader {
    registry.header(status.soft_state, 0)
}
