//! Hashes of a database's tables, which members compare.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use super::{Interrupt, SpaceProbe, space_to_keep};
use crate::machine::applied_hash::mix;

/// A scan checks its interrupt and the free space after this many bytes.
const CHECK_BYTES: usize = 1 << 20;

pub(crate) type Tables = BTreeMap<String, TableHash>;

/// Sums of hashes, which do not depend on the order of a scan. They are compared across releases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableHash {
    pub(super) schema: u64,
    pub(super) rows: u64,
}

/// How much of the databases is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Scope {
    Schema,
    Contents,
}

/// Receives the logical contents of a database, in any order. See [`Database::digest`](super::Database::digest).
pub struct Digest {
    scope: Scope,
    tables: Tables,
    interrupt: Interrupt,
    space: SpaceProbe,
    free_min: u64,
    unchecked_bytes: usize,
}

impl Digest {
    pub(crate) fn new(scope: Scope, interrupt: Interrupt, space: SpaceProbe) -> Self {
        let free_min = space().map_or(0, space_to_keep);
        Self { scope, tables: Tables::new(), interrupt, space, free_min, unchecked_bytes: 0 }
    }

    /// Returns `false` if only the schema is compared.
    #[must_use]
    pub fn needs_rows(&self) -> bool {
        self.scope == Scope::Contents
    }

    /// Adds the definition of `table`, or of something that belongs to it, such as an index.
    pub fn add_schema(&mut self, table: &str, definition: &[u8]) {
        let sums = self.tables.entry(table.to_owned()).or_default();
        sums.schema = sums.schema.wrapping_add(hash(definition));
    }

    /// Adds a row of `table`, in an encoding that never changes.
    ///
    /// # Errors
    ///
    /// Fails if the scan must end.
    pub fn add_row(&mut self, table: &str, row: &[u8]) -> io::Result<()> {
        let sums = match self.tables.get_mut(table) {
            Some(sums) => sums,
            None => self.tables.entry(table.to_owned()).or_default(),
        };
        sums.rows = sums.rows.wrapping_add(hash(row));
        self.unchecked_bytes += row.len();
        if self.unchecked_bytes < CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        // The database cannot reuse space during the scan.
        if (self.space)().is_some_and(|space| space.free < self.free_min) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.interrupt.check()
    }

    pub(crate) fn finish(self) -> Tables {
        self.tables
    }
}

fn hash(bytes: &[u8]) -> u64 {
    mix((bytes.len() as u64) << 32 | u64::from(crc32c::crc32c(bytes)))
}

impl std::fmt::Debug for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Digest").field("scope", &self.scope).finish_non_exhaustive()
    }
}
