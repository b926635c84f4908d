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

pub(crate) mod key;
pub(crate) mod sorted;

use std::{
    hint::black_box,
    ops::Bound,
    sync::atomic::{AtomicU32, Ordering},
};

use crate::{
    api::range_end::{Bounds, Span},
    index::{
        key::Key,
        sorted::{Entry, SortedMap},
    },
    mvcc::hash::key_hash,
    storage::{
        location::Location,
        record::{Event, HEADER_BYTES, Revision, Version},
    },
};

/// The allocator overhead of a cached value: its header and rounding.
const VALUE_OVERHEAD: usize = 16;

/// The maximum number of keys that one call of [`KeyIndex::evict`] visits. It bounds the lock hold
/// time, and is chosen to be well above the number of puts in a batch.
const EVICT_KEYS_MAX: usize = 8192;

const CACHE_LINE_BYTES: usize = 64;

/// The number of cache lines to prefetch per value. The hardware prefetcher handles the rest.
const PREFETCH_LINES_MAX: usize = 8;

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

/// The versions of one key.
#[derive(Debug)]
pub(crate) struct KeyEntry {
    newest: Newest,
    /// The cached value of `newest`, which a tombstone never has. It is a copy, because the value
    /// in a command may share a much larger buffer.
    hot: Option<Box<[u8]>>,
    /// Fields that few keys need.
    more: Option<Box<More>>,
}

const _: () = assert!(size_of::<KeyEntry>() == 64, "a key entry must stay 64 bytes");

/// The newest version and its location. Its lease is in [`More`].
#[derive(Debug)]
struct Newest {
    main: i64,
    create_revision: i64,
    /// Zero in a tombstone.
    version: i64,
    /// The highest bit is set if the value was read since eviction last visited it. No command
    /// writes enough keys to need that bit.
    sub: AtomicU32,
    location: Location,
}

const TOUCHED: u32 = 1 << 31;

#[derive(Debug, Default)]
struct More {
    /// The lease of the newest version, or zero.
    lease: i64,
    /// Oldest first.
    older: Vec<Older>,
}

/// An older version: its location, and whether it is a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Older {
    main: i64,
    sub: u32,
    segment: u32,
    offset: u32,
    /// The highest bit marks a tombstone. Records are smaller than 2 GiB.
    len: u32,
}

const _: () = assert!(size_of::<Older>() == 24, "a version must stay 24 bytes");

const TOMBSTONE: u32 = 1 << 31;

impl Older {
    pub(crate) fn new(at: Revision, location: Location, is_tombstone: bool) -> Self {
        let Location { segment, offset, len } = location;
        let len = if is_tombstone { len | TOMBSTONE } else { len };
        Self { main: at.main, sub: at.sub, segment, offset, len }
    }

    pub(crate) fn at(&self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }

    pub(crate) fn location(&self) -> Location {
        let Self { segment, offset, len, .. } = *self;
        Location { segment, offset, len: len & !TOMBSTONE }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.len & TOMBSTONE != 0
    }

    fn hit(&self) -> Option<Hit<'static>> {
        let (at, location) = (self.at(), self.location());
        (!self.is_tombstone()).then_some(Hit { at, location, newest: None, value: None })
    }
}

/// A live version that a read found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hit<'a> {
    pub(crate) at: Revision,
    pub(crate) location: Location,
    /// The metadata of the version, if it is the newest one of its key.
    pub(crate) newest: Option<Version>,
    /// The value as it is stored, if it is cached.
    pub(crate) value: Option<&'a [u8]>,
}

impl<'a> Hit<'a> {
    /// The event, if its value is cached.
    pub(crate) fn cached(&self, key: &'a [u8]) -> Option<Event<'a>> {
        let is_compressed = self.location.is_compressed();
        Some(Event { version: self.newest?, key, value: self.value?, is_compressed })
    }
}

impl Newest {
    fn new(version: &Version, location: Location) -> Self {
        let Version { at, create_revision, version, .. } = *version;
        Self { main: at.main, create_revision, version, sub: at.sub.into(), location }
    }

    fn at(&self) -> Revision {
        Revision { main: self.main, sub: self.sub.load(Ordering::Relaxed) & !TOUCHED }
    }

    /// Marks the value as recently read.
    fn touch(&self) {
        if self.sub.load(Ordering::Relaxed) & TOUCHED == 0 {
            self.sub.fetch_or(TOUCHED, Ordering::Relaxed);
        }
    }

    /// Returns and clears the recently-read flag.
    fn take_touch(&mut self) -> bool {
        let sub = self.sub.get_mut();
        let was_touched = *sub & TOUCHED != 0;
        *sub &= !TOUCHED;
        was_touched
    }

    fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

impl KeyEntry {
    fn new(version: &Version, location: Location, hot: Option<Box<[u8]>>) -> Self {
        let more = (version.lease != 0)
            .then(|| Box::new(More { lease: version.lease, older: Vec::new() }));
        Self { newest: Newest::new(version, location), hot, more }
    }

    /// Creates an entry for a recovered key.
    pub(crate) fn restored(version: &Version, location: Location, older: Vec<Older>) -> Self {
        let mut entry = Self::new(version, location, None);
        if !older.is_empty() {
            entry.more.get_or_insert_default().older = older;
        }
        entry
    }

    /// The newest version, which may be a tombstone, and its location.
    pub(crate) fn newest(&self) -> (Version, Location) {
        let Newest { create_revision, version, location, .. } = &self.newest;
        let (create_revision, version, location) = (*create_revision, *version, *location);
        let lease = self.more.as_ref().map_or(0, |more| more.lease);
        (Version { at: self.newest.at(), create_revision, version, lease }, location)
    }

    /// Hashes the key and its newest version. Returns 0 for a tombstone, which compaction may
    /// remove.
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.live().map_or(0, |version| key_hash(key, &version))
    }

    /// The length of `key`, or 0 if it is deleted.
    fn live_key_bytes(&self, key: &[u8]) -> usize {
        if self.newest.is_tombstone() { 0 } else { key.len() }
    }

    /// The older versions, oldest first.
    pub(crate) fn older(&self) -> &[Older] {
        self.more.as_ref().map_or(&[], |more| &more.older)
    }

    /// The version that is live at `revision`.
    pub(crate) fn at(&self, revision: i64) -> Option<Hit<'_>> {
        if self.newest.main <= revision {
            if self.newest.is_tombstone() {
                return None;
            }
            let value = self.hot.as_deref().inspect(|_| self.newest.touch());
            let (version, location) = self.newest();
            return Some(Hit { at: version.at, location, newest: Some(version), value });
        }
        let older = self.older();
        let after = older.partition_point(|version| version.main <= revision);
        older.get(after.checked_sub(1)?)?.hit()
    }

    /// Whether the key existed at `revision`. This rarely needs the older versions, and does not
    /// keep the value in the cache.
    pub(crate) fn is_live_at(&self, revision: i64) -> bool {
        let is_live = !self.newest.is_tombstone();
        if self.newest.main <= revision {
            return is_live;
        }
        (is_live && self.newest.create_revision <= revision) || self.at(revision).is_some()
    }

    /// The version that was live immediately before `bound`.
    pub(crate) fn before(&self, bound: Revision) -> Option<Hit<'_>> {
        if self.newest.at() < bound {
            return self.at(i64::MAX);
        }
        let older = self.older();
        let after = older.partition_point(|version| version.at() < bound);
        older.get(after.checked_sub(1)?)?.hit()
    }

    /// Prefetches the cached value and the lease into the CPU cache.
    pub(crate) fn prefetch(&self) {
        black_box(self.more.as_ref().map_or(0, |more| more.lease));
        let value = self.hot.as_deref().unwrap_or_default();
        for byte in value.iter().step_by(CACHE_LINE_BYTES).take(PREFETCH_LINES_MAX) {
            black_box(*byte);
        }
    }

    /// The newest version, unless it is a tombstone.
    pub(crate) fn live(&self) -> Option<Version> {
        (!self.newest.is_tombstone()).then(|| self.newest().0)
    }

    /// Makes `version` the newest one.
    fn push(&mut self, version: &Version, location: Location) {
        let Self { newest, .. } = &*self;
        let replaced = Older::new(newest.at(), newest.location, newest.is_tombstone());
        self.newest = Newest::new(version, location);
        let more = self.more.get_or_insert_default();
        more.lease = version.lease;
        if more.older.len() == more.older.capacity() {
            // Most keys have few versions, so the minimum capacity of a `Vec`, four elements, would
            // be wasteful.
            more.older.reserve_exact(1 + more.older.len() / 2);
        }
        more.older.push(replaced);
    }

    /// The location of the version created at `at`, if it is in the index.
    pub(crate) fn location_of(&self, at: Revision) -> Option<Location> {
        if self.newest.at() == at {
            return Some(self.newest.location);
        }
        let older = self.older();
        older.binary_search_by_key(&at, Older::at).ok().map(|found| older[found].location())
    }

    /// Relocates the record of version `at` to `to` if it is at `from`. Returns whether it was.
    pub(crate) fn move_record(&mut self, at: Revision, from: Location, to: Location) -> bool {
        if self.newest.at() == at {
            let exists = self.newest.location == from;
            if exists {
                self.newest.location = to;
            }
            return exists;
        }
        let Some(more) = &mut self.more else { return false };
        let found = more.older.binary_search_by_key(&at, Older::at).ok();
        match found.and_then(|found| more.older.get_mut(found)) {
            Some(older) if older.location() == from => {
                *older = Older::new(at, to, older.is_tombstone());
                true
            }
            _ => false,
        }
    }

    /// Whether the index has a version after `at` and not after `compact_revision`. Such a version
    /// supersedes all earlier ones.
    pub(crate) fn covers(&self, at: Revision, compact_revision: i64) -> bool {
        let older = self.older().iter().map(Older::at);
        let mut versions = older.chain([self.newest.at()]);
        versions.any(|version| at < version && version.main <= compact_revision)
    }

    /// Whether the version created at `at` survives a compaction at `compact_revision`.
    ///
    /// All later versions survive. Of the others, only the newest does. If that is a tombstone, it
    /// survives only if it is at exactly this revision, because a watch may start there (etcd
    /// #18089, #19179).
    pub(crate) fn retains(&self, at: Revision, compact_revision: i64) -> bool {
        if compact_revision < at.main {
            return true;
        }
        let newest = (self.newest.at(), self.newest.is_tombstone());
        let older = self.older().iter().map(|older| (older.at(), older.is_tombstone()));
        let last = older.chain([newest]).take_while(|(at, _)| at.main <= compact_revision).last();
        last.is_some_and(|(last, is_tombstone)| {
            last == at && is_kept(last, is_tombstone, compact_revision)
        })
    }

    /// Removes the versions that [`retains`](Self::retains) rejects. Returns whether any remain.
    fn compact(&mut self, compact_revision: i64, obsolete: &mut Vec<Location>) -> bool {
        if let Some(more) = &mut self.more {
            let versions = &mut more.older;
            let mut old = versions.partition_point(|version| version.main <= compact_revision);
            if compact_revision < self.newest.main {
                // `newest` is after the compact revision, so the last old version may be needed.
                let last = old.checked_sub(1).and_then(|last| versions.get(last));
                old -=
                    usize::from(last.is_some_and(|last| {
                        is_kept(last.at(), last.is_tombstone(), compact_revision)
                    }));
            }
            obsolete.extend(versions.drain(..old).map(|version| version.location()));
            if versions.is_empty() && more.lease == 0 {
                self.more = None;
            } else if versions.len() < versions.capacity() / 4 {
                versions.shrink_to_fit();
            }
        }
        let newest = &self.newest;
        let is_old = newest.main <= compact_revision;
        if is_old && !is_kept(newest.at(), newest.is_tombstone(), compact_revision) {
            obsolete.push(newest.location);
            return false;
        }
        true
    }

    /// The memory used by the cached value.
    fn hot_cost(&self) -> usize {
        self.hot.as_ref().map_or(0, |hot| hot.len() + VALUE_OVERHEAD)
    }

    /// Adds a tombstone. Returns the cache memory that this frees.
    pub(crate) fn delete(&mut self, at: Revision, location: Location) -> usize {
        let freed = self.hot_cost();
        self.hot = None;
        self.push(&Version::tombstone(at), location);
        freed
    }
}

/// Whether the newest version up to the compact revision is retained.
fn is_kept(last: Revision, is_tombstone: bool, compact_revision: i64) -> bool {
    !is_tombstone || last.main == compact_revision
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
