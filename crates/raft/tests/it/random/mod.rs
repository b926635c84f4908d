//! The disk of a node in a random cluster: its log, snapshots and pending writes.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
};

use kontiki_raft::{
    Entry, EntryId, HardState, Index, LogWrite, Membership, Recovered, SnapshotMeta, WriteBatch,
};

use crate::log_model::{memberships_in, term_runs};

/// The durable contents and pending writes of a node's disk.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    /// The log from index 1. Compacted entries are kept for the checks, but are hidden from the
    /// node.
    pub(crate) log: Vec<Entry>,
    /// The last compacted entry.
    pub(crate) start: EntryId,
    /// Local and received snapshots, with the entries that they cover.
    pub(crate) snapshots: BTreeMap<Index, (SnapshotMeta, Vec<Entry>)>,
    pub(crate) damaged: Option<RangeInclusive<Index>>,
    /// The log before each corruption.
    pub(crate) lost: Vec<Vec<Entry>>,
    pub(crate) queue: VecDeque<LogWrite>,
}

/// Converts a log index to a position in `Disk::log`.
pub(crate) fn position(index: Index) -> usize {
    usize::try_from(index.get() - 1).expect("small")
}

impl Disk {
    /// Executes a write, and returns the number of entries that it overwrote.
    pub(crate) fn apply(&mut self, batch: &WriteBatch) -> usize {
        let mut overwritten = 0;
        if let Some(hard_state) = batch.hard_state {
            assert!(self.hard_state.term <= hard_state.term, "the persisted term decreased");
            if self.hard_state.term == hard_state.term {
                assert!(
                    self.hard_state.voted_for.is_none()
                        || self.hard_state.voted_for == hard_state.voted_for,
                    "at most one vote per term, across restarts"
                );
            }
            self.hard_state = hard_state;
        }
        if batch.is_repaired {
            self.damaged = None;
            self.lost.clear();
        }
        if let Some(meta) = &batch.reset_to {
            self.start = meta.last;
        }
        if let Some(first) = batch.entries.first() {
            assert!(self.start.index < first.id.index, "wrote a compacted index");
            let reset_to = batch.reset_to.as_ref();
            let end = reset_to.map_or(self.log.len(), |meta| position(meta.last.index) + 1);
            assert!(position(first.id.index) <= end, "no hole in the log");
            overwritten = end.saturating_sub(position(first.id.index));
        }
        self.log = self.with(self.log.clone(), batch);
        overwritten
    }

    /// The log after a write.
    fn with(&self, mut log: Vec<Entry>, batch: &WriteBatch) -> Vec<Entry> {
        if let Some(meta) = &batch.reset_to {
            let (_, entries) = &self.snapshots[&meta.last.index];
            log.clone_from(entries);
        }
        if let Some(first) = batch.entries.first() {
            log.truncate(position(first.id.index));
            log.extend(batch.entries.iter().cloned());
        }
        log
    }

    /// Returns the log including all pending writes.
    pub(crate) fn written(&self) -> Vec<Entry> {
        self.queue.iter().fold(self.log.clone(), |log, write| self.with(log, &write.batch))
    }

    /// Returns whether this entry is in the log, or was before an unrepaired corruption.
    pub(crate) fn has_held(&self, entry: &Entry) -> bool {
        let at = position(entry.id.index);
        std::iter::once(&self.log).chain(&self.lost).any(|log| log.get(at) == Some(entry))
    }

    /// Snapshots the applied state.
    pub(crate) fn snapshot(&mut self, genesis: &Arc<Membership>, applied: Index) -> Option<Index> {
        let entries = self.log.get(..usize::try_from(applied.get()).ok()?)?.to_vec();
        let last = entries.last()?.id;
        let (_, membership) = memberships(genesis, &entries).last()?;
        self.snapshots.insert(last.index, (SnapshotMeta { last, membership }, entries));
        Some(last.index)
    }

    /// Corrupts the entries from `from` on, and optionally loses the vote and any later terms.
    pub(crate) fn damage(&mut self, from: Index, is_ballot_lost: bool) {
        let end = Index(self.log.len() as u64);
        self.lost.push(self.log.clone());
        let (first, last) = self.damaged.clone().unwrap_or(from..=end).into_inner();
        self.damaged = Some(first.min(from)..=last.max(end));
        self.log.truncate(position(from));
        if is_ballot_lost {
            let term = self.log.last().map_or(self.start, |entry| entry.id).term;
            self.hard_state = HardState { term, ..HardState::default() };
        }
    }

    /// Deletes the state machine's state, which makes the purged entries unrecoverable.
    pub(crate) fn lose_state(&mut self) {
        self.snapshots.clear();
    }

    pub(crate) fn recovered(&self, genesis: &Arc<Membership>) -> Recovered {
        let visible = self.log.iter().filter(|entry| self.start.index < entry.id.index);
        // Ignore a received snapshot that the log was never reset to. A corrupt log may end before
        // a valid snapshot, so the logs from before the corruption count too.
        let is_covered = |last: EntryId| {
            let mut logs = std::iter::once(&self.log).chain(&self.lost);
            let is_held =
                logs.any(|log| log.get(position(last.index)).is_some_and(|entry| entry.id == last));
            self.start.index <= last.index && is_held
        };
        let snapshots = self.snapshots.values().map(|(meta, _)| meta.last);
        let applied = snapshots.filter(|&last| is_covered(last)).map(|last| last.index).max();
        Recovered {
            hard_state: self.hard_state,
            log_start: self.start,
            term_runs: term_runs(visible),
            last: self.log.last().map_or(EntryId::ZERO, |entry| entry.id),
            memberships: memberships(genesis, &self.log).collect(),
            applied: applied.unwrap_or_default(),
            damaged: self.damaged.clone(),
            is_pristine: self.hard_state == HardState::default() && self.log.is_empty(),
            ..Recovered::default()
        }
    }
}

/// Returns the bootstrap membership, followed by the memberships in the log.
pub(crate) fn memberships<'a>(
    genesis: &Arc<Membership>,
    log: &'a [Entry],
) -> impl Iterator<Item = (EntryId, Arc<Membership>)> + use<'a> {
    let first = (EntryId::ZERO, Arc::clone(genesis));
    std::iter::once(first).chain(memberships_in(log))
}
