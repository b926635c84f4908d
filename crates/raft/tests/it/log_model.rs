//! A model of a node's log. The library's tests include this file too.

use std::{ops::RangeInclusive, sync::Arc};

use kontiki_raft::{Entry, EntryId, HardState, Index, Membership, Payload, Recovered, WriteBatch};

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
    /// Executes a write. Panics if it leaves a gap in the log.
    pub(crate) fn write(&mut self, batch: &WriteBatch) {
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
            self.entries.truncate(self.position(first.id.index));
            self.entries.extend(batch.entries.iter().cloned());
        }
    }

    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    /// Returns the number of entries before `index`.
    fn position(&self, index: Index) -> usize {
        self.entries.partition_point(|entry| entry.id.index < index)
    }

    /// Returns the entries of `range` that are in the log.
    pub(crate) fn read(&self, range: &RangeInclusive<Index>) -> &[Entry] {
        let rest = &self.entries[self.position(*range.start())..];
        &rest[..rest.partition_point(|entry| entry.id.index <= *range.end())]
    }

    /// Returns the membership at `index`, or `None` for the bootstrap membership.
    pub(crate) fn membership_at(&self, index: Index) -> Option<(EntryId, Arc<Membership>)> {
        let in_log = memberships_in(&self.entries).take_while(|(at, _)| at.index <= index).last();
        in_log.or_else(|| self.membership.clone())
    }

    /// Removes everything up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: EntryId) {
        self.membership = self.membership_at(upto.index);
        self.entries.retain(|entry| upto.index < entry.id.index);
        self.start = upto;
    }

    /// Returns the state that a node recovers from these contents.
    pub(crate) fn recover(&self, genesis: &Arc<Membership>, applied: Index) -> Recovered {
        let first = self.membership.clone();
        let first = first.unwrap_or_else(|| (EntryId::ZERO, Arc::clone(genesis)));
        Recovered {
            hard_state: self.hard_state,
            log_start: self.start,
            term_runs: term_runs(&self.entries),
            last: self.last(),
            memberships: [first].into_iter().chain(memberships_in(&self.entries)).collect(),
            applied,
            damaged: self.damaged.clone(),
            is_pristine: self.last() == EntryId::ZERO && self.hard_state == HardState::default(),
            ..Recovered::default()
        }
    }
}

/// Returns the first entry of each term.
pub(crate) fn term_runs<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Vec<EntryId> {
    let mut runs: Vec<EntryId> = entries.into_iter().map(|entry| entry.id).collect();
    runs.dedup_by_key(|run| run.term);
    runs
}

/// Returns the memberships among `entries`.
pub(crate) fn memberships_in(
    entries: &[Entry],
) -> impl Iterator<Item = (EntryId, Arc<Membership>)> {
    entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some((entry.id, Arc::clone(membership))),
        Payload::Blank | Payload::Command(_) | Payload::Session(_) => None,
    })
}
