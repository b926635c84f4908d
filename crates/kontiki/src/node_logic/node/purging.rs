//! Frees disk space: purges the log, and removes snapshots.

use super::{Node, NodeAction};
use std::{sync::Arc, time::Duration};

use kontiki_raft::{Index, Input, ProgressState, Status, Timestamp};

use crate::node_logic::{
    SpacePressure,
    lifecycle::{
        retention::{PurgeUrgency, Removal, Retention, Storage},
        space::PurgeNeed,
    },
};

use crate::StateMachine;

/// A follower that falls silent awaits a view for this long, so that its transfer can resume after a
/// restart or a short partition.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// What decides when the log is purged and snapshots are removed.
#[derive(Debug)]
pub(super) struct Purging {
    retention: Retention,
    /// Whether the driver has reported a full disk.
    is_disk_full: bool,
}

impl Purging {
    pub(super) fn new(is_in_memory: bool) -> Self {
        Self { retention: Retention::new(is_in_memory), is_disk_full: false }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Keeps the latest snapshot until the result is dropped. Under load, the log of a persistent
    /// state machine can pass a snapshot while it is written, which would remove it at once.
    pub(crate) fn hold_snapshots(&self) -> Arc<()> {
        self.purging.retention.hold()
    }

    /// Records that the snapshot just written, which ends at `last`, is a view.
    pub(crate) fn on_snapshot_view(&mut self, last: Index) {
        self.purging.retention.on_view(last);
    }

    /// From now on, removes each older snapshot as soon as the log no longer continues from it.
    /// Otherwise, it stays until the next snapshot is written.
    pub(crate) fn remove_stale_snapshots(&mut self) {
        self.purging.retention.remove_stale_snapshots();
    }

    /// Purges the log up to `upto`, after taking a snapshot if that is necessary. Returns whether
    /// the purge waits for a persistent state machine to flush entries that it has applied.
    pub(crate) fn compact(&mut self, now: Timestamp, upto: Index, urgency: PurgeUrgency) -> bool {
        let purge = self.purging.retention.purge(now, &self.storage(now), upto, urgency);
        self.core_mut().request_purge(purge.upto);
        if purge.needs_snapshot {
            self.scheduler.cover(now, purge.upto);
        }
        purge.awaits_flush
    }

    pub(super) fn maybe_release_log(&mut self, now: Timestamp) {
        // This runs in every poll, which usually needs no status.
        if self.purging.is_disk_full
            && let Some(upto) = self.purging.retention.release_log(now, &self.storage(now))
        {
            self.core.request_purge(upto);
        }
    }

    /// Collects the facts on which [`Retention`] decides.
    fn storage(&self, now: Timestamp) -> Storage {
        let Status { log_start, durable_index, is_storage_full, progress, .. } = self.status();
        let is_snapshot_awaited = progress.iter().any(|follower| {
            let is_behind =
                follower.match_index < log_start.index || follower.report.needs_snapshot.is_some();
            is_behind && now < follower.acked_at + self.settings.request_timeout
        });
        let is_view_awaited = progress.iter().any(|follower| {
            let is_behind = follower.match_index < log_start.index
                || follower.report.needs_snapshot.is_some()
                || follower.state == ProgressState::Snapshot;
            is_behind && now < follower.acked_at + RESUME_TIMEOUT.max(self.settings.request_timeout)
        });
        Storage {
            log_start: log_start.index,
            log_durable: durable_index,
            unneeded: self.core.unneeded_index(),
            applied: self.applying.applied_index(),
            flushed: self.applying.durable_index(),
            snapshot: self.scheduler.durable_index(),
            is_witness: self.core.is_witness(),
            is_state_corrupt: self.core.is_state_corrupt(),
            is_disk_full: self.purging.is_disk_full,
            needs_snapshot_space: is_storage_full || self.scheduler.is_newest_in_the_way(),
            has_snapshot_overflowed: self.scheduler.lacks_space_for(self.applying.applied_index()),
            is_installing: self.scheduler.has_unsettled(),
            is_snapshot_awaited,
            is_view_awaited,
        }
    }

    pub(super) fn on_pressure(&mut self, now: Timestamp, pressure: SpacePressure) {
        self.core_mut().set_write_window(pressure.window_bytes);
        let urgency = match pressure.purge {
            PurgeNeed::None => return,
            PurgeNeed::Optional => PurgeUrgency::Optional,
            PurgeNeed::Required => PurgeUrgency::Required,
        };
        self.remove_stale_snapshots();
        // The apply worker reports a persistent state machine's flushes without being asked.
        self.compact(now, self.status().last.index, urgency);
    }

    /// Treats a log that no snapshot can purge like a full disk.
    pub(super) fn report_space(&mut self, now: Timestamp) {
        let is_full = self.purging.is_disk_full;
        if self.status().is_storage_full != (is_full || self.scheduler.is_log_full()) {
            self.handle(now, Input::StorageSpace { is_full });
        }
    }

    /// Whether a purge up to `upto` needs a snapshot that does not fit on the disk.
    pub(crate) fn lacks_snapshot_space(&self, upto: Index) -> bool {
        self.applying.durable_index() < upto && self.scheduler.lacks_space_for(upto)
    }

    pub(super) fn maybe_remove_snapshots(&mut self, now: Timestamp) {
        if !self.purging.retention.tracks_snapshots() {
            return;
        }
        self.scheduler.take_received();
        if !self.purging.retention.may_remove(self.scheduler.durable_index()) {
            return; // the usual case, which needs no status
        }
        match self.purging.retention.removal(&self.storage(now)) {
            Some(Removal::Superseded(upto)) => {
                self.scheduler.forget(upto);
                self.actions.push(NodeAction::RemoveSnapshots(upto));
            }
            Some(Removal::Stale(upto)) => self.actions.push(NodeAction::RemoveSnapshots(upto)),
            None => {}
        }
    }

    pub(super) fn maybe_remove_fallback(&mut self, now: Timestamp) {
        let newest = self.purging.retention.fallback_removal(now, &self.storage(now));
        self.actions.extend(newest.map(NodeAction::RemoveFallback));
    }

    /// Records the driver's report, and returns whether the core must consider the disk full.
    pub(super) fn note_disk_space(&mut self, is_full: bool) -> bool {
        self.purging.is_disk_full = is_full;
        is_full || self.scheduler.is_log_full()
    }

    /// Handles a flush of the state machine.
    pub(super) fn on_flushed(&mut self) {
        self.purging.retention.on_flushed();
        self.scheduler.on_flushed();
    }
}
