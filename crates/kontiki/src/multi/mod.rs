//! Many Raft groups in one process, with one log, one port and bounded thread pools.
//!
//! ```text
//!   Host, Raft ── requests ──►┌────────┐◄── frames ──► Network: three connections per peer
//!                             │ Engine │◄── jobs ────► Executor: state machines, snapshots
//!                             └────────┘◄── writes ──► LogWriter: one fdatasync for all groups
//! ```
//!
//! Only `start`, `threads` and `net::tcp` use tasks, threads or sockets. The simulator replaces
//! them and runs everything else.

mod api;
mod engine;
mod environment;
mod job_queue;
mod log_writer;
mod memory;
mod metrics;
mod net;
mod replica;
mod start;
mod threads;

pub use api::builder::{Assembled, HostBuilder};
pub use api::error::GroupError;
pub use api::events::{HostEvent, HostEvents};
pub use api::handle::{Host, HostStatus, PeerStatus};
pub use api::machines::Machines;
pub use api::recovery::RecoveryReport;
pub use api::topology::Placement;
pub use engine::FrameSink;
pub use environment::{Executor, HostLane, Job, Network, Pool};
pub use job_queue::JobQueue;

/// Whether `frame` and all its items can be decoded.
#[cfg(feature = "testing")]
pub fn is_host_frame(frame: crate::Bytes) -> bool {
    net::wire::FrameReader::new(frame).is_ok_and(|(_, mut reader)| {
        std::iter::from_fn(|| reader.next_item().transpose()).all(|item| item.is_ok())
    })
}
