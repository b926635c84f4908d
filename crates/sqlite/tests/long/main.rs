//! The simulations and the slowest tests of the SQLite adapter. `cargo test` skips this target, and
//! `cargo test --workspace --test long` runs it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../support/app.rs"]
#[expect(dead_code, reason = "the `it` target uses the rest")]
mod app;
mod apply_before;
#[cfg(unix)]
mod ledger;
mod limits;
mod shell;
mod simulated;
mod simulation;
#[path = "../support/site.rs"]
mod site;
mod sql {
    mod differential;
    mod load;
    mod time;
}
