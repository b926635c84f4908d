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
//! To read the source, start in the `consensus` directory, which maps Figure 2 of the paper to functions.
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

mod api;
mod consensus;
mod flow;
mod health;
mod leadership;
mod log;
mod membership;
mod model_check;
mod repair;
mod requests;
mod rng;
mod witness;

pub use api::{
    change::{Change, ChangeError, ChangeSet},
    config::{Config, ConfigError},
    effect::{
        Apply, Effects, LogWrite, Outbound, ProposalOutcome, ReadOutcome, Rejection,
        SnapshotEffect, SoftState, WriteBatch, WriteTicket,
    },
    entry::{Entry, Payload},
    extension::{CopyReport, Extension, ExtensionItem, HealthReport, ReadRequest},
    health::{Health, MemberHealth, Problem, Slowness, Tolerance},
    id::{EntryId, Index, NodeId, ProposalId, ReadId, Round, Session, StoreId, Term, Timestamp},
    input::{Input, ReadMode, Unavailable},
    membership::{Member, MemberRole, Membership, Promotion},
    message::{
        AppendEntries, AppendEntriesReply, AppendResult, Body, Envelope, Message, Proposal,
        Purpose, Readmission, Report, RequestVote, RequestVoteReply, VoteKind,
    },
    options::{Options, Reporting},
    recovered::{HardState, Recovered, RestoreError, SnapshotMeta},
    status::{ProgressState, ProgressStatus, Redundancy, Role, Status},
};
pub use bytes::Bytes;
pub use consensus::{append::Contradiction, core::RaftCore};
#[doc(hidden)] // public for the recovery tools of `kontiki`
pub use repair::force::ForcePlan;
