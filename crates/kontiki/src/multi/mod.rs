//! Many Raft groups in one process, with one log, one port and bounded thread pools.
//!
//! ```text
//!   Host, Raft ── requests ──►┌────────┐◄── frames ──► Network: three connections per peer
//!                             │ Engine │◄── jobs ────► Executor: state machines, snapshots
//!                             └────────┘◄── writes ──► LogWriter: one fdatasync for all groups
//! ```
//!
//! Only `start` and `threads` use tasks, threads or sockets. The simulator replaces them and runs
//! everything else.

mod backlog;
mod backup;
mod builder;
mod commit_updates;
mod engine;
mod environment;
mod error;
mod events;
mod group;
mod handle;
mod instance;
mod job_queue;
mod lineage;
mod log_writer;
mod machines;
mod memory;
mod metrics;
mod net;
mod peers;
mod placement;
mod quiescence;
mod recovery;
mod replica_kind;
mod snapshot_slots;
mod start;
mod survey;
mod threads;
mod topology;
mod transfer_windows;
mod transfers;
mod wire;
mod witnesses;

pub use builder::{Assembled, HostBuilder};
pub use engine::FrameSink;
pub use environment::{Executor, HostLane, Job, Network, Pool};
pub use error::GroupError;
pub use events::{HostEvent, HostEvents};
pub use handle::{Host, HostStatus, PeerStatus};
pub use job_queue::JobQueue;
pub use machines::Machines;
pub use recovery::RecoveryReport;
pub use topology::Placement;

/// Whether `frame` and all its items can be decoded.
#[cfg(feature = "testing")]
pub fn is_host_frame(frame: crate::Bytes) -> bool {
    wire::FrameReader::new(frame).is_ok_and(|(_, mut reader)| {
        std::iter::from_fn(|| reader.next_item().transpose()).all(|item| item.is_ok())
    })
}
