//! The simulation of identities.

use kontiki_sim::{groups::Coverage, identity};

use crate::tier::runs;

#[test]
fn runs_pass_and_reach_the_guards() {
    let mut coverage = Coverage::new();
    for seed in 1..=runs(200) {
        let events =
            identity::run(seed).unwrap_or_else(|failure| panic!("seed {seed}:\n{failure}"));
        events.into_iter().for_each(|(event, count)| *coverage.entry(event).or_default() += count);
    }
    for event in [
        "wiped founder fenced",
        "copy fenced",
        "claim ignored",
        "start of a fenced node rejected",
        "start in another scope rejected",
        "start with a foreign database rejected",
        "power loss during a start",
    ] {
        assert!(coverage.contains_key(event), "no run has this event: {event}");
    }
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(identity::run(7).unwrap(), identity::run(7).unwrap());
}
