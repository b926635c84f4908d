//! An embeddable Raft library for replicated, durable, fault-tolerant state machines.
//!
//! Run one [`Raft`] node per server. The cluster stays available while a majority of its voters are
//! running, and acknowledged writes survive a simultaneous power failure on all nodes. Commands and
//! linearizable reads work on any node.
//!
//! # Where to start
//!
//! - **To replicate SQLite with only SQL**, use `Db` from the crate `kontiki-sqlite`. It needs no
//!   traits, and can start from an existing file ([guide](guides::sql)).
//! - **To replicate a type in memory**, implement [`Application`], as the counter below does
//!   ([guide](guides::typed_applications)).
//! - **To write your own commands on a database**, implement [`db::Transactional`], and add
//!   `kontiki-sqlite` or `kontiki-redb` ([guide](guides::databases)).
//! - **For any other state, or for commands that are bytes**, implement [`StateMachine`]
//!   ([guide](guides::state_machines)).
//! - **To shard data over many Raft groups**, start a [`Host`]. Its groups share one log, one port
//!   and a few threads ([guide](guides::multiple_groups)).
//! - **To serve clients in other processes**, add `kontiki-http` ([guide](guides::http_api)).
//! - **To move a service from openraft**, with its data and its port, follow the
//!   [guide](guides::switching_from_openraft).
//! - **To test your application under injected faults**, add `kontiki-sim`
//!   ([guide](guides::testing)).
//!
//! `kontiki-server` runs the etcd-compatible server inside your program. `kontiki-raft` is the
//! protocol alone, for programs that perform their own I/O.
//!
//! # A counter
//!
//! With the `serde` feature, an [`Application`] is a serde type with a deterministic `apply`
//! function. The library supplies the log, the network, snapshots and exactly-once execution.
//!
//! ```
//! use kontiki::{Application, Context, Raft, Typed};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl Application for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!
//!     fn apply(&mut self, step: u64, _: &Context) -> u64 {
//!         self.0 = self.0.wrapping_add(step);
//!         self.0
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let raft = Raft::builder(1, Typed::new(Counter::default()))
//!         .data_dir(dir.path())
//!         .bootstrap([(1, "127.0.0.1:0")]) // one entry per initial voter
//!         .start()
//!         .await?;
//!     assert_eq!(raft.execute(4).await?, 4);
//!     assert_eq!(raft.read(|counter| counter.0).await?, 4);
//!     Ok(raft.shutdown().await?)
//! }
//! ```
//!
//! # A cluster
//!
//! Give every node the same [seeds](Builder::seeds). The nodes then bootstrap a cluster, join it, or
//! replace their lost data, as needed. Programs in other processes use a [`remote::Client`].
//!
//! ```
//! use kontiki::{Raft, StartError, StateMachine, tls::Secret};
//!
//! async fn start<S: StateMachine>(machine: S, address: &str, secret: Secret) -> Result<Raft<S>, StartError> {
//!     let seeds = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"];
//!     Raft::joiner(machine).data_dir("data").listen(address).seeds(seeds).secret(secret).start().await
//! }
//! ```
//!
//! # Features
//!
//! - `serde`: typed applications, in memory or on a database, and remote clients.
//! - `testing`: [`testing::Cluster`], which runs real nodes in one process, and conformance suites
//!   for logs, transports and databases.
//! - `tls` (default): [`Builder::secret`] and [`Builder::tls`], which secure
//!   [peer connections](guides::peer_connections). It needs a C compiler.
//!
//! # Architecture
//!
//! The node logic is deterministic and performs no I/O. It combines the protocol from `kontiki-raft`
//! with request tracking. [`Raft`] drives that logic from one tokio task, with
//! dedicated threads for the log and the state machine. The deterministic simulator runs the same
//! logic. You can replace the log ([`LogStore`]), the network ([`transport::Transport`]), the clock
//! ([`clock::Clock`]) and the file system ([`Disk`]).
//!
//! # Further reading
//!
//! The [guides] also cover retries, membership changes, backups, recovery and upgrades. Only Linux
//! on x86-64 is fully tested. In the repository, `docs/getting-started/installation.md` describes
//! the other platforms, and `docs/reference/metrics.md` lists the metrics.

#![cfg_attr(
    not(all(feature = "serde", feature = "testing", feature = "tls")),
    expect(rustdoc::broken_intra_doc_links, reason = "the front page links to optional items")
)]

mod api;
pub mod backup;
pub mod clock;
pub mod codec;
#[cfg(feature = "serde")]
pub mod db;
mod error;
pub mod groups;
#[cfg(any(doc, doctest))]
pub mod guides;
pub mod health;
mod machine;
mod metrics;
mod multi;
mod node_logic;
mod platform;
pub mod protocol;
#[cfg(feature = "serde")]
pub mod remote;
mod runtime;
pub mod session;
mod standalone;
pub mod state;
mod state_kind;
pub mod storage;
#[cfg(feature = "testing")]
pub mod testing;
pub mod transport;
#[cfg(feature = "serde")]
mod typed;
#[doc(hidden)]
pub mod unstable;

pub use api::{
    builder::Builder, client_session::NumberedCommand, feature_levels::FeatureLevels, handle::Raft,
    leadership::Leadership, witness::Witness,
};
pub use error::{
    Fault, LogFailure, ProposeError, ReadError, Retry, SessionError, SnapshotError, StartError,
    TransferError, fence::Fence, leave::LeaveError, with_causes,
};
pub use kontiki_disk::{Disk, RealDisk};
pub use kontiki_log::{
    ForceReport, ForceRequest, Identity, IdentityRequest, LogError, LogOptions, force_single_member,
};
pub use kontiki_raft::{
    Bytes, Change, ChangeError, ChangeSet, Config, ConfigError, Entry, EntryId, Index, Member,
    MemberRole, Membership, NodeId, ReadMode, Recovered, Rejection, Role, StoreId, Term, Tolerance,
    WriteBatch,
};
#[cfg(feature = "tls")]
pub use kontiki_tls as tls;
pub use machine::{Batch, Command, SnapshotWriter, StateMachine};
pub use multi::{GroupError, Host, HostEvent};
pub use node_logic::{log::compaction::Compaction, status::Status};
pub use runtime::request::Applied;
pub use storage::log_store::{FileLog, LogReader, LogStore, LogWriter, OpenedLog};
pub use transport::channel::ChannelTransport;
#[cfg(feature = "serde")]
pub use typed::{Application, Context, ExecuteError, Typed};
