//! The shipped server under random faults.

use kontiki_sim::{server, swarm::Options};

use crate::tier;

const SEEDS: u64 = 16;

#[test]
fn random_runs_pass_and_reach_every_check() {
    // This range includes two runs with imports, and two with scarce resources.
    let seeds = Some(tier::runs(SEEDS));
    let options = Options { seed: Some(60), seeds, jobs: Some(2), ..Options::default() };
    let (report, coverage) = server::run_many(&options, &|_| ());
    if let Some(failed) = report.failures.first() {
        panic!("{}\nto replay: kontiki sim --server --seeds 1 --seed {}", failed.text, failed.seed);
    }
    if tier::is_slow() {
        for (event, count) in coverage.rows() {
            assert!(0 < count, "{SEEDS} seeds had no {event}");
        }
    }
}
