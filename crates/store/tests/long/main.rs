//! The store's differential test, and its tests with large states. `cargo test` skips this target,
//! and `cargo test --workspace --test long` runs it.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

mod differential;
mod recovery_memory;
mod restore_memory;
mod scaling;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "the `it` target uses the rest")]
mod support;
