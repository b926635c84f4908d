//! Builds the index of a snapshot within a memory limit.
//!
//! Versions that are obsolete at the compact revision are dropped as soon as their successor
//! arrives. That is not always enough: the segments may hold many keys whose deletion comes much
//! later, so that a replay would repeat a peak that the state no longer has. At the limit, the
//! indexer therefore narrows its range of keys, and the caller repeats the events for the rest.

use crate::{
    index::{KeyIndex, key::Key},
    snapshot::restore::RestoreError,
    storage::{location::Location, record::Event},
};

/// How far keys that may yet be deleted can exceed the limit. It bounds the number of passes for a
/// state that barely fits.
const SLACK_BYTES: u64 = 4 << 20;

/// Receives all events of a snapshot in revision order, in one or more passes.
#[derive(Debug)]
pub(super) struct Indexer {
    index: KeyIndex,
    compact_revision: i64,
    bytes_max: u64,
    /// The first key of this pass. The entries of all earlier keys are complete.
    start: Key,
    /// The first key that is left to the next pass.
    end: Option<Key>,
}

impl Indexer {
    pub(super) fn new(index: KeyIndex, compact_revision: i64, bytes_max: u64) -> Self {
        Self { index, compact_revision, bytes_max, start: Key::from(&[][..]), end: None }
    }

    pub(super) fn add(
        &mut self,
        event: &Event<'_>,
        location: Location,
    ) -> Result<(), RestoreError> {
        if *event.key < *self.start || self.end.as_deref().is_some_and(|end| end <= event.key) {
            return Ok(());
        }
        self.index.append_compacted(event.key, &event.version, location, self.compact_revision);
        // From the compact revision on, nothing is removed, so the index can only grow.
        if self.compact_revision <= event.version.at.main {
            return self.check();
        }
        if self.bytes_max.saturating_add(SLACK_BYTES) < self.index.memory_bytes() as u64 {
            self.end = self.index.remove_last_quarter(&self.start).or(self.end.take());
        }
        Ok(())
    }

    /// Ends a pass. Returns `true` if another one is needed.
    pub(super) fn next_pass(&mut self) -> Result<bool, RestoreError> {
        self.check()?;
        let Some(end) = self.end.take() else { return Ok(false) };
        self.start = end;
        Ok(true)
    }

    pub(super) fn finish(self) -> KeyIndex {
        self.index
    }

    fn check(&self) -> Result<(), RestoreError> {
        RestoreError::check_memory(self.index.memory_bytes() as u64, self.bytes_max)
    }
}
