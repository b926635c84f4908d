//! Slow integration tests. Most of them run several servers and wait for election timeouts.
//!
//! `cargo test --workspace` skips this target. Run it with `cargo test --workspace --test long`.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../harness/mod.rs"]
mod harness;

mod cluster;
mod damage;
mod leases;
mod members;
mod page;
mod streams;
mod watch;
