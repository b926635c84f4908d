//! Extensions: messages that were added after [`Message`](crate::Message) became stable.
//!
//! An extension is a list of items, and a codec skips the items that it does not know. Extensions
//! may be lost, delayed, duplicated or reordered. They never change a term, and the protocol works
//! without them. Only [`Durable`](ExtensionItem::Durable) counts towards a commit.
//!
//! A core sends none without [`Options::reporting`](crate::Options::reporting). A peer that cannot receive them
//! is judged by its replies to appends alone.

use std::time::Duration;

use crate::{EntryId, Index, NodeId, ReadMode, Round, Term};

/// An optional message between two members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extension {
    /// The sender's term, which may not be durable yet.
    pub term: Term,
    /// The contents.
    pub items: Vec<ExtensionItem>,
}

/// One part of an [`Extension`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtensionItem {
    /// The sender's health.
    Health(HealthReport),
    /// The leader's knowledge of where the committed entries are stored.
    Copies(CopyReport),
    /// Asks the receiver to report its health now, and to all members for a short time.
    RequestReports,
    /// A follower's request for a read index.
    Read(ReadRequest),
    /// A follower's offer to [commit locally](crate::Options::allows_follower_commit). A
    /// [`Read`](Self::Read) in an extension without it withdraws the offer.
    CanCommit,
    /// The leader's announcement that its log is durable up to this index, and that it forms a quorum
    /// with the receiver.
    Durable(Index),
    /// Like [`Body::ReadIndexReply`](crate::Body::ReadIndexReply), but with an index that may not be
    /// committed. It is sent only in response to a request with [`CanCommit`](Self::CanCommit).
    ReadAt {
        /// The batch ID from the request.
        batch: u64,
        /// The read index.
        index: Index,
    },
}

/// Like [`Body::ReadIndex`](crate::Body::ReadIndex), but only from a follower whose log is intact.
/// The leader can often reply without a heartbeat round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadRequest {
    /// The ID that the reply echoes.
    pub batch: u64,
    /// The last index at which the follower's log is known to match the leader's.
    pub received: Index,
    /// The strictest mode of the reads in the batch.
    pub mode: ReadMode,
}

/// What a member reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the conditions are independent")]
pub struct HealthReport {
    /// A random number that changes whenever the sender restarts.
    pub incarnation: u64,
    /// The send time on the sender's clock. It increases with each report.
    pub round: Round,
    /// The incarnation and round of the latest report from the receiver. This lets the receiver
    /// determine the age of the report with its own clock.
    pub echo: Option<(u64, Round)>,
    /// The time since the echoed report arrived.
    pub echo_delay: Duration,
    /// How long a write to the log currently takes to become durable.
    pub sync_time: Duration,
    /// The latest round-trip time to each reachable member.
    pub round_trips: Vec<(NodeId, Duration)>,
    /// The last applied index.
    pub applied: Index,
    /// The last durable entry.
    pub last: EntryId,
    /// Whether the log is corrupt and not yet resynchronized.
    pub is_log_corrupt: bool,
    /// Whether the application has [reported](crate::RaftCore::set_state_corrupt) a corrupt state.
    pub is_state_corrupt: bool,
    /// Whether the driver has [reported](crate::RaftCore::set_state_stalled) a stalled state machine.
    pub is_state_stalled: bool,
    /// Whether the state machine is waiting for a snapshot.
    pub needs_snapshot: bool,
    /// Whether the disk is full.
    pub is_full: bool,
    /// Whether a write to the log's disk is overdue.
    pub is_stalled: bool,
    /// Whether the sender [requires two copies](crate::Options::single_copy_filter).
    pub requires_two_copies: bool,
    /// The members with which the sender exchanges reports in both directions.
    pub reachable: Vec<NodeId>,
}

/// What a leader reports about a cluster with a witness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyReport {
    /// The committed entries up to this index have all the copies that the leader requires.
    pub confirmed: Index,
    /// The data voters that the witness might not vote for, because they lack entries.
    pub behind: Vec<NodeId>,
}

impl Extension {
    /// Creates an extension from its parts.
    #[must_use]
    pub fn new(term: Term, items: Vec<ExtensionItem>) -> Self {
        Self { term, items }
    }
}
