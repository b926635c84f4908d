//! The in-memory key index: the versions of each key, their locations, and a cache of values.
//!
//! Each key stores its newest version inline, and its older versions in ascending order:
//!
//! ```text
//!   older: 4 put │ 7 put │ 9 delete      newest: 12 put        reading at 8 finds 7, at 9 nothing
//! ```
//!
//! A tombstone is an ordinary version until compaction removes it. An older version takes 24 bytes,
//! because only its location is in memory. The values of newest versions are cached up to a limit
//! (see [`KeyIndex::evict`]). All other values are read from the segments.

mod entry;
pub(crate) mod key;
pub(crate) mod sorted;

use std::ops::Bound;

use crate::{
    api::range_end::{Bounds, Span},
    index::{
        key::Key,
        sorted::{Entry, SortedMap},
    },
    storage::{
        location::Location,
        record::{HEADER_BYTES, Revision, Version},
    },
};

pub(crate) use entry::{Hit, KeyEntry, Older};

/// The maximum number of keys that one call of [`KeyIndex::evict`] visits. It bounds the lock hold
/// time, and is chosen to be well above the number of puts in a batch.
const EVICT_KEYS_MAX: usize = 8192;

/// An empty range.
const NOTHING: Bounds<'static> = (Bound::Unbounded, Bound::Excluded(&[]));

/// All keys, in order.
#[derive(Debug)]
pub(crate) struct KeyIndex {
    keys: SortedMap<KeyEntry>,
    /// The number of keys whose newest version is a tombstone.
    deleted: usize,
    /// The total length of all keys.
    key_bytes: usize,
    /// The total length of the keys whose newest version is not a tombstone.
    live_key_bytes: usize,
    /// The sum of [`KeyEntry::hash`] over all keys. It does not cover values.
    hash: u64,
    /// The memory used by cached values.
    hot_bytes: usize,
    hot_bytes_max: usize,
    /// The CLOCK hand: eviction continues after this key.
    hand: Option<Key>,
}

impl KeyIndex {
    pub(crate) fn new(hot_bytes_max: usize) -> Self {
        Self {
            keys: SortedMap::new(),
            deleted: 0,
            key_bytes: 0,
            live_key_bytes: 0,
            hash: 0,
            hot_bytes: 0,
            hot_bytes_max,
            hand: None,
        }
    }

    /// Builds the index from sorted entries without cached values.
    pub(crate) fn from_sorted(
        entries: impl IntoIterator<Item = (Key, KeyEntry)>,
        hot_bytes_max: usize,
    ) -> Self {
        let keys = SortedMap::from_sorted(entries);
        let (mut deleted, mut key_bytes, mut live_key_bytes, mut hash) = (0, 0, 0, 0_u64);
        for (key, entry) in keys.iter() {
            key_bytes += key.len();
            deleted += usize::from(entry.newest.is_tombstone());
            live_key_bytes += entry.live_key_bytes(key);
            hash = hash.wrapping_add(entry.hash(key));
        }
        Self { keys, deleted, key_bytes, live_key_bytes, hash, ..Self::new(hot_bytes_max) }
    }

    /// A hash of all keys and their newest versions, excluding values. It depends neither on the
    /// order of changes nor on compaction.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Adds a previously written version without caching its value. The versions of a key must
    /// arrive in order. For a known version, only the location is updated. An unknown older version
    /// is obsolete and is ignored.
    pub(crate) fn replay(&mut self, key: &[u8], version: &Version, location: Location) {
        match self.keys.entry(key) {
            Entry::Occupied(entry) if entry.newest.at() < version.at => {
                self.hot_bytes -= entry.hot_cost();
                self.deleted -= usize::from(entry.newest.is_tombstone());
                self.deleted += usize::from(version.is_tombstone());
                self.hash = self.hash.wrapping_sub(entry.hash(key));
                self.live_key_bytes -= entry.live_key_bytes(key);
                entry.push(version, location);
                self.live_key_bytes += entry.live_key_bytes(key);
                self.hash = self.hash.wrapping_add(entry.hash(key));
                entry.hot = None;
            }
            Entry::Occupied(entry) => {
                if let Some(known) = entry.location_of(version.at) {
                    entry.move_record(version.at, known, location);
                }
            }
            Entry::Vacant(vacant) => {
                self.deleted += usize::from(version.is_tombstone());
                self.key_bytes += key.len();
                let entry = vacant.insert(KeyEntry::new(version, location, None));
                self.live_key_bytes += entry.live_key_bytes(key);
                self.hash = self.hash.wrapping_add(entry.hash(key));
            }
        }
    }

    /// The keys after `cursor`, in order.
    pub(crate) fn after<'a>(
        &'a self,
        cursor: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'a Key, &'a KeyEntry)> + use<'a> {
        let start = cursor.map_or(Bound::Unbounded, Bound::Excluded);
        self.keys.range((start, Bound::Unbounded))
    }

    /// Removes all versions that are obsolete at `compact_revision`, without reporting their
    /// locations.
    pub(crate) fn compact_all(&mut self, compact_revision: i64) {
        let (mut cursor, obsolete) = (None, &mut Vec::new());
        loop {
            cursor = self.compact(cursor.as_deref(), usize::MAX, compact_revision, obsolete);
            if cursor.is_none() {
                return;
            }
            obsolete.clear();
        }
    }

    /// Calls `each` with the location of every version.
    pub(crate) fn locations(&self, each: &mut dyn FnMut(Location)) {
        for (_, entry) in self.keys.iter() {
            entry.older().iter().for_each(|older| each(older.location()));
            each(entry.newest.location);
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.keys.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut KeyEntry> {
        self.keys.get_mut(key)
    }

    /// The keys of a span, in order.
    pub(crate) fn span<'a>(
        &'a self,
        span: Span<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a KeyEntry)> + use<'a> {
        self.between(span.bounds().unwrap_or(NOTHING))
    }

    /// The keys between two bounds, in order.
    pub(crate) fn between<'a>(
        &'a self,
        bounds: Bounds<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a KeyEntry)> + use<'a> {
        self.keys.range(bounds)
    }

    /// Adds a put. `write` stores the new version and returns its location. Returns the key's
    /// previous lease, or zero.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        at: Revision,
        lease: i64,
        value: &[u8],
        write: impl FnOnce(&Version) -> Location,
    ) -> i64 {
        let value = (value.len() <= self.hot_bytes_max / 8).then_some(value);
        let mut old_lease = 0;
        let entry = match self.keys.entry(key) {
            Entry::Occupied(entry) => {
                let (create_revision, version) = match entry.live() {
                    Some(live) => {
                        old_lease = live.lease;
                        (live.create_revision, live.version + 1)
                    }
                    None => (at.main, 1),
                };
                let version = Version { at, create_revision, version, lease };
                self.deleted -= usize::from(entry.newest.is_tombstone());
                self.hash = self.hash.wrapping_sub(entry.hash(key));
                self.hot_bytes -= entry.hot_cost();
                self.live_key_bytes -= entry.live_key_bytes(key);
                entry.push(&version, write(&version));
                match (&mut entry.hot, value) {
                    (Some(old), Some(new)) if old.len() == new.len() => old.copy_from_slice(new),
                    (hot, value) => *hot = value.map(Box::from),
                }
                entry
            }
            Entry::Vacant(vacant) => {
                let version = Version { at, create_revision: at.main, version: 1, lease };
                self.key_bytes += key.len();
                vacant.insert(KeyEntry::new(&version, write(&version), value.map(Box::from)))
            }
        };
        self.hot_bytes += entry.hot_cost();
        self.live_key_bytes += key.len();
        self.hash = self.hash.wrapping_add(entry.hash(key));
        old_lease
    }

    /// The keys of a span, to be deleted with [`KeyEntry::delete`] one by one.
    pub(crate) fn span_mut<'a>(
        &'a mut self,
        span: Span<'_>,
    ) -> impl Iterator<Item = (&'a Key, &'a mut KeyEntry)> + use<'a> {
        self.keys.range_mut(span.bounds().unwrap_or(NOTHING))
    }

    /// Accounts for deleted keys, given their count, their total length, the sum of their hashes
    /// and the size of their cached values.
    pub(crate) fn release(&mut self, keys: usize, key_bytes: usize, hashes: u64, bytes: usize) {
        self.live_key_bytes -= key_bytes;
        self.deleted += keys;
        self.hash = self.hash.wrapping_sub(hashes);
        self.hot_bytes -= bytes;
    }

    /// The number of live keys.
    pub(crate) fn live_len(&self) -> usize {
        self.keys.len() - self.deleted
    }

    /// The total length of the live keys.
    pub(crate) fn live_key_bytes(&self) -> usize {
        self.live_key_bytes
    }

    /// The total size of the tombstones that are the newest version of their key.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        (self.deleted * HEADER_BYTES + self.key_bytes - self.live_key_bytes) as u64
    }

    /// The number of live keys between two bounds, if it can be computed without visiting them.
    pub(crate) fn count_live(&self, bounds: Bounds<'_>) -> Option<usize> {
        (self.deleted == 0).then(|| self.count(bounds))
    }

    /// Returns the number of keys within `bounds`, including deleted keys that are not compacted.
    pub(crate) fn count(&self, bounds: Bounds<'_>) -> usize {
        self.keys.count(bounds)
    }

    /// Caches a value that was read from disk, if its version is still the newest.
    pub(crate) fn warm(&mut self, key: &[u8], at: Revision, value: Box<[u8]>) {
        let Some(entry) = self.keys.get_mut(key) else { return };
        let is_newest = entry.newest.at() == at;
        if is_newest && entry.hot.is_none() && value.len() <= self.hot_bytes_max / 8 {
            entry.hot = Some(value);
            self.hot_bytes += entry.hot_cost();
        }
    }

    /// Evicts values with the CLOCK algorithm until the cache is within its limit. Each call visits
    /// a bounded number of keys, so the cache may exceed the limit until a later call.
    pub(crate) fn evict(&mut self) {
        let mut keys_left = EVICT_KEYS_MAX;
        while self.hot_bytes_max < self.hot_bytes && 0 < keys_left {
            let start = match &self.hand {
                Some(hand) => Bound::Excluded(&**hand),
                None => Bound::Unbounded,
            };
            let mut stopped_at = None;
            for (key, entry) in self.keys.range_mut((start, Bound::Unbounded)) {
                keys_left -= 1;
                if !entry.newest.take_touch() {
                    self.hot_bytes -= entry.hot_cost();
                    entry.hot = None;
                }
                if self.hot_bytes <= self.hot_bytes_max || keys_left == 0 {
                    stopped_at = Some(key.clone());
                    break;
                }
            }
            self.hand = stopped_at;
        }
    }

    /// Compacts up to `keys_max` keys after `cursor`, and appends the locations of the removed
    /// versions to `obsolete`. Returns the next cursor, or `None` after the last key.
    pub(crate) fn compact(
        &mut self,
        cursor: Option<&[u8]>,
        keys_max: usize,
        compact_revision: i64,
        obsolete: &mut Vec<Location>,
    ) -> Option<Key> {
        let start = cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut deleted, mut key_bytes) = (0, 0);
        let last = self.keys.retain_range((start, Bound::Unbounded), keys_max, |key, entry| {
            // Only deleted keys are removed, and they have no cached value.
            let remains = entry.compact(compact_revision, obsolete);
            if !remains {
                deleted += 1;
                key_bytes += key.len();
            }
            remains
        })?;
        self.deleted -= deleted;
        self.key_bytes -= key_bytes;
        Some(last)
    }
}
