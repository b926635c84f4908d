//! One node of the world: its disk, and the process that runs on it now, if any.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Event, SessionTable,
    host::{Applier, ApplyJob, LogWorker, SpaceSources, StoredRead},
};
use kontiki_log::{LogReader, Snapshots, SpareMaker};
use kontiki_raft::{
    Bytes, ChangeSet, EntryId, Index, Membership, NodeId, ReadMode, Role, StoreId, Term, Timestamp,
};

use crate::{
    check::{node_history::Witness, watched_log::WatchedLog},
    world::{
        disk::SimDisk,
        host::{
            apply::WatchedReader,
            snapshots::{Bulk, Shipping},
        },
        kv::Kv,
        machine::{Machine, SimMachine},
    },
};

/// One node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) disk: Arc<SimDisk>,
    /// The state machine, as it was last made durable.
    pub(crate) saved: Saved,
    /// Up to here its store has said that it is durable.
    pub(crate) kv_durable: Index,
    /// Its store was damaged on purpose, and was not opened since.
    pub(crate) kv_is_rotten: bool,
    /// Its store was damaged, and no other server has given back what it held.
    pub(crate) kv_is_lost: bool,
    /// Counts the faults that may have silently removed the tail of its store.
    pub(crate) store_rollbacks: u64,
    /// It has found that its state is not that of the others.
    pub(crate) has_diverged: bool,
    /// An older copy of all that it has on its disk.
    pub(crate) backup: Option<Box<Backup>>,
    /// It has noted on its disk that it has met others of its cluster.
    pub(crate) has_had_peers: bool,
    pub(crate) process: Option<Process>,
    /// The membership that its data directory is made with. `None` before it has joined.
    pub(crate) genesis: Option<Membership>,
    /// Its disk does not answer before this time.
    pub(crate) stalled_until: u64,
    /// Its disk is gone for ever.
    pub(crate) is_dead: bool,
    /// How many processes there have been.
    pub(crate) lives: u64,
    /// What happened to it while it was paused, in order.
    pub(crate) held: Option<Vec<Happening>>,
    /// Since when its clock stands still.
    pub(crate) suspended_at: Option<u64>,
    /// When it last came back from a pause.
    pub(crate) resumed: Duration,
    pub(crate) counts: Counts,
    /// Keys of the decisions about this node.
    pub(crate) sync_count: u64,
    pub(crate) apply_count: u64,
    pub(crate) other_count: u64,
}

/// What a durable state machine has saved.
#[derive(Clone, Debug, Default)]
pub(crate) struct Saved {
    pub(crate) content: Machine,
    /// `None` before the first time.
    pub(crate) sessions: Option<SessionTable>,
}

/// What a node had on its disk at one moment, and what was known of that.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) disk: SimDisk,
    pub(crate) saved: Saved,
    pub(crate) kv_durable: Index,
    pub(crate) witness: Witness,
}

/// What a node has put on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages.
    pub messages: u64,
    /// Their bytes, as encoded.
    pub bytes: u64,
}

/// All that a crash forgets.
pub(crate) struct Process {
    pub(crate) life: u64,
    pub(crate) clock: Clock,
    /// Its requests are named by their numbers in the world.
    pub(crate) node: kontiki::host::Node<SimMachine, u64>,
    pub(crate) log: LogWorker<WatchedLog>,
    pub(crate) reader: LogReader,
    pub(crate) spares: SpareMaker,
    /// The state machine, and what feeds it.
    pub(crate) applier: Applier<SimMachine>,
    /// Through which it reads old entries.
    pub(crate) apply_reader: Arc<WatchedReader>,
    pub(crate) snapshots: Snapshots,
    pub(crate) shipping: Shipping,
    /// The core needs nothing up to here.
    pub(crate) purge_asked: Index,
    pub(crate) is_filling: bool,
    /// What waits for the state machine.
    pub(crate) to_apply: VecDeque<ApplyJob<SimMachine>>,
    /// Which of the entries that it was given answer which request.
    pub(crate) handed: Vec<(Index, u64)>,
    /// A snapshot that has found no space will be tried again.
    pub(crate) is_retrying: bool,
    /// A write that has found no space will be tried again.
    pub(crate) is_retrying_write: bool,
    /// For when its timer is set, in the time of the world.
    pub(crate) timer: Option<u64>,
    /// Its data directory.
    pub(crate) store: StoreId,
    /// The membership in force.
    pub(crate) membership: Arc<Membership>,
    /// The data directories of the peers that it has met in this life.
    pub(crate) met: BTreeMap<NodeId, StoreId>,
    /// Until when it may serve reads by a lease, in the time of the world.
    pub(crate) lease: Option<u64>,
    /// A record is on its way to the disk.
    pub(crate) is_syncing: bool,
    /// Whether the disk is full, and for whom.
    pub(crate) space: SpaceSources,
    /// The request that ends leases.
    pub(crate) expiring: Option<u64>,
}

impl Process {
    /// The state machine has applied the log up to here.
    pub(crate) fn applied(&self) -> Index {
        self.applier.position().applied.index
    }

    /// The store, if the state is kept in one.
    pub(crate) fn kv(&mut self) -> Option<&mut Kv> {
        self.applier.machine_mut().kv.as_mut()
    }

    /// The store has failed, and the process exits soon.
    pub(crate) fn has_failed_store(&self) -> bool {
        self.applier.machine().kv.as_ref().is_some_and(|kv| kv.has_failed)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("life", &self.life).finish_non_exhaustive()
    }
}

/// The clock of one process: started somewhere, and never quite right.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    pub(crate) started: u64,
    pub(crate) offset: u64,
    /// Nanoseconds it advances in a millisecond of the world.
    pub(crate) rate: u64,
    /// So much of what it shows has never passed.
    pub(crate) jumped: u64,
}

const EXACT_RATE: u128 = 1_000_000;

impl Clock {
    pub(crate) fn at(&self, now: u64) -> Timestamp {
        let passed = u128::from(now.saturating_sub(self.started)) * u128::from(self.rate);
        Timestamp(self.offset + narrow(passed / EXACT_RATE))
    }

    /// As [`at`](Self::at), for what does not know of timestamps.
    pub(crate) fn time(&self, now: u64) -> Duration {
        Duration::from_nanos(self.at(now).get())
    }

    /// The first moment of the world at which this clock shows `deadline`.
    pub(crate) fn when(&self, deadline: Timestamp) -> u64 {
        let ahead = u128::from(deadline.get().saturating_sub(self.offset)) * EXACT_RATE;
        self.started + narrow(ahead.div_ceil(u128::from(self.rate)))
    }
}

fn narrow(value: u128) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX).min(u64::MAX / 4)
}

/// The number of what is no message of the protocol.
pub(crate) const NO_MESSAGE: u64 = 0;

/// Something that happens to a node at a moment of the world.
#[derive(Debug)]
pub(crate) enum Happening {
    Arrives {
        from: NodeId,
        store: StoreId,
        bytes: Bytes,
        /// Of the message, or [`NO_MESSAGE`].
        number: u64,
    },
    /// An event for the process of this life.
    Event {
        life: u64,
        event: Event,
    },
    /// A client asks for something.
    Asked {
        life: u64,
        number: u64,
        asked: Asked,
    },
    Timer {
        life: u64,
    },
    Synced {
        life: u64,
    },
    Applied {
        life: u64,
    },
    StoredRead {
        life: u64,
        read: Box<StoredRead>,
    },
    FillSpare {
        life: u64,
    },
    SnapshotMade {
        life: u64,
    },
    /// Something arrives on a connection for snapshots.
    Bulk {
        from: NodeId,
        bulk: Box<Bulk>,
    },
    /// The other end of a connection for snapshots may have been silent for long.
    BulkSilence {
        life: u64,
        connection: u64,
        heard: u64,
    },
    /// The disk has done what a snapshot that is received needs next.
    BulkWritten {
        life: u64,
        connection: u64,
    },
    /// What did not fit on the disk is written once more.
    RetryWrite {
        life: u64,
    },
    /// The store writes out what was applied.
    StoreFlush {
        life: u64,
    },
    /// A snapshot that has found no space is tried again.
    RetryRestore {
        life: u64,
    },
    /// The server looks for leases that have ended.
    LeaseLook {
        life: u64,
    },
}

/// What a client asks of a node.
#[derive(Debug)]
pub(crate) enum Asked {
    Propose {
        command: Bytes,
        is_session: bool,
    },
    Read(ReadMode),
    Change(ChangeSet),
    /// Answered when the new servers vote.
    ChangeAndWait(ChangeSet),
}

impl Happening {
    /// Addressed to no process, so it only causes the application to be polled.
    #[cfg(feature = "server")]
    pub(crate) const WAKEUP: Self = Self::Timer { life: 0 };

    /// The life that it is meant for; a message is for whoever lives.
    pub(crate) fn life(&self) -> Option<u64> {
        match self {
            Self::Arrives { .. } | Self::Bulk { .. } => None,
            Self::Event { life, .. }
            | Self::Asked { life, .. }
            | Self::Timer { life }
            | Self::Synced { life }
            | Self::Applied { life }
            | Self::StoredRead { life, .. }
            | Self::FillSpare { life }
            | Self::SnapshotMade { life }
            | Self::BulkSilence { life, .. }
            | Self::BulkWritten { life, .. }
            | Self::RetryWrite { life }
            | Self::StoreFlush { life }
            | Self::RetryRestore { life }
            | Self::LeaseLook { life } => Some(*life),
        }
    }
}

/// A node, as one sees it from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// What it takes itself for.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The leader that it knows of.
    pub leader: Option<NodeId>,
    /// Committed up to here.
    pub commit: Index,
    /// Applied up to here.
    pub applied: Index,
    /// How many commands that are; blank entries are not counted.
    pub commands: u64,
    /// The last entry of its log.
    pub last: EntryId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_has_passed_when_its_moment_has_come() {
        for rate in [950_000, 999_999, 1_000_000, 1_050_001] {
            let clock = Clock { started: 77, offset: 1_234_567, rate, jumped: 0 };
            for deadline in [1_234_567, 1_234_568, 5_000_000_001] {
                let when = clock.when(Timestamp(deadline));
                assert!(deadline <= clock.at(when).get());
                assert!(when <= 77 || clock.at(when - 2).get() < deadline);
            }
        }
    }
}
