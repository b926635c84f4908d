//! Kontiki's deterministic simulator: network, disks, clocks, fault injection, checkers and labs.
//!
//! A [`World`] runs a cluster of real [`Replica`](kontiki::Replica)s and logs on one thread, in
//! virtual time. The same seed always produces the same run. After every event, the Raft invariants
//! are checked against the nodes' state and what their disks have acknowledged. With the `server`
//! feature, the nodes can also run the etcd-compatible server.

mod check;
pub mod labs;
mod report;
pub mod scenario;
#[cfg(feature = "server")]
pub mod server;
pub mod swarm;
mod workload;
mod world;

pub use check::linear;
pub use check::requests::{Ask, Outcome, Request};
pub use report::book;
pub use report::picture::Picture;
pub use report::trace::{
    Event, Failure, JsonTrace, Listener, Listeners, Recorder, RunName, SHIVIZ_EXPRESSION,
    ShivizLog, TextTrace, fail_on_panic,
};
pub use workload::command::{Action, Stamp, number};
pub use world::disk;
pub use world::disk::SimDisk;
pub use world::machine::MachineKind;
pub use world::network::NetworkSettings;
pub use world::node::{Counts, NodeStatus};
pub use world::rng::{Dice, Draws, Stream};
pub use world::{Setup, World};
