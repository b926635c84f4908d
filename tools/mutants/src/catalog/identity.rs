//! Mutants of the identity rules. The simulation of identities must detect each.

use super::{Mutant, Patch, copies::core};

const fn identity(name: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, krate: "kontiki", patches }
}

pub(super) const MUTANTS: &[Mutant] = &[
    identity(
        "identity: admit a peer of another lineage (regression)",
        &[("Lineage::merge", "&& ours != theirs", "&& ours != theirs && false")],
    ),
    identity(
        "identity: tag sessions with the cluster ID (regression)",
        &[
            ("Lineage::session_tag", "if self.is_partial {", "if true {"),
            (
                "Lineage::session_origin",
                "(self.is_partial && tag(cluster) == found)",
                "tag(cluster) == found",
            ),
        ],
    ),
    identity(
        "identity: reject the sessions of an older member",
        &[("Lineage::merge", "self.is_partial |= peer.is_partial;", "")],
    ),
    identity(
        "identity: join whichever cluster a name leads to (regression)",
        &[("Search::response", "is_named && it.token", "(is_named || true) && it.token")],
    ),
    identity(
        "identity: start in another scope (regression)",
        &[("Record::enter", "&& self.scope != scope.previous", "&& false")],
    ),
    identity(
        "identity: move without probing the recorded address (regression)",
        &[("Place::moves_from", "has_peers &&", "has_peers && false &&")],
    ),
    identity(
        "identity: keep running beside the original (regression)",
        &[(
            "Record::on_own_address",
            "is_same_cluster && is_twin",
            "is_same_cluster && is_twin && false",
        )],
    ),
    identity(
        "identity: take the own process for the original",
        &[(
            "Record::on_own_address",
            "report.incarnation != incarnation",
            "(report.incarnation != incarnation || true)",
        )],
    ),
    identity(
        "identity: ignore claims (regression)",
        &[("Record::on_claim", "(is_wiped &&", "(false && is_wiped &&")],
    ),
    identity(
        "identity: obey a claim for another address",
        &[("Record::on_claim", "is_wiped = is_meant &&", "is_wiped = (is_meant || true) &&")],
    ),
    identity(
        "identity: obey a claim with another token",
        &[("Record::on_claim", "&& !is_distinct", "&& (!is_distinct || true)")],
    ),
    identity(
        "identity: fence a rebuilt cluster",
        &[("Record::is_unproven", "self.origin == Origin::SoleFounder &&", "")],
    ),
    identity(
        "identity: start although fenced (regression)",
        &[("Record::open", "= record.fence {", "= record.fence.filter(|_| false) {")],
    ),
    identity(
        "identity: accept another node's database (regression)",
        &[("check_owner", "Some(owner) if has_data", "Some(owner) if false")],
    ),
    identity(
        "identity: reuse the store ID of a lost log",
        &[(
            "Reservation::renew",
            "let is_reserved =",
            "let fresh = found.as_ref().filter(|record| record.origin != Origin::Reserved).map_or(fresh, |record| record.store); let is_reserved =",
        )],
    ),
    identity(
        "identity: bootstrap although a seed is unreachable",
        &[(
            "Search::genesis",
            "let report = result",
            "if result.is_err() { continue; } let report = result",
        )],
    ),
    identity(
        "identity: start after one round of probes",
        &[("Search::on_round", "if unconfirmed ==", "if true || unconfirmed ==")],
    ),
    identity(
        "identity: add a node without finding it at its address",
        &[("JoinRequest::plan", "if !report.is_some_and(", "if false && !report.is_some_and(")],
    ),
    identity(
        "identity: stop at the first rejection (regression)",
        &[("Responses::weigh", "if is_removed ||", "if true || is_removed ||")],
    ),
    identity(
        "identity: stop although the rejection is mutual",
        &[("Responses::weigh", "if rejection.is_mutual()", "if false && rejection.is_mutual()")],
    ),
    identity(
        "identity: keep a wiped member running",
        &[(
            "Responses::weigh",
            "is_removed || is_superseded || self.is_shut_out(now, place.membership)",
            "false && (is_removed || is_superseded || self.is_shut_out(now, place.membership))",
        )],
    ),
    identity(
        "identity: obey the removal that a leftover node has recorded",
        &[("Summary::of", "status.soft_state.leader.is_some()", "true")],
    ),
    core(
        "identity: elect the first leader by a majority (regression)",
        &[("Election::result", "!node.needs_every_vote() ||", "true ||")],
    ),
    core(
        "identity: need every vote in later elections",
        &[("needs_every_vote", "&& self.has_empty_log()", "")],
    ),
    core(
        "identity: let a sole founder campaign at once (regression)",
        &[("arm_first_election", "true if self.has_empty_log()", "true if false")],
    ),
    identity(
        "identity: wait for the vote of a wiped seed",
        &[("is_founded_by_seeds", "member.store.is_some()", "member.store.is_some() && false")],
    ),
    identity(
        "identity: let a sole founder add members (regression)",
        &[("grows", "0 < growth.sum::<i64>()", "0 < growth.sum::<i64>() && false")],
    ),
    identity(
        "identity: raise no alarm",
        &[("Alarm::peer", "now < *until", "now < *until && false")],
    ),
    identity(
        "identity: never end an alarm",
        &[("Alarm::peer", "now < *until", "now < *until || true")],
    ),
    identity(
        "identity: let a rolled-back founder lead (regression)",
        &[("History::compare", "if is_outgrown", "if false && is_outgrown")],
    ),
    identity(
        "identity: accept the entries of a rolled-back founder",
        &[("History::compare", "if self.outgrows(theirs)", "if false && self.outgrows(theirs)")],
    ),
    identity(
        "identity: claim a mistyped address (regression)",
        &[("Record::claim", "if is_foreign &&", "if false && is_foreign &&")],
    ),
    identity(
        "identity: report the store ID of an image (regression)",
        &[(
            "Reservation::renew",
            "let ids = earlier.iter().chain([&fresh]);",
            "let fresh = earlier.last().copied().unwrap_or(fresh); let ids = earlier.iter().chain([&fresh]);",
        )],
    ),
    identity(
        "identity: look for a peer only at its recorded address (regression)",
        &[(
            "Refusal::next_address",
            "(!overlap(dialed, vacated))",
            "(false && !overlap(dialed, vacated))",
        )],
    ),
    identity(
        "identity: forget the store ID of a removed founder (regression)",
        &[("Local::check_peer", "self.known_stores.of_removed(id)", "None")],
    ),
    core(
        "identity: approve a stop that needs a slow voter (regression)",
        &[("vote_time_max", "* 3", "* 3000")],
    ),
    core(
        "identity: approve a removal that needs a hung voter (regression)",
        &[("confirm_voters", "leaving.is_empty() ||", "true ||")],
    ),
];
