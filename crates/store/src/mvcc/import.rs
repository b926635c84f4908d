//! Imports the events of another store with their original revisions.
//!
//! A large revision may be split over several commands. The sub revision at which it continues is
//! kept in the metadata table, so that it survives restarts and snapshots.

use bytes::Bytes;

use crate::{
    api::response::KeyValue,
    error::{Fatal, StoreError},
    index::KeyEntry,
    mvcc::{
        capacity::tombstone_bytes,
        read::key_value,
        state::{State, complete},
    },
    snapshot::{empty, restore::RestoreError},
    storage::{
        frame::Position,
        record::{Event, Revision, Version},
        tables::{Tables, metadata_entry_bytes},
    },
    store::Store,
    watch::WatchEvent,
};

/// The metadata key of the last imported revision and its next sub revision.
const CURSOR_KEY: Bytes = Bytes::from_static(b"\0import");
const CURSOR_BYTES: usize = 12;

/// The highest accepted revision. It leaves headroom for later writes.
const REVISION_MAX: i64 = i64::MAX / 4;

/// The index uses the highest bit of a sub revision.
const SUB_MAX: usize = 1 << 30;

/// Appends events with explicit revisions. It has no encoding: the application constructs it when
/// it applies one of its own log entries.
///
/// Watchers that are open while a revision is split over several commands may miss its later parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportCommand {
    /// The events, ordered by `mod_revision`. Version 0 denotes a deletion. The first may continue
    /// the last imported revision; events that this revision already contains are skipped.
    pub events: Vec<KeyValue>,
    /// For each event, whether its revision has already deleted its key. A transaction can delete
    /// all keys, put one, and delete it again, and only this distinguishes the second deletion from
    /// a repetition of the first. If it is empty, every event after a deletion counts as a
    /// repetition.
    pub follows_deletion: Vec<bool>,
    /// Raises the store's revision to at least this value, after the events.
    pub revision: i64,
    /// Whether to compact all history before the resulting revision.
    pub compacts: bool,
    /// Changes to the metadata table, which are atomic with the events.
    pub metadata: Vec<(Bytes, Option<Bytes>)>,
}

impl Store {
    /// Deletes all keys and their history, and resets the revision to 1. Leases and metadata are
    /// kept, and `metadata` is applied to the latter. `at` is the index and term of the log entry
    /// that requests this. The result is atomic and durable.
    ///
    /// Cancel all watchers first, because revisions are reused.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Fatal`] if the disk fails or is full.
    pub fn reset(
        &self,
        at: (u64, u64),
        metadata: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), RestoreError> {
        let mut tables = Tables::default();
        let changes = self.with_state(|state| {
            state.tables.leases().values().for_each(|it| tables.set_lease(it.id, Some(*it)));
            for (key, value) in state.tables.metadata().iter().filter(|it| *it.0 != CURSOR_KEY) {
                tables.set_metadata(key, Some(value));
            }
            state.tail.changes()
        })?;
        metadata.iter().for_each(|(key, value)| tables.set_metadata(key, value.as_deref()));
        let position = Position { applied_index: at.0, applied_term: at.1, ..Position::default() };
        let snapshot = empty::encode(&position, tables).map_err(RestoreError::Read)?;
        // Replicas compare the change hash across this entry.
        self.restore_with(at, &mut &snapshot[..], changes)
    }
}

impl State {
    /// Applies `command` and returns the current revision.
    pub(crate) fn apply_import(&mut self, command: &ImportCommand) -> Result<i64, StoreError> {
        let mut next_sub = self.check_import(command)?;
        let records =
            command.events.iter().map(|it| tombstone_bytes(&it.key) + it.value.len() as u64);
        let cursor = [(CURSOR_KEY, Some(Bytes::from_static(&[0; CURSOR_BYTES])))];
        let entries = command.metadata.iter().chain(&cursor);
        let entries = entries
            .filter_map(|(key, value)| Some(metadata_entry_bytes(key, value.as_ref()?) as u64));
        self.reserve(records.chain(entries).sum())?;

        for (at, event) in command.events.iter().enumerate() {
            if self.position.revision < event.mod_revision {
                (self.position.revision, next_sub) = (event.mod_revision, Some(0));
            }
            if let Some(sub) = next_sub.filter(|_| !self.contains(command, at)) {
                self.append(event, sub)?;
                next_sub = Some(sub + 1);
            }
        }
        if self.position.revision < command.revision {
            (self.position.revision, next_sub) = (command.revision, Some(0));
        }
        if command.compacts {
            self.position.compact_revision = self.position.revision;
        }
        if let Some(sub) = next_sub {
            let cursor = [&self.position.revision.to_le_bytes()[..], &sub.to_le_bytes()].concat();
            self.tables.set_metadata(&CURSOR_KEY, Some(&cursor));
        }
        for (key, value) in &command.metadata {
            self.tables.set_metadata(key, value.as_deref());
        }
        Ok(self.position.revision)
    }

    /// Validates a command. Returns the next sub revision, if the current revision can continue.
    fn check_import(&self, command: &ImportCommand) -> Result<Option<u32>, StoreError> {
        let Position { revision, compact_revision, .. } = self.position;
        let cursor = self.tables.metadata().get(&CURSOR_KEY).and_then(|cursor| {
            let (main, sub) = cursor.split_first_chunk()?;
            (i64::from_le_bytes(*main) == revision)
                .then_some(u32::from_le_bytes(*sub.first_chunk()?))
        });
        // Compaction assumes that nothing is added at or below its revision.
        let next_sub = cursor.filter(|_| compact_revision < revision);
        let mut last = revision;
        if ![0, command.events.len()].contains(&command.follows_deletion.len()) {
            return Err(StoreError::InvalidImport);
        }
        for (at, event) in command.events.iter().enumerate() {
            let KeyValue { create_revision, mod_revision, version, lease, .. } = *event;
            let is_valid = if version == 0 {
                create_revision == 0 && lease == 0 && event.value.is_empty()
            } else {
                [create_revision, version].iter().all(|it| (1..=mod_revision).contains(it))
            };
            let has_capacity =
                revision < mod_revision || next_sub.is_some() || self.contains(command, at);
            if !is_valid || !has_capacity || event.key.is_empty() || mod_revision < last {
                return Err(StoreError::InvalidImport);
            }
            if lease != 0 && !self.tables.leases().contains_key(&lease) {
                return Err(StoreError::LeaseNotFound);
            }
            last = mod_revision;
        }
        let subs = next_sub.unwrap_or_default() as usize + command.events.len();
        if REVISION_MAX < last.max(command.revision) || SUB_MAX < subs {
            return Err(StoreError::InvalidImport);
        }
        Ok(next_sub)
    }

    /// Whether the event at position `at` of `command` was already imported.
    fn contains(&self, command: &ImportCommand, at: usize) -> bool {
        let event = &command.events[at];
        let Some(entry) = self.index.get(&event.key) else { return false };
        let newest = entry.newest().0;
        if newest.at.main != event.mod_revision {
            return false;
        }
        let Some(&follows_deletion) = command.follows_deletion.get(at) else {
            // Log entries without the field must keep their results when they are replayed.
            return [0, event.version].contains(&newest.version);
        };
        // A compacted revision is complete. Each replica drops its older versions at a different
        // time, so the result must not depend on them.
        if event.mod_revision <= self.position.compact_revision {
            return true;
        }
        // One revision puts a key at most once, and deletes it at most twice.
        let is_deletion = event.version == 0;
        let older = entry.older().iter().rev().take_while(|it| it.at().main == event.mod_revision);
        let stored = older.map(|it| it.is_tombstone()).chain([newest.is_tombstone()]);
        let count = stored.filter(|is_tombstone| *is_tombstone == is_deletion).count();
        usize::from(is_deletion && follows_deletion) < count
    }

    fn append(&mut self, event: &KeyValue, sub: u32) -> Result<(), Fatal> {
        let KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = *event;
        let at = Revision { main: mod_revision, sub };
        let version = Version { at, create_revision, version, lease };
        let entry = self.index.get(key);
        if let Some(wants_prev) = self.watch_events.on_write(mod_revision, key) {
            let hit = entry.and_then(|entry| entry.at(i64::MAX)).filter(|_| wants_prev);
            let prev = hit.map(|hit| complete(&self.tail, &self.segments, key, hit)).transpose()?;
            self.watch_events.push(WatchEvent::new(key_value(key, &version, value.clone()), prev));
        }
        self.leases.move_key(key, entry.and_then(KeyEntry::live).map_or(0, |it| it.lease), lease);
        let location = self.tail.push(&Event::plain(version, key, value));
        self.index.replay(key, &version, location);
        Ok(())
    }
}
