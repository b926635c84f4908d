//! The operations that build an index from a snapshot without holding obsolete versions.

use std::ops::Bound;

use crate::{
    index::{KeyEntry, KeyIndex, key::Key, sorted::Entry},
    storage::{location::Location, record::Version},
};

impl KeyIndex {
    /// Adds a version that is newer than all others, and removes what it makes obsolete at
    /// `compact_revision`.
    pub(crate) fn append_compacted(
        &mut self,
        key: &[u8],
        version: &Version,
        location: Location,
        compact_revision: i64,
    ) {
        if compact_revision < version.at.main {
            return self.replay(key, version, location);
        }
        // A watch may start at the compact revision, so a tombstone at that revision remains.
        if version.is_tombstone() && version.at.main < compact_revision {
            return self.remove_between(key, Bound::Included(key));
        }
        let entry = KeyEntry::new(version, location);
        self.totals.add(key, &entry);
        match self.keys.entry(key) {
            Entry::Occupied(occupied) => {
                let old = occupied.update(|old| std::mem::replace(old, entry));
                self.totals.subtract(key, &old);
            }
            Entry::Vacant(vacant) => vacant.insert(entry),
        }
    }

    /// Removes the last quarter of the keys from `start` on, and returns the first removed key. Does
    /// nothing unless at least one key remains.
    pub(crate) fn remove_last_quarter(&mut self, start: &[u8]) -> Option<Key> {
        let bounds = (Bound::Included(start), Bound::Unbounded);
        let count = self.count(bounds);
        if count < 2 {
            return None;
        }
        let first = self.between(bounds).nth_back(count.div_ceil(4) - 1)?.0.to_key();
        self.remove_between(&first, Bound::Unbounded);
        Some(first)
    }

    fn remove_between(&mut self, start: &[u8], end: Bound<&[u8]>) {
        let mut scratch = Vec::new();
        self.keys.retain_range((Bound::Included(start), end), usize::MAX, |key, entry| {
            self.totals.subtract(key.load(&mut scratch), entry);
            false
        });
    }
}
