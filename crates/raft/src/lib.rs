//! A sans-I/O implementation of the Raft consensus protocol.
//!
//! [`RaftCore`] is the protocol state of one node. It implements [the Raft
//! paper](https://raft.github.io/raft.pdf) and these extensions from Diego Ongaro's thesis:
//! pre-vote, check-quorum, leader stickiness, pipelined replication, ReadIndex and lease reads,
//! learners and leadership transfer. Section numbers such as §5.2 refer to the paper, unless they
//! are marked "thesis".
//!
//! The core performs no I/O, reads no clock and spawns no threads. The caller, called the *driver*,
//! passes [`Input`]s to [`RaftCore::step`] and executes the [`Effects`] returned by
//! [`RaftCore::poll`]. The core withholds each message until the state it depends on is durable, so
//! every effect is safe to execute immediately.
//!
//! Most applications should use the `kontiki` crate, which adds storage, networking and an async
//! API.
//!
//! # Example
//!
//! Driving a single-node cluster manually:
//!
//! ```
//! use kontiki_raft::{
//!     Bytes, Config, Effects, EntryId, Input, Membership, NodeId, Proposal, ProposalId, RaftCore,
//!     Recovered, Timestamp,
//! };
//! use std::sync::Arc;
//!
//! let members = Arc::new(Membership::of_voters([(NodeId(1), "127.0.0.1:7001")]));
//! let recovered = Recovered {
//!     memberships: vec![(EntryId::ZERO, members)],
//!     is_pristine: true,
//!     ..Recovered::default()
//! };
//! let mut core = RaftCore::new(Config::new(NodeId(1), 42), recovered, Timestamp(0))?;
//! let mut effects = Effects::default();
//! let mut applied = Vec::new();
//!
//! // Advance to the election timeout. This example treats every write as instantly durable.
//! let mut now = core.next_deadline().expect("the election timer is set");
//! core.step(now, Input::Timeout);
//! for round in 0..4 {
//!     if round == 2 {
//!         let command = Bytes::from_static(b"hello");
//!         core.step(now, Input::Propose(vec![Proposal { id: ProposalId(1), command, is_session: false }]));
//!     }
//!     core.poll(now, &mut effects);
//!     applied.extend(effects.apply.drain(..));
//!     if let Some(write) = effects.write.take() {
//!         core.step(now, Input::Persisted(write.ticket));
//!     }
//!     now.0 += 1;
//! }
//! assert_eq!(applied.len(), 2, "the no-op entry and the command");
//! # Ok::<(), kontiki_raft::RestoreError>(())
//! ```
#![warn(clippy::wildcard_enum_match_arm)]

mod append;
mod apply;
mod catch_up;
mod change;
mod change_membership;
mod config;
mod copies;
mod core;
mod corruption;
mod early;
mod effect;
mod election;
mod entry;
mod extension;
mod failover;
mod force;
mod forwarded_reads;
mod health;
mod heartbeats;
mod id;
mod input;
mod invariant;
mod link;
mod log;
mod membership;
mod memberships;
mod memory;
mod message;
mod model_check;
mod node;
mod overlap;
mod pacing;
mod priority;
mod progress;
mod promotion;
mod propose;
mod quiescence;
mod read;
mod reconfigure;
mod recovered;
mod redundancy;
mod replicate;
mod reports;
mod rng;
mod size;
mod slowness;
mod snapshot;
mod state_loss;
mod status;
mod storage;
mod stored;
mod stuck;
mod transfer;
mod witness;
mod write;

pub use append::Contradiction;
pub use bytes::Bytes;
pub use change::{Change, ChangeError, ChangeSet};
pub use config::{Config, ConfigError};
pub use core::RaftCore;
pub use effect::{
    Apply, Effects, LogWrite, Outbound, ProposalOutcome, ReadOutcome, Rejection, SnapshotEffect,
    SoftState, WriteBatch, WriteTicket,
};
pub use entry::{Entry, Payload};
pub use extension::{CopyReport, Extension, ExtensionItem, HealthReport, ReadRequest};
pub use force::ForcePlan;
pub use health::{Health, MemberHealth, Problem, Tolerance};
pub use id::{
    EntryId, Index, NodeId, ProposalId, ReadId, Round, Session, StoreId, Term, Timestamp,
};
pub use input::{Input, ReadMode, Unavailable};
pub use membership::{Member, MemberRole, Membership, Promotion};
pub use message::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Envelope, Message, Proposal, Purpose,
    Readmission, Report, RequestVote, RequestVoteReply, VoteKind,
};
pub use recovered::{HardState, Recovered, RestoreError, SnapshotMeta};
pub use redundancy::Redundancy;
pub use reports::Reporting;
pub use slowness::Slowness;
pub use status::{ProgressState, ProgressStatus, Role, Status};
