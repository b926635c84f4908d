//! The entries and messages of the protocol, and a node without I/O.
//!
//! A custom [log](crate::storage) or [transport](crate::transport) stores and carries these types.
//! To run Raft in your own event loop, drive a [`Replica`].

pub use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Entry, Envelope, Extension, Message,
    Payload, Promotion, Proposal, ProposalId, Purpose, Readmission, Report, RequestVote,
    RequestVoteReply, RestoreError, Round, Session, VoteKind,
};

pub use crate::node_logic::{
    event::{Action, Answer, Event, RequestId},
    replica::Replica,
};
