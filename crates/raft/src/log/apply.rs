//! Dispatch of committed entries to the state machine (§5.3, §7).
//!
//! An entry is passed to the state machine once it is committed *and* durable on this node, so that
//! stored state is never ahead of the log (pitfall D1). `early` has the only exception.

use std::collections::VecDeque;

use super::view::LogView;
use crate::{Apply, Entry, EntryId, Index, NodeId, SnapshotMeta};

/// Tracks the progress of the state machine.
#[derive(Clone, Debug)]
pub(crate) struct Applying {
    emitted: Index,
    /// The last index that was dispatched before it was durable.
    emitted_early: Index,
    applied: Index,
    /// The last applied index that survives power loss.
    durable: Index,
    /// Whether the state machine needs purged entries. Nothing is applied until a snapshot arrives.
    is_awaiting_snapshot: bool,
    /// A snapshot to install before any further entry is applied. It is dispatched once the log
    /// reset is durable.
    install: Option<SnapshotMeta>,
    /// The last index of the latest snapshot that was dispatched, until it is restored.
    restoring: Option<Index>,
    /// The last index that the driver was told to purge. No earlier snapshot can continue the log.
    purged: Index,
    /// The last index dispatched in an [`Apply::Stored`].
    stored_upto: Index,
    /// A deferred snapshot and its sender. It arrived while the state machine was reading from the
    /// log that the snapshot replaces.
    held: Option<(NodeId, SnapshotMeta)>,
    /// The last index and size of each batch that is dispatched but not yet applied.
    outstanding: VecDeque<(Index, usize)>,
    outstanding_bytes: usize,
    /// See [`RaftCore::pause_early_apply`](crate::RaftCore::pause_early_apply).
    is_early_paused: bool,
    /// See [`RaftCore::set_state_corrupt`](crate::RaftCore::set_state_corrupt).
    is_corrupt: bool,
    /// See [`RaftCore::set_state_stalled`](crate::RaftCore::set_state_stalled).
    is_stalled: bool,
}

/// Limits the entries that wait for the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimit {
    pub(crate) bytes_max: usize,
    /// Whether at most one batch may wait.
    pub(crate) is_throttled: bool,
}

/// The maximum number of entries in one [`Apply::Stored`], and their approximate maximum size. A
/// driver reports a range as a whole, so none of it can be purged while the state machine works on it.
const STORED_ENTRIES_MAX: u64 = 1024;
const STORED_BYTES_MAX: usize = 4 << 20;

/// Returns the end of the next range to read from the log. It has at least one entry.
fn stored_range_end(log: &LogView, first: Index, target: Index, limit: QueueLimit) -> Index {
    let bytes_max = limit.bytes_max.min(STORED_BYTES_MAX) as u64;
    let mut upto =
        Index(first.get() + STORED_ENTRIES_MAX - 1).min(target).min(log.cache_start().prev());
    while first < upto && bytes_max < log.sizes().between(first.prev(), upto, log.last().index) {
        upto = Index(first.get().midpoint(upto.get()));
    }
    upto
}

impl Applying {
    pub(crate) fn new(applied: Index, log_start: Index) -> Self {
        Self {
            emitted: applied,
            emitted_early: Index::ZERO,
            applied,
            durable: Index::ZERO,
            is_awaiting_snapshot: applied < log_start,
            install: None,
            restoring: None,
            purged: Index::ZERO,
            stored_upto: Index::ZERO,
            held: None,
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            is_early_paused: false,
            is_corrupt: false,
            is_stalled: false,
        }
    }

    /// Dispatches a pending snapshot and the entries up to `target`. Returns whether all of them were
    /// dispatched, and the queue has room for more.
    pub(crate) fn emit_upto(
        &mut self,
        target: Index,
        log: &LogView,
        limit: QueueLimit,
        out: &mut Vec<Apply>,
    ) -> bool {
        if let Some(meta) = self.install.take_if(|meta| meta.last.index <= target) {
            self.on_emitted(meta.last.index, 0);
            self.restoring = Some(meta.last.index);
            out.push(Apply::Snapshot(meta));
        }
        if self.install.is_some() || self.is_awaiting_snapshot {
            return false; // no entry can be applied until the snapshot is installed (pitfall M10)
        }
        while self.emitted < target && self.has_room(limit) {
            let first = self.emitted.next();
            let entries = log.cached(first..=target, limit.bytes_max);
            if let Some(last) = entries.last() {
                let bytes = entries.iter().map(Entry::byte_len).sum();
                self.on_emitted(last.id.index, bytes);
                out.push(Apply::Entries(entries));
            } else if self.outstanding.is_empty() {
                let upto = stored_range_end(log, first, target, limit);
                self.on_emitted(upto, 0);
                self.stored_upto = upto;
                out.push(Apply::Stored(first..=upto));
            } else {
                return false; // one range of old entries at a time
            }
        }
        self.has_room(limit)
    }

    /// Dispatches committed entries that are not durable yet.
    pub(crate) fn emit_early(&mut self, entries: Vec<Entry>, out: &mut Vec<Apply>) {
        if let Some(last) = entries.last().map(|entry| entry.id.index) {
            self.on_emitted(last, entries.iter().map(Entry::byte_len).sum());
            self.emitted_early = last;
            out.push(Apply::Entries(entries));
        }
    }

    /// Returns whether the state machine's queue has room for another batch.
    fn has_room(&self, limit: QueueLimit) -> bool {
        self.outstanding_bytes < limit.bytes_max
            && (!limit.is_throttled || self.outstanding.is_empty())
    }

    fn on_emitted(&mut self, last: Index, bytes: usize) {
        assert!(self.emitted < last, "entry {last} was dispatched twice");
        self.emitted = last;
        self.outstanding.push_back((last, bytes));
        self.outstanding_bytes += bytes;
    }

    pub(crate) fn on_applied(&mut self, upto: Index, durable: Index) {
        assert!(
            upto <= self.emitted,
            "applied index {upto} exceeds the last dispatched index {}",
            self.emitted,
        );
        self.applied = self.applied.max(upto);
        self.restoring.take_if(|last| *last <= upto);
        // A higher value refers to a snapshot that was received but not installed. The log may
        // never be reset to it, so the entries before it are still needed.
        if durable <= self.applied {
            self.durable = self.durable.max(durable);
        }
        while self.outstanding.front().is_some_and(|&(last, _)| last <= upto) {
            if let Some((_, bytes)) = self.outstanding.pop_front() {
                self.outstanding_bytes -= bytes;
            }
        }
    }

    /// Treats the log up to `target` as durably applied, because a witness has no state.
    pub(crate) fn skip_to(&mut self, target: Index) {
        self.install.take_if(|meta| meta.last.index <= target);
        if self.install.is_none() && self.emitted < target {
            self.emitted = target;
            self.applied = target;
            self.durable = target;
        }
    }

    /// Schedules the installation of a snapshot, unless it ends too early.
    pub(crate) fn install(&mut self, meta: &SnapshotMeta) {
        if self.snapshot_index_min() <= meta.last.index {
            self.install = Some(meta.clone());
            self.is_awaiting_snapshot = false;
        }
    }

    pub(crate) fn on_purge(&mut self, upto: Index) {
        self.purged = upto;
    }

    /// Dispatches no further entry until a snapshot is installed, unless one is about to be.
    pub(crate) fn await_snapshot(&mut self) {
        self.is_awaiting_snapshot |= self.install.is_none();
        self.restoring = None;
    }

    /// Dispatches entries again, unless the next one was purged.
    pub(crate) fn resume(&mut self, log_start: Index) {
        self.is_awaiting_snapshot &= self.emitted < log_start;
    }

    /// Records that the state machine skips the dispatched entries, so it no longer reads the log.
    pub(crate) fn on_skipped(&mut self) {
        self.stored_upto = Index::ZERO;
    }

    /// Defers a snapshot while the state machine is reading from the log, because a reset would
    /// remove the entries being read. Keeps only the newest snapshot. Returns whether the caller
    /// must wait.
    pub(crate) fn hold(&mut self, from: NodeId, meta: &SnapshotMeta) -> bool {
        let is_reading = self.applied < self.stored_upto;
        let is_newer = |(_, held): &(NodeId, SnapshotMeta)| held.last.index <= meta.last.index;
        if is_reading && self.held.as_ref().is_none_or(is_newer) {
            self.held = Some((from, meta.clone()));
        }
        is_reading
    }

    /// Returns the deferred snapshot once the state machine has finished reading from the log.
    pub(crate) fn take_held(&mut self) -> Option<(NodeId, SnapshotMeta)> {
        if self.applied < self.stored_upto { None } else { self.held.take() }
    }

    pub(crate) fn pause_early(&mut self, is_paused: bool) {
        self.is_early_paused = is_paused;
    }

    pub(crate) fn set_corrupt(&mut self, is_corrupt: bool) {
        self.is_corrupt = is_corrupt;
    }

    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }
}

/// Queries.
impl Applying {
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) fn emitted(&self) -> Index {
        self.emitted
    }

    pub(crate) fn emitted_early(&self) -> Index {
        self.emitted_early
    }

    pub(crate) fn outstanding_bytes(&self) -> usize {
        self.outstanding_bytes
    }

    /// Returns whether the state machine needs entries that were purged, or has requested a snapshot.
    pub(crate) fn is_awaiting_snapshot(&self) -> bool {
        self.is_awaiting_snapshot
    }

    /// Whether the entries up to `index` were dispatched, or will be skipped through a snapshot.
    pub(crate) fn is_purgeable(&self, index: Index) -> bool {
        index <= self.emitted.max(self.purged)
    }

    /// A snapshot cannot replace entries that were already dispatched, or end before a purge.
    pub(crate) fn snapshot_index_min(&self) -> Index {
        self.emitted.next().max(self.purged)
    }

    /// Returns the last entry of the snapshot that is waiting to be installed.
    pub(crate) fn installs(&self) -> Option<EntryId> {
        self.install.as_ref().map(|meta| meta.last)
    }

    /// Returns the last index of the snapshot that is being restored, unless the state machine may
    /// still read earlier entries from the log.
    pub(crate) fn restoring(&self) -> Option<Index> {
        self.restoring.filter(|_| self.stored_upto <= self.applied)
    }

    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    pub(crate) fn is_early_paused(&self) -> bool {
        self.is_early_paused
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    pub(crate) fn is_usable(&self) -> bool {
        !self.is_corrupt && !self.is_awaiting_snapshot
    }

    /// Returns whether the state machine is stuck in its own work. Waiting for a snapshot does not count.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled && !self.is_awaiting_snapshot
    }
}
