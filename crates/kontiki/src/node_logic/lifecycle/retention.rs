//! Which snapshots a node keeps.
//!
//! | A snapshot is removed when | Decided by |
//! | --- | --- |
//! | a persistent state machine has made its contents durable | `Newest::superseded`, and [`is_superseded_at_startup`] |
//! | the log no longer continues from it, and it is not the newest | `Newest::stale` |
//! | the disk is too full for the next one, and a newer one is intact | [`remove_fallback`] |
//! | the node has diverged | [`remove_snapshots`] |
//!
//! Two rules are part of the files' own consistency. [`Snapshots`] never keeps more than one
//! fallback, and recovery removes the snapshots that do not belong to the recovered log.

use kontiki_log::{SnapshotInfo, Snapshots};
use kontiki_raft::Index;

use crate::targets;

/// The newest snapshot of a running node, in relation to its log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Newest {
    /// The last index of the newest snapshot, or zero if there is none.
    pub(crate) last: Index,
    /// The last purged entry.
    pub(crate) log_start: Index,
}

impl Newest {
    /// Returns the index up to which a persistent state machine has superseded the snapshots, once
    /// the log no longer continues from them or the disk is full. They would otherwise fill this
    /// disk before those of the peers.
    pub(crate) fn superseded(self, machine_durable: Index, is_disk_full: bool) -> Option<Index> {
        let is_durable = Index::ZERO < self.last && self.last <= machine_durable;
        (is_durable && (is_disk_full || self.last < self.log_start)).then_some(self.last)
    }

    /// Returns the index up to which snapshots are useless as a fallback, because the log does not
    /// continue from them. The newest one is excluded: a follower may be waiting for it.
    pub(crate) fn stale(self) -> Option<Index> {
        let kept = self.last.min(self.log_start);
        (Index(1) < kept).then(|| kept.prev())
    }
}

/// Returns whether a node that is not running can do without the complete or partly received
/// snapshot that ends at `last`. No transfer needs it then, and it may be far larger than the state.
#[must_use]
pub fn is_superseded_at_startup(last: Index, machine_durable: Index) -> bool {
    last < machine_durable
}

/// Deletes all snapshots of a diverged node, because they may contain the diverged state. If a
/// deletion fails, the state is compared again after the next start.
pub fn remove_snapshots(snapshots: &Snapshots) {
    remove_snapshots_upto(snapshots, Index(u64::MAX));
}

/// Deletes the snapshots before the one that ends at `newest`, if that one is still intact.
pub fn remove_fallback(snapshots: &Snapshots, newest: Index) {
    // The oldest snapshot has no fallback.
    let mut with_fallback = snapshots.list().into_iter().skip(1).map(|info| info.meta.last);
    let Some(last) = with_fallback.rfind(|last| last.index == newest) else { return };
    if let Err(error) = snapshots.verify_uncached(last) {
        tracing::warn!(
            target: targets::NODE_EVENTS,
            %newest,
            %error,
            "keeping the fallback snapshot on a full disk: cannot verify the newest one"
        );
        return;
    }
    tracing::info!(target: targets::NODE_EVENTS, "removing the fallback snapshot to free space");
    remove_snapshots_upto(snapshots, newest.prev());
}

/// Deletes the snapshots that end at or before `upto`, and logs any failure.
pub fn remove_snapshots_upto(snapshots: &Snapshots, upto: Index) {
    let all = snapshots.list().into_iter();
    for SnapshotInfo { meta, .. } in all.filter(|info| info.meta.last.index <= upto) {
        if let Err(error) = snapshots.remove(meta.last) {
            tracing::error!(
                target: targets::RECOVERY,
                at = %meta.last,
                %error,
                "cannot remove snapshot"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::{self, Write as _},
        path::PathBuf,
        sync::Arc,
    };

    use kontiki_disk::RealDisk;
    use kontiki_raft::{EntryId, Membership, NodeId, SnapshotMeta};
    use kontiki_test_support::{DiskHooks, HookedDisk};

    use super::*;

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
