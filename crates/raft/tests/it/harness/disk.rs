//! A script node's disk, which tracks written and durable state separately.

use std::collections::VecDeque;

use kontiki_raft::{
    Entry, EntryId, HardState, Index, LogWrite, Membership, Payload, Recovered, SnapshotMeta, Term,
    WriteBatch, WriteTicket,
};
use std::{ops::RangeInclusive, sync::Arc};

/// The contents of a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image {
    pub(crate) hard_state: HardState,
    /// The entry before the first.
    pub(crate) start: EntryId,
    /// The membership at the start of the log, or `None` for the bootstrap membership.
    pub(crate) membership: Option<(EntryId, Arc<Membership>)>,
    pub(crate) entries: Vec<Entry>,
    /// The range of entries lost to corruption.
    pub(crate) damaged: Option<RangeInclusive<Index>>,
}

impl Image {
    fn write(&mut self, batch: &WriteBatch) {
        if let Some(hard_state) = batch.hard_state {
            self.hard_state = hard_state;
        }
        if batch.is_repaired {
            self.damaged = None;
        }
        if let Some(meta) = &batch.reset_to {
            self.entries.clear();
            self.start = meta.last;
            self.membership = Some((meta.last, Arc::clone(&meta.membership)));
        }
        if let Some(first) = batch.entries.first() {
            assert!(
                first.id.index <= self.last().index.next(),
                "{} is written to a log that ends at {}",
                first.id,
                self.last(),
            );
            self.entries.retain(|entry| entry.id.index < first.id.index);
            self.entries.extend(batch.entries.iter().cloned());
        }
    }

    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    /// Returns the entries of `range` that are in the log.
    pub(crate) fn read(&self, range: &RangeInclusive<Index>) -> Vec<Entry> {
        self.entries.iter().filter(|entry| range.contains(&entry.id.index)).cloned().collect()
    }

    /// Returns the memberships in the log.
    fn memberships(&self) -> impl Iterator<Item = (EntryId, Arc<Membership>)> {
        self.entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some((entry.id, Arc::clone(membership))),
            Payload::Blank | Payload::Command(_) | Payload::Session(_) => None,
        })
    }

    /// Returns the membership at `index`, or `None` for the bootstrap membership.
    pub(crate) fn membership_at(&self, index: Index) -> Option<(EntryId, Arc<Membership>)> {
        let in_log = self.memberships().take_while(|(at, _)| at.index <= index).last();
        in_log.or_else(|| self.membership.clone())
    }

    /// Removes everything up to and including `upto`.
    fn purge(&mut self, upto: EntryId) {
        self.membership = self.membership_at(upto.index);
        self.entries.retain(|entry| upto.index < entry.id.index);
        self.start = upto;
    }
}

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

    /// Returns the state that a node recovers from this disk.
    pub(crate) fn recover(&self, genesis: &Arc<Membership>, applied: Index) -> Recovered {
        let mut term_runs: Vec<EntryId> = Vec::new();
        for entry in &self.durable.entries {
            if term_runs.last().is_none_or(|run| run.term != entry.id.term) {
                term_runs.push(entry.id);
            }
        }
        let first = self.durable.membership.clone();
        let first = first.unwrap_or_else(|| (EntryId::ZERO, Arc::clone(genesis)));
        Recovered {
            hard_state: self.durable.hard_state,
            log_start: self.durable.start,
            term_runs,
            last: self.durable.last(),
            memberships: [first].into_iter().chain(self.durable.memberships()).collect(),
            applied,
            damaged: self.durable.damaged.clone(),
            is_pristine: self.durable.last() == EntryId::ZERO
                && self.durable.hard_state == HardState::default(),
            ..Recovered::default()
        }
    }
}
