//! Backups under faults, interrupted restores, and the restored clusters.

use kontiki_sim::{
    scenario::{Scenario, Trial},
    swarm::{Kind, Options, draw_with, run_many},
};

use crate::tier::runs;

#[test]
fn backups_cover_acknowledged_writes_and_restore_into_working_clusters() {
    let (seeds, kinds) = (runs(80), vec![Kind::Restore]);
    let options = Options { seeds: Some(seeds), jobs: Some(2), kinds, ..Options::default() };
    let report = run_many(&options, &|_| ());
    if let Some(failed) = report.failures.first() {
        let replay = format!("kontiki sim --with restore --seeds 1 --seed {}", failed.seed);
        panic!("{}\n  to replay: {replay}", failed.text);
    }
    assert!(seeds * 9 / 10 <= report.seen.trials, "too few runs restored: {:?}", report.seen);
}

#[test]
fn a_saved_scenario_keeps_its_restore() {
    let saved: Scenario = draw_with(1, &[Kind::Restore]).to_string().parse().unwrap();
    assert_eq!(saved.trial, Trial::Restore);
}
