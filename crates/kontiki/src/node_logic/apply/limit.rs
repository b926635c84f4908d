//! Withholds entries from the state machine. See [`Builder::apply_before`](crate::Builder::apply_before).
//!
//! The core considers the withheld entries dispatched, as with a state machine that never finishes
//! them. It keeps them in the log, and their requests time out.

use kontiki_raft::{Apply, Index, SnapshotMeta};

use super::ApplyJob;

#[derive(Debug)]
pub(crate) struct ApplyLimit {
    /// The first entry that is not applied.
    index: Index,
    /// The end of a received snapshot which proves that its sender has applied that entry.
    exceeding_snapshot: Option<Index>,
    is_reached: bool,
}

impl ApplyLimit {
    pub(crate) fn new(index: Index, applied: Index) -> Self {
        if applied < index {
            tracing::warn!(
                apply_before = %index, %applied,
                "`apply_before` is set: this node votes and replicates, but applies only earlier entries",
            );
        } else {
            tracing::error!(
                apply_before = %index, %applied,
                "this node has already applied the entry that `apply_before` excludes; it applies no \
                 further entries and creates no backups until you remove the setting",
            );
        }
        Self { index, exceeding_snapshot: None, is_reached: index <= applied }
    }

    pub(crate) const fn index(&self) -> Index {
        self.index
    }

    pub(crate) const fn exceeding_snapshot(&self) -> Option<Index> {
        self.exceeding_snapshot
    }

    /// Returns the part of `what` that may be applied, if any.
    pub(crate) fn admit(&self, what: Apply) -> Option<Apply> {
        match what {
            Apply::Entries(mut entries) => {
                entries.retain(|entry| entry.id.index < self.index);
                (!entries.is_empty()).then_some(Apply::Entries(entries))
            }
            Apply::Stored(range) => {
                let (first, last) = range.into_inner();
                (first < self.index).then(|| Apply::Stored(first..=last.min(self.index.prev())))
            }
            Apply::Snapshot(meta) => {
                (meta.last.index < self.index).then_some(Apply::Snapshot(meta))
            }
        }
    }

    /// Returns a job that names the excluded entry, if `what` contains it.
    pub(crate) fn announce<S>(&self, what: &Apply) -> Option<ApplyJob<S>> {
        let index = self.index;
        let is_contained = match what {
            Apply::Entries(entries) => entries.iter().any(|entry| entry.id.index == index),
            Apply::Stored(range) => range.contains(&index),
            Apply::Snapshot(_) => false,
        };
        let announce = move |command: Option<&str>| {
            tracing::warn!(
                apply_before = %index, command,
                "this is the first entry that `apply_before` excludes",
            );
        };
        is_contained.then(|| ApplyJob::Announce(index, Box::new(announce)))
    }

    pub(crate) fn on_snapshot_received(&mut self, meta: &SnapshotMeta) {
        if self.index <= meta.last.index {
            self.exceeding_snapshot = Some(meta.last.index);
            tracing::error!(
                apply_before = %self.index, at = %meta.last,
                "not installing a snapshot, because it contains the entry that `apply_before` \
                 excludes; another member has applied that entry",
            );
        }
    }

    /// Returns whether the state machine has applied everything that it may.
    pub(crate) fn observe(&mut self, applied: Index) -> bool {
        if !self.is_reached && self.index <= applied.next() {
            self.is_reached = true;
            tracing::warn!(
                apply_before = %self.index, %applied,
                "all entries below `apply_before` are applied; requests time out until you restore \
                 a backup or remove the setting",
            );
        }
        self.is_reached
    }
}
