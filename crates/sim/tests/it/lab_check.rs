//! Runs a lab scenario.

use std::ops::RangeInclusive;

use kontiki_sim::labs::{self, Options, scenario_named};

use crate::drawn::drawn;

/// Runs one scenario under many seeds and shows the first failure.
pub(crate) fn check(name: &str, seeds: RangeInclusive<u64>) {
    let scenario = scenario_named(name).expect("a scenario of this name");
    for seed in seeds {
        let run = labs::run_one(scenario, seed);
        if let Err(failure) = run.result {
            let names = vec![name.to_owned()];
            let options = Options { seed: Some(seed), names, ..Options::default() };
            let seen = drawn(&format!("{name}-{seed}"), |listeners| {
                labs::run_told(&options, listeners).expect("a scenario");
            });
            panic!(
                "{name} with seed {seed}:\n{failure}\n  to replay: kontiki labs --seed {seed} {name}\n  {seen}"
            );
        }
    }
}
