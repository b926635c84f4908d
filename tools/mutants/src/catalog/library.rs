//! Mutants of catch-up, client sessions and remote clients.

use super::{Mutant, Patch};

pub(super) const fn library(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "kontiki", patches }
}

pub(super) const MUTANTS: &[Mutant] = &[
    library(
        "sessions: evict by the size of this release's responses (regression)",
        &[("SessionTable::expire_answers", "!logs_evictions &&", "(true || logs_evictions) &&")],
    ),
    library(
        "sessions: accept a command of another cluster (regression)",
        &[("Lineage::session_origin", "let is_own =", "let is_own = true ||")],
    ),
    library(
        "catch-up: retry an unreadable entry forever (regression)",
        &[("ReadFailures::on_failure", "limit <= count", "false")],
    ),
    library(
        "sessions: evict a session that caches nothing",
        &[("SessionTable::maintenance", "if 0 < bytes {", "if true {")],
    ),
    library(
        "remote: execute again after a call with an unknown outcome",
        &[("Client::call_until", "may_have_applied || !is_certain", "may_have_applied")],
    ),
    library(
        "safeguards: stop at an unreadable response (regression)",
        &[(
            "Sessions::reply",
            ".map_or(Reply::Refused(SessionRefusal::ResponseUnreadable), Reply::Response)",
            ".map(Reply::Response).unwrap()",
        )],
    ),
    library(
        "safeguards: delete a diverged node's only copy (regression)",
        &[("discard_diverged", "!is_persistent", "!is_persistent && false")],
    ),
    library(
        "safeguards: delete a sole member's newer snapshot (regression)",
        &[("is_only_copy", "recovered.damaged.is_none()", "false")],
    ),
    library(
        "safeguards: obey any rejection on a custom transport (regression)",
        &[("is_conclusive", "has_grown ||", "true || has_grown ||")],
    ),
    library(
        "safeguards: ignore the leader's rejection",
        &[("is_conclusive", "status.soft_state.leader == Some(peer)", "false")],
    ),
    library(
        "safeguards: keep an empty node that every quorum rejects",
        &[("is_conclusive", "(is_blank &&", "(false && is_blank &&")],
    ),
    library(
        "safeguards: follow a leader that the sole voter has not elected (regression)",
        &[("on_other_leader", "&& lacks_vote", "&& lacks_vote && false")],
    ),
    library(
        "safeguards: follow a leader that the sole voter does not know (regression)",
        &[("on_other_leader", "status.membership.next_id <= leader", "false")],
    ),
    library(
        "safeguards: follow a learner that has never been a voter (regression)",
        &[("on_other_leader", "if is_newcomer ||", "if (is_newcomer && false) ||")],
    ),
    library(
        "safeguards: fence a sole voter on a learner's late append (regression)",
        &[("on_other_leader", "if is_unknown {", "if is_unknown || is_newcomer {")],
    ),
    library(
        "safeguards: return no history to a rolled-back peer",
        &[("run_lane", "matches!(end, End::RolledBack)", "false")],
    ),
];
