//! Inputs and outputs of a [`Replica`](crate::Replica).

use std::{ops::RangeInclusive, sync::Arc};

use kontiki_raft::{
    Apply, Bytes, ChangeSet, EntryId, Envelope, Index, LogWrite, Membership, Message, NodeId,
    ReadMode, Rejection, Session, SnapshotMeta, SoftState, StoreId, Timestamp, Unavailable,
    WriteTicket,
};

/// A request ID, assigned by the driver and unique within a process. Consecutive IDs are the
/// cheapest to track.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

impl RequestId {
    /// A placeholder for an entry that may belong to a forwarded request. See
    /// [`Replica::keep_responses`](crate::Replica::keep_responses). No request uses this ID.
    pub const UNCLAIMED: Self = Self(u64::MAX);
}

/// An input to a [`Replica`](crate::Replica).
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "the simulator must handle every event")]
pub enum Event {
    /// A message arrived.
    Message {
        /// The sender, as identified by the transport.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// A client proposed a command. If this node applies it, the request is listed in the waiters
    /// of [`Action::Apply`]. Otherwise it completes with [`Action::Answer`].
    Propose {
        /// The request ID.
        id: RequestId,
        /// The command for the state machine.
        command: Bytes,
        /// Whether the command is addressed to the [`SessionTable`](crate::SessionTable).
        is_session: bool,
        /// The request's deadline.
        deadline: Timestamp,
    },
    /// A client requested a linearizable read. Completes with one [`Action::Answer`].
    Read {
        /// The request ID.
        id: RequestId,
        /// How leadership is confirmed.
        mode: ReadMode,
        /// The request's deadline.
        deadline: Timestamp,
    },
    /// A client requested a membership change. It waits for any change in progress and completes
    /// with one [`Action::Answer`].
    ChangeMembership {
        /// The request ID.
        id: RequestId,
        /// The requested change.
        change: ChangeSet,
        /// The request's deadline.
        deadline: Timestamp,
    },
    /// The write with this ticket and all earlier writes are durable.
    Persisted(WriteTicket),
    /// The write failed. The node stops participating in the protocol.
    WriteFailed(WriteTicket),
    /// The state machine has applied everything up to `upto`.
    Applied {
        /// The last applied index.
        upto: Index,
        /// The last index that the state machine has made durable.
        durable: Index,
    },
    /// The entries requested by [`Action::SendStored`] could not be read.
    EntriesUnavailable {
        /// The destination peer.
        to: NodeId,
        /// The replication session.
        session: Session,
        /// The reason for the failure.
        why: Unavailable,
    },
    /// A snapshot from a peer is complete, verified and durable. It takes effect only through
    /// [`Action::Apply`].
    SnapshotReceived {
        /// The sender.
        from: NodeId,
        /// The snapshot's metadata.
        meta: SnapshotMeta,
    },
    /// A transfer requested by [`Action::SendSnapshot`] succeeded or failed.
    SnapshotSent {
        /// The receiver.
        to: NodeId,
        /// The session from the action.
        session: Session,
        /// The snapshot's last entry, if the transfer succeeded.
        sent: Option<EntryId>,
    },
    /// The log's disk became full, or space became available.
    StorageSpace {
        /// Whether the disk is full.
        is_full: bool,
    },
    /// The transport learned a peer's store ID.
    PeerStore {
        /// The peer.
        id: NodeId,
        /// The ID of the peer's data directory.
        store: StoreId,
    },
    /// The log was purged.
    Purged {
        /// The last purged entry.
        upto: EntryId,
    },
    /// The connection to a peer failed, or a message to it was dropped.
    PeerUnreachable {
        /// The peer.
        id: NodeId,
    },
    /// This message was not sent and never will be.
    NotSent(Envelope),
    /// The operator requested an election on this node.
    Campaign,
    /// The operator requested a leadership transfer.
    TransferLeadership {
        /// The target, or `None` for the best-suited follower.
        to: Option<NodeId>,
    },
    /// [`next_deadline`](crate::Replica::next_deadline) has passed.
    Timeout,
}

/// An instruction for the driver, which can execute it immediately. Writes and applies must keep
/// their order. Only messages may be dropped.
#[derive(Debug)]
#[must_use = "actions do nothing unless the driver executes them"]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every action")]
pub enum Action {
    /// Send a message.
    Send(Envelope),
    /// Read entries of `range` from the log, add them to the `AppendEntries` in `envelope`, and
    /// send it. Include at least one entry, and otherwise at most `bytes_max` bytes. Report a
    /// failed read with [`Event::EntriesUnavailable`].
    SendStored {
        /// The message, without its entries.
        envelope: Envelope,
        /// The entries to read.
        range: RangeInclusive<Index>,
        /// The size limit in bytes.
        bytes_max: usize,
        /// The session to report if the read fails.
        session: Session,
    },
    /// Persist the write, then report its ticket with [`Event::Persisted`].
    Write(LogWrite),
    /// Apply entries or restore a snapshot, then report [`Event::Applied`].
    Apply {
        /// The entries or snapshot.
        what: Apply,
        /// The entries that belong to local requests, in index order. The state machine's responses
        /// complete those requests. No [`Action::Answer`] follows unless the driver
        /// [caches responses](crate::Replica::keep_responses).
        waiters: Vec<(Index, RequestId)>,
    },
    /// Complete a request. Emitted at most once per request.
    Answer {
        /// The request ID.
        id: RequestId,
        /// The outcome.
        answer: Answer,
    },
    /// Optionally purge the log, then report [`Event::Purged`].
    Purge {
        /// The last entry that is no longer needed.
        upto: EntryId,
    },
    /// Send the latest snapshot to a follower, first creating one if none covers `at_least`. Report
    /// success or failure with [`Event::SnapshotSent`].
    SendSnapshot {
        /// The follower.
        to: NodeId,
        /// The session to report when the transfer ends.
        session: Session,
        /// The minimum index that the snapshot must cover.
        at_least: Index,
    },
    /// Cancel a snapshot transfer that is no longer needed.
    CancelSnapshot {
        /// The follower.
        to: NodeId,
        /// The session of the transfer.
        session: Session,
    },
    /// The membership changed at this entry. Update the peer connections.
    Membership(EntryId, Arc<Membership>),
    /// The role, term or known leader changed.
    SoftState(SoftState),
}

/// The outcome of a request.
#[doc(alias("Response", "Outcome"))]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every answer")]
pub enum Answer {
    /// The read can now be served from the local state machine.
    ReadReady {
        /// The read index, which has been applied.
        index: Index,
    },
    /// The membership change is committed and has left joint consensus.
    MembershipChanged {
        /// The entry of the new membership.
        at: EntryId,
        /// The new membership.
        membership: Arc<Membership>,
    },
    /// The proposal was not appended to any log, or the read was not served.
    Rejected(Rejection),
    /// The proposal was appended, but another entry overwrote it. It will not be applied.
    Superseded {
        /// The overwritten entry.
        at: EntryId,
    },
    /// The proposal may have been applied, or may be applied later. A driver that
    /// [caches responses](crate::Replica::keep_responses) may have its response.
    Unknown {
        /// The proposal's entry, if known.
        at: Option<EntryId>,
    },
}
