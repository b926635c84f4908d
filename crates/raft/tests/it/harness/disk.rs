//! A script node's disk, which tracks written and durable state separately.

use std::{collections::VecDeque, ops::RangeInclusive};

use kontiki_raft::{
    EntryId, HardState, Index, LogWrite, SnapshotMeta, Term, WriteBatch, WriteTicket,
};

use crate::log_model::Image;

/// A disk that tracks which writes would survive a crash.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// The contents that survive a crash.
    pub(crate) durable: Image,
    /// The contents including all pending writes.
    pub(crate) written: Image,
    /// Writes that are submitted but not durable.
    pending: VecDeque<(WriteBatch, WriteTicket)>,
    /// The complete, durable snapshots, oldest first.
    pub(crate) snapshots: Vec<SnapshotMeta>,
}

impl Disk {
    pub(crate) fn new(image: Image) -> Self {
        Self { durable: image.clone(), written: image, ..Self::default() }
    }

    pub(crate) fn submit(&mut self, write: LogWrite) {
        self.written.write(&write.batch);
        self.pending.push_back((write.batch, write.ticket));
    }

    /// Makes the oldest write durable.
    pub(crate) fn persist(&mut self) -> Option<(WriteBatch, WriteTicket)> {
        let (batch, ticket) = self.pending.pop_front()?;
        self.durable.write(&batch);
        Some((batch, ticket))
    }

    /// Persists the latest term and vote while the entries wait for space. The pending writes are
    /// updated to carry the same hard state.
    pub(crate) fn persist_hard_state(&mut self) -> Option<WriteTicket> {
        let (batch, ticket) = self.pending.back()?;
        let (ticket, newest) = (ticket.hard_state_only(), batch.hard_state?);
        for (batch, _) in &mut self.pending {
            batch.hard_state = Some(newest);
        }
        let commit = self.durable.hard_state.commit;
        self.durable.hard_state = HardState { commit, ..newest };
        Some(ticket)
    }

    /// Fails the oldest write without persisting any of it.
    pub(crate) fn fail(&mut self) -> Option<WriteTicket> {
        self.pending.pop_front().map(|(_, ticket)| ticket)
    }

    pub(crate) fn crash(&mut self) {
        self.pending.clear();
        self.written = self.durable.clone();
    }

    pub(crate) fn purge(&mut self, upto: EntryId) {
        self.durable.purge(upto);
        self.written.purge(upto);
    }

    /// Corrupts the entries from `from` on. With `term`, also reverts to that term and clears the
    /// vote.
    pub(crate) fn damage(&mut self, from: Index, term: Option<Term>) {
        let log = &mut self.durable;
        let first = log.damaged.as_ref().map_or(from, |damaged| from.min(*damaged.start()));
        let last = log.damaged.as_ref().map_or(log.last().index, |damaged| *damaged.end());
        log.damaged = Some(first..=last.max(log.last().index));
        log.entries.retain(|entry| entry.id.index < from);
        if let Some(term) = term {
            log.hard_state = HardState { term, ..HardState::default() };
        }
        self.written = self.durable.clone();
    }

    /// Persists a loss of entries that the leader detected.
    pub(crate) fn note_damage(&mut self, entries: RangeInclusive<Index>) {
        self.written.damaged = Some(entries.clone());
        self.durable.damaged = Some(entries);
    }

    /// Returns the latest snapshot that the log continues from. A snapshot whose log reset never
    /// became durable must not be used.
    pub(crate) fn covered_snapshot(&self) -> Option<&SnapshotMeta> {
        let log = &self.durable;
        self.snapshots.iter().rfind(|meta| {
            meta.last == log.start || log.entries.iter().any(|entry| entry.id == meta.last)
        })
    }
}
