//! Further seeds of the labs with churn. The `it` target runs the first one.

use crate::{lab_check::check, tier};

const SEEDS: u64 = 24;

#[test]
fn reliable_churn_2c() {
    check("reliable_churn_2c", 2..=tier::runs(SEEDS));
}

#[test]
fn unreliable_churn_2c() {
    check("unreliable_churn_2c", 2..=tier::runs(SEEDS));
}
