//! Quarantines a corrupt store so that it can be rebuilt from the log or from peers.
//!
//! Quarantined files are never served or deleted. A store that holds the only copy of the data
//! stays in place: `tasks::repair` decides that. Repeated corruption indicates a failing disk, so repairs are limited.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use kontiki::{
    Disk, Fault, FileLog, Identity, IdentityRequest, Index, LogOptions, LogStore as _, Membership,
    NodeId, RealDisk, storage::DiskLock, with_causes,
};
use kontiki_store::{Fatal, Store, StoreOptions};

use crate::{
    ServerFault,
    error::{REPAIRS_SPAN, RepairError},
    storage::data_dir::{damaged_store_dir, damaged_within, log_dir, store_dir},
};

/// The maximum number of repairs within [`REPAIRS_SPAN`].
const REPAIRS_MAX: usize = 3;

/// Moved first. The store does not open without it, so a crash cannot expose a partial store.
const STATE_FILE: &str = "STATE";

/// Stays in place and is locked during the move, so the old store cannot write into the new one.
const LOCK_FILE: &str = "LOCK";

/// How long to wait for in-flight reads to release the store.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between attempts to acquire the lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// The decision to stop the server and quarantine its store, or to delete one that
/// [needs a fresh snapshot](NeedsFreshSnapshot).
#[derive(Clone, Debug)]
pub(crate) struct Repair {
    pub(crate) damage: Fatal,
    pub(crate) source: Source,
}

/// From where a corrupt store can be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// This member's log has every entry.
    Log,
    /// Another data voter serves.
    Peer,
    /// The cluster has no other data node. [`move_aside`] then fails.
    Nowhere,
}

impl RepairError {
    /// Reports repeated repairs as divergence if `fault` is a divergence.
    pub(crate) fn after(self, fault: &ServerFault, data_dir: &Path) -> Self {
        match (self, fault) {
            (Self::TooOften { count, .. }, ServerFault::Raft(Fault::Diverged { .. })) => {
                Self::Differs { count, dir: data_dir.to_owned() }
            }
            (error, _) => error,
        }
    }
}

/// Describes `fault` if it is store corruption or divergence.
pub(crate) fn damage_of(fault: &ServerFault) -> Option<String> {
    let fatal = match fault {
        ServerFault::Store(fatal) => damage(fatal),
        ServerFault::Raft(Fault::Machine { source, .. } | Fault::Restore { source, .. }) => {
            damage_in(source)
        }
        ServerFault::Raft(Fault::Diverged { at }) => {
            return Some(format!("state diverged from peers at index {at}"));
        }
        _ => None,
    };
    fatal.map(|fatal| with_causes(&fatal))
}

/// Extracts a store corruption error wrapped in an I/O error.
pub(crate) fn damage_in(error: &io::Error) -> Option<Fatal> {
    error.get_ref().and_then(|source| source.downcast_ref()).and_then(damage)
}

pub(crate) fn damage(fatal: &Fatal) -> Option<Fatal> {
    matches!(fatal, Fatal::Corrupt { .. }).then(|| fatal.clone())
}

/// A received snapshot cannot be restored while the current store occupies the disk or the memory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NeedsStoreSpace {
    #[error(
        "the snapshot needs {bytes} bytes, but the outdated store leaves only {free} bytes free"
    )]
    Disk { bytes: u64, free: u64 },
    #[error(
        "the snapshot needs more than the {bytes_max} bytes of memory that the outdated store leaves"
    )]
    Memory { bytes_max: u64 },
    #[error("the store ran out of memory, and the snapshot that replaces it has arrived")]
    Blocked,
}

/// The store has stopped following the log for lack of memory, and the data of the peers now fits.
/// The disk has no space for a snapshot beside it.
#[derive(Debug, thiserror::Error)]
#[error("the member ran out of memory, and needs a snapshot at index {first} or later")]
pub(crate) struct NeedsFreshSnapshot {
    pub(crate) first: Index,
}

/// The earliest index of the snapshot, if `fatal` was caused by [`NeedsFreshSnapshot`].
pub(crate) fn fresh_snapshot_from(fatal: &Fatal) -> Option<Index> {
    let Fatal::Io { source, .. } = fatal else { return None };
    source.downcast_ref().map(|needed: &NeedsFreshSnapshot| needed.first)
}

/// The index of the snapshot, if `fault` was caused by [`NeedsStoreSpace::Blocked`]. The restarted member
/// must wait for a snapshot, because a node with a complete log would replay that instead.
pub(crate) fn received_snapshot(fault: &Fault) -> Option<Index> {
    let Fault::Restore { at, source } = fault else { return None };
    matches!(source.get_ref()?.downcast_ref()?, NeedsStoreSpace::Blocked).then_some(at.index)
}

/// Whether `fault` was caused by [`NeedsStoreSpace`].
pub(crate) fn needs_store_space(fault: &ServerFault) -> bool {
    let ServerFault::Raft(Fault::Restore { source, .. }) = fault else { return false };
    source.get_ref().is_some_and(|source| source.is::<NeedsStoreSpace>())
}

/// Deletes the contents of the closed store. This loses nothing if a durable snapshot supersedes it.
pub(crate) fn clear_store(disk: Arc<dyn Disk>, data_dir: &Path) -> io::Result<()> {
    let dir = store_dir(data_dir);
    drop(lock(&*disk, &dir, LOCK_TIMEOUT)?);
    let options = StoreOptions { background: false, ..StoreOptions::default() };
    let store = Store::open_on(disk, &dir, options).map_err(io::Error::other)?;
    store.clear().map_err(io::Error::other)
}

/// Quarantines the store if its data is recoverable, and returns the new location. The store and
/// the log must be closed.
pub(crate) fn move_aside(data_dir: &Path) -> Result<PathBuf, RepairError> {
    let dir = store_dir(data_dir);
    let count = recent_repairs(&dir, SystemTime::now());
    if REPAIRS_MAX <= count {
        return Err(RepairError::TooOften { count, dir });
    }
    let LogSummary { start, has_peers } = LogSummary::read(data_dir)?;
    if !has_peers && start != Index::ZERO {
        return Err(RepairError::Alone { log_start: start.get(), dir });
    }
    quarantine(&RealDisk, &dir).map_err(|source| RepairError::Move { dir, source })
}

/// Counts the quarantines within [`REPAIRS_SPAN`], including those by earlier processes.
fn recent_repairs(dir: &Path, now: SystemTime) -> usize {
    let moved_to = |place: fn(&Path, u32) -> PathBuf| {
        (1..).map(move |number| fs::metadata(place(dir, number))).take_while(Result::is_ok)
    };
    moved_to(damaged_store_dir)
        .chain(moved_to(damaged_within))
        .filter_map(|found| found.and_then(|found| found.modified()).ok())
        .filter(|&moved| now.duration_since(moved).is_ok_and(|ago| ago < REPAIRS_SPAN))
        .count()
}

/// Whether the closed log has lost its first entries to compaction.
pub(crate) fn is_log_purged(data_dir: &Path) -> Result<bool, RepairError> {
    Ok(LogSummary::read(data_dir)?.start != Index::ZERO)
}

/// What a closed log shows about other copies of the data.
#[derive(Default)]
struct LogSummary {
    /// The last purged index.
    start: Index,
    /// Whether the cluster has another data node.
    has_peers: bool,
}

impl LogSummary {
    fn read(data_dir: &Path) -> Result<Self, RepairError> {
        let dir = log_dir(data_dir);
        let found = Identity::of_dir(&RealDisk, &dir).map_err(|e| RepairError::Log(e.into()))?;
        let Some(Identity { cluster, node, genesis, store }) = found else {
            return Ok(Self::default());
        };
        let request = IdentityRequest { cluster, node, genesis, new_store: store };
        let log = FileLog::new(Arc::new(RealDisk), dir, LogOptions::default());
        let recovered = Box::new(log).open(&request).map_err(RepairError::Log)?.recovered;
        let has_peers = recovered.memberships.last().is_some_and(|(_, it)| has_data_peer(it, node));
        Ok(Self { start: recovered.log_start.index, has_peers })
    }
}

/// Whether a member other than `node` stores data, as a voter or a learner.
pub(crate) fn has_data_peer(membership: &Membership, node: NodeId) -> bool {
    membership.replicas().into_iter().any(|other| other != node && !membership.is_witness(other))
}

/// Moves the store's files to a new sibling directory. Uses a subdirectory if the store is a mount
/// point, because renames cannot cross file systems.
fn quarantine(disk: &dyn Disk, dir: &Path) -> io::Result<PathBuf> {
    let _lock = lock(disk, dir, LOCK_TIMEOUT)?;
    match move_files(disk, dir, damaged_store_dir) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            move_files(disk, dir, damaged_within)
        }
        moved => moved,
    }
}

fn move_files(
    disk: &dyn Disk,
    dir: &Path,
    place: fn(&Path, u32) -> PathBuf,
) -> io::Result<PathBuf> {
    let mut number = 1;
    while !is_missing(disk.list(&place(dir, number)))? {
        number += 1;
    }
    let to = place(dir, number);
    disk.create_dir_all(&to)?;
    let mut names = disk.list(dir)?;
    names.retain(|name| name.as_os_str() != LOCK_FILE);
    names.sort_by_key(|name| (name.as_os_str() != STATE_FILE, name.clone()));
    for (count, name) in names.iter().enumerate() {
        if let Err(error) = disk.rename(&dir.join(name), &to.join(name)) {
            if count == 0 {
                fs::remove_dir(&to).unwrap_or_default(); // it would count as a repair
            }
            return Err(error);
        }
        if name.as_os_str() == STATE_FILE {
            disk.sync_dir(&to)?;
            disk.sync_dir(dir)?;
        }
    }
    disk.sync_dir(&to)?;
    disk.sync_dir(dir)?;
    Ok(to)
}

/// Acquires the store's lock, waiting up to `timeout`.
fn lock(disk: &dyn Disk, dir: &Path, timeout: Duration) -> io::Result<Box<dyn DiskLock>> {
    let began = Instant::now();
    loop {
        match disk.lock(&dir.join(LOCK_FILE)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && began.elapsed() < timeout => {
                thread::sleep(LOCK_INTERVAL);
            }
            locked => return locked,
        }
    }
}

fn is_missing(listed: io::Result<Vec<PathBuf>>) -> io::Result<bool> {
    match listed {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_store::{Store, StoreOptions};
    use kontiki_test_support::{DiskHooks, HookedDisk};

    use super::*;

    #[test]
    fn quarantine_moves_each_file_and_never_overwrites_an_earlier_store() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        for round in 1..=2 {
            fs::create_dir_all(&store).unwrap();
            fs::write(store.join("STATE"), "state").unwrap();
            fs::write(store.join("1.seg"), format!("round {round}")).unwrap();
            let to = quarantine(&RealDisk, &store).unwrap();
            assert_eq!(to, dir.path().join(format!("store.damaged-{round}")));
            assert_eq!(fs::read_to_string(to.join("STATE")).unwrap(), "state");
            assert_eq!(fs::read_to_string(to.join("1.seg")).unwrap(), format!("round {round}"));
            assert_eq!(RealDisk.list(&store).unwrap(), [PathBuf::from("LOCK")]);
        }
        assert_eq!(recent_repairs(&store, SystemTime::now()), 2);
        assert_eq!(recent_repairs(&store, SystemTime::now() + REPAIRS_SPAN * 2), 0);
    }

    /// Simulates a separate volume mounted at the given path.
    #[derive(Debug)]
    struct Volume(PathBuf);

    impl DiskHooks for Volume {
        fn before_rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            if from.starts_with(&self.0) != to.starts_with(&self.0) {
                return Err(ErrorKind::CrossesDevices.into());
            }
            Ok(())
        }
    }

    /// Renames cannot leave the volume, so the new store must tolerate the quarantine directory.
    #[test]
    fn a_store_on_its_own_volume_is_quarantined_within_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        fs::create_dir_all(store.join("lost+found")).unwrap();
        let disk = HookedDisk::new(RealDisk, Arc::new(Volume(store.clone())));
        for round in 1..=2 {
            fs::write(store.join("STATE"), "state").unwrap();
            fs::write(store.join("1.seg"), format!("round {round}")).unwrap();
            let to = quarantine(&*disk, &store).unwrap();
            assert_eq!(to, store.join(format!("damaged-{round}")));
            assert_eq!(fs::read_to_string(to.join("1.seg")).unwrap(), format!("round {round}"));
            assert_eq!(RealDisk.list(&store).unwrap(), [PathBuf::from("LOCK")]);
            assert_eq!(recent_repairs(&store, SystemTime::now()), round);
        }
        assert!(!damaged_store_dir(&store, 1).exists());
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        Store::open(&store, options).unwrap();
    }

    /// A remaining reader keeps the store's background writer alive.
    #[test]
    fn a_store_that_is_open_is_not_moved() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options).unwrap();
        let refused = lock(&RealDisk, dir.path(), Duration::ZERO).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::WouldBlock);
        drop(store);
        lock(&RealDisk, dir.path(), Duration::ZERO).unwrap();
        assert!(
            dir.path().join(STATE_FILE).exists(),
            "`STATE_FILE` must match the store's file name"
        );
    }

    #[test]
    fn repeated_corruption_is_treated_as_a_failing_disk() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_dir(dir.path());
        for round in 1..=4 {
            fs::create_dir_all(&store).unwrap();
            fs::write(store.join("file"), "x").unwrap();
            match move_aside(dir.path()) {
                Ok(_) => assert!(round <= 3, "round {round}"),
                Err(RepairError::TooOften { count: 3, .. }) => assert_eq!(round, 4),
                Err(other) => panic!("round {round}: {other}"),
            }
        }
        assert!(store.join("file").exists(), "the store must not be moved");
    }

    #[test]
    fn only_corruption_is_repaired() {
        let corrupt = Fatal::Corrupt { file: "1.seg".into(), offset: 7, what: "a test".to_owned() };
        let io = Fatal::Io { op: "read", source: Arc::new(io::Error::other("a test")) };
        assert!(damage_of(&ServerFault::Store(corrupt.clone())).is_some());
        assert!(damage_of(&ServerFault::Store(io)).is_none());
        assert!(damage_of(&ServerFault::Removed).is_none());
        assert!(damage_of(&ServerFault::Raft(Fault::Diverged { at: Index(7) })).is_some());
        let source = Arc::new(io::Error::other(corrupt.clone()));
        let upto = kontiki::EntryId::new(9, 2);
        let restore = Fault::Restore { at: upto, source: Arc::clone(&source) };
        assert!(damage_of(&ServerFault::Raft(restore)).is_some());
        assert!(damage_of(&ServerFault::Raft(Fault::Machine { upto, source })).is_some());
        assert!(damage_in(&io::Error::other(corrupt)).is_some());
        assert!(damage_in(&ErrorKind::NotFound.into()).is_none());
    }
}
