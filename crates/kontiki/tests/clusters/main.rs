//! The slower integration tests: hosts, typed applications, identities, connections and full disks.
//! `cargo test` skips this target, and `cargo test --workspace --test clusters` runs it.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod connections;
mod hosts;
mod identity;
mod rebuild;
#[cfg(unix)] // nothing is recycled on Windows
mod recycling;
mod runtimes;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "the `it` target uses the rest")]
mod support;
#[cfg(feature = "tls")]
mod tls;
mod typed;
