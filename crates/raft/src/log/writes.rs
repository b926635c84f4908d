//! Tracking of log writes in flight, and of the resulting durable index (thesis §3.8, §10.2.1).
//!
//! Each write has a sequence number. An index is durable when no pending or in-flight write affects
//! it, so only the *last* write to that index counts. Comparing terms or indexes alone would
//! mistake the completion of an overwritten entry for that of its replacement (pitfall B7).
//!
//! ```text
//!   ── durable ──┬── in flight: emitted, ticket not returned ──┬── pending: not emitted ──
//! ```
//!
//! A reset discards the log and restarts it after a snapshot (§7). Until the reset is durable, a
//! crash restores the old log. Only the prefix that both have in common therefore counts as
//! durable: the entries that were already committed and durable.

use std::collections::VecDeque;

use crate::{Index, SnapshotMeta, Timestamp};

/// The pending and in-flight log writes.
#[derive(Clone, Debug)]
pub(crate) struct Writes {
    /// The sequence number of the next write.
    next_sequence: u64,
    /// The last write whose term and vote are durable. Its entries may still be waiting for space.
    hard_state_persisted: u64,
    in_flight: VecDeque<InFlight>,
    /// The first index that has not been emitted in a write.
    unwritten_from: Index,
    /// A pending reset, and the lowest index that it affects.
    reset: Option<(SnapshotMeta, Index)>,
    /// Whether the term or vote has changed since the last write.
    hard_state_pending: bool,
    /// Whether the next write must clear the corruption marker.
    repair_pending: bool,
    /// The sequence number of the latest write that changed the term or vote.
    hard_state_sequence: u64,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    sequence: u64,
    /// The lowest index that this write or a later one affects, or one past the end of the log if
    /// they have no entries.
    first: Index,
    emitted: Timestamp,
}

impl Writes {
    /// Creates the tracker for a recovered log that is durable up to `last`.
    pub(crate) fn new(last: Index) -> Self {
        Self {
            next_sequence: 1,
            hard_state_persisted: 0,
            in_flight: VecDeque::new(),
            unwritten_from: last.next(),
            reset: None,
            hard_state_pending: false,
            repair_pending: false,
            hard_state_sequence: 0,
        }
    }

    /// Records a change of the term or vote.
    pub(crate) fn note_hard_state(&mut self) {
        self.hard_state_pending = true;
    }

    /// Records new entries from `first` on, which may overwrite existing ones.
    pub(crate) fn note_entries(&mut self, first: Index) {
        self.unwritten_from = self.unwritten_from.min(first);
    }

    /// Records that a snapshot replaces the log. The old log was valid up to `committed`.
    pub(crate) fn note_reset(&mut self, committed: Index, meta: SnapshotMeta) {
        let mut first = self.unwritten_from.min(committed.next());
        if let Some((_, earlier)) = &self.reset {
            first = first.min(*earlier);
        }
        self.unwritten_from = meta.last.index.next();
        self.reset = Some((meta, first));
    }

    /// Records that the next write clears the corruption marker, atomically with the term and vote.
    pub(crate) fn note_repair(&mut self) {
        self.repair_pending = true;
    }

    pub(crate) fn is_reset_pending(&self) -> bool {
        self.reset.is_some()
    }

    /// Returns the first index that has not been emitted in a write.
    pub(crate) fn unwritten_from(&self) -> Index {
        self.unwritten_from
    }

    pub(crate) fn is_hard_state_pending(&self) -> bool {
        self.hard_state_pending
    }

    /// Starts a write of all pending changes up to `last`. Returns its sequence number, the
    /// snapshot that it resets the log to, if any, and whether it clears the corruption marker.
    pub(crate) fn emit(
        &mut self,
        last: Index,
        now: Timestamp,
    ) -> (u64, Option<SnapshotMeta>, bool) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let first = self.first_pending();
        let reset_to = self.reset.take().map(|(meta, _)| meta);
        // A stalled disk leaves thousands of writes in flight, so the oldest one stands for all.
        let overwritten = self.in_flight.iter_mut().rev().take_while(|write| first < write.first);
        overwritten.for_each(|write| write.first = first);
        self.in_flight.push_back(InFlight { sequence, first, emitted: now });
        self.unwritten_from = last.next();
        if self.hard_state_pending {
            self.hard_state_pending = false;
            self.hard_state_sequence = sequence;
        }
        (sequence, reset_to, std::mem::take(&mut self.repair_pending))
    }

    /// Returns the lowest index that the next write will affect.
    fn first_pending(&self) -> Index {
        self.reset
            .as_ref()
            .map_or(self.unwritten_from, |&(_, first)| first.min(self.unwritten_from))
    }

    /// Records that write `sequence` and all earlier writes are durable. Completions may arrive out
    /// of order, because a later one covers the earlier ones (pitfall D11). Returns when the
    /// write was emitted, unless it was already durable.
    pub(crate) fn persisted(&mut self, sequence: u64) -> Option<Timestamp> {
        self.hard_state_persisted(sequence);
        let mut emitted = None;
        while self.in_flight.front().is_some_and(|write| write.sequence <= sequence) {
            emitted = self.in_flight.pop_front().map(|write| write.emitted);
        }
        emitted
    }

    /// Records that only the term and vote of write `sequence` are durable. They can be persisted
    /// on a full disk, unlike entries.
    pub(crate) fn hard_state_persisted(&mut self, sequence: u64) {
        assert!(sequence < self.next_sequence, "completion for a write that was never emitted");
        self.hard_state_persisted = self.hard_state_persisted.max(sequence);
    }

    /// Returns the last durable index.
    pub(crate) fn durable_index(&self) -> Index {
        self.in_flight
            .front()
            .map(|write| write.first)
            .into_iter()
            .fold(self.first_pending(), Index::min)
            .prev()
    }

    /// Returns the sequence number of the write that persists the current term and vote.
    pub(crate) fn hard_state_sequence(&self) -> u64 {
        if self.hard_state_pending { self.next_sequence } else { self.hard_state_sequence }
    }

    /// Returns whether the current term and vote are durable.
    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.has_durable_hard_state(self.hard_state_sequence())
    }

    /// Whether the term and vote of the write `sequence` are durable.
    pub(crate) fn has_durable_hard_state(&self, sequence: u64) -> bool {
        sequence <= self.hard_state_persisted
    }

    /// Returns when the oldest write in flight was emitted.
    pub(crate) fn oldest(&self) -> Option<Timestamp> {
        self.in_flight.front().map(|write| write.emitted)
    }
}
