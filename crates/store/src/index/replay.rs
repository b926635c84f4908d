//! Rebuilds the index from stored versions, without ever holding those that are obsolete.

use std::ops::{Range, RangeBounds};

use super::{KeyEntry, KeyIndex, Totals, after, key::Key, sorted::Entry};
use crate::{
    api::range_end::Bounds,
    storage::{location::Location, record::Version},
};

/// A full batch takes about 3 MiB. Larger ones are hardly faster.
const BATCH_VERSIONS: usize = 32 << 10;
const BATCH_KEY_BYTES: usize = 1 << 20;

/// Versions that are replayed together. In key order, they share most of their cache misses.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    keys: Vec<u8>,
    versions: Vec<Stored>,
}

#[derive(Debug)]
struct Stored {
    key: Range<usize>,
    version: Version,
    location: Location,
}

impl Batch {
    pub(crate) fn push(&mut self, key: &[u8], version: Version, location: Location) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.versions.push(Stored { key: start..self.keys.len(), version, location });
    }

    pub(crate) fn is_full(&self) -> bool {
        BATCH_VERSIONS <= self.versions.len() || BATCH_KEY_BYTES <= self.keys.len()
    }

    /// The key in the middle, or `None` if the batch is empty.
    pub(crate) fn median(&self) -> Option<Key> {
        let mut keys: Vec<&[u8]> = self.iter().map(|(key, _)| key).collect();
        let middle = keys.len() / 2;
        (!keys.is_empty()).then(|| Key::from(*keys.select_nth_unstable(middle).1))
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &Stored)> {
        self.versions.iter().map(|stored| (&self.keys[stored.key.clone()], stored))
    }

    /// The versions of the keys within `bounds`, by key and revision.
    fn sorted(&self, bounds: Bounds<'_>) -> Vec<(&[u8], &Stored)> {
        let is_within = |key: &[u8]| RangeBounds::<[u8]>::contains(&bounds, key);
        let mut sorted: Vec<_> = self.iter().filter(|(key, _)| is_within(key)).collect();
        sorted.sort_unstable_by(|a, b| {
            a.0.cmp(b.0).then_with(|| a.1.version.at.cmp(&b.1.version.at))
        });
        sorted
    }
}

impl KeyIndex {
    /// Builds the index from sorted entries without cached values, and omits what is obsolete at
    /// `compact_revision`.
    pub(crate) fn from_sorted(
        entries: impl Iterator<Item = (Key, KeyEntry)>,
        compact_revision: i64,
    ) -> Self {
        let mut totals = Totals::default();
        let entries = entries.filter_map(|(key, mut entry)| {
            entry.compact(compact_revision, &mut |_| {}).then(|| {
                totals.add(&key, &entry);
                (key, entry)
            })
        });
        let keys = super::SortedMap::from_sorted(entries);
        Self { keys, totals, ..Self::new(0) }
    }

    /// Appends an index whose keys are all greater.
    pub(crate) fn append(&mut self, right: Self) {
        self.keys.append(right.keys);
        let totals = &mut self.totals;
        totals.deleted += right.totals.deleted;
        totals.deleted_key_bytes += right.totals.deleted_key_bytes;
        totals.live_key_bytes += right.totals.live_key_bytes;
        totals.hash = totals.hash.wrapping_add(right.totals.hash);
        totals.hot_bytes += right.totals.hot_bytes;
        totals.history_bytes += right.totals.history_bytes;
    }

    /// Like [`replay`](Self::replay) for the keys of `batch` within `bounds`, followed by a
    /// compaction at `compact_revision`.
    pub(crate) fn replay_sorted(
        &mut self,
        batch: &Batch,
        bounds: Bounds<'_>,
        compact_revision: i64,
    ) {
        let mut deleted = Vec::new();
        for versions in batch.sorted(bounds).chunk_by(|a, b| a.0 == b.0) {
            let is_early = |(_, it): &(_, &Stored)| it.version.at.main <= compact_revision;
            let (early, late) = versions.split_at(versions.partition_point(is_early));
            if let Some(&(key, stored)) = early.last() {
                let remains = self.supersede(key, stored, compact_revision);
                if !remains {
                    deleted.push(key);
                }
            }
            for (key, stored) in late {
                self.replay(key, &stored.version, stored.location);
            }
        }
        self.keys.retain_near(deleted, |key, entry| {
            self.totals.compact(key.len(), entry, compact_revision, &mut |_| {})
        });
    }

    /// Replays a version that makes all earlier ones obsolete. Returns `false` if that leaves an
    /// obsolete tombstone in the index.
    fn supersede(&mut self, key: &[u8], stored: &Stored, compact_revision: i64) -> bool {
        let at = stored.version.at;
        let new = KeyEntry::new(&stored.version, stored.location);
        let is_retained = new.retains(at, compact_revision);
        match self.keys.entry(key) {
            Entry::Occupied(occupied) => occupied.update(|entry| {
                if at <= entry.newest_at() {
                    entry.relocate(at, stored.location);
                    return true;
                }
                self.totals.subtract(key, entry);
                *entry = new;
                self.totals.add(key, entry);
                is_retained
            }),
            Entry::Vacant(vacant) => {
                if is_retained {
                    self.totals.add(key, &new);
                    vacant.insert(new);
                }
                true
            }
        }
    }

    /// Updates the locations of the known versions of `batch` within `bounds`, and adds none.
    pub(crate) fn relocate_sorted(&mut self, batch: &Batch, bounds: Bounds<'_>) {
        for (key, stored) in batch.sorted(bounds) {
            self.keys.update(key, |entry| entry.relocate(stored.version.at, stored.location));
        }
    }

    /// Removes the keys whose newest version is in `segment` and not after `compact_revision`.
    pub(crate) fn remove_in_segment(&mut self, segment: u32, compact_revision: i64) {
        let mut scratch = Vec::new();
        self.keys.retain_range(after(None), usize::MAX, |key, entry| {
            let (version, location) = entry.newest();
            let is_removed = location.segment == segment && version.at.main <= compact_revision;
            if is_removed {
                self.totals.subtract(key.load(&mut scratch), entry);
            }
            !is_removed
        });
    }
}
