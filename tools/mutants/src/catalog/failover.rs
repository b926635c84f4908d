//! Mutants of fast failover, forwarded proposals and witnesses.

use super::{Mutant, Patch};

const fn core(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "raft", patches }
}

const fn library(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "kontiki", patches }
}

pub(super) const MUTANTS: &[Mutant] = &[
    core(
        "failover: end stickiness although the leader may hold a lease",
        &[("Following::is_leader_lease_free", "self.session.is_lease_free()", "true")],
    ),
    core(
        "failover: announce no lease although lease reads are enabled",
        &[("Options::is_lease_free", "&& config.clock_drift_ppm_max == 0", "")],
    ),
    core(
        "failover: end stickiness when another follower exits",
        &[("RaftCore::on_peer_exited", "!is_leader ||", "")],
    ),
    core("witness: campaign", &[("Node::can_campaign", "return false;", "")]),
    core(
        "witness: ignore leader stickiness",
        &[("RaftCore::is_sticky", "self.node.now <", "!self.node.is_witness && self.node.now <")],
    ),
    core(
        "witness: vote for a candidate that lacks its entries",
        &[(
            "RaftCore::on_request_vote",
            "= request.last.is_up_to_date_with",
            "= self.node.is_witness || request.last.is_up_to_date_with",
        )],
    ),
    core(
        "witness: receive uncommitted entries in normal mode",
        &[(
            "Withholding::update",
            "self.degraded_after.filter(|&since| since < replication.quorum_round(node))",
            "self.degraded_after.or(Some(Round::default()))",
        )],
    ),
    core(
        "witness: receive entries that the leader has not synced",
        &[(
            "Withholding::update",
            "unblocked.min(node.writes.durable_index())",
            "unblocked.max(node.log.last().index)",
        )],
    ),
    core(
        "witness: receive commands",
        &[
            ("Replication::send_entries", "else if progress.is_witness()", "else if false"),
            ("can_store", "== node.is_witness", "|| true"),
        ],
    ),
    core(
        "witness: acknowledge a single copy although two are required",
        &[("RaftCore::has_required_copies", "!is_required ||", "true || !is_required ||")],
    ),
    core(
        "witness: become a data node through an update",
        &[("Member::set_metadata", "if self.is_witness()", "if false")],
    ),
    core("witness: allow a second one", &[("check_witnesses", "if 1 < count", "if 9 < count")]),
    library(
        "failover: propose a command again although an equal one was applied",
        &[("Forwarded::may_be_applied", "after < *last", "false && after < *last")],
    ),
    library(
        "failover: claim an equal command that is not unique",
        &[("Requests::owner_of", "is_unique(command)", "is_unique(command) || true")],
    ),
    library(
        "failover: propose a command again while its leader is alive",
        &[(
            "Requests::on_leader_alive",
            "self.close(id, Answer::Unknown { at: None });",
            "self.on_rejected(id, Rejection::NotLeader { leader: None });",
        )],
    ),
];
