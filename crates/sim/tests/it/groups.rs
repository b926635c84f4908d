//! A few random runs of hosts with many groups.

use kontiki_sim::groups;

#[test]
fn a_few_random_runs_pass() {
    for seed in 1..=2 {
        let coverage = groups::run(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        assert!(coverage.contains_key("elections"), "seed {seed}: {coverage:?}");
    }
}
