//! The simulation of identities.

use kontiki_sim::identity;

use crate::tier::runs;

const SEEDS: u64 = 200;

/// Goes beyond the tier's share of the seeds until the rare events have occurred.
#[test]
fn runs_pass_and_reach_the_guards() {
    let mut missing = vec![
        "wiped founder fenced",
        "copy fenced",
        "rolled-back founder fenced",
        "leftover disk started",
        "founders wiped beside survivors",
        "founders wiped, survivors down",
        "founders wiped, survivors partitioned",
        "founders wiped, survivors late",
        "survivors wiped for a new cluster",
        "sole founder wiped beside its peers",
        "growth refused",
        "seeds cloned from an image",
        "address mistyped",
        "addresses swapped",
        "disk hung",
        "stop approved",
        "stop refused",
        "removal approved",
        "removal refused",
        "rolled-back founder removed",
        "voter target raised",
        "vacancy filled",
        "learners competed",
        "seed preferred",
        "voter demoted",
        "claim ignored",
        "start of a fenced node rejected",
        "start in another scope rejected",
        "start with a foreign database rejected",
        "power loss during a start",
    ];
    for seed in 1..=SEEDS {
        let events =
            identity::run(seed).unwrap_or_else(|failure| panic!("seed {seed}:\n{failure}"));
        missing.retain(|event| !events.contains_key(event));
        if missing.is_empty() && runs(SEEDS) <= seed {
            return;
        }
    }
    panic!("no run has these events: {missing:?}");
}
