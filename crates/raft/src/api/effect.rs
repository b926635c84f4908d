//! Actions that the core asks the driver to perform.
//!
//! Every effect is safe to execute immediately: the core releases a message only after the term,
//! vote and entries that it depends on are durable (thesis §3.8). A driver may therefore batch
//! effects, delay them or run them concurrently.
//!
//! The driver must execute writes in order, apply entries in order, and return a [`WriteTicket`]
//! only once its write is durable. On a full disk, it may persist the term and vote ahead of
//! earlier entries (see [`WriteTicket::hard_state_only`]). Messages are the only effects that it
//! may drop.

use std::{fmt, ops::RangeInclusive, sync::Arc};

use crate::{
    ChangeError, Entry, EntryId, Envelope, Extension, HardState, Index, Membership, NodeId,
    ProposalId, ReadId, Role, Session, SnapshotMeta, Term,
};

/// The output of one call to [`poll`](crate::RaftCore::poll). Reuse the same value across calls to
/// avoid allocations.
#[doc(alias = "Ready")]
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Effects {
    /// Messages to send. They may be sent before, during or after `write`, and may be dropped.
    pub messages: Vec<Outbound>,
    /// A log write to persist. Writes must be executed in order.
    pub write: Option<LogWrite>,
    /// Work for the state machine, in order. These entries are committed, and locally durable unless they
    /// are [applied early](crate::Options::needs_durable_log).
    pub apply: Vec<Apply>,
    /// The outcomes of proposals.
    pub proposals: Vec<ProposalOutcome>,
    /// The outcomes of reads.
    pub reads: Vec<ReadOutcome>,
    /// The new role, term and leader, if any of them changed.
    pub soft_state: Option<SoftState>,
    /// The log may be compacted up to and including this entry. The state machine has durably
    /// applied it, or will skip it through a snapshot.
    pub purge: Option<EntryId>,
    /// Snapshot transfers to start or cancel.
    pub snapshots: Vec<SnapshotEffect>,
    /// The new membership and the entry that introduced it, if the membership changed. The driver
    /// should update its peer connections.
    pub membership: Option<(EntryId, Arc<Membership>)>,
    /// A newly detected range of lost entries. The driver must persist it, and pass it in
    /// [`Recovered::damaged`](crate::Recovered::damaged) at the next startup.
    ///
    /// The leader can detect a loss that local checksums cannot, for example when the data
    /// directory was replaced with an older copy.
    #[doc(alias("data loss", "rollback"))]
    pub lost: Option<RangeInclusive<Index>>,
    /// A node that has sent an append request, although its term has another leader. Voters have
    /// then lost their votes or their membership, and both leaders may acknowledge writes. The core
    /// cannot tell which is stale, so the driver should report it.
    #[doc(alias = "split_brain")]
    pub second_leader: Option<NodeId>,
    /// Extensions to send, and their recipients. There are none without
    /// [`Options::reporting`](crate::Options::reporting). Report a recipient that cannot receive them
    /// with [`Input::ExtensionUnsupported`](crate::Input::ExtensionUnsupported).
    pub extensions: Vec<(NodeId, Extension)>,
    /// The log's disk has been idle for a while. The driver should make a harmless durable write,
    /// and pass [`Input::DiskProbed`](crate::Input::DiskProbed) when it completes. Otherwise, a disk
    /// that hangs goes unnoticed until it is needed.
    pub probes_disk: bool,
}

impl Effects {
    /// Returns whether there are no effects to execute.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.write.is_none()
            && self.apply.is_empty()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && self.soft_state.is_none()
            && self.purge.is_none()
            && self.snapshots.is_empty()
            && self.membership.is_none()
            && self.lost.is_none()
            && self.second_leader.is_none()
            && self.extensions.is_empty()
            && !self.probes_disk
    }

    pub(crate) fn clear(&mut self) {
        self.messages.clear();
        self.write = None;
        self.apply.clear();
        self.proposals.clear();
        self.reads.clear();
        self.soft_state = None;
        self.purge = None;
        self.snapshots.clear();
        self.membership = None;
        self.lost = None;
        self.second_leader = None;
        self.extensions.clear();
        self.probes_disk = false;
    }
}

/// An outgoing message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every kind")]
pub enum Outbound {
    /// Send the message as it is.
    Send(Envelope),
    /// Read entries from the log, add them to the [`AppendEntries`](crate::AppendEntries) in
    /// `envelope`, and send it.
    ///
    /// Include as many entries of `range` as fit in `bytes_max`, and always at least one. If the
    /// read fails, report [`EntriesUnavailable`](crate::Input::EntriesUnavailable). After the read,
    /// check [`Status::may_send_stored`](crate::Status::may_send_stored) and drop the message if it
    /// returns false.
    SendStored {
        /// The message, without its entries.
        envelope: Envelope,
        /// The entries to read. The first one follows the message's `prev` entry.
        range: RangeInclusive<Index>,
        /// The size limit for the entries.
        bytes_max: usize,
        /// The replication session to report if the read fails.
        session: Session,
    },
}

/// Work for the state machine. No-op entries are included, because they advance the applied index.
#[doc(alias = "committed_entries")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every kind")]
pub enum Apply {
    /// Apply these entries.
    Entries(Vec<Entry>),
    /// Read these entries from the log and apply them; they are no longer cached. Skip any that a
    /// log reset has since removed, because the snapshot that covers them follows.
    Stored(RangeInclusive<Index>),
    /// Replace the state machine's state with this snapshot, which the driver has already received.
    Snapshot(SnapshotMeta),
}

/// A request to start or cancel a snapshot transfer.
#[doc(alias = "InstallSnapshot")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every kind")]
pub enum SnapshotEffect {
    /// Send the latest snapshot to a follower that needs purged entries. Create a snapshot first if
    /// none reaches `at_least`. Report [`SnapshotSent`](crate::Input::SnapshotSent) when the
    /// transfer succeeds or fails.
    Send {
        /// The follower.
        to: NodeId,
        /// The replication session to report when the transfer ends.
        session: Session,
        /// The minimum last index of the snapshot.
        at_least: Index,
    },
    /// Cancel a transfer that is no longer needed.
    Cancel {
        /// The follower.
        to: NodeId,
        /// The session of the transfer.
        session: Session,
    },
}

/// A log write and the ticket to return once it is durable.
#[derive(Debug)]
#[must_use = "the node cannot make progress until this write is executed"]
pub struct LogWrite {
    /// The data to write as one atomic record.
    pub batch: WriteBatch,
    /// The ticket to return when the write completes.
    pub ticket: WriteTicket,
}

/// An atomic log update. The entries and the hard state must be persisted together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The term, the vote and a lower bound of the commit index, if any of them changed.
    pub hard_state: Option<HardState>,
    /// Entries with consecutive indexes. If the first index is already in the log, the log is
    /// truncated from that index before the entries are appended (§5.3).
    pub entries: Vec<Entry>,
    /// If set, first discard the entire log and restart it after this snapshot's last entry (§7).
    /// `entries` follow that entry.
    pub reset_to: Option<SnapshotMeta>,
    /// Whether the corrupted range has been resynchronized, so that the log can clear its
    /// corruption marker.
    pub is_repaired: bool,
}

/// A token that the driver returns to report that a write has completed.
///
/// A ticket cannot be cloned or constructed by the driver, which prevents acknowledging a write
/// twice or before it was issued. The core withholds dependent replies until the ticket is
/// returned. Dropping a ticket therefore stalls those replies but never causes a false
/// acknowledgement.
#[derive(Debug)]
#[must_use = "return it with Input::Persisted or Input::WriteFailed"]
pub struct WriteTicket {
    pub(crate) node: NodeId,
    pub(crate) sequence: u64,
    /// Whether the ticket covers only the term and vote, and no entries.
    pub(crate) is_hard_state_only: bool,
}

impl WriteTicket {
    pub(crate) fn new(node: NodeId, sequence: u64) -> Self {
        Self { node, sequence, is_hard_state_only: false }
    }

    /// Returns a ticket that covers only the term and vote of this write and all earlier writes.
    ///
    /// When the disk is full, persist the hard state and return this ticket in
    /// [`Input::Persisted`](crate::Input::Persisted) so that votes are not delayed. Keep the
    /// original ticket until the entries are durable.
    pub fn hard_state_only(&self) -> Self {
        Self { node: self.node, sequence: self.sequence, is_hard_state_only: true }
    }

    /// Returns the write's position among the writes of this core.
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns whether the ticket comes from [`hard_state_only`](Self::hard_state_only).
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn is_hard_state_only(&self) -> bool {
        self.is_hard_state_only
    }

    /// Combines the tickets of two writes that share one `fdatasync`, and returns the later one.
    ///
    /// # Panics
    ///
    /// Panics if `later` was not issued after `self`, belongs to another node, or covers only the
    /// hard state while `self` also covers entries.
    pub fn merge(self, later: Self) -> Self {
        assert!(
            self.is_hard_state_only || !later.is_hard_state_only,
            "cannot merge a ticket for entries into a hard-state-only ticket",
        );
        assert!(
            self.node == later.node && self.sequence < later.sequence,
            "tickets must be merged in the order they were issued: {} {} then {} {}",
            self.node,
            self.sequence,
            later.node,
            later.sequence,
        );
        later
    }
}

/// The outcome of a proposal. Every proposal has exactly one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every outcome")]
pub enum ProposalOutcome {
    /// The leader appended the proposal. It has taken effect once an entry with the ID `at` is
    /// applied. If a different entry is applied at that index, the proposal was discarded.
    Appended {
        /// The driver's ID for the proposal.
        id: ProposalId,
        /// The ID of the log entry.
        at: EntryId,
    },
    /// The proposal was not appended to any log. It is safe to retry.
    Rejected {
        /// The driver's ID for the proposal.
        id: ProposalId,
        /// The reason for the rejection.
        why: Rejection,
    },
    /// The proposal was forwarded to a leader, and the outcome is unknown. It may still commit.
    Unknown {
        /// The driver's ID for the proposal.
        id: ProposalId,
    },
}

/// The outcome of a read. Every read has exactly one.
#[doc(alias = "ReadState")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every outcome")]
pub enum ReadOutcome {
    /// Leadership was confirmed after the read was requested (thesis §6.4). Serve the read once the
    /// state machine has applied `index`.
    Ready {
        /// The driver's ID for the read.
        id: ReadId,
        /// The read index.
        index: Index,
    },
    /// This node cannot currently serve the read.
    Rejected {
        /// The driver's ID for the read.
        id: ReadId,
        /// The reason for the rejection.
        why: Rejection,
    },
}

/// The reason a request was rejected. A rejected request was not written to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a reason must not compile")]
pub enum Rejection {
    /// This node is not the leader. Retry on the leader, if one is known.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress.
    Transferring {
        /// The transfer target.
        to: NodeId,
    },
    /// Too many requests are pending. Retry with backoff.
    #[doc(alias = "backpressure")]
    Busy,
    /// The command, or the batch that contains it, exceeds the size limit.
    TooLarge {
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The leader has not yet committed an entry in its term (§8), or is waiting for the data node
    /// that must store the second copy, or for a follower to report its disk space. Retry later.
    NotReady,
    /// The leader could not reach a quorum, or its response timed out. Also returned by a leader that
    /// [requires two copies](crate::Options::single_copy_filter) while it has only a witness, and
    /// for a membership change that would leave no voter with a usable copy of the data, or too
    /// few working voters. A typed request also gets it if the state machines are stuck in an
    /// entry. [`RaftCore::health`](crate::RaftCore::health) names the members at fault.
    NoQuorum,
    /// This node has stopped.
    Stopped,
    /// Another membership change is in progress. Retry once it completes.
    MembershipInProgress {
        /// The entry of the pending change.
        at: EntryId,
    },
    /// The [`ChangeSet::expect`](crate::ChangeSet::expect) precondition failed.
    MembershipChanged {
        /// The entry that introduced the current membership.
        now: EntryId,
    },
    /// The change is invalid for the current membership.
    InvalidChange(ChangeError),
    /// The disk is full on the leader, or on a follower without which too few others reply. Reads are
    /// still served.
    NoSpace,
    /// The state machine on this node or on the leader has lost its state and is waiting for a
    /// snapshot. Retry later.
    NoState,
    /// Client sessions are not enabled on the leader.
    NoSessions,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader: Some(leader) } => {
                write!(f, "not the leader; the leader is {leader}")
            }
            Self::NotLeader { leader: None } => f.write_str("no leader is known"),
            Self::Transferring { to } => write!(f, "leadership is being transferred to {to}"),
            Self::Busy => f.write_str("too many pending requests; retry later"),
            Self::TooLarge { bytes_max } => {
                write!(f, "the command or batch is larger than {bytes_max} bytes")
            }
            Self::NotReady => {
                f.write_str("the leader has not yet committed an entry in its term; retry later")
            }
            Self::NoQuorum => f.write_str("too few members are available: they are unreachable, cannot write, lack the data or are stuck applying an entry"),
            Self::Stopped => f.write_str("this node has stopped"),
            Self::MembershipInProgress { at } => {
                write!(f, "another membership change is in progress at entry {at}")
            }
            Self::MembershipChanged { now } => {
                write!(f, "the membership was changed concurrently by entry {now}")
            }
            Self::InvalidChange(why) => write!(f, "{why}"),
            Self::NoSpace => f.write_str("the disk is full on the leader or on too many followers"),
            Self::NoSessions => f.write_str(
                "client sessions are not enabled on the leader; restart it with sessions enabled",
            ),
            Self::NoState => {
                f.write_str("the state machine lost its state and is waiting for a snapshot")
            }
        }
    }
}

impl std::error::Error for Rejection {}

/// The volatile state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader of the current term, if known.
    pub leader: Option<NodeId>,
}
