//! Dispatch of committed entries to the state machine, and log compaction (§5.3, §7).
//!
//! An entry is passed to the state machine once it is committed *and* durable on this node, so that
//! stored state is never ahead of the log (pitfall D1). `early` has the only exception.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    Apply, Entry, EntryId, Index, Membership, NodeId, RaftCore, SnapshotMeta, consensus::node::Node,
};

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
    /// The last index dispatched in an [`Apply::Stored`].
    stored_upto: Index,
    /// A deferred snapshot and its sender. It arrived while the state machine was reading from the
    /// log that the snapshot replaces.
    held: Option<(NodeId, SnapshotMeta)>,
    /// The last index and size of each batch that is dispatched but not yet applied.
    outstanding: VecDeque<(Index, usize)>,
    outstanding_bytes: usize,
    purge_emitted: Index,
    /// The index up to which the driver has requested a purge to free space.
    purge_wanted: Index,
}

/// The maximum number of entries in one [`Apply::Stored`]. Their size is unknown here, but this
/// many typical commands fit in one message.
const STORED_ENTRIES_MAX: u64 = 1024;

/// Entries that every member has may use only this fraction of the log cache.
const UNNEEDED_CACHE_DIVISOR: usize = 128;

impl Applying {
    pub(crate) fn new(applied: Index, log_start: Index) -> Self {
        Self {
            emitted: applied,
            emitted_early: Index::ZERO,
            applied,
            durable: Index::ZERO,
            is_awaiting_snapshot: applied < log_start,
            install: None,
            stored_upto: Index::ZERO,
            held: None,
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            purge_emitted: Index::ZERO,
            purge_wanted: Index::ZERO,
        }
    }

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

    pub(crate) fn on_applied(&mut self, upto: Index, durable: Index) {
        assert!(
            upto <= self.emitted,
            "applied index {upto} exceeds the last dispatched index {}",
            self.emitted,
        );
        self.applied = self.applied.max(upto);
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

    /// Schedules the installation of a snapshot, unless its last entry was already dispatched.
    pub(crate) fn install(&mut self, meta: &SnapshotMeta) {
        if self.emitted < meta.last.index {
            self.install = Some(meta.clone());
            self.is_awaiting_snapshot = false;
        }
    }

    /// Dispatches no further entry until a snapshot is installed, unless one is about to be.
    pub(crate) fn await_snapshot(&mut self) {
        self.is_awaiting_snapshot |= self.install.is_none();
    }

    /// Dispatches entries again, unless the next one was purged.
    pub(crate) fn resume(&mut self, log_start: Index) {
        self.is_awaiting_snapshot &= self.emitted < log_start;
    }

    /// Records that the state machine skips the dispatched entries, so it no longer reads the log.
    pub(crate) fn on_skipped(&mut self) {
        self.stored_upto = Index::ZERO;
    }

    /// Returns whether the state machine needs entries that were purged, or has requested a snapshot.
    pub(crate) fn is_awaiting_snapshot(&self) -> bool {
        self.is_awaiting_snapshot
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
    fn take_held(&mut self) -> Option<(NodeId, SnapshotMeta)> {
        if self.applied < self.stored_upto { None } else { self.held.take() }
    }

    /// Returns the last entry of the snapshot that is waiting to be installed.
    pub(crate) fn installs(&self) -> Option<EntryId> {
        self.install.as_ref().map(|meta| meta.last)
    }

    /// Treats the log up to `target` as durably applied, because a witness has no state.
    fn skip_to(&mut self, target: Index) {
        self.install.take_if(|meta| meta.last.index <= target);
        if self.install.is_none() && self.emitted < target {
            (self.emitted, self.applied, self.durable) = (target, target, target);
        }
    }

    fn on_emitted(&mut self, last: Index, bytes: usize) {
        assert!(self.emitted < last, "entry {last} was dispatched twice");
        self.emitted = last;
        self.outstanding.push_back((last, bytes));
        self.outstanding_bytes += bytes;
    }
}

impl RaftCore {
    /// Handles the report that the state machine has applied all entries up to `upto`.
    pub(crate) fn on_applied(&mut self, upto: Index, durable: Index) {
        self.node.applying.on_applied(upto, durable);
        if let Some((from, meta)) = self.node.applying.take_held() {
            self.on_snapshot_received(from, meta);
        }
    }

    /// Purges the log up to `upto` as soon as the state machine has made those entries durable,
    /// regardless of the retention settings. A follower that still needs them receives a snapshot.
    pub fn request_purge(&mut self, upto: Index) {
        let applying = &mut self.node.applying;
        applying.purge_wanted = applying.purge_wanted.max(upto);
    }

    /// Returns the membership as of the committed `index`, and the entry that introduced it.
    ///
    /// Returns `None` if `index` is uncommitted or compacted, or if unrepaired corruption at or
    /// before `index` may hide a later membership.
    #[must_use]
    pub fn committed_membership(&self, index: Index) -> Option<(EntryId, Arc<Membership>)> {
        let is_certain = self
            .node
            .corruption
            .as_ref()
            .is_none_or(|corruption| index < *corruption.range().start());
        let is_held = self.node.log.start().index <= index && index <= self.node.commit_index;
        if is_certain && is_held { self.node.memberships.at(index) } else { None }
    }
}

impl Node {
    pub(crate) fn emit_apply(&mut self, out: &mut Vec<Apply>) {
        let target = self.settled_index();
        if self.is_witness {
            return self.applying.skip_to(target);
        }
        if let Some(meta) = self.applying.install.take_if(|meta| meta.last.index <= target) {
            self.applying.on_emitted(meta.last.index, 0);
            out.push(Apply::Snapshot(meta));
        }
        if self.applying.install.is_some() || self.applying.is_awaiting_snapshot {
            return; // no entry can be applied until the snapshot is installed (pitfall M10)
        }
        while self.applying.emitted < target && self.can_emit_more() {
            let first = self.applying.emitted.next();
            let entries = self.log.cached(first..=target, self.config.unapplied_bytes_max);
            if let Some(last) = entries.last() {
                let bytes = entries.iter().map(Entry::byte_len).sum();
                self.applying.on_emitted(last.id.index, bytes);
                out.push(Apply::Entries(entries));
            } else if self.applying.outstanding.is_empty() {
                let upto = Index(first.get() + STORED_ENTRIES_MAX - 1)
                    .min(target)
                    .min(self.log.cache_start().prev());
                self.applying.on_emitted(upto, 0);
                self.applying.stored_upto = upto;
                out.push(Apply::Stored(first..=upto));
            } else {
                return; // one range of old entries at a time
            }
        }
        if self.early.is_some() && self.can_emit_more() {
            let entries = self.early_entries(self.applying.emitted.next());
            if let Some(last) = entries.last().map(|entry| entry.id.index) {
                self.applying.on_emitted(last, entries.iter().map(Entry::byte_len).sum());
                self.applying.emitted_early = last;
                out.push(Apply::Entries(entries));
            }
        }
    }

    /// Returns whether the state machine's queue has room for another batch.
    fn can_emit_more(&self) -> bool {
        self.applying.outstanding_bytes < self.config.unapplied_bytes_max
            && (!self.is_throttled || self.applying.outstanding.is_empty())
    }

    /// Returns the entry up to which the log should be purged, if any. Entries qualify once they
    /// are durably applied and stored by every member. The newest `log_keep_bytes` are retained, so
    /// that a briefly unavailable node can catch up from the log.
    ///
    /// A log that exceeds `log_bytes_max` is purged even if a follower still needs the entries.
    /// Otherwise, one unavailable node could fill the disks of all its peers. That follower
    /// receives a snapshot instead, and the entries after `catch_up_floor` are retained for it.
    pub(crate) fn maybe_purge(&mut self, catch_up_floor: Option<Index>) -> Option<EntryId> {
        let (sizes, config, last) = (self.log.sizes(), &self.config, self.log.last().index);
        let durable = self.applying.durable;
        let from = self.applying.purge_emitted.max(self.log.start().index);
        let enough = Index(from.get().saturating_add(config.purge_entries_min));
        let mut upto = self.held_by_all.min(durable);
        if self.is_witness {
            upto = durable; // it never sends entries
        }
        if enough <= upto {
            upto = upto.min(sizes.before_newest(config.log_keep_bytes, last));
        }
        if upto < enough {
            upto = Index::ZERO;
        }
        // A corrupt state cannot supply a snapshot, so a follower can catch up only from the log.
        let is_only_source = self.reports.is_state_corrupt() && !self.storage.is_full;
        if config.log_bytes_max < sizes.total() && !is_only_source {
            let excess = self.size_limit_index().min(durable);
            upto = upto.max(match catch_up_floor.filter(|&floor| floor < excess) {
                Some(floor) if !self.can_retain_after(floor) => excess,
                Some(floor) if floor < enough => Index::ZERO,
                Some(floor) => floor,
                None => excess,
            });
        }
        upto = upto.max(self.applying.purge_wanted.min(durable).min(self.settled_index()));
        if upto <= from {
            return None;
        }
        self.applying.purge_emitted = upto;
        self.log.id_at(upto)
    }

    /// Returns the index up to which an oversized log is purged. That leaves less than the limit, so
    /// that the next entry does not trigger another purge.
    pub(crate) fn size_limit_index(&self) -> Index {
        let bytes = self.config.log_keep_bytes.max(self.config.log_bytes_max / 8 * 7);
        self.log.sizes().before_newest(bytes, self.log.last().index)
    }

    /// Evicts old entries from the cache. Entries that are uncommitted or not yet durable always
    /// stay cached. Entries that wait for a slow state machine can be read back from the log.
    pub(crate) fn evict_cache(&mut self) {
        let keep_after = self.settled_index();
        let bytes_max = self.config.log_cache_bytes_max;
        self.log.evict(bytes_max, keep_after);
        // Freeing unneeded entries early lets new ones reuse memory that is in the CPU cache.
        let unneeded = keep_after.min(self.held_by_all).min(self.applying.emitted);
        let unneeded_max = if self.evicts_eagerly { 0 } else { bytes_max / UNNEEDED_CACHE_DIVISOR };
        self.log.evict(unneeded_max, unneeded);
    }
}
