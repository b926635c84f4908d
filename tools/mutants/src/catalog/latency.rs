//! Mutants of follower reads, of the windows between distant members, and of slow disks and leaders.

use super::{Mutant, copies::core};

pub(super) const MUTANTS: &[Mutant] = &[
    core(
        "reads: trust a follower before the no-op entry is committed",
        &[("is_confirmed_by", "&& replication.noop_index <= node.commit_index()", "")],
    ),
    core(
        "reads: trust a follower that completes no quorum",
        &[("is_confirmed_by", "&& is_quorum", "")],
    ),
    core(
        "reads: trust a follower that lacks acknowledged entries",
        &[("is_confirmed_by", "&& progress.match_index() <= received", "")],
    ),
    core(
        "reads: trust a follower that is known to have lost entries",
        &[("is_confirmed_by", "progress.is_counted() &&", "")],
    ),
    core(
        "reads: vouch for the leader with a corrupt log",
        &[("ForwardedReads::flush", "node.corruption.is_none() &&", "")],
    ),
    core(
        "reads: serve a follower's lease read without a lease",
        &[("Leading::on_read_request", "&& self.has_lease(node)", "")],
    ),
    core(
        "reads: rely on the lease for any read of a follower",
        &[("Leading::on_read_request", "request.mode == ReadMode::Lease &&", "")],
    ),
    core(
        "reads: let a lease read decide the mode of its batch",
        &[("ForwardedReads::try_collect_read", "|| mode == ReadMode::ReadIndex", "")],
    ),
    core(
        "reads: never overlap requests",
        &[("Overlap::next_at", "in_flight < IN_FLIGHT_MAX", "false")],
    ),
    core(
        "reads: never repeat a narrow round",
        &[("Reads::next_round_at", "if round.is_narrow", "if false")],
    ),
    core(
        "reads: spare a failed follower",
        &[("Narrowing::choose", "is_useful.then_some(chosen)", "Some(chosen)")],
    ),
    core(
        "reads: keep choosing a failed follower",
        &[("Narrowing::choose", "&& self.repeated_after < progress.counted_round()", "")],
    ),
    core(
        "distance: withhold the commit index while entries are in flight",
        &[("Replication::maybe_send_commit", "|| progress.is_commit_overdue(node.now)", "")],
    ),
    core(
        "distance: send stored entries one message at a time",
        &[("StoredWindow::admits", "in_flight <= self.bytes", "in_flight == 0")],
    ),
    core(
        "distance: ignore the measured bandwidth",
        &[(
            "StoredWindow::fit_to_link",
            ".min(FIRST_MESSAGES_MAX)",
            ".min(FIRST_MESSAGES_MAX) / 100",
        )],
    ),
    core(
        "distance: queue stored entries on a narrow link",
        &[("StoredWindow::admits", "in_flight <= self.bytes", "true")],
    ),
    core(
        "slowness: yield at once",
        &[(
            "Observations::is_own_replacement_due",
            "&& since + self.leader_observation(&node.config) <= node.now",
            "",
        )],
    ),
    core(
        "slowness: yield without having opted in",
        &[("Placement::faster", "!node.options.yields_when_slow ||", "")],
    ),
    core(
        "slowness: let slow links override a priority",
        &[("Placement::faster", "(has_slow_disk ||", "(true ||")],
    ),
    core(
        "slowness: return the leadership to a slow disk",
        &[("Placement::preferred", "&& !slowness::is_passed_over(assessment, id)", "")],
    ),
    core(
        "slowness: never extend the observation",
        &[("Observations::observe_leader", "self.doublings + 1", "0")],
    ),
    core(
        "slowness: count a witness that would not be used",
        &[("commit_time", "quorum_time(false).filter(is_awaited)", "quorum_time(true)")],
    ),
    core(
        "slowness: count a witness although two copies are required",
        &[("commit_time", "assessment.node.options.single_copy_filter.is_none()", "true")],
    ),
    core(
        "early: apply a membership before it is durable",
        &[("early_entries", "Payload::Membership(_) => false", "Payload::Membership(_) => true")],
    ),
    core(
        "early: apply a designated command within a batch",
        &[("early_entries", "entries.truncate(1 + count);", "let _ = (&mut entries, count);")],
    ),
    core("early: apply on a full disk", &[("early_entries", "|| node.disk.is_full()", "")]),
    core("early: apply without a limit", &[("early_entries", "|| has_unsynced_backlog(node)", "")]),
    core(
        "early: report unsynced entries as a copy",
        &[("settled_applied", "applied.min(node.settled_index())", "applied")],
    ),
    core(
        "early: withhold the commit index from a slow disk",
        &[(
            "Replication::maybe_send_commit",
            "|| early::does_peer_apply_early(node, reports, to)",
            "",
        )],
    ),
    core(
        "early: keep the slots of messages that have arrived",
        &[("Progress::merge_arrived", "(messages_max / 4).max(1) < count", "messages_max < count")],
    ),
    core(
        "early: report arrivals only with heartbeats",
        &[("is_receipt_due", "node.options.needs_durable_log.is_some()", "false")],
    ),
    Mutant {
        name: "early: flush the store beyond the durable log",
        krate: "store",
        patches: &[(
            "Shared::flush",
            "state.tail.seal_upto(limit)",
            "state.tail.seal_upto(limit | u64::MAX)",
        )],
    },
    Mutant {
        name: "early: take a snapshot beyond the durable log",
        krate: "kontiki",
        patches: &[("EarlyApply::defer_snapshot", "core.is_apply_ahead()", "false")],
    },
];
