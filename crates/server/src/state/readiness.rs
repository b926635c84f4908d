//! Whether this member has a state that it may answer from. All RPCs and probes ask here.
//!
//! A store that starts empty replays the cluster's history, including the time before
//! authentication was enabled. It must not be served until it has caught up. A marker file keeps
//! that true if the member restarts halfway.
//!
//! The keys of an unfinished import are incomplete, so they are not served as current either.
//!
//! | State | Client requests |
//! | --- | --- |
//! | Joining, or awaiting automatic promotion | Wait until the request timeout. |
//! | Repairing its store | The same, but serializable reads fail at once. |
//! | Restarted and catching up | Serializable reads and watches wait for at most two election timeouts, or one request timeout if there is a leader. |
//! | No quorum | Only serializable reads succeed. |
//!
//! A non-linearizable `MemberList` works in all of these states. So does `Status`, except on a new
//! member. They need no credentials until the member learns that authentication is enabled.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use kontiki::{Disk, MemberRole, Membership, NodeId, protocol::Promotion};
use kontiki_store::Store;
use tokio::sync::watch;

use crate::{
    proto::kontikipb::ImportState,
    state::machine::restrictions::Restrictions,
    status::{self, Failure},
};

/// Exists from when the store is found empty until its caught-up state is durable.
const MARKER: &str = "catching-up";

/// Raft promotes no learner beyond this number of voters.
const VOTERS_MAX: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The store has never caught up, or the member is waiting for its vote.
    Joining,
    /// The store was lost or corrupted, and is being resynchronized.
    Repairing,
    /// The store has stopped following the log for lack of memory.
    OutOfMemory,
    /// The store is complete but possibly stale: no quorum was reached since the start.
    Restarted,
    /// The member has caught up since it started.
    Ready,
}

/// Changes whenever an import begins or ends. It is odd during an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ImportEpoch(u64);

impl ImportEpoch {
    pub(super) fn of(state: &ImportState) -> Self {
        Self(state.began_at << 1 | u64::from(state.importer != 0))
    }

    fn load(store: &Store) -> Self {
        Self::of(&Restrictions::load(store).import)
    }

    pub(crate) fn is_importing(self) -> bool {
        self.0 % 2 == 1
    }
}

#[derive(Debug)]
pub(crate) struct Readiness {
    phase: watch::Sender<Phase>,
    /// The [`ImportEpoch`]. Every linearizable read loads it, so it has no lock.
    import: AtomicU64,
    /// Whether a snapshot is being installed. Its keys are visible before `import` is updated.
    is_installing: AtomicBool,
    /// Whether the store has stopped following the log. Unless it is empty, only a restart resets this.
    has_failed: AtomicBool,
    disk: Arc<dyn Disk>,
    /// The directory of the marker.
    dir: PathBuf,
}

impl Readiness {
    /// Determines the initial phase. Call it before anything is applied to `store`.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: PathBuf, store: &Store) -> io::Result<Self> {
        let marker = dir.join(MARKER);
        let is_empty = store.applied().0 == 0;
        let is_marked = match disk.open(&marker) {
            Ok(_) => true,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        if is_empty {
            if !is_marked {
                disk.create(&marker)?;
            }
            disk.sync_dir(&dir)?;
        }
        let phase = if is_empty || is_marked { Phase::Joining } else { Phase::Restarted };
        let (import, is_installing) = (ImportEpoch::load(store).0.into(), false.into());
        let has_failed = AtomicBool::new(false);
        Ok(Self { phase: watch::Sender::new(phase), import, is_installing, has_failed, disk, dir })
    }

    /// Fails unless the member can serve clients: it has a state, and no import is in progress.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.check_state()?;
        let import = ImportEpoch(self.import.load(Ordering::Acquire));
        if import.is_importing() { Err(status::importing().into()) } else { Ok(()) }
    }

    /// The epoch of all keys that have been read from `store` so far, or a later one.
    pub(crate) fn import_epoch(&self, store: &Store) -> ImportEpoch {
        if self.is_installing.load(Ordering::Acquire) {
            return ImportEpoch::load(store);
        }
        ImportEpoch(self.import.load(Ordering::Acquire))
    }

    /// Call this before a snapshot replaces the store, and [`set_import`](Self::set_import) after.
    pub(super) fn begin_install(&self) {
        self.is_installing.store(true, Ordering::Release);
    }

    pub(super) fn set_import(&self, epoch: ImportEpoch) {
        self.import.store(epoch.0, Ordering::Release);
        self.is_installing.store(false, Ordering::Release);
    }

    /// Fails unless requests may be answered from the local state.
    pub(crate) fn check_state(&self) -> Result<(), Failure> {
        let phase = *self.phase.borrow();
        match phase {
            Phase::Joining => Err(status::joining().into()),
            Phase::Repairing | Phase::OutOfMemory => Err(self.failure()),
            Phase::Restarted | Phase::Ready => Ok(()),
        }
    }

    pub(crate) fn has_state(&self) -> bool {
        self.check_state().is_ok()
    }

    pub(crate) fn is_joining(&self) -> bool {
        *self.phase.borrow() == Phase::Joining
    }

    pub(crate) fn is_ready(&self) -> bool {
        *self.phase.borrow() == Phase::Ready
    }

    pub(crate) fn is_restarted(&self) -> bool {
        *self.phase.borrow() == Phase::Restarted
    }

    pub(crate) fn is_repairing(&self) -> bool {
        *self.phase.borrow() == Phase::Repairing
    }

    pub(crate) async fn wait_until_ready(&self) {
        drop(self.phase.subscribe().wait_for(|phase| *phase == Phase::Ready).await);
    }

    pub(crate) fn begin_repair(&self) {
        self.phase.send_replace(Phase::Repairing);
    }

    pub(crate) fn set_ready(&self) {
        self.phase.send_modify(|phase| {
            if !self.has_failed() {
                *phase = Phase::Ready;
            }
        });
    }

    /// Stops serving, because the store no longer follows the log.
    pub(crate) fn fail(&self) {
        self.has_failed.store(true, Ordering::Release);
        self.begin_repair();
    }

    /// Like [`fail`](Self::fail), for lack of memory.
    pub(super) fn block(&self) {
        self.phase.send_modify(|phase| {
            self.has_failed.store(true, Ordering::Release);
            *phase = Phase::OutOfMemory;
        });
    }

    /// Lets a blocked member catch up, after a snapshot has filled its empty store.
    pub(super) fn unblock(&self) {
        self.phase.send_if_modified(|phase| {
            let is_blocked = *phase == Phase::OutOfMemory;
            if is_blocked {
                self.has_failed.store(false, Ordering::Release);
                *phase = Phase::Joining;
            }
            is_blocked
        });
    }

    pub(crate) fn is_out_of_memory(&self) -> bool {
        *self.phase.borrow() == Phase::OutOfMemory
    }

    /// The error for a request that has found the store [failed](Self::has_failed).
    pub(crate) fn failure(&self) -> Failure {
        if self.is_out_of_memory() { status::out_of_memory() } else { status::refetching() }.into()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    pub(crate) async fn wait_until_failed(&self) {
        drop(self.phase.subscribe().wait_for(|_| self.has_failed()).await);
    }

    /// Makes the store durable up to `caught_up` and removes the marker. Blocks. Fails with
    /// [`WouldBlock`](io::ErrorKind::WouldBlock) until the log is durable up to there.
    pub(crate) fn persist(&self, store: &Store, caught_up: u64) -> io::Result<()> {
        store.flush().map_err(io::Error::other)?;
        if store.is_full() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if store.durable_applied() < caught_up {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        match self.disk.remove(&self.dir.join(MARKER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.disk.sync_dir(&self.dir),
        }
    }
}

/// Whether a member that was added as a voter does not fully count towards the quorum yet.
/// Operators stop the next member as soon as this one looks ready.
pub(crate) fn awaits_promotion(membership: &Membership, node: NodeId) -> bool {
    match membership.member(node).map(|member| member.role) {
        Some(MemberRole::Learner { promotion: Promotion::ByHand }) => false,
        Some(MemberRole::Learner { promotion: Promotion::Replacing(_) }) | None => true,
        Some(MemberRole::Learner { .. }) => membership.voters().count() < VOTERS_MAX,
        // A joint configuration still needs a majority of the previous voters.
        Some(_) => membership.is_joint() && !membership.outgoing.contains(&node),
    }
}
