//! Messages exchanged between nodes (Figure 2).
//!
//! Every message carries its sender's term in the same field, so the core compares terms in one
//! place (§5.1). A vote request carries the proposed term separately, because a pre-vote must not
//! advance the receiver's term (thesis §9.6).
//!
//! The transport may lose, delay, duplicate or reorder messages, but must not alter them.

use crate::{
    ChangeSet, Entry, EntryId, Index, NodeId, ProposalId, Rejection, Round, Session, Term,
};
use bytes::Bytes;

/// A Raft protocol message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's term when the message was created.
    pub term: Term,
    /// The message contents.
    pub body: Body,
}

/// The type and contents of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a kind must not compile")]
pub enum Body {
    /// A vote request (§5.2) or pre-vote request (thesis §9.6).
    RequestVote(RequestVote),
    /// The response to `RequestVote`.
    RequestVoteReply(RequestVoteReply),
    /// A replication request, or a heartbeat if it has no entries (§5.3).
    AppendEntries(AppendEntries),
    /// The response to `AppendEntries`.
    AppendEntriesReply(AppendEntriesReply),
    /// Instructs the target of a leadership transfer to campaign immediately (thesis §3.10).
    TimeoutNow {
        /// The leader's last log entry, which the receiver must have.
        last: EntryId,
    },
    /// Proposals forwarded from a follower to the leader.
    Propose(Vec<Proposal>),
    /// A membership change forwarded to the leader, which responds with `ProposeReply`.
    ChangeMembership {
        /// The follower's ID for the change, from the same sequence as its proposal IDs.
        id: ProposalId,
        /// The requested change.
        change: ChangeSet,
    },
    /// The result of each forwarded proposal: its entry ID, or the reason it was not appended.
    ProposeReply(Vec<(ProposalId, Result<EntryId, Rejection>)>),
    /// A follower's request for the read index of a batch of reads (thesis §6.4).
    ReadIndex {
        /// The follower's ID for the batch. IDs are never reused.
        batch: u64,
    },
    /// The response to `ReadIndex`.
    ReadIndexReply {
        /// The batch ID from the request.
        batch: u64,
        /// The read index, or the reason for the rejection.
        result: Result<Index, Rejection>,
    },
}

/// The category of a message. Code that handles categories differently should use this type, so
/// that each new message type is classified in one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Purpose {
    /// An election, replication or leadership transfer request.
    Lead,
    /// A forwarded proposal. It is never retried automatically, because it could be appended twice.
    Propose,
    /// A query to the leader. It is retried until a response arrives.
    #[doc(alias = "query")]
    Ask,
    /// A response to any other message.
    #[doc(alias("response", "reply"))]
    Answer,
}

impl Body {
    /// Returns the category of this message.
    #[must_use]
    pub fn purpose(&self) -> Purpose {
        match self {
            Self::RequestVote(_) | Self::AppendEntries(_) | Self::TimeoutNow { .. } => {
                Purpose::Lead
            }
            Self::Propose(_) | Self::ChangeMembership { .. } => Purpose::Propose,
            Self::ReadIndex { .. } => Purpose::Ask,
            Self::RequestVoteReply(_)
            | Self::AppendEntriesReply(_)
            | Self::ProposeReply(_)
            | Self::ReadIndexReply { .. } => Purpose::Answer,
        }
    }
}

/// A command proposed for replication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The driver's ID for the proposal.
    pub id: ProposalId,
    /// The command to pass to the state machine.
    pub command: Bytes,
    /// Whether to store the command as a [`Payload::Session`](crate::Payload::Session). The
    /// protocol does not otherwise interpret this flag.
    pub is_session: bool,
}

/// A candidate's request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    /// The type of vote requested.
    pub kind: VoteKind,
    /// The term of the election. For a pre-vote, this is the sender's term plus one.
    pub for_term: Term,
    /// The candidate's last log entry (§5.4.1).
    pub last: EntryId,
}

/// The type of a [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a kind must not compile")]
pub enum VoteKind {
    /// Asks whether the receiver would grant a vote, without changing its state (thesis §9.6).
    PreVote,
    /// A regular vote (§5.2).
    Vote,
    /// A vote during a leadership transfer. It overrides leader stickiness (thesis §4.2.3).
    Transfer,
}

/// The response to [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteReply {
    /// The vote type from the request.
    pub kind: VoteKind,
    /// The election term from the request. The voter's own term is in [`Message::term`]; a higher
    /// term there does not imply a granted vote.
    pub for_term: Term,
    /// Whether the vote was granted.
    pub granted: bool,
}

/// A replication request or heartbeat from the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// The replication session, echoed in the reply.
    pub session: Session,
    /// The send time, echoed in the reply. 0 if no reply is required.
    pub round: Round,
    /// The entry that precedes `entries`. In a heartbeat, this is the last entry that the follower
    /// is known to have.
    pub prev: EntryId,
    /// The leader's commit index. It may exceed the last entry sent so far.
    pub commit: Index,
    /// The highest committed index that every member has persisted. No current member will need
    /// these entries again.
    pub held_by_all: Index,
    /// Permission for a follower with a corrupted log to resume voting, or a notice that it has
    /// lost acknowledged entries (see [`Readmission::LOST`]).
    pub readmission: Option<Readmission>,
    /// Consecutive entries from `prev.index + 1` on.
    pub entries: Vec<Entry>,
}

/// The response to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntriesReply {
    /// The replication session from the request.
    pub session: Session,
    /// The latest round that the follower has received from this leader.
    pub round: Round,
    /// The last matching index in the follower's memory, which may not be durable yet. The leader
    /// uses it to distinguish lost messages from a slow disk, and never to commit entries.
    pub received: Index,
    /// The result of the log consistency check.
    pub result: AppendResult,
    /// The follower's status.
    pub report: Report,
}

/// Allows a follower with a corrupted log to resume voting once its log reaches `upto`.
///
/// The leader sends this after it has learned of the corruption and has been reelected by a quorum
/// that *excludes* the follower. Any committed entry that the follower lost is then at or below
/// `upto` (Leader Completeness, §5.4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readmission {
    /// The follower's incarnation ID from [`Report::damaged`], or [`LOST`](Self::LOST).
    #[doc(alias = "incarnation")]
    pub life: u64,
    /// The leader's last index when the follower first replied after the reelection.
    pub upto: Index,
}

impl Readmission {
    /// A reserved incarnation ID. It notifies a follower that it has lost entries: it rejected
    /// entries up to `upto` that it had previously acknowledged to this leader. Versions that do
    /// not support the notice ignore it, like any readmission for another incarnation.
    pub const LOST: u64 = 0;
}

/// Status that a follower includes in every reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The follower's [election priority](crate::Config::priority).
    pub priority: u8,
    /// Whether the follower's disk is full, which makes it unsuitable as a leader.
    pub is_full: bool,
    /// A random incarnation ID, present while the follower's log is corrupted and not yet
    /// resynchronized.
    #[doc(alias("corrupt", "corruption"))]
    pub damaged: Option<u64>,
    /// Set if the follower's state machine needs entries that its log no longer has. The follower
    /// applies nothing until it receives a snapshot that reaches this index.
    pub needs_snapshot: Option<Index>,
}

/// The result of an [`AppendEntries`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a kind must not compile")]
pub enum AppendResult {
    /// The follower's log matches the leader's and is *durable* up to this index.
    Match(Index),
    /// The follower's log does not contain `prev`.
    Conflict {
        /// The `prev` entry from the rejected request.
        prev: EntryId,
        /// The follower's last entry that may match: the highest index whose term does not exceed
        /// that of `prev`. The leader retries from there (fast backtracking, §5.3).
        hint: EntryId,
    },
}

impl Message {
    /// Returns whether the message carries entries or proposals. A transport must not let such bulk
    /// messages delay heartbeats and replies.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        if let Body::AppendEntries(append) = &self.body {
            return !append.entries.is_empty();
        }
        self.body.purpose() == Purpose::Propose
    }

    /// Returns whether the message only announces a new commit index. Any later append request to
    /// the same follower makes it redundant.
    #[must_use]
    pub fn is_commit_update(&self) -> bool {
        matches!(&self.body, Body::AppendEntries(append) if append.round == Round::UNANSWERED)
    }
}

/// A message and its recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The recipient.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}
