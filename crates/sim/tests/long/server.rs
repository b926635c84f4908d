//! The shipped server: determinism, scripted faults and saved scenarios.

use kontiki_sim::{scenario::Scenario, server, swarm};

use crate::tier;

const SEEDS: u64 = 16;

#[test]
fn a_seed_determines_the_run() {
    // The slow tier continues up to a restored cluster, because a restore involves real files.
    for seed in 1..=SEEDS {
        let summary = server::run(seed).unwrap();
        assert_eq!(server::run(seed).unwrap(), summary, "seed {seed}");
        if !tier::is_slow() || summary.coverage.rows().contains(&("clusters restored", 1)) {
            return;
        }
    }
    panic!("no seed restored a cluster");
}

#[test]
fn a_scenario_file_replays_the_server_run() {
    let scenario: Scenario = server::draw(1, &[]).to_string().parse().unwrap();
    assert_eq!(swarm::play(&scenario).unwrap(), server::run(1).unwrap().seen);
}

/// A learner stays up through an outage of all voters, and later becomes the leader.
#[test]
fn a_learner_does_not_count_an_outage_against_leases() {
    let scenario = "kontiki scenario 1
        set nodes 3
        set clients 3
        set trial 9
        set end 45000000
        at 2000000 add-learner 0
        at 10000000 pause 1
        at 10000000 pause 2
        at 10000000 pause 3
        at 30000000 start-all
        at 33000000 promote 1
        at 34000000 transfer 4";
    for seed in 1..=tier::runs(4) {
        swarm::play(&format!("{scenario}\nset seed {seed}").parse().unwrap()).unwrap();
    }
}

/// Without faults, so that only the memory limits matter. The seeds vary the limits and the drill.
#[test]
fn the_smallest_member_is_blocked_and_then_agrees_with_the_others() {
    let scenario = "kontiki scenario 1
        set nodes 3
        set clients 1
        set trial 18
        set end 5000000";
    for seed in 1..=tier::runs(3) {
        let scenario: Scenario = format!("{scenario}\nset seed {seed}").parse().unwrap();
        assert_eq!(scenario.trial, kontiki_sim::scenario::Trial::ServerMemory);
        swarm::play(&scenario).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

/// Minimized scenarios that random runs have found. `.ci/run sim_server` replays all of them.
#[test]
fn saved_server_regression_scenarios_pass() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/found-server");
    let mut paths: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths.iter().step_by(if tier::is_slow() { 1 } else { 12 }) {
        let scenario = std::fs::read_to_string(path).unwrap().parse().unwrap();
        swarm::play(&scenario).unwrap_or_else(|failure| panic!("{}: {failure}", path.display()));
    }
}
