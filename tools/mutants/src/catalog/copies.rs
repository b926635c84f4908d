//! Mutants of required copies, pacing, health reports and the membership rules that use them.

use super::{Mutant, Patch};

pub(super) const fn core(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "raft", patches }
}

pub(super) const MUTANTS: &[Mutant] = &[
    core(
        "copies: release a command with one copy to the witness",
        &[("Withholding::update", "held.min(index.prev())", "held")],
    ),
    core(
        "copies: acknowledge an inherited entry",
        &[("RaftCore::has_required_copies", "== Some(node.term())", "<= Some(node.term())")],
    ),
    core(
        "copies: confirm every committed entry",
        &[(
            "Leading::update_confirmed_copies",
            "withholding::two_copies_upto(node, &self.replication)",
            "node.commit_index()",
        )],
    ),
    core(
        "copies: count the copy of a learner",
        &[("Replication::data_voters", "membership.is_voter(id) &&", "")],
    ),
    core(
        "copies: ignore the setting of the peers",
        &[("RaftCore::has_required_copies", "|| self.reports.does_any_peer_require_copies()", "")],
    ),
    core(
        "copies: ignore the leader's confirmation",
        &[("RaftCore::on_extension", "self.witness.confirm_copies(copies.confirmed);", "")],
    ),
    core(
        "copies: stay blocked by a failed data node",
        &[("Copies::check_blockage", "if !has_failed", "if true || !has_failed")],
    ),
    core(
        "copies: stay blocked by a stalled data node",
        &[("Copies::check_blockage", "has_stalled ||", "")],
    ),
    core(
        "copies: leave the term because of a slow link",
        &[("Copies::check_blockage", "+ delivery_time.unwrap_or_default() * STALL_DELIVERIES", "")],
    ),
    core(
        "copies: leave the term while one large message is in transit",
        &[("Copies::check_blockage", "if arrived < index", "if false")],
    ),
    core(
        "copies: accept commands again from a disk that is still too slow",
        &[("Copies::check_second_copy", "&& self.trial.is_none()", "")],
    ),
    core(
        "health: purge the log that a corrupt state cannot replace",
        &[("Retention::maybe_purge", "&& !is_only_source", "")],
    ),
    core(
        "copies: leave the term without the witness's vote",
        &[("Copies::check_blockage", "!can_win ||", "")],
    ),
    core(
        "copies: accept commands before a second data node has the no-op entry",
        &[("Copies::check_second_copy", "&& replication.noop_index <= progress.match_index()", "")],
    ),
    core(
        "copies: count the space of the witness",
        &[("Space::of", "&& needs_data_voters", "&& false")],
    ),
    core("pacing: never delay an entry", &[("Pacer::pace", "if pacing.credit <= 0", "if false")]),
    core(
        "pacing: delay an entry without a limit",
        &[("Pacer::pace", "node.now < entry.appended_at + node.config.election_timeout", "true")],
    ),
    core(
        "pacing: do not limit the backlog of a paused follower",
        &[("is_limited_by_link", "|| has_paused", "")],
    ),
    core(
        "pacing: wait for a silent follower on a fast link",
        &[("is_limited_by_link", "&& SLOW_DELIVERY_TIME <= progress.delivery_time()", "")],
    ),
    core(
        "pacing: wait for a follower that stays silent",
        &[("is_limited_by_link", "&& liveness::is_heard(node, progress)", "")],
    ),
    core("pacing: wait for a slow disk", &[("is_limited_by_link", "&& !pacing.is_disk_slow", "")]),
    core(
        "promotion: do not wait for the learner to serve for an election timeout",
        &[("is_eligible", "has_served &&", "")],
    ),
    core(
        "promotion: accept a learner that has not applied its addition",
        &[("is_eligible", "node.memberships.current_at().index", "crate::Index::ZERO")],
    ),
    core(
        "promotion: accept a learner with a full disk",
        &[("is_eligible", "if progress.report.is_full", "if false")],
    ),
    core(
        "promotion: skip the new round",
        &[("Promoter::due_promotion", "has_acked(learner) && next.has_quorum(has_acked)", "true")],
    ),
    core(
        "promotion: confirm the new round with the learner alone",
        &[("Promoter::due_promotion", "&& next.has_quorum(has_acked)", "")],
    ),
    core(
        "promotion: promote on request a learner that does not serve",
        &[("RequestedChange::confirm_voters", "!assessment.serves(id, added_by)", "false")],
    ),
    core(
        "removal: remove the last serving voter",
        &[(
            "RequestedChange::confirm_voters",
            "!assessment.keeps_copy(next, self.committed)",
            "false",
        )],
    ),
    core(
        "removal: replace the last serving voter with a witness",
        &[("eligible_learner", "!member.is_witness() ||", "true ||")],
    ),
    core(
        "removal: trust the leader's state without earlier reports",
        &[("Assessment::keeps_copy", "self.reports.is_complete(self.node)", "true")],
    ),
    core(
        "learner: never campaign after an overwritten promotion",
        &[("Node::can_campaign", "|| self.is_blocking_election()", "")],
    ),
    core(
        "learner: campaign without having rejected a candidate",
        &[("Node::is_blocking_election", "self.timer.has_rejected_log &&", "")],
    ),
    core(
        "learner: campaign before the voters have had their turn",
        &[("Node::is_blocking_election", "&& due <= self.now", "")],
    ),
    core(
        "health: ignore a broken link between two peers",
        &[("Quorums::survives", "!leader.has(Problem::NoLink(id)) &&", "")],
    ),
    core("health: count a voter with a full disk", &[("Quorums::survives", "&& !lacks_space", "")]),
    core(
        "health: let a voter lead that does not serve",
        &[("Quorums::survives", "|member| member.is_serving", "|_| true")],
    ),
    core(
        "health: never probe an idle disk",
        &[("Disk::probe_if_idle", "self.probe = Probe::Due;", "")],
    ),
    core(
        "health: count a data node that the witness would reject",
        &[("Assessment::member", "if behind_witness.contains(&id)", "if false")],
    ),
    core(
        "health: ignore the applied index",
        &[("Assessment::member", "if is_witness {", "if true {")],
    ),
    core(
        "health: count a report from before the request",
        &[("Assessment::report_of", "Some(self.after) < report.echoed", "true")],
    ),
    core(
        "health: replace a report with an earlier one",
        &[("Reports::on_health_report", "health.round <= previous.health.round", "false")],
    ),
    core(
        "health: measure the age of a report from its arrival",
        &[("Reports::current_report", "node.now < sent_at +", "node.now < report.received_at +")],
    ),
    core(
        "health: keep reporting after a request has expired",
        &[("Reports::on_interval", "is_periodic || node.now < self.requested_until", "true")],
    ),
];
