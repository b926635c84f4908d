//! A simulated node: its disk and its running process, if any.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use kontiki::unstable::{ApplyJob, RequestId, StoredRead};
use kontiki_disk::sim::SimDisk;
use kontiki_log::Snapshots;
use kontiki_raft::{
    Bytes, ChangeSet, EntryId, Index, Input, Membership, NodeId, ReadMode, Role, StoreId, Term,
};

use crate::{
    check::{node_history::NodeHistory, watched_log::WatchedLog},
    kernel::Clock,
    stepped::SimNode,
    workload::machine::Machine,
    world::{
        kv::Kv,
        machine::SimMachine,
        runtime::{
            apply::WatchedReader,
            calls::Calls,
            snapshots::{Bulk, SnapshotTransfers},
        },
    },
};

/// One node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) disk: Arc<SimDisk>,
    /// The last durable state of the state machine.
    pub(crate) saved: Saved,
    /// The highest index that its store has reported as durable.
    pub(crate) kv_durable: Index,
    /// Corruption was injected into its store since it was last opened.
    pub(crate) kv_is_corrupt: bool,
    /// Its store was lost and is not resynchronized yet.
    pub(crate) kv_is_lost: bool,
    /// Its application has given up the entries up to this index, until it restores a snapshot.
    pub(crate) abandoned: Index,
    /// Counts the faults that may have silently removed the tail of its store.
    pub(crate) store_rollbacks: u64,
    /// It has detected that its state diverged.
    pub(crate) has_diverged: bool,
    /// An older copy of the node's disk.
    pub(crate) backup: Option<Box<Backup>>,
    /// It has durably recorded contact with a peer.
    pub(crate) has_had_peers: bool,
    pub(crate) process: Option<Process>,
    /// The membership with which its data directory is initialized. `None` before it has joined.
    pub(crate) genesis: Option<Membership>,
    /// Whether its state machine runs no jobs.
    pub(crate) is_apply_held: bool,
    /// The end of the current disk stall.
    pub(crate) stalled_until: u64,
    /// The end of the stall that the latest sync has met. Ending a stall early does not advance it.
    pub(crate) sync_stalled_until: u64,
    /// The number of completed syncs of the log.
    pub(crate) syncs: u64,
    /// What is added to every sync of the log.
    pub(crate) extra_sync_time: u64,
    /// Its disk was destroyed.
    pub(crate) is_dead: bool,
    /// The number of processes started so far.
    pub(crate) incarnations: u64,
    /// The events queued while it is paused.
    pub(crate) held: Option<Vec<NodeEvent>>,
    /// When its clock was stopped.
    pub(crate) suspended_at: Option<u64>,
    /// When the node last resumed from a pause.
    pub(crate) resumed: Duration,
    pub(crate) counts: Counts,
    /// RNG keys for decisions about this node.
    pub(crate) sync_count: u64,
    pub(crate) apply_count: u64,
    pub(crate) other_count: u64,
}

/// The state that a durable state machine has persisted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Saved {
    pub(crate) content: Machine,
    pub(crate) session_rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A copy of a node's disk, with the checker's record of it.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) disk: SimDisk,
    pub(crate) saved: Saved,
    pub(crate) kv_durable: Index,
    pub(crate) history: NodeHistory,
}

/// The traffic that a node has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of messages.
    pub messages: u64,
    /// The total encoded size of the messages, in bytes.
    pub bytes: u64,
}

/// The volatile state of a node.
pub(crate) struct Process {
    pub(crate) incarnation: u64,
    pub(crate) clock: Clock,
    /// The production driver, handle and workers.
    pub(crate) node: SimNode<SimMachine, WatchedLog>,
    pub(crate) calls: Calls,
    /// The apply worker's log reader.
    pub(crate) apply_reader: Arc<WatchedReader>,
    pub(crate) snapshots: Snapshots,
    pub(crate) transfers: SnapshotTransfers,
    /// The index up to which the core has requested a purge.
    pub(crate) purge_asked: Index,
    pub(crate) is_filling: bool,
    /// Queued apply jobs.
    pub(crate) to_apply: VecDeque<ApplyJob<SimMachine>>,
    /// The index and request of each submitted entry that has a waiter.
    pub(crate) dispatched: Vec<(Index, RequestId)>,
    /// A retry of a snapshot installation is scheduled.
    pub(crate) is_retrying: bool,
    /// A retry of a log write is scheduled.
    pub(crate) is_retrying_write: bool,
    /// A check whether the log is idle is scheduled.
    pub(crate) awaits_idle_log: bool,
    /// The simulation time at which its timer fires.
    pub(crate) timer: Option<u64>,
    /// The ID of its data directory.
    pub(crate) store: StoreId,
    /// The current membership.
    pub(crate) membership: Arc<Membership>,
    /// The store IDs of the peers that this process has seen.
    pub(crate) met: BTreeMap<NodeId, StoreId>,
    /// The simulation time at which its leader lease ends.
    pub(crate) lease: Option<u64>,
    /// A sync is in progress.
    pub(crate) is_syncing: bool,
    /// The last request to expire leases.
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store has key leases"))]
    pub(crate) expiring: Option<u64>,
}

impl Process {
    /// Returns the state machine's applied index.
    pub(crate) fn applied(&self) -> Index {
        self.node.workers.applier().position().applied.index
    }

    pub(crate) fn machine(&self) -> &SimMachine {
        self.node.machine()
    }

    pub(crate) fn machine_mut(&mut self) -> &mut SimMachine {
        self.node.workers.applier_mut().machine_mut()
    }

    /// The store, if the state is kept in one.
    pub(crate) fn kv(&mut self) -> Option<&mut Kv> {
        self.machine_mut().kv.as_mut()
    }

    /// The store has failed, and the process exits soon.
    pub(crate) fn has_failed_store(&self) -> bool {
        self.machine().kv.as_ref().is_some_and(|kv| kv.has_failed)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("life", &self.incarnation).finish_non_exhaustive()
    }
}

/// The message number of traffic other than Raft messages.
pub(crate) const NO_MESSAGE: u64 = 0;

/// An event for one node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Arrives {
        from: NodeId,
        store: StoreId,
        bytes: Bytes,
        /// The message's number, or [`NO_MESSAGE`].
        number: u64,
    },
    /// An input for one incarnation.
    Event {
        incarnation: u64,
        event: Input,
    },
    /// Evidence that a peer's process has exited.
    PeerExited {
        incarnation: u64,
        peer: NodeId,
    },
    /// A client request.
    Asked {
        incarnation: u64,
        number: u64,
        asked: Asked,
    },
    Timer {
        incarnation: u64,
    },
    Synced {
        incarnation: u64,
    },
    Applied {
        incarnation: u64,
    },
    StoredRead {
        incarnation: u64,
        read: Box<StoredRead>,
    },
    FillSpare {
        incarnation: u64,
    },
    SnapshotMade {
        incarnation: u64,
    },
    /// Data arrives on a snapshot connection.
    Bulk {
        from: NodeId,
        bulk: Box<Bulk>,
    },
    /// The idle timeout of a snapshot connection.
    BulkSilence {
        incarnation: u64,
        connection: u64,
        deliveries: u64,
    },
    /// A disk job of an incoming snapshot completes.
    BulkWritten {
        incarnation: u64,
        connection: u64,
    },
    /// Retries a log write that ran out of space.
    RetryWrite {
        incarnation: u64,
    },
    /// Records the end of the log if it is idle.
    IdleLog {
        incarnation: u64,
    },
    /// Flushes the store.
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store schedules it"))]
    StoreFlush {
        incarnation: u64,
    },
    /// Retries a snapshot installation that ran out of space.
    RetryRestore {
        incarnation: u64,
    },
    /// Checks for expired leases.
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store schedules it"))]
    ExpiryCheck {
        incarnation: u64,
    },
}

/// A client request.
#[derive(Debug)]
pub(crate) enum Asked {
    Propose {
        command: Bytes,
        is_session: bool,
    },
    /// The deadline is on the node's clock.
    ProposeUntil {
        command: Bytes,
        deadline: kontiki_raft::Timestamp,
    },
    ProposeInTerm {
        command: Bytes,
        term: Term,
    },
    Read(ReadMode),
    Change(ChangeSet),
    /// Completes when the new members are voters.
    ChangeAndWait(ChangeSet),
}

impl NodeEvent {
    /// Addressed to no process, so it only causes the application to be polled.
    pub(crate) const WAKEUP: Self = Self::Timer { incarnation: 0 };

    /// The incarnation that the event is for. Messages reach any incarnation.
    pub(crate) fn incarnation(&self) -> Option<u64> {
        match self {
            Self::Arrives { .. } | Self::Bulk { .. } => None,
            Self::Event { incarnation, .. }
            | Self::PeerExited { incarnation, .. }
            | Self::Asked { incarnation, .. }
            | Self::Timer { incarnation }
            | Self::Synced { incarnation }
            | Self::Applied { incarnation }
            | Self::StoredRead { incarnation, .. }
            | Self::FillSpare { incarnation }
            | Self::SnapshotMade { incarnation }
            | Self::BulkSilence { incarnation, .. }
            | Self::BulkWritten { incarnation, .. }
            | Self::RetryWrite { incarnation }
            | Self::IdleLog { incarnation }
            | Self::StoreFlush { incarnation }
            | Self::RetryRestore { incarnation }
            | Self::ExpiryCheck { incarnation } => Some(*incarnation),
        }
    }
}

/// The observable state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The number of applied commands, excluding no-op entries.
    pub commands: u64,
    /// The last log entry.
    pub last: EntryId,
}
