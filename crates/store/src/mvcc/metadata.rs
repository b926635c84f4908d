//! The metadata table: replicated records that the application keeps outside the key space.
//!
//! The table is held in memory. It has no history, no revisions and no watch events.
//! [`tables`](crate::storage::tables) persists it.

use std::{
    collections::BTreeMap,
    ops::Bound::{Included, Unbounded},
};

use bytes::Bytes;

use crate::{
    error::StoreError, mvcc::state::State, storage::tables::metadata_entry_bytes, store::Store,
};

/// An atomic update of the metadata table. It does not advance the revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataCommand {
    changes: Vec<(Bytes, Option<Bytes>)>,
}

impl MetadataCommand {
    /// Creates a command that applies `changes` in order. A value of `None` deletes the key.
    #[must_use]
    pub fn new(changes: Vec<(Bytes, Option<Bytes>)>) -> Self {
        Self { changes }
    }

    /// Returns the changes in the order in which they are applied.
    #[must_use]
    pub fn changes(&self) -> &[(Bytes, Option<Bytes>)] {
        &self.changes
    }
}

impl Store {
    /// Returns the metadata records whose keys start with `prefix`, sorted by key.
    #[must_use]
    pub fn metadata(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        with_prefix(self.shared().state.read().tables.metadata(), prefix)
    }
}

pub(crate) fn with_prefix(table: &BTreeMap<Bytes, Bytes>, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
    table
        .range::<[u8], _>((Included(prefix), Unbounded))
        .take_while(|(key, _)| key.starts_with(prefix))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

impl State {
    /// Applies `command` and returns the current revision.
    pub(crate) fn apply_metadata(&mut self, command: &MetadataCommand) -> Result<i64, StoreError> {
        let added = command
            .changes
            .iter()
            .filter_map(|(key, value)| Some(metadata_entry_bytes(key, value.as_ref()?) as u64));
        self.reserve(added.sum())?;
        for (key, value) in &command.changes {
            self.tables.set_metadata(key, value.as_deref());
        }
        Ok(self.position.revision)
    }
}
