//! The false world in which Kontiki is tested: network, disk, clock, faults; the checkers; the
//! labs.
//!
//! A [`World`] runs whole clusters of real [`Replica`](kontiki::Replica)s with real logs under
//! one loop, from one seed, in virtual time: the same seed gives the same run, bit for bit.
//! After every event the invariants of the protocol are checked, from the state of the nodes
//! and from what their disks have acknowledged.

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
