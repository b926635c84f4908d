//! Kontiki's deterministic simulator, with fault injection and correctness checkers.
//!
//! A [`World`] runs a cluster of real nodes and logs on one thread, with a
//! simulated network, disks and clocks. The same seed always produces the same run. After every
//! event, the Raft invariants are checked against each node's state and durable storage.
//!
//! - [`check()`], [`check_db`], [`check_machine`] and [`check_persistent`] simulate your own state
//!   machine. Start here.
//! - [`swarm`] runs randomized fault schedules, and [`scenario`] saves them as text for replay.
//! - [`groups`] runs hosts with many Raft groups.
//! - [`identity`] runs two clusters with stale names, wiped disks and copies.
//! - [`labs`] runs the lab tests of MIT's distributed systems course.
//! - [`linear`] checks client histories for linearizability.
//! - [`SimDisk`] injects storage faults, and can be used without the rest of the simulator.
//! - [`Picture`], [`JsonTrace`] and [`ShivizLog`] record runs for inspection.
//!
//! # Features
//!
//! - `store` (default): the nodes can run `kontiki-store` as their state machine. Without it,
//!   [`swarm`] generates only the other machine kinds, a node with [`MachineKind::Store`] fails to
//!   start, and `Action::Lease` does not exist.
//! - `server`: the nodes can also run the etcd-compatible server. Implies `store`.
//!
//! To simulate only your own state machine, set `default-features = false`. Neither the store nor
//! the server is then compiled.

pub mod book;
mod check;
pub mod groups;
pub mod identity;
mod kernel;
pub mod labs;
mod report;
pub mod scenario;
#[cfg(feature = "server")]
pub mod server;
#[doc(hidden)] // for the simulations of the database adapters
pub mod stepped;
pub mod swarm;
mod user;
mod workload;
mod world;

pub use check::linear;
pub use check::requests::{Ask, Outcome, Request};
pub use kernel::{Dice, Draws, Stream};
pub use kontiki_disk::sim::SimDisk;
pub use report::picture::Picture;
pub use report::trace::{
    Event, Failure, JsonTrace, Listener, Listeners, Recorder, RunName, SHIVIZ_EXPRESSION,
    ShivizLog, TextTrace, fail_on_panic,
};
pub use user::{
    Check, CheckFailure, CheckSummary, check, check_db, check_machine, check_persistent,
};
pub use workload::command::{Action, Stamp, number};
pub use world::machine::MachineKind;
pub use world::network::NetworkSettings;
pub use world::node::{Counts, NodeStatus};
pub use world::{Setup, World};

/// Compiles and runs the code blocks of the testing guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/testing.md")]
struct TestingGuide;
