//! Which snapshots a node keeps.
//!
//! | A snapshot is removed when | Decided by |
//! | --- | --- |
//! | a persistent state machine has made its contents durable | `Newest::superseded`, and [`is_superseded_at_startup`] |
//! | the log no longer continues from it, and it is not the newest | `Newest::stale` |
//! | it is not the newest, the disk is full, and the next one does not fit | `Newest::stale` |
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
    ///
    /// With `needs_space`, a usable fallback is included. A purge removes only whole segments, so it
    /// may never pass that snapshot.
    pub(crate) fn stale(self, needs_space: bool) -> Option<Index> {
        let kept = if needs_space { self.last } else { self.last.min(self.log_start) };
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
