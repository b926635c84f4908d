//! Mutants of the rules that hold for each command of a batch. The simulation must detect them.

use super::{Mutant, copies::core, library::library};

pub(super) const MUTANTS: &[Mutant] = &[
    library(
        "batches: give a run the deadline of its first command",
        &[("Runs::on_appended", "&& run.deadline == deadline", "")],
    ),
    library(
        "batches: overlook the earlier deadline of a later run",
        &[("Runs::on_appended", "deadline <= *former", "deadline == *former")],
    ),
    library(
        "batches: ignore the deadline of a command",
        &[("propose_batch", "limit.min(timeout_at)", "limit.max(timeout_at)")],
    ),
    library(
        "batches: submit a command that was canceled in the queue",
        &[("collect_batch", "let is_awaited =", "let is_awaited = true ||")],
    ),
    library(
        "batches: retry a canceled command",
        &[("Collector::is_canceled", "Slot::Unwatched", "Slot::Unwatched if false")],
    ),
    library(
        "batches: reuse the slot of a canceled command before its result",
        &[("Ticket::cancel", "matches!(former, Slot::Done(_))", "true")],
    ),
    core(
        "batches: deduplicate only the first command of a forwarded range",
        &[("Seen::insert", "number <= *last", "number <= *first")],
    ),
    library(
        "batches: execute the retry of a session's latest command again",
        &[("Responses::get", "self.is_newest(sequence)", "self.is_newest(sequence + 1)")],
    ),
    core(
        "batches: admit each command without the earlier ones of its batch",
        &[("Leading::admit", "batch.uncommitted_bytes += entry.byte_len();", "")],
    ),
    library(
        "batches: keep the budget of a collected batch",
        &[("collect_batch", "self.intake.budget.release(bytes);", "")],
    ),
    library(
        "batches: keep charging the commands of a run",
        &[("Requests::on_appended", "self.command_bytes -= bytes;", "")],
    ),
    library(
        "batches: report the commands of a run as not applied",
        &[(
            "expand_runs",
            "Stage::Appended(at)",
            "Stage::Waiting(kontiki_raft::Rejection::NoQuorum)",
        )],
    ),
    library(
        "batches: keep a run after a change of the leader",
        &[("poll_core", "effects.soft_state.is_some()", "false")],
    ),
    library(
        "batches: extend a run across another entry",
        &[("Runs::on_appended", "run.nth(run.count) == (id, at)", "run.nth(run.count).0 == id")],
    ),
];
