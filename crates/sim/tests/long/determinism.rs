//! The same seed must produce the same events, actions and disk contents.

use std::collections::BTreeSet;

use kontiki_sim::{
    labs::{SCENARIOS, run_one},
    swarm,
};

use crate::tier;

#[test]
fn a_swarm_run_is_deterministic() {
    let mut digests = BTreeSet::new();
    let seeds: u64 = if tier::is_slow() { 30 } else { 2 };
    for seed in 1..=seeds {
        let first = swarm::run_with_digest(seed).expect("the run passes");
        let second = swarm::run_with_digest(seed).expect("the run passes");
        assert_eq!(first, second, "seed {seed}");
        digests.insert(first.1);
    }
    assert_eq!(digests.len() as u64, seeds, "different seeds must produce different runs");
}

#[test]
fn a_lab_run_is_deterministic() {
    for scenario in SCENARIOS.iter().step_by(if tier::is_slow() { 1 } else { 7 }) {
        let digests: Vec<u64> = [5, 5, 6].map(|seed| run_one(scenario, seed).digest).into();
        assert_eq!(digests[0], digests[1], "{}", scenario.name);
        assert_ne!(digests[1], digests[2], "{}", scenario.name);
    }
}
