//! Which entries and snapshots a node keeps.
//!
//! `Retention` decides for a running node, without I/O. The functions execute the removals.
//!
//! | A snapshot is removed when | Decided by |
//! | --- | --- |
//! | a persistent state machine has made its contents durable | `Retention::removal`, and [`is_superseded_at_startup`] |
//! | it is only a view of a persistent state machine, and no follower awaits it | `Retention::removal` |
//! | the log no longer continues from it, and it is not the newest | `Retention::removal` |
//! | the disk is too full for the next one, and a newer one is intact | `Retention::fallback_removal`, and [`remove_fallback`] |
//! | the node has diverged | [`discard_diverged`] |
//!
//! Two rules are part of the files' own consistency. [`Snapshots`] never keeps more than one
//! fallback, and recovery removes the snapshots that do not belong to the recovered log.

use std::{sync::Arc, time::Duration};

use kontiki_log::{SnapshotInfo, Snapshots};
use kontiki_raft::{Index, Timestamp};

/// A required purge uses a snapshot if a persistent state machine flushes nothing for this long.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// On a full disk, a state machine that flushes nothing for this long gets the space of the log.
const FULL_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between attempts to remove the same fallback. Each reads a whole snapshot.
const FALLBACK_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How much a log needs the space of a group's entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PurgeUrgency {
    /// The entries that another replica needs are kept.
    Optional,
    /// A replica that needs the entries receives a snapshot instead.
    Required,
    /// A required purge is late, so even a persistent state machine takes a snapshot.
    Overdue,
}

/// What a running node stores, and the state of its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Storage {
    /// The last purged entry.
    pub(crate) log_start: Index,
    /// The last durable entry.
    pub(crate) log_durable: Index,
    /// No other replica needs the entries up to this index.
    pub(crate) unneeded: Index,
    pub(crate) applied: Index,
    /// The last applied index that the state machine has made durable.
    pub(crate) flushed: Index,
    /// The last index of the newest snapshot, or zero if there is none.
    pub(crate) snapshot: Index,
    pub(crate) is_witness: bool,
    pub(crate) is_state_corrupt: bool,
    pub(crate) is_disk_full: bool,
    /// Whether writes or the next snapshot need the space of the newest snapshot.
    pub(crate) needs_snapshot_space: bool,
    /// Whether the latest attempt to snapshot the applied state did not fit on the disk.
    pub(crate) has_snapshot_overflowed: bool,
    /// Whether the installation of a received snapshot is incomplete.
    pub(crate) is_installing: bool,
    /// Whether a responsive follower needs a snapshot.
    pub(crate) is_snapshot_awaited: bool,
    /// Whether a follower needs a snapshot, and has been responsive so recently that it may return.
    pub(crate) is_view_awaited: bool,
}

/// How to free the space of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Purge {
    pub(crate) upto: Index,
    /// Whether a snapshot must cover the entries first.
    pub(crate) needs_snapshot: bool,
    /// Whether a persistent state machine has applied entries up to `upto` without flushing them.
    pub(crate) awaits_flush: bool,
}

/// The snapshots to remove, by the last index that they may cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// A persistent state machine has their contents. This includes the newest snapshot.
    Superseded(Index),
    /// They are useless as a fallback, because the log does not continue from them.
    Stale(Index),
}

/// Decides which entries a running node purges, and which snapshots it removes.
#[derive(Debug)]
pub(crate) struct Retention {
    /// Whether only snapshots make the state durable.
    is_in_memory: bool,
    /// Since when a required purge or a full disk has waited for the state machine to flush.
    unflushed_since: Option<Timestamp>,
    /// Counts the backups that have yet to open their snapshot. Each holds a clone.
    holds: Arc<()>,
    /// The last index of the newest snapshot that is only a view.
    view: Option<Index>,
    removes_stale: bool,
    stale_removed_upto: Index,
    last_fallback_removal: Option<FallbackRemoval>,
}

#[derive(Clone, Copy, Debug)]
struct FallbackRemoval {
    /// The snapshot whose fallback was to be removed.
    newest: Index,
    retry_at: Timestamp,
}

impl Retention {
    pub(crate) fn new(is_in_memory: bool) -> Self {
        Self {
            is_in_memory,
            unflushed_since: None,
            holds: Arc::new(()),
            view: None,
            removes_stale: false,
            stale_removed_upto: Index::ZERO,
            last_fallback_removal: None,
        }
    }

    /// Keeps all snapshots until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        Arc::clone(&self.holds)
    }

    fn is_held(&self) -> bool {
        1 < Arc::strong_count(&self.holds)
    }

    /// Enables [`Removal::Stale`].
    pub(crate) fn remove_stale_snapshots(&mut self) {
        self.removes_stale = true;
    }

    /// Records that the snapshot that ends at `last` is a view.
    pub(crate) fn on_view(&mut self, last: Index) {
        self.view = self.view.max(Some(last));
    }

    /// Records that the state machine has made more entries durable.
    pub(crate) fn on_flushed(&mut self) {
        self.unflushed_since = None;
    }

    /// Whether no flush has followed within `timeout` of the first call that needed one.
    fn is_flush_late(&mut self, now: Timestamp, timeout: Duration) -> bool {
        *self.unflushed_since.get_or_insert(now) + timeout <= now
    }

    /// Decides how to free the space of the entries up to `upto`.
    pub(crate) fn purge(
        &mut self,
        now: Timestamp,
        storage: &Storage,
        upto: Index,
        urgency: PurgeUrgency,
    ) -> Purge {
        let upto = match urgency {
            PurgeUrgency::Optional => upto.min(storage.unneeded),
            PurgeUrgency::Required | PurgeUrgency::Overdue => upto,
        };
        if storage.is_witness {
            // It has no state that would have to cover the entries.
            return Purge { upto, needs_snapshot: false, awaits_flush: false };
        }
        // A persistent state machine normally makes the entries durable without a snapshot.
        let awaits_flush = !self.is_in_memory && storage.flushed < upto.min(storage.applied);
        let is_stalled = awaits_flush
            && urgency != PurgeUrgency::Optional
            && self.is_flush_late(now, FLUSH_TIMEOUT);
        let is_late = is_stalled || (urgency == PurgeUrgency::Overdue && upto <= storage.applied);
        let needs_snapshot = storage.flushed < upto && (self.is_in_memory || is_late);
        Purge { upto, needs_snapshot, awaits_flush }
    }

    /// Returns the index up to which to purge if the state machine has no space to flush. It cannot
    /// free any space itself until it has flushed its deletions.
    pub(crate) fn release_log(&mut self, now: Timestamp, storage: &Storage) -> Option<Index> {
        let is_stuck = storage.is_disk_full
            && !self.is_in_memory
            // An unusable state never flushes, and may be rebuilt from the log.
            && !storage.is_state_corrupt
            && storage.flushed < storage.applied
            && self.is_flush_late(now, FULL_FLUSH_TIMEOUT);
        is_stuck.then_some(storage.unneeded)
    }

    /// Whether [`removal`](Self::removal) currently depends on the newest snapshot.
    pub(crate) fn tracks_snapshots(&self) -> bool {
        self.removes_stale || !(self.is_in_memory || self.is_held())
    }

    /// A cheap precondition of [`removal`](Self::removal), given the newest snapshot.
    pub(crate) fn may_remove(&self, snapshot: Index) -> bool {
        let has_candidate = self.may_be_superseded(snapshot)
            || self.view.is_some()
            || self.may_have_stale(snapshot);
        has_candidate && !self.is_held()
    }

    fn may_be_superseded(&self, snapshot: Index) -> bool {
        !self.is_in_memory && Index::ZERO < snapshot
    }

    fn may_have_stale(&self, snapshot: Index) -> bool {
        self.removes_stale && self.stale_removed_upto.next() < snapshot
    }

    /// Returns the snapshots that are no longer worth their space.
    pub(crate) fn removal(&mut self, storage: &Storage) -> Option<Removal> {
        if !self.may_remove(storage.snapshot) {
            None
        } else if self.is_superseded(storage) {
            self.view.take_if(|view| *view <= storage.snapshot);
            Some(Removal::Superseded(storage.snapshot))
        } else if let Some(view) = self.view.take_if(|view| is_view_unneeded(*view, storage)) {
            Some(Removal::Superseded(view))
        } else {
            self.take_stale(storage).map(Removal::Stale)
        }
    }

    /// The snapshots of a persistent state machine would fill this disk before those of the peers.
    fn is_superseded(&self, storage: &Storage) -> bool {
        self.may_be_superseded(storage.snapshot)
            && storage.snapshot <= storage.flushed
            && (storage.needs_snapshot_space || storage.snapshot < storage.log_start)
            // A transfer can resume only from the same file, and a full leader cannot write another.
            && !storage.is_snapshot_awaited
    }

    fn take_stale(&mut self, storage: &Storage) -> Option<Index> {
        // The newest snapshot stays, because a follower may be waiting for it.
        let kept = storage.snapshot.min(storage.log_start);
        // Until a received snapshot is restored, a crash may bring back the previous log.
        if !self.may_have_stale(kept) || storage.applied < storage.log_start {
            return None;
        }
        self.stale_removed_upto = kept.prev();
        Some(self.stale_removed_upto)
    }

    /// Returns the snapshot whose fallback must go, because the next one did not fit on a full disk.
    /// A purge removes only whole segments, so it may never make that fallback stale.
    pub(crate) fn fallback_removal(&mut self, now: Timestamp, storage: &Storage) -> Option<Index> {
        let newest = storage.snapshot;
        let is_backing_off = self
            .last_fallback_removal
            .is_some_and(|last| last.newest == newest && now < last.retry_at);
        let is_due = storage.is_disk_full
            && self.is_in_memory
            && storage.has_snapshot_overflowed
            && !self.is_held()
            // Recovery must be able to continue from the newest snapshot.
            && newest <= storage.log_durable
            && !storage.is_installing
            && !is_backing_off;
        if !is_due {
            return None;
        }
        let retry_at = now + FALLBACK_RETRY_INTERVAL;
        self.last_fallback_removal = Some(FallbackRemoval { newest, retry_at });
        Some(newest)
    }
}

/// A view keeps the state machine's deleted files open, and another one is cheap to create.
fn is_view_unneeded(view: Index, storage: &Storage) -> bool {
    // Until the flush is reported, the view is what allows the log to be purged.
    view <= storage.flushed
        && !storage.is_view_awaited
        // The removal includes older snapshots, one of which may be needed to restore the state.
        && !storage.is_installing
        && !storage.is_state_corrupt
}

/// Returns whether a node that is not running can do without the complete or partly received
/// snapshot that ends at `last`. No transfer needs it then, and it may be far larger than the state.
#[must_use]
pub fn is_superseded_at_startup(last: Index, machine_durable: Index) -> bool {
    last < machine_durable
}

/// Gives up all snapshots of a diverged node, because they may contain the diverged state. If that
/// fails, the state is compared again after the next start.
///
/// The quorum may be the side that has lost writes. An in-memory state machine has no other copy of
/// them, so its newest snapshot is only quarantined. That takes no more space than before.
pub fn discard_diverged(snapshots: &Snapshots, is_persistent: bool) {
    if let Some(SnapshotInfo { meta, .. }) = snapshots.newest().filter(|_| !is_persistent)
        && let Err(error) = snapshots.withdraw(meta.last, "the node has diverged")
    {
        tracing::error!(at = %meta.last, %error, "cannot quarantine snapshot");
    }
    remove_snapshots(snapshots);
}

/// Deletes all snapshots, and logs any failure.
pub fn remove_snapshots(snapshots: &Snapshots) {
    remove_snapshots_upto(snapshots, Index(u64::MAX));
}

/// Deletes the snapshots before the one that ends at `newest`, if that one is still intact.
///
/// The check reads from the disk, because the page cache can hide corruption. Where that is not
/// possible (macOS, Windows, a custom disk without `try_uncache`), or after a read error, both
/// files are kept. The node then stays full until the state shrinks or space is added.
pub fn remove_fallback(snapshots: &Snapshots, newest: Index) {
    // The oldest snapshot has no fallback.
    let mut with_fallback = snapshots.list().into_iter().skip(1).map(|info| info.meta.last);
    let Some(last) = with_fallback.rfind(|last| last.index == newest) else { return };
    if let Err(error) = snapshots.verify_uncached(last) {
        tracing::warn!(
            %newest,
            %error,
            "keeping the fallback snapshot on a full disk: cannot verify the newest one"
        );
        return;
    }
    tracing::info!("removing the fallback snapshot to free space");
    remove_snapshots_upto(snapshots, newest.prev());
}

/// Deletes the snapshots that end at or before `upto`, and logs any failure.
pub fn remove_snapshots_upto(snapshots: &Snapshots, upto: Index) {
    start_removal(snapshots, upto)(snapshots);
}

/// Like [`remove_snapshots_upto`], but returns the part that blocks.
///
/// Views are unlisted at once. An idle node creates its next view at the same index, and a delayed
/// removal must not take that one.
pub(crate) fn start_removal(
    snapshots: &Snapshots,
    upto: Index,
) -> impl FnOnce(&Snapshots) + Send + use<> {
    let remove = |snapshots: &Snapshots, last| {
        if let Err(error) = snapshots.remove(last) {
            tracing::error!(at = %last, %error, "cannot remove snapshot");
        }
    };
    let all = snapshots.list().into_iter().map(|info| info.meta.last);
    let (views, files): (Vec<_>, Vec<_>) =
        all.filter(|last| last.index <= upto).partition(|last| snapshots.is_view(*last));
    // Closing a view may be slow, so its last reference goes to the blocking part.
    let sources = Vec::from_iter(views.iter().map(|last| snapshots.source(*last)));
    views.into_iter().for_each(|last| remove(snapshots, last));
    move |snapshots| {
        drop(sources);
        files.into_iter().for_each(|last| remove(snapshots, last));
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::{self, Write as _},
        path::PathBuf,
    };

    use kontiki_disk::RealDisk;
    use kontiki_log::SnapshotView;
    use kontiki_raft::{EntryId, Membership, NodeId, SnapshotMeta};
    use kontiki_test_support::{DiskHooks, HookedDisk};

    use super::*;

    const IN_MEMORY: bool = true;
    const PERSISTENT: bool = false;
    const START: Timestamp = Timestamp(0);

    /// A node whose disk has space, and whose log continues from its snapshot.
    fn storage() -> Storage {
        Storage {
            log_start: Index(10),
            snapshot: Index(20),
            flushed: Index(30),
            unneeded: Index(40),
            applied: Index(50),
            log_durable: Index(60),
            ..Storage::default()
        }
    }

    #[test]
    fn a_purge_takes_a_snapshot_only_if_no_flush_can_be_expected() {
        use PurgeUrgency::{Optional, Overdue, Required};
        let usual = storage();
        let unflushed = Storage { flushed: Index::ZERO, ..usual };
        let witness = Storage { is_witness: true, ..unflushed };
        let purge = |upto, needs_snapshot, awaits_flush| Purge {
            upto: Index(upto),
            needs_snapshot,
            awaits_flush,
        };
        // The last column is the decision if the request is repeated after `FLUSH_TIMEOUT`.
        let table = [
            (IN_MEMORY, unflushed, 45, Optional, purge(40, true, false), purge(40, true, false)),
            (IN_MEMORY, unflushed, 45, Required, purge(45, true, false), purge(45, true, false)),
            (IN_MEMORY, witness, 45, Overdue, purge(45, false, false), purge(45, false, false)),
            (PERSISTENT, usual, 30, Overdue, purge(30, false, false), purge(30, false, false)),
            (PERSISTENT, usual, 45, Optional, purge(40, false, true), purge(40, false, true)),
            (PERSISTENT, usual, 45, Required, purge(45, false, true), purge(45, true, true)),
            (PERSISTENT, usual, 45, Overdue, purge(45, true, true), purge(45, true, true)),
            (PERSISTENT, usual, 55, Overdue, purge(55, false, true), purge(55, true, true)),
        ];
        for (row, (is_in_memory, storage, upto, urgency, first, later)) in
            table.into_iter().enumerate()
        {
            let mut retention = Retention::new(is_in_memory);
            let decisions = [START, START + FLUSH_TIMEOUT]
                .map(|now| retention.purge(now, &storage, Index(upto), urgency));
            assert_eq!(decisions, [first, later], "row {row}");
        }
    }

    #[test]
    fn the_log_is_released_if_a_full_disk_prevents_a_flush() {
        let full = Storage { is_disk_full: true, ..storage() };
        let table = [
            (PERSISTENT, full, Some(Index(40))),
            (IN_MEMORY, full, None),
            (PERSISTENT, storage(), None),
            (PERSISTENT, Storage { is_state_corrupt: true, ..full }, None),
            (PERSISTENT, Storage { flushed: full.applied, ..full }, None),
        ];
        for (row, (is_in_memory, storage, released)) in table.into_iter().enumerate() {
            let mut retention = Retention::new(is_in_memory);
            let later = START + FULL_FLUSH_TIMEOUT;
            assert_eq!(retention.release_log(START, &storage), None, "row {row}");
            assert_eq!(retention.release_log(later, &storage), released, "row {row}");
            retention.on_flushed();
            assert_eq!(retention.release_log(later, &storage), None, "row {row}, after a flush");
        }
    }

    #[test]
    fn superseded_and_stale_snapshots_are_removed_unless_they_are_held() {
        let usual = storage();
        let passed = Storage { log_start: Index(25), ..usual };
        let superseded = Some(Removal::Superseded(Index(20)));
        let stale = |upto| Some(Removal::Stale(Index(upto)));
        // The last column is the decision once the removal of stale snapshots is enabled.
        let table = [
            (PERSISTENT, usual, None, stale(9)),
            (PERSISTENT, passed, superseded, superseded),
            (PERSISTENT, Storage { needs_snapshot_space: true, ..usual }, superseded, superseded),
            (PERSISTENT, Storage { is_snapshot_awaited: true, ..passed }, None, stale(19)),
            (PERSISTENT, Storage { flushed: Index(19), ..passed }, None, stale(19)),
            (PERSISTENT, Storage { snapshot: Index::ZERO, ..passed }, None, None),
            (IN_MEMORY, passed, None, stale(19)),
            (IN_MEMORY, Storage { applied: Index(24), ..passed }, None, None),
            (IN_MEMORY, Storage { log_start: Index(1), ..usual }, None, None),
        ];
        for (row, (is_in_memory, storage, by_default, with_stale)) in table.into_iter().enumerate()
        {
            let mut retention = Retention::new(is_in_memory);
            assert_eq!(retention.removal(&storage), by_default, "row {row}");
            retention.remove_stale_snapshots();
            let hold = retention.hold();
            assert_eq!(retention.removal(&storage), None, "row {row}, held");
            drop(hold);
            assert_eq!(retention.removal(&storage), with_stale, "row {row}, with stale ones");
            let again = retention.removal(&storage);
            assert!(!matches!(again, Some(Removal::Stale(_))), "row {row}, repeated");
        }
    }

    #[test]
    fn a_view_is_removed_once_no_follower_awaits_it() {
        let usual = storage();
        let removed = Some(Removal::Superseded(Index(20)));
        let table = [
            (usual, removed),
            // A newer snapshot has a file, or the node has stopped using the view.
            (Storage { snapshot: Index(25), ..usual }, removed),
            (Storage { snapshot: Index::ZERO, ..usual }, removed),
            (Storage { is_view_awaited: true, ..usual }, None),
            (Storage { flushed: Index(19), ..usual }, None),
            (Storage { is_installing: true, ..usual }, None),
            (Storage { is_state_corrupt: true, ..usual }, None),
            // A full disk does not wait for a silent follower.
            (Storage { is_view_awaited: true, needs_snapshot_space: true, ..usual }, removed),
        ];
        for (row, (storage, removal)) in table.into_iter().enumerate() {
            let mut retention = Retention::new(PERSISTENT);
            retention.on_view(Index(20));
            let hold = retention.hold();
            assert_eq!(retention.removal(&storage), None, "row {row}, held");
            drop(hold);
            assert_eq!(retention.removal(&storage), removal, "row {row}");
            // The view is removed exactly once.
            assert_eq!(retention.removal(&usual), removal.xor(removed), "row {row}, later");
        }
    }

    #[test]
    fn the_fallback_gives_way_to_a_snapshot_that_does_not_fit() {
        let full = Storage { is_disk_full: true, has_snapshot_overflowed: true, ..storage() };
        let table = [
            (IN_MEMORY, full, Some(Index(20))),
            (PERSISTENT, full, None),
            (IN_MEMORY, Storage { is_disk_full: false, ..full }, None),
            (IN_MEMORY, Storage { has_snapshot_overflowed: false, ..full }, None),
            (IN_MEMORY, Storage { log_durable: Index(19), ..full }, None),
            (IN_MEMORY, Storage { is_installing: true, ..full }, None),
        ];
        for (row, (is_in_memory, storage, newest)) in table.into_iter().enumerate() {
            let mut retention = Retention::new(is_in_memory);
            let hold = retention.hold();
            assert_eq!(retention.fallback_removal(START, &storage), None, "row {row}, held");
            drop(hold);
            let later = START + FALLBACK_RETRY_INTERVAL;
            let decisions =
                [START, START, later].map(|now| retention.fallback_removal(now, &storage));
            assert_eq!(decisions, [newest, None, newest], "row {row}");
            // The backoff applies only to the same snapshot.
            let newer = Storage { snapshot: Index(21), ..storage };
            assert_eq!(
                retention.fallback_removal(later, &newer),
                newest.map(Index::next),
                "row {row}"
            );
        }
    }

    #[derive(Debug)]
    struct EmptyView;

    impl SnapshotView for EmptyView {
        fn read_at(&self, _offset: u64, _buf: &mut [u8]) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_delayed_removal_spares_a_later_view_at_the_same_index() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
        let membership = Membership::of_voters([(NodeId(1), "n1")]).into();
        let meta = SnapshotMeta { last: EntryId::new(1, 1), membership };
        let first = Arc::new(EmptyView);
        snapshots.begin_view(&meta, first.clone()).finish().unwrap();

        let finish = start_removal(&snapshots, Index(1));
        snapshots.begin_view(&meta, Arc::new(EmptyView)).finish().unwrap();
        assert_eq!(Arc::strong_count(&first), 2, "only the blocking part may close a view");
        finish(&snapshots);
        assert_eq!(Arc::strong_count(&first), 1);
        assert!(snapshots.is_view(meta.last));
    }

    /// Reveals corruption of the newest snapshot only once it is evicted from the page cache.
    #[derive(Debug)]
    struct Cache {
        dir: PathBuf,
        is_corrupt: bool,
    }

    impl DiskHooks for Cache {
        fn on_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
            let files = fs::read_dir(&self.dir).unwrap();
            let newest = files.map(|file| file.unwrap().path()).max().unwrap();
            let mut bytes = fs::read(&newest).unwrap();
            bytes[5_000] ^= u8::from(self.is_corrupt);
            fs::write(newest, bytes)
        }
    }

    #[test]
    fn the_fallback_is_removed_only_if_the_newest_snapshot_is_intact() {
        for (is_corrupt, kept) in [(false, Index(2)), (true, Index(1))] {
            let dir = tempfile::tempdir().unwrap();
            let cache = Arc::new(Cache { dir: dir.path().join("snapshot"), is_corrupt });
            let snapshots = Snapshots::open(HookedDisk::new(RealDisk, cache), dir.path()).unwrap();
            for index in [1, 2] {
                let membership = Membership::of_voters([(NodeId(1), "n1")]).into();
                let meta = SnapshotMeta { last: EntryId::new(index, 1), membership };
                let mut writer = snapshots.begin(&meta).unwrap();
                writer.write_all(&[7; 10_000]).unwrap();
                writer.finish().unwrap();
            }
            // The second call finds a corrupt snapshot already quarantined.
            for _ in 0..2 {
                remove_fallback(&snapshots, Index(2));
                let left: Vec<_> = snapshots.list().iter().map(|it| it.meta.last.index).collect();
                assert_eq!(left, [kept]);
            }
        }
    }
}
