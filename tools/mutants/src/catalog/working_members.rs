//! Mutants of the rules that decide which members work: for stops, removals and transfers.

use super::{Mutant, copies::core};

pub(super) const MUTANTS: &[Mutant] = &[
    core(
        "working: purge entries in flight for space",
        &[("maybe_purge", "wanted.min(floor)", "wanted")],
    ),
    core(
        "working: keep entries in flight for a hung disk",
        &[("is_keeping_up", "node.now < sent + node.config.election_timeout", "true")],
    ),
    core(
        "working: judge a disk by old syncs",
        &[("probes_disk", "self.options.reporting == Some(Reporting::Periodic) &&", "")],
    ),
    core(
        "working: take a report in flight for a failure",
        &[("confirm_voters", "self.deadline <= node.now &&", "")],
    ),
    core(
        "working: yield a corrupt state without reports",
        &[("LeaderFault::of", "is_corrupt() && knows_peers", "is_corrupt()")],
    ),
    core("working: trust a slow disk between two probes", &[("vote_time_max", "* 3", "* 3000")]),
    core(
        "working: call a slow disk hung",
        &[("time_without_progress", ".min(now - self.synced_at)", "")],
    ),
    core(
        "working: never extend an election",
        &[("vote_timeout", "1 << self.timer.timed_out_elections", "1")],
    ),
    core(
        "working: keep extending elections under a leader",
        &[("ElectionTimer::end_leaderless_period", "self.forget_elections();", "")],
    ),
    core(
        "working: remove a voter in favor of a broken disk",
        &[("confirm_voters", "leaving.is_empty() ||", "true ||")],
    ),
    core(
        "working: keep a failed voter because another one is slow",
        &[("is_repair", "remaining.has_quorum(completes_writes)", "false")],
    ),
    core(
        "working: remove a failed voter in favor of a hung disk",
        &[("is_repair", "time < stall_timeout", "true")],
    ),
    core(
        "working: choose a successor by its replies alone",
        &[("best_with_data", "self.assessment.fitness(id),", "")],
    ),
    core(
        "working: let a priority override a broken state machine",
        &[("Placement::preferred", "&& assessment.fitness(id) == Fitness::Serving", "")],
    ),
    core(
        "working: follow a priority without a report",
        &[("review_placement", "successors.assessment.lacks_report(to)", "false")],
    ),
    core(
        "working: lead without a state if the peers are full",
        &[("replace_unfit_leader", ".or_else(|| successors.best_with_data(works))", "")],
    ),
    core(
        "working: yield to a peer that is as broken",
        &[("replace_unfit_leader", "&& Fitness::Broken < assessment.fitness(id)", "")],
    ),
    core(
        "working: yield to a peer that may be stalled by the same entry",
        &[("replace_unfit_leader", "node.applying.applied() < applied", "true")],
    ),
    core(
        "working: yield because of the leader's own snapshot",
        &[("Observations::observe", "!is_excused &&", "")],
    ),
    core(
        "working: let a snapshot excuse a slow disk",
        &[("Observations::observe", "&& slowness(assessment, leader) != Some(Slowness::Disk)", "")],
    ),
    core(
        "working: yield for a disk that delays no client",
        &[("commit_time", "if is_disk_bypassed", "if false")],
    ),
    core(
        "working: keep a leader whose disk nearly hangs",
        &[("is_disk_bypassed", "time < node.config.storage_stall_timeout / 2", "true")],
    ),
    core(
        "working: compare a data disk with that of the witness",
        &[(
            "slowness",
            "data().filter_map(|other| assessment.sync_time(other))",
            "others().filter_map(|other| assessment.sync_time(other))",
        )],
    ),
    core(
        "working: forget a broken state machine without periodic reports",
        &[("best_with_data", "!self.assessment.is_suspect(id),", "")],
    ),
];
