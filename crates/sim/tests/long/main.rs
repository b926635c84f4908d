//! The long runs, and the scenarios of many groups.
//!
//! `cargo test` skips this target unless `--test long` selects it.

mod backup;
mod book;
mod determinism;
mod distant;
#[path = "../it/drawn.rs"]
mod drawn;
mod found;
mod groups;
mod identity;
#[path = "../it/lab_check.rs"]
mod lab_check;
mod labs;
#[cfg(feature = "server")]
mod server;
mod swarm;
#[path = "../it/tier.rs"]
mod tier;
mod user;
#[cfg(feature = "store")]
mod user_store;
