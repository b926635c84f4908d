//! Events that the driver reports to the core.

use crate::{
    ChangeSet, EntryId, Envelope, Extension, Index, Message, NodeId, Proposal, ProposalId, ReadId,
    Session, SnapshotMeta, StoreId, WriteTicket,
};

/// The method used to make a read linearizable.
#[doc(alias = "ReadOnlyOption")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every mode")]
pub enum ReadMode {
    /// Confirms leadership with one round of heartbeats, shared by all pending reads (thesis §6.4).
    #[default]
    ReadIndex,
    /// Relies on the leader's lease and skips the heartbeat round (thesis §6.4.1). This is safe
    /// only if clock drift stays within
    /// [`clock_drift_ppm_max`](crate::Config::clock_drift_ppm_max). Falls back to `ReadIndex` when
    /// the leader has no valid lease.
    Lease,
}

/// The reason the driver could not read the requested log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every reason")]
pub enum Unavailable {
    /// A transient failure: the entries were purged, or too many reads were in progress.
    Retry,
    /// The entries are corrupt or unreadable. Another leader may be able to supply them.
    #[doc(alias("corrupt", "corruption"))]
    Damaged,
}

/// An event to pass to [`RaftCore::step`](crate::RaftCore::step).
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// A message was received. Messages may be delayed, duplicated or lost, and may come from
    /// non-members.
    Message {
        /// The sender, as identified by the transport.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// Proposes commands. Each produces one [`ProposalOutcome`](crate::ProposalOutcome).
    Propose(Vec<Proposal>),
    /// Requests a linearizable read. Produces one [`ReadOutcome`](crate::ReadOutcome).
    Read {
        /// The driver's ID for the read.
        id: ReadId,
        /// How leadership is confirmed.
        mode: ReadMode,
    },
    /// Proposes a membership change. Produces one [`ProposalOutcome`](crate::ProposalOutcome),
    /// which identifies the first entry of the change. If the voters change, that entry is a joint
    /// membership and the leader appends the final membership automatically.
    ChangeMembership {
        /// The driver's ID for the change, from the same sequence as proposal IDs.
        id: ProposalId,
        /// The requested change.
        change: ChangeSet,
    },
    /// The write with this ticket and all earlier writes are durable.
    Persisted(WriteTicket),
    /// The write failed. The core stops, because the state of the disk is unknown and a successful
    /// retry would not prove that the data is durable.
    WriteFailed(WriteTicket),
    /// The state machine has applied more entries.
    Applied {
        /// The last applied index.
        upto: Index,
        /// The last applied index that survives power loss. The log may be purged up to this index.
        /// A value above `upto` refers to a received snapshot that is not installed yet, and is
        /// ignored.
        durable: Index,
    },
    /// The entries requested by [`Outbound::SendStored`](crate::Outbound) could not be read.
    EntriesUnavailable {
        /// The intended recipient.
        to: NodeId,
        /// The replication session from the request.
        session: Session,
        /// The cause of the failure.
        why: Unavailable,
    },
    /// A snapshot was completely received, verified and persisted. The driver must not install it
    /// until the core emits [`WriteBatch::reset_to`](crate::WriteBatch::reset_to) and
    /// [`Apply::Snapshot`](crate::Apply::Snapshot).
    SnapshotReceived {
        /// The sender.
        from: NodeId,
        /// The snapshot's metadata.
        meta: SnapshotMeta,
    },
    /// A transfer requested by [`SnapshotEffect::Send`](crate::SnapshotEffect::Send) has ended. The
    /// follower's match index advances only when the follower itself replies.
    SnapshotSent {
        /// The recipient.
        to: NodeId,
        /// The replication session from the request.
        session: Session,
        /// The snapshot's last entry, or `None` if the transfer failed.
        sent: Option<EntryId>,
    },
    /// The log's disk became full or has free space again. While it is full, the node rejects
    /// proposals and tries to transfer leadership.
    StorageSpace {
        /// Whether the disk is full.
        is_full: bool,
    },
    /// The transport has learned the ID of a peer's data directory.
    PeerStore {
        /// The peer.
        id: NodeId,
        /// The ID of the peer's data directory.
        store: StoreId,
    },
    /// The driver has compacted the log.
    Purged {
        /// The last entry removed.
        upto: EntryId,
    },
    /// The connection to a peer was lost. This is a hint that recent messages may not have arrived.
    PeerUnreachable {
        /// The peer.
        id: NodeId,
    },
    /// A peer's process appears to have exited, for example because its connections closed and a new
    /// one was refused. Its followers may [elect at once](crate::Options::allows_fast_failover). A
    /// wrong report never affects safety, and deposes a leader only if a quorum has lost it.
    PeerExited {
        /// The peer.
        id: NodeId,
    },
    /// The message was not sent and never will be, because there was no connection. This lets the
    /// core reject a forwarded request instead of reporting an unknown outcome.
    NotSent(Envelope),
    /// Starts an election. The node still runs a pre-vote and respects leader stickiness.
    Campaign,
    /// Starts a leadership transfer (thesis §3.10).
    TransferLeadership {
        /// The target, or `None` to let the leader choose a follower.
        to: Option<NodeId>,
    },
    /// [`next_deadline`](crate::RaftCore::next_deadline) has passed.
    Timeout,
    /// An extension was received.
    Extension {
        /// The sender, as identified by the transport.
        from: NodeId,
        /// The extension.
        extension: Extension,
    },
    /// An extension was not sent, because the peer or the transport does not support them. Do not
    /// report a peer that is merely unreachable.
    ExtensionUnsupported {
        /// The peer.
        id: NodeId,
    },
    /// The probe requested by [`Effects::probes_disk`](crate::Effects::probes_disk) has completed.
    DiskProbed,
}
