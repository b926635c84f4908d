//! The status responses that data nodes and witnesses derive from their Raft node.

use kontiki::{Redundancy, Role, Status};

use crate::{
    config::settings::Timing,
    proto::{
        API_VERSION, etcdserverpb as pb,
        kontikipb::{RedundancyResponse, WitnessStatus},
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

fn header(registry: &MemberRegistry, status: &Status) -> pb::ResponseHeader {
    let (cluster_id, member_id) = registry.ids();
    pb::ResponseHeader {
        cluster_id,
        member_id,
        revision: 0,
        raft_term: status.soft_state.term.get(),
    }
}
