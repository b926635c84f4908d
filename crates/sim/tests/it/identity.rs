//! Single seeds of the simulation of identities.

use kontiki_sim::{Failure, groups::Coverage, identity};

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(identity::run(7).unwrap(), identity::run(7).unwrap());
}

/// A founder is replaced, loses its disk again, and reaches no peer before it bootstraps.
#[test]
fn a_removed_founder_cannot_return_with_another_disk() {
    assert_passes_with(3, "removed founder rejected");
}

/// A learner's log is too short to list the leader, and its first attempt to dial the leader fails.
#[test]
fn a_learner_keeps_dialing_a_leader_that_is_missing_from_its_membership() {
    assert_passes_with(1_829, "unlisted leader not reached");
}

#[test]
fn a_removal_with_an_unknown_outcome_may_take_effect_later() {
    assert_has(identity::run_lost_removal, 1, "removal undecided");
}

#[test]
fn a_cluster_serves_after_one_of_its_two_slow_voters_is_removed() {
    assert_passes_with(6, "removal approved");
}

/// The cluster was rebuilt, so it has another ID.
#[test]
fn a_replaced_founder_that_is_wiped_again_is_fenced() {
    assert_passes_with(10, "wiped founder fenced");
}

/// One member has never seen a store ID under that node ID.
#[test]
fn a_founder_may_start_for_the_first_time_after_its_replacement() {
    assert_passes_with(5, "leftover disk started");
    assert_passes_with(33, "leftover disk started");
}

#[test]
fn a_cluster_with_seeds_keeps_its_number_of_voters() {
    assert_passes_with(19, "voter target raised");
    assert_passes_with(28, "seed preferred");
    assert_passes_with(15, "voter demoted");
}

fn assert_passes_with(seed: u64, event: &str) {
    assert_has(identity::run, seed, event);
}

/// Also fails if a change to the simulation has given the seed another scenario.
fn assert_has(run: fn(u64) -> Result<Coverage, Failure>, seed: u64, event: &str) {
    let events = run(seed).unwrap_or_else(|failure| panic!("seed {seed}:\n{failure}"));
    assert!(events.contains_key(event), "seed {seed} lacks {event:?}; find one that has it");
}
