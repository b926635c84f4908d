//! Randomized clusters with injected faults and checked client histories.

use std::ops::RangeInclusive;

use kontiki_sim::swarm::{Kind, Options, Seen, play_told, run_many};

use crate::{drawn::drawn, tier};

const SEEDS: u64 = 160;

/// Events that are too rare to expect in this number of seeds.
const RARE: [&str; 6] = [
    "disk rollbacks detected",
    "messages dropped by a full queue",
    "repaired logs",
    "snapshot transfers interrupted",
    "snapshot transfers resumed",
    "corrupt snapshot chunks",
];

#[test]
fn random_runs_are_safe_and_recover() {
    let options = Options { seeds: Some(tier::runs(SEEDS)), jobs: Some(2), ..Options::default() };
    let report = run_many(&options, &|_| ());
    if let Some(failed) = report.failures.first() {
        let replay = format!("kontiki sim --seeds 1 --seed {}", failed.seed);
        let name = format!("swarm-{}", failed.seed);
        let seen = drawn(&name, |listeners| {
            drop(play_told(&failed.scenario, (name.clone(), replay.clone()), listeners));
        });
        panic!("{name}:\n{}\n  to replay: {replay}\n  {seen}", failed.text);
    }
    if cfg!(not(feature = "store")) || !tier::is_slow() {
        return; // many of the counters below require a store, or all seeds
    }
    // The runs prove nothing about a case that they never reached.
    for (what, count) in report.seen.rows() {
        assert!(0 < count || RARE.contains(&what), "no {what} occurred in {SEEDS} seeds");
    }
}

/// Runs the tier's share of `seeds` with faults of these kinds. Continues with the remaining seeds
/// until `has_occurred` holds.
#[track_caller]
fn assert_occurs(seeds: RangeInclusive<u64>, kinds: &[Kind], has_occurred: fn(&Seen) -> bool) {
    let mut seen = Seen::default();
    let share = tier::runs(seeds.end() + 1 - seeds.start());
    for (runs, seed) in (1..).zip(seeds) {
        let options = Options {
            seed: Some(seed),
            seeds: Some(1),
            kinds: kinds.to_vec(),
            ..Options::default()
        };
        let report = run_many(&options, &|_| ());
        assert!(report.failures.is_empty(), "{kinds:?}: {:?}", report.failures);
        seen = seen.and(report.seen);
        if has_occurred(&seen) && share <= runs {
            return;
        }
    }
    panic!("{kinds:?}: {seen:?}");
}

/// Requesting a rare fault kind makes that fault occur.
#[test]
fn a_requested_fault_kind_is_injected() {
    assert_occurs(1..=12, &[Kind::SlowLinks, Kind::LargePacketsLost, Kind::SlowReads], |seen| {
        0 < seen.slow_links && 0 < seen.narrow_links && 0 < seen.slow_reads
    });
    assert_occurs(1..=12, &[Kind::Calm], |seen| 0 < seen.trials);
    assert_occurs(1..=12, &[Kind::FullFollower], |seen| 0 < seen.trials);
    assert_occurs(1..=12, &[Kind::Diverged], |seen| 0 < seen.diverged);
    assert_occurs(7..=36, &[Kind::DisksSetBack], |seen| 0 < seen.told_lost);
    assert_occurs(1..=12, &[Kind::SuspendedMachines, Kind::FullDisks], |seen| {
        0 < seen.suspensions && 0 < seen.clock_jumps && 0 < seen.full_disks
    });
}

#[test]
fn runs_with_fast_failover_and_witnesses_are_safe_and_recover() {
    for kind in [Kind::Failover, Kind::Witness, Kind::TwoCopies] {
        assert_occurs(1..=10, &[kind], |seen| 0 < seen.trials && 0 < seen.kills);
    }
}

/// Odd seeds catch up through a snapshot, and even seeds from the log.
#[test]
fn a_follower_on_a_slow_link_catches_up_under_load() {
    assert_occurs(1..=16, &[Kind::SlowLink], |seen| tier::runs(4) <= seen.trials);
}
