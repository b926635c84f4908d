//! The versions of one key.

use std::{
    hint::black_box,
    sync::atomic::{AtomicU32, Ordering},
};

use crate::{
    mvcc::hash::key_hash,
    storage::{
        location::Location,
        record::{Event, Revision, Version},
    },
};

/// The allocator overhead of a cached value: its header and rounding.
const VALUE_OVERHEAD: usize = 16;

const CACHE_LINE_BYTES: usize = 64;

/// The number of cache lines to prefetch per value. The hardware prefetcher handles the rest.
const PREFETCH_LINES_MAX: usize = 8;

/// The versions of one key.
#[derive(Debug)]
pub(crate) struct KeyEntry {
    pub(super) newest: Newest,
    /// The cached value of `newest`, which a tombstone never has. It is a copy, because the value
    /// in a command may share a much larger buffer.
    pub(super) hot: Option<Box<[u8]>>,
    /// Fields that few keys need.
    more: Option<Box<More>>,
}

const _: () = assert!(size_of::<KeyEntry>() == 64, "a key entry must stay 64 bytes");

/// The newest version and its location. Its lease is in [`More`].
#[derive(Debug)]
pub(super) struct Newest {
    pub(super) main: i64,
    create_revision: i64,
    /// Zero in a tombstone.
    version: i64,
    /// The highest bit is set if the value was read since eviction last visited it. No command
    /// writes enough keys to need that bit.
    sub: AtomicU32,
    pub(super) location: Location,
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

    pub(super) fn at(&self) -> Revision {
        Revision { main: self.main, sub: self.sub.load(Ordering::Relaxed) & !TOUCHED }
    }

    /// Marks the value as recently read.
    fn touch(&self) {
        if self.sub.load(Ordering::Relaxed) & TOUCHED == 0 {
            self.sub.fetch_or(TOUCHED, Ordering::Relaxed);
        }
    }

    /// Returns and clears the recently-read flag.
    pub(super) fn take_touch(&mut self) -> bool {
        let sub = self.sub.get_mut();
        let was_touched = *sub & TOUCHED != 0;
        *sub &= !TOUCHED;
        was_touched
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

impl KeyEntry {
    pub(super) fn new(version: &Version, location: Location, hot: Option<Box<[u8]>>) -> Self {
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
    pub(super) fn live_key_bytes(&self, key: &[u8]) -> usize {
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
    pub(super) fn push(&mut self, version: &Version, location: Location) {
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
    pub(super) fn compact(&mut self, compact_revision: i64, obsolete: &mut Vec<Location>) -> bool {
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
    pub(super) fn hot_cost(&self) -> usize {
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
