//! An embeddable Raft library for replicated, durable, fault-tolerant state machines.
//!
//! Implement [`StateMachine`] and run one [`Raft`] node per server. The cluster stays available
//! while a majority of its voters are running, and acknowledged writes survive a simultaneous power
//! failure on all nodes. [`Raft::propose`] replicates a command and [`Raft::read`] performs a
//! linearizable read. Both work on any node.
//!
//! ```
//! use std::io;
//!
//! use kontiki::{Command, EntryId, LogOptions, Raft, StateMachine};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Response = u64;
//!     type Snapshot = Vec<u8>;
//!
//!     fn apply(&mut self, command: Command<'_>) -> u64 {
//!         self.0 += command.data.len() as u64;
//!         self.0
//!     }
//!
//!     fn snapshot(&mut self) -> io::Result<Vec<u8>> {
//!         Ok(self.0.to_string().into_bytes())
//!     }
//!
//!     fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
//!         self.0 = io::read_to_string(from)?.parse().map_err(io::Error::other)?;
//!         Ok(())
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let raft = Raft::builder(1, Counter::default())
//!         .data_dir(dir.path())
//!         .bootstrap([(1, "127.0.0.1:0")]) // one entry per initial voter
//!         .log_options(LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() })
//!         .start()
//!         .await?;
//!
//!     let applied = raft.propose("four").await?;
//!     assert_eq!(applied.response, 4);
//!     assert_eq!(raft.read(|counter| counter.0).await?, 4);
//!
//!     raft.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! # Features
//!
//! - `serde`: `Application` and `Typed`, which supply the encoding, snapshots and exactly-once
//!   execution for serde types. Most applications should start there.
//! - `testing`: an in-process cluster, and conformance suites for custom logs and transports.
//! - `tls`: mutual TLS between peers.
//!
//! # Architecture
//!
//! The node logic is deterministic and performs no I/O. Its core is [`Replica`], which combines the
//! Raft protocol with request tracking. [`Raft`] drives that logic from one tokio task, with
//! dedicated threads for the log and the state machine. The deterministic simulator runs the same
//! logic. You can replace the log ([`LogStore`]), the network ([`Transport`]), the clock
//! ([`Clock`]) and the file system ([`Disk`]).
//!
//! To run many groups in one process, start a [`Host`]. Its groups share one log, one port and a few
//! threads, and each has an ordinary [`Raft`] handle.
//!
//! # Further reading
//!
//! The [guides] cover retries, snapshots, membership changes, client sessions, recovery, upgrades
//! and the [supported platforms](guides::platforms). `docs/reference/metrics.md` in the repository
//! lists the metrics.
//!
//! # Limitations
//!
//! By default, peer traffic is neither encrypted nor authenticated. Enable the `tls` feature and call `Builder::tls` to use
//! mutual TLS, or keep the peer port on a private network.

mod api;
pub mod backup;
mod clock;
pub mod codec;
#[cfg(feature = "serde")]
pub mod db;
mod error;
#[cfg(any(doc, doctest))]
pub mod guides;
mod machine;
mod metrics;
mod multi;
#[doc(hidden)]
pub mod node_logic;
mod platform;
#[cfg(feature = "serde")]
pub mod remote;
mod runtime;
mod standalone;
mod state_kind;
mod storage;
mod targets;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
#[cfg(feature = "serde")]
mod typed;

pub use api::async_machine::{AsyncStateMachine, BlockOn};
pub use api::builder::Builder;
pub use api::client_session::{ClientSession, NumberedCommand};
pub use api::feature_levels::{FeatureLevelTooLow, FeatureLevels, LevelStatement};
pub use api::handle::Raft;
pub use api::leadership::Leadership;
pub use api::witness::Witness;
pub use clock::{BoxFuture, Clock, MonotonicClock};
pub use error::{
    Fault, LogFailure, ProposeError, ReadError, Retry, SessionError, SnapshotError, StartError,
    TransferError, with_causes,
};
pub use error::{discover::DiscoverError, fence::Fence};
pub use kontiki_disk::{
    Disk, DiskError, DiskFile, DiskLock, DiskSpace, MemoryDisk, RealDisk, SmallFile,
};
pub use kontiki_log::shared::{GroupId, HostId};
pub use kontiki_log::{
    ForceReport, ForceRequest, Identity, IdentityRequest, KnownPeers, LogError, LogOptions,
    OnDamage, SnapshotView, begin_after, force_single_member, force_single_member_with,
};
pub use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Bytes, Change, ChangeError, ChangeSet,
    Config, ConfigError, Entry, EntryId, Envelope, Extension, HardState, Health, Index, Member,
    MemberHealth, MemberRole, Membership, Message, NodeId, Payload, Problem, ProgressState,
    ProgressStatus, Promotion, Proposal, ProposalId, Purpose, ReadMode, Readmission, Recovered,
    Redundancy, Rejection, Report, RequestVote, RequestVoteReply, RestoreError, Role, Round,
    Session, Slowness, SnapshotMeta, SoftState, StoreId, Term, Timestamp, Tolerance, VoteKind,
    WriteBatch,
};
#[cfg(feature = "tls")]
pub use kontiki_tls as tls;
pub use machine::applied_hash::AppliedHash;
pub use machine::durable_log::DurableLog;
pub use machine::session_batch::SessionBatch;
pub use machine::sessions::{
    SessionChanges, SessionCommand, SessionId, SessionLimits, SessionRefusal, SessionResponse,
    SessionRows, SessionStep, SessionTable,
};
pub use machine::{Batch, Command, SnapshotWriter, StateHash, StateMachine};
pub use metrics::entry_timing::EntryTimes;
pub use multi::{
    GroupError, Host, HostBuilder, HostEvent, HostEvents, HostStatus, Machines, PeerStatus,
    Placement, RecoveryReport,
};
pub use node_logic::compaction::Compaction;
pub use node_logic::event::{Action, Answer, Event, RequestId};
pub use node_logic::replica::Replica;
pub use node_logic::status::{NodeIdentity, Status};
pub use node_logic::transfer::outgoing::Backlog;
pub use runtime::request::Applied;
pub use storage::log_store::{FileLog, LogReader, LogStore, LogWriter, OpenedLog, Upkeep};
pub use storage::snapshot_store::{
    CHUNK_BYTES_MAX, Reception, SnapshotOffer, SnapshotSink, SnapshotSource, SnapshotStore,
    SnapshotTransfer,
};
pub use storage::{memory_log::MemoryLog, recovered::RecoveredBuilder};
pub use transport::channel::ChannelTransport;
pub use transport::isolation::Isolation;
pub use transport::tcp::{Discovered, TcpTransport, discover};
pub use transport::{
    Closed, Inbox, KnownStores, Lane, Links, Local, PeerBacklog, PeerTraffic, StoreCheck,
    Transport, message_bytes,
};
#[cfg(feature = "serde")]
pub use typed::{
    Application, Context, ExecuteError, StoredState, Typed, TypedResponse, TypedSnapshot,
};

/// The path of [`node_logic`] in earlier releases.
#[doc(hidden)]
pub mod host {
    pub use crate::node_logic::*;
}

/// The parts of a node and of a [`Host`] that the simulator runs. They have no stability guarantee.
#[doc(hidden)]
pub mod host_parts {
    pub use crate::{
        multi::{Assembled, Executor, FrameSink, HostLane, Job, JobQueue, Network, Pool},
        runtime::{
            driver::{Resources, WorkerEvent},
            event_loop::{Next, Runnable},
            mailbox::defer_deliveries,
        },
        standalone::stepped::{Proposal, SteppedNode, SteppedWorkers},
    };
}
