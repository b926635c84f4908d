//! Randomized clusters with injected faults and checked client histories.

use kontiki_sim::swarm::{Kind, Options, play_told, run_many};

use crate::drawn::drawn;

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
    let options = Options { seeds: Some(SEEDS), jobs: Some(2), ..Options::default() };
    let report = run_many(&options, &|_| ());
    if let Some(failed) = report.failures.first() {
        let replay = format!("kontiki sim --seeds 1 --seed {}", failed.seed);
        let name = format!("swarm-{}", failed.seed);
        let seen = drawn(&name, |listeners| {
            drop(play_told(&failed.scenario, (name.clone(), replay.clone()), listeners));
        });
        panic!("{name}:\n{}\n  to replay: {replay}\n  {seen}", failed.text);
    }
    if cfg!(not(feature = "store")) {
        return; // many of the counters below require a store
    }
    // The runs prove nothing about a case that they never reached.
    for (what, count) in report.seen.rows() {
        assert!(0 < count || RARE.contains(&what), "no {what} occurred in {SEEDS} seeds");
    }
}

/// Requesting a rare fault kind makes that fault occur.
#[test]
fn a_requested_fault_kind_is_injected() {
    let seen_in = |seeds, kinds: &[Kind]| {
        let kinds = kinds.to_vec();
        let options = Options { seeds: Some(seeds), jobs: Some(2), kinds, ..Options::default() };
        let report = run_many(&options, &|_| ());
        assert!(report.failures.is_empty(), "{:?}", report.failures);
        report.seen
    };
    let seen_with = |kinds: &[Kind]| seen_in(12, kinds);
    let seen = seen_with(&[Kind::SlowLinks, Kind::LargePacketsLost, Kind::SlowReads]);
    assert!(0 < seen.slow_links && 0 < seen.narrow_links && 0 < seen.slow_reads, "{seen:?}");
    assert!(0 < seen_with(&[Kind::Calm]).trials && 0 < seen_with(&[Kind::FullFollower]).trials);
    assert!(0 < seen_with(&[Kind::Diverged]).diverged);
    let seen = seen_in(30, &[Kind::DisksSetBack]);
    assert!(0 < seen.told_lost, "{seen:?}");
    let seen = seen_with(&[Kind::SuspendedMachines, Kind::FullDisks]);
    assert!(0 < seen.suspensions && 0 < seen.clock_jumps && 0 < seen.full_disks, "{seen:?}");
}

#[test]
fn runs_with_fast_failover_and_witnesses_are_safe_and_recover() {
    for kind in [Kind::Failover, Kind::Witness, Kind::TwoCopies] {
        let options =
            Options { seeds: Some(10), jobs: Some(2), kinds: vec![kind], ..Options::default() };
        let report = run_many(&options, &|_| ());
        assert!(report.failures.is_empty(), "{kind:?}: {:?}", report.failures);
        assert!(0 < report.seen.trials && 0 < report.seen.kills, "{kind:?}: {:?}", report.seen);
    }
}

/// Odd seeds catch up through a snapshot, and even seeds from the log.
#[test]
fn a_follower_on_a_slow_link_catches_up_under_load() {
    let kinds = vec![Kind::SlowLink];
    let options = Options { seeds: Some(16), jobs: Some(2), kinds, ..Options::default() };
    let report = run_many(&options, &|_| ());
    assert!(report.failures.is_empty(), "{:?}", report.failures);
    assert!(4 <= report.seen.trials, "{:?}", report.seen);
}

#[cfg(not(feature = "store"))]
#[test]
fn a_store_scenario_fails_without_the_store_feature() {
    let mut scenario = kontiki_sim::swarm::draw(1);
    scenario.setup.machine = kontiki_sim::MachineKind::Store;
    let failure = kontiki_sim::swarm::play(&scenario).unwrap_err();
    assert!(failure.to_string().contains("requires the `store` feature"), "{failure}");
}
