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
mod replay;
mod restore;
pub(crate) mod sorted;

use std::ops::{Bound, ControlFlow};

use crate::{
    api::range_end::{Bounds, Span},
    index::{
        entry::cached_bytes,
        key::Key,
        sorted::{Entry, LiveCount, SortedMap},
    },
    storage::{
        location::Location,
        record::{HEADER_BYTES, Revision, Version},
    },
};

pub(crate) use entry::{Hit, KeyEntry, Older};
pub(crate) use replay::Batch;
pub(crate) use sorted::KeyRef;

/// The maximum number of keys that one call of [`KeyIndex::evict`] visits. It bounds the lock hold
/// time, and is chosen to be well above the number of puts in a batch.
const EVICT_KEYS_MAX: usize = 8192;

/// The cache may exceed its limit by this fraction until the next eviction. No larger value is cached.
const OVERSHOOT_DIVISOR: usize = 8;

/// An empty range.
const NOTHING: Bounds<'static> = (Bound::Unbounded, Bound::Excluded(&[]));

/// All keys, in order.
#[derive(Debug)]
pub(crate) struct KeyIndex {
    keys: SortedMap<KeyEntry>,
    totals: Totals,
    hot_bytes_max: usize,
    /// The CLOCK hand: eviction continues after this key.
    hand: Option<Key>,
}

/// Sums over all entries.
#[derive(Debug, Default)]
struct Totals {
    /// The number of keys whose newest version is a tombstone, and their length.
    deleted: usize,
    deleted_key_bytes: usize,
    /// The length of the other keys.
    live_key_bytes: usize,
    /// The sum of [`KeyEntry::hash`]. It does not cover values.
    hash: u64,
    /// The memory used by cached values.
    hot_bytes: usize,
    /// The memory used by older versions and lease IDs.
    history_bytes: usize,
}

impl Totals {
    fn add(&mut self, key: &[u8], entry: &KeyEntry) {
        if entry.is_tombstone() {
            self.deleted += 1;
            self.deleted_key_bytes += key.len();
        } else {
            self.live_key_bytes += key.len();
        }
        self.hash = self.hash.wrapping_add(entry.hash(key));
        self.hot_bytes += entry.hot_bytes();
        self.history_bytes += entry.history_bytes();
    }

    fn subtract(&mut self, key: &[u8], entry: &KeyEntry) {
        if entry.is_tombstone() {
            self.deleted -= 1;
            self.deleted_key_bytes -= key.len();
        } else {
            self.live_key_bytes -= key.len();
        }
        self.hash = self.hash.wrapping_sub(entry.hash(key));
        self.hot_bytes -= entry.hot_bytes();
        self.history_bytes -= entry.history_bytes();
    }

    /// Adds a version that has no cached value.
    fn push(&mut self, key: &[u8], entry: &mut KeyEntry, version: &Version, location: Location) {
        self.subtract(key, entry);
        entry.push(version, location);
        self.add(key, entry);
    }

    /// Removes the obsolete versions of a key. Returns whether any remain.
    fn compact(
        &mut self,
        key_len: usize,
        entry: &mut KeyEntry,
        compact_revision: i64,
        obsolete: &mut impl FnMut(Location),
    ) -> bool {
        self.history_bytes -= entry.history_bytes();
        let remains = entry.compact(compact_revision, obsolete);
        if remains {
            self.history_bytes += entry.history_bytes();
        } else {
            // Only deleted keys are removed, and they have no cached value.
            self.deleted -= 1;
            self.deleted_key_bytes -= key_len;
        }
        remains
    }

    /// Whether a cache with a limit of `bytes_max` accepts `value`. Eviction can lag far behind if
    /// few keys have a cached value.
    fn has_space(&self, value: &[u8], bytes_max: usize) -> bool {
        let overshoot = bytes_max / OVERSHOOT_DIVISOR;
        value.len() <= overshoot
            && self.hot_bytes + cached_bytes(value) <= bytes_max.saturating_add(overshoot)
    }
}

impl KeyIndex {
    pub(crate) fn new(hot_bytes_max: usize) -> Self {
        Self { keys: SortedMap::new(), totals: Totals::default(), hot_bytes_max, hand: None }
    }

    /// A hash of all keys and their newest versions, excluding values. It depends neither on the
    /// order of changes nor on compaction.
    pub(crate) fn hash(&self) -> u64 {
        self.totals.hash
    }

    /// Adds a previously written version without caching its value. The versions of a key must
    /// arrive in order. For a known version, only the location is updated. An unknown older version
    /// is obsolete and is ignored.
    pub(crate) fn replay(&mut self, key: &[u8], version: &Version, location: Location) {
        match self.keys.entry(key) {
            Entry::Occupied(occupied) => occupied.update(|entry| {
                if entry.newest_at() < version.at {
                    self.totals.push(key, entry, version, location);
                } else {
                    entry.relocate(version.at, location);
                }
            }),
            Entry::Vacant(vacant) => {
                let entry = KeyEntry::new(version, location);
                self.totals.add(key, &entry);
                vacant.insert(entry);
            }
        }
    }

    /// The keys after `cursor`, in order.
    pub(crate) fn after<'a>(
        &'a self,
        cursor: Option<&[u8]>,
    ) -> impl Iterator<Item = (KeyRef<'a>, &'a KeyEntry)> + use<'a> {
        self.keys.range(after(cursor))
    }

    /// Removes all versions that are obsolete at `compact_revision`, without reporting their
    /// locations.
    pub(crate) fn compact_all(&mut self, compact_revision: i64) {
        self.compact(None, usize::MAX, compact_revision, |_| {});
    }

    /// Calls `each` with the location of every version.
    pub(crate) fn locations(&self, each: &mut dyn FnMut(Location)) {
        for (_, entry) in self.keys.iter() {
            entry.older().iter().for_each(|older| each(older.location()));
            each(entry.newest().1);
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.keys.get(key)
    }

    /// Relocates the record of a key's version `at`, if that is known. Returns its former location.
    pub(crate) fn relocate(&mut self, key: &[u8], at: Revision, to: Location) -> Option<Location> {
        self.keys.update(key, |entry| entry.relocate(at, to))?
    }

    /// The keys of a span, in order.
    pub(crate) fn span<'a>(
        &'a self,
        span: Span<'_>,
    ) -> impl DoubleEndedIterator<Item = (KeyRef<'a>, &'a KeyEntry)> + use<'a> {
        self.between(span.bounds().unwrap_or(NOTHING))
    }

    /// The keys between two bounds, in order.
    pub(crate) fn between<'a>(
        &'a self,
        bounds: Bounds<'_>,
    ) -> impl DoubleEndedIterator<Item = (KeyRef<'a>, &'a KeyEntry)> + use<'a> {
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
        let Self { keys, totals, hot_bytes_max, .. } = self;
        let created = Version { at, create_revision: at.main, version: 1, lease };
        match keys.entry(key) {
            Entry::Occupied(occupied) => occupied.update(|entry| {
                let live = entry.live();
                let version = live.map_or(created, |live| Version {
                    at,
                    lease,
                    version: live.version + 1,
                    ..live
                });
                totals.subtract(key, entry);
                match entry.push(&version, write(&version)) {
                    _ if !totals.has_space(value, *hot_bytes_max) => {}
                    Some(mut old) if old.len() == value.len() => {
                        old.copy_from_slice(value);
                        entry.set_hot(Some(old));
                    }
                    _ => entry.set_hot(Some(value.into())),
                }
                totals.add(key, entry);
                live.map_or(0, |live| live.lease)
            }),
            Entry::Vacant(vacant) => {
                let mut entry = KeyEntry::new(&created, write(&created));
                entry.set_hot(totals.has_space(value, *hot_bytes_max).then(|| value.into()));
                totals.add(key, &entry);
                vacant.insert(entry);
                0
            }
        }
    }

    /// Deletes the live keys of a span in order. `write` receives each key with its live version, stores
    /// the tombstone, and returns its revision and location.
    pub(crate) fn delete<E>(
        &mut self,
        span: Span<'_>,
        mut write: impl FnMut(&[u8], &KeyEntry) -> Result<(Revision, Location), E>,
    ) -> Result<(), E> {
        let mut delete = |key: &[u8], entry: &mut KeyEntry| {
            if !entry.is_tombstone() {
                let (at, location) = write(key, entry)?;
                self.totals.push(key, entry, &Version::tombstone(at), location);
            }
            Ok(())
        };
        if let Span::One(key) = span {
            // A range would take two searches.
            return self.keys.update(key, |entry| delete(key, entry)).unwrap_or(Ok(()));
        }
        let mut scratch = Vec::new();
        let ended = self.keys.update_range(span.bounds().unwrap_or(NOTHING), |key, entry| {
            delete(key.load(&mut scratch), entry)
                .map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        ended.break_value().map_or(Ok(()), Err)
    }

    /// The number of live keys.
    pub(crate) fn live_len(&self) -> usize {
        self.keys.len() - self.totals.deleted
    }

    /// The total length of the live keys.
    pub(crate) fn live_key_bytes(&self) -> usize {
        self.totals.live_key_bytes
    }

    /// The total size of the tombstones that are the newest version of their key.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        (self.totals.deleted * HEADER_BYTES + self.totals.deleted_key_bytes) as u64
    }

    /// The memory that keys and versions can take, excluding cached values. It includes what shared
    /// prefixes currently save, which a budget cannot rely on.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.allocated_bytes() + self.keys.size().saved
    }

    /// The part of [`memory_bytes`](Self::memory_bytes) that is allocated now.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.keys.size().heap + self.totals.history_bytes
    }

    /// Counts the keys between two bounds that exist at `revision`. Only those near keys that have
    /// changed since are visited. Stops once there were more than `visited_max` of them.
    pub(crate) fn count_live(
        &self,
        bounds: Bounds<'_>,
        revision: i64,
        visited_max: usize,
    ) -> LiveCount {
        self.keys.count_live(bounds, revision, visited_max)
    }

    /// Returns the number of keys within `bounds`, including deleted keys that are not compacted.
    pub(crate) fn count(&self, bounds: Bounds<'_>) -> usize {
        self.keys.count(bounds)
    }

    /// Caches a value that was read from disk, if its version is still the newest.
    pub(crate) fn warm(&mut self, key: &[u8], at: Revision, value: Box<[u8]>) {
        if self.totals.has_space(&value, self.hot_bytes_max) {
            self.keys.update(key, |entry| {
                if entry.newest_at() == at && entry.hot_bytes() == 0 {
                    entry.set_hot(Some(value));
                    self.totals.hot_bytes += entry.hot_bytes();
                }
            });
        }
    }

    /// The memory used by cached values.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.totals.hot_bytes
    }

    pub(crate) fn cache_limit(&self) -> usize {
        self.hot_bytes_max
    }

    pub(crate) fn set_cache_limit(&mut self, bytes: usize) {
        self.hot_bytes_max = bytes;
    }

    pub(crate) fn is_cache_over_limit(&self) -> bool {
        self.hot_bytes_max < self.totals.hot_bytes
    }

    /// The number of calls of [`evict`](Self::evict) that visit every key.
    pub(crate) fn evictions_per_round(&self) -> usize {
        self.keys.len().div_ceil(EVICT_KEYS_MAX)
    }

    /// Evicts values with the CLOCK algorithm until the cache is within its limit. Each call visits
    /// a bounded number of keys, so the cache may exceed the limit until a later call.
    pub(crate) fn evict(&mut self) {
        let mut keys_left = EVICT_KEYS_MAX;
        while self.is_cache_over_limit() && 0 < keys_left {
            let hot_bytes = &mut self.totals.hot_bytes;
            let stopped = self.keys.update_range(after(self.hand.as_deref()), |key, entry| {
                keys_left -= 1;
                *hot_bytes -= entry.hot_bytes();
                entry.age();
                *hot_bytes += entry.hot_bytes();
                if *hot_bytes <= self.hot_bytes_max || keys_left == 0 {
                    return ControlFlow::Break(key.to_key());
                }
                ControlFlow::Continue(())
            });
            self.hand = stopped.break_value();
        }
    }

    /// Compacts up to `keys_max` keys after `cursor`, and passes the locations of the removed
    /// versions to `obsolete`. Returns the next cursor, or `None` after the last key.
    pub(crate) fn compact(
        &mut self,
        cursor: Option<&[u8]>,
        keys_max: usize,
        compact_revision: i64,
        mut obsolete: impl FnMut(Location),
    ) -> Option<Key> {
        self.keys.retain_range(after(cursor), keys_max, |key, entry| {
            self.totals.compact(key.len(), entry, compact_revision, &mut obsolete)
        })
    }
}

fn after(cursor: Option<&[u8]>) -> Bounds<'_> {
    (cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}
