//! A few randomized clusters with injected faults and checked client histories.

use kontiki_sim::swarm::{Options, run_many};

#[test]
fn a_few_random_runs_are_safe_and_recover() {
    let options = Options { seed: Some(3), seeds: Some(3), jobs: Some(1), ..Options::default() };
    let report = run_many(&options, &|_| ());
    if let Some(failed) = report.failures.first() {
        panic!("{}\n  to replay: kontiki sim --seeds 1 --seed {}", failed.text, failed.seed);
    }
}

#[cfg(not(feature = "store"))]
#[test]
fn a_store_scenario_fails_without_the_store_feature() {
    let mut scenario = kontiki_sim::swarm::draw(1);
    scenario.setup.machine = kontiki_sim::MachineKind::Store;
    let failure = kontiki_sim::swarm::play(&scenario).unwrap_err();
    assert!(failure.to_string().contains("requires the `store` feature"), "{failure}");
}
