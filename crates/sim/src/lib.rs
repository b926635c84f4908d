//! Tests a replicated state machine in Kontiki's deterministic simulator, under injected faults.
//!
//! A cluster of real nodes and logs runs on one thread, with a simulated network, disks and clocks.
//! The same seed always produces the same run.
//!
//! | Your application | Start at |
//! | --- | --- |
//! | A typed `Application` | [`check()`] |
//! | An application on a database | [`check_db`] |
//! | An in-memory `StateMachine` | [`check_machine`] |
//! | A persistent `StateMachine` | [`check_persistent`] |
//!
//! [`SimDisk`] injects storage faults, and can be used without the rest of the simulator.
//!
//! The crate also simulates Kontiki itself, for its tests and for `kontiki sim`. Those items are
//! hidden here, and can change in any release.
//!
//! # Features
//!
//! - `store` (default): the nodes can run `kontiki-store` as their state machine.
//! - `server`: the nodes can also run the etcd-compatible server. Implies `store`.
//!
//! To simulate only your own state machine, set `default-features = false`. Neither the store nor
//! the server is then compiled.

mod check;
mod kernel;
mod report;
mod user;
mod workload;
mod world;

pub use kernel::Draws;
#[doc(inline)]
pub use kontiki_disk::sim::SimDisk;
pub use user::{
    Check, CheckFailure, CheckSummary, check, check_db, check_machine, check_persistent,
};

// The rest is for the `kontiki` binary, and for the tests of Kontiki's own crates.
#[doc(hidden)]
pub mod book;
#[doc(hidden)]
pub mod groups;
#[doc(hidden)]
pub mod identity;
#[doc(hidden)]
pub mod labs;
#[doc(hidden)]
pub mod scenario;
#[doc(hidden)]
#[cfg(feature = "server")]
pub mod server;
#[doc(hidden)]
pub mod stepped;
#[doc(hidden)]
pub mod swarm;

#[doc(inline)]
pub use scenario::Scenario;
#[doc(hidden)]
pub use {
    check::{
        linear,
        requests::{Ask, Outcome, Request},
    },
    kernel::{Dice, Stream},
    report::{
        picture::Picture,
        trace::{
            Event, Failure, JsonTrace, Listener, Listeners, Recorder, RunName, SHIVIZ_EXPRESSION,
            ShivizLog, TextTrace, fail_on_panic,
        },
    },
    workload::command::{Action, Stamp, number},
    world::{
        Setup, World,
        machine::MachineKind,
        network::NetworkSettings,
        node::{Counts, NodeStatus},
    },
};

/// Compiles and runs the code blocks of the testing guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/testing.md")]
struct TestingGuide;
