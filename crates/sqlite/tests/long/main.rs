//! The simulations and the slowest tests of the SQLite adapter. `cargo test` skips this target, and
//! `cargo test --workspace --test long` runs it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../support/app.rs"]
#[expect(dead_code, reason = "the `it` target uses the rest")]
mod app;
mod apply_before;
#[path = "../support/entries.rs"]
mod entries;
#[cfg(unix)]
mod ledger;
mod limits;
mod plans;
mod recovery_variables;
mod savepoints;
mod shell;
mod simulated;
mod simulation;
#[path = "../support/site.rs"]
mod site;
mod sql {
    mod differential;
    mod extremes;
    mod files;
    mod load;
    mod migrations;
    mod pending;
    mod rehearsal;
    mod repetitions;
    mod sizes;
    mod time;
}
