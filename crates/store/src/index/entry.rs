//! The versions of one key.

use std::{
    hint::black_box,
    mem,
    num::NonZeroI64,
    sync::atomic::{AtomicU32, Ordering},
};

use crate::{
    index::sorted::Versioned,
    memory::allocated,
    mvcc::hash::key_hash,
    storage::{
        location::Location,
        record::{Event, Revision, Version},
    },
};

/// From this number on, the older versions of a key grow in smaller steps.
const MANY_VERSIONS: usize = 4096;

const CACHE_LINE_BYTES: usize = 64;

/// The number of cache lines to prefetch per value. The hardware prefetcher handles the rest.
const PREFETCH_LINES_MAX: usize = 8;

/// The versions of one key.
#[derive(Debug)]
pub(crate) struct KeyEntry {
    newest: Newest,
    body: Body,
    /// Fields that few keys need.
    more: Option<Box<More>>,
}

const _: () = assert!(size_of::<KeyEntry>() == 64, "a key entry must stay 64 bytes");

/// The revision and location of the newest version. Its lease is in [`More`].
#[derive(Debug)]
struct Newest {
    main: i64,
    /// The highest bit is set if the value was read since eviction last visited it. No command
    /// writes enough keys to need that bit.
    sub: AtomicU32,
    location: Location,
}

#[derive(Debug)]
enum Body {
    Live {
        create_revision: i64,
        version: NonZeroI64,
        /// The cached value. It is a copy, because the value in a command may share a much larger
        /// buffer.
        hot: Option<Box<[u8]>>,
    },
    /// A tombstone holds the version before it, or [`Older::NONE`]. Deleting a key thus needs no memory.
    Deleted { previous: Older },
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

/// The older versions of a key, oldest first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History<'a> {
    first: &'a [Older],
    last: Option<Older>,
}

impl<'a> History<'a> {
    pub(crate) fn len(self) -> usize {
        self.first.len() + usize::from(self.last.is_some())
    }

    pub(crate) fn iter(self) -> impl DoubleEndedIterator<Item = Older> + use<'a> {
        self.first.iter().copied().chain(self.last)
    }

    /// Omits the versions before `revision`.
    pub(crate) fn since(self, revision: i64) -> Self {
        let start = self.first.partition_point(|version| version.main < revision);
        Self { first: &self.first[start..], last: self.last.filter(|last| revision <= last.main) }
    }

    /// The newest version for which `is_early` holds. It must hold for all before that one.
    fn last_where(self, is_early: impl Fn(&Older) -> bool) -> Option<Older> {
        self.last
            .filter(&is_early)
            .or_else(|| self.first[..self.first.partition_point(is_early)].last().copied())
    }
}

impl Older {
    /// No record is empty, so this is not a version.
    const NONE: Self = Self { main: 0, sub: 0, segment: 0, offset: 0, len: 0 };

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
    fn new(at: Revision, location: Location) -> Self {
        Self { main: at.main, sub: at.sub.into(), location }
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
}

impl Body {
    fn new(version: &Version) -> Self {
        let create_revision = version.create_revision;
        match NonZeroI64::new(version.version) {
            Some(version) => Self::Live { create_revision, version, hot: None },
            None => Self::Deleted { previous: Older::NONE },
        }
    }
}

impl Versioned for KeyEntry {
    fn revision(&self) -> i64 {
        self.newest.main
    }

    /// This rarely needs the older versions, and does not keep the value in the cache.
    fn is_live_at(&self, revision: i64) -> bool {
        match self.body {
            _ if self.newest.main <= revision => !self.is_tombstone(),
            Body::Live { create_revision, .. } if create_revision <= revision => true,
            _ => self.at(revision).is_some(),
        }
    }
}

impl KeyEntry {
    pub(super) fn new(version: &Version, location: Location) -> Self {
        Self::restored(version, location, Vec::new())
    }

    /// Creates an entry for a recovered key.
    pub(crate) fn restored(version: &Version, location: Location, mut older: Vec<Older>) -> Self {
        let mut body = Body::new(version);
        if let Body::Deleted { previous } = &mut body {
            *previous = older.pop().unwrap_or(Older::NONE);
        }
        let more = (version.lease != 0 || !older.is_empty())
            .then(|| Box::new(More { lease: version.lease, older: without_spare(older) }));
        Self { newest: Newest::new(version.at, location), body, more }
    }

    /// Whether the newest version is a tombstone.
    pub(super) fn is_tombstone(&self) -> bool {
        matches!(self.body, Body::Deleted { .. })
    }

    /// The revision of the newest version.
    pub(super) fn newest_at(&self) -> Revision {
        self.newest.at()
    }

    /// The newest version, which may be a tombstone, and its location.
    pub(crate) fn newest(&self) -> (Version, Location) {
        let at = self.newest.at();
        let version = match self.body {
            Body::Live { create_revision, version, .. } => {
                let lease = self.more.as_ref().map_or(0, |more| more.lease);
                Version { at, create_revision, version: version.get(), lease }
            }
            Body::Deleted { .. } => Version::tombstone(at),
        };
        (version, self.newest.location)
    }

    /// Hashes the key and its newest version. Returns 0 for a tombstone, which compaction may
    /// remove.
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.live().map_or(0, |version| key_hash(key, &version))
    }

    pub(crate) fn older(&self) -> History<'_> {
        let last = match self.body {
            Body::Deleted { previous } if previous != Older::NONE => Some(previous),
            _ => None,
        };
        History { first: self.more.as_ref().map_or(&[], |more| &more.older), last }
    }

    /// The version that is live at `revision`.
    #[inline]
    pub(crate) fn at(&self, revision: i64) -> Option<Hit<'_>> {
        if self.newest.main <= revision {
            if self.is_tombstone() {
                return None;
            }
            let value = self.hot().inspect(|_| self.newest.touch());
            let (version, location) = self.newest();
            return Some(Hit { at: version.at, location, newest: Some(version), value });
        }
        self.older().last_where(|version| version.main <= revision)?.hit()
    }

    /// The version that was live immediately before `bound`.
    pub(crate) fn before(&self, bound: Revision) -> Option<Hit<'_>> {
        if self.newest.at() < bound {
            return self.at(i64::MAX);
        }
        self.older().last_where(|version| version.at() < bound)?.hit()
    }

    /// Prefetches the cached value and the lease into the CPU cache.
    pub(crate) fn prefetch(&self) {
        black_box(self.more.as_ref().map_or(0, |more| more.lease));
        let value = self.hot().unwrap_or_default();
        for byte in value.iter().step_by(CACHE_LINE_BYTES).take(PREFETCH_LINES_MAX) {
            black_box(*byte);
        }
    }

    /// The newest version, unless it is a tombstone.
    pub(crate) fn live(&self) -> Option<Version> {
        (!self.is_tombstone()).then(|| self.newest().0)
    }

    /// Makes `version` the newest one. Returns the cached value of the one before.
    pub(super) fn push(&mut self, version: &Version, location: Location) -> Option<Box<[u8]>> {
        let replaced = Older::new(self.newest.at(), self.newest.location, self.is_tombstone());
        self.newest = Newest::new(version.at, location);
        let hot = match mem::replace(&mut self.body, Body::new(version)) {
            Body::Live { hot, .. } => hot,
            Body::Deleted { previous: Older::NONE } => None,
            Body::Deleted { previous } => {
                self.push_older(previous);
                None
            }
        };
        match &mut self.body {
            Body::Live { .. } => self.push_older(replaced),
            Body::Deleted { previous } => *previous = replaced,
        }
        if let Some(more) = &mut self.more {
            more.lease = version.lease;
        }
        hot
    }

    fn push_older(&mut self, version: Older) {
        let older = &mut self.more.get_or_insert_default().older;
        if older.len() == older.capacity() {
            // Most keys have few versions, so the minimum capacity of a `Vec`, four elements, would
            // be wasteful. A key with many must not double its memory in one step.
            let divisor = if older.len() < MANY_VERSIONS { 2 } else { 8 };
            older.reserve_exact(1 + older.len() / divisor);
        }
        older.push(version);
    }

    /// The location of the version created at `at`, if it is in the index.
    pub(crate) fn location_of(&self, at: Revision) -> Option<Location> {
        if self.newest.at() == at {
            return Some(self.newest.location);
        }
        let found = self.older().last_where(|version| version.at() <= at)?;
        (found.at() == at).then(|| found.location())
    }

    /// Relocates the record of version `at`, if that is known. Returns its former location.
    pub(super) fn relocate(&mut self, at: Revision, to: Location) -> Option<Location> {
        if self.newest.at() == at {
            return Some(mem::replace(&mut self.newest.location, to));
        }
        let older = match (&mut self.body, &mut self.more) {
            (Body::Deleted { previous }, _) if previous.at() == at => previous,
            (_, Some(more)) => {
                let found = more.older.binary_search_by_key(&at, Older::at).ok()?;
                &mut more.older[found]
            }
            (_, None) => return None,
        };
        let moved = Older::new(at, to, older.is_tombstone());
        Some(mem::replace(older, moved).location())
    }

    /// Whether the index has a version after `at` and not after `compact_revision`. Such a version
    /// supersedes all earlier ones.
    pub(crate) fn covers(&self, at: Revision, compact_revision: i64) -> bool {
        self.last_upto(compact_revision).is_some_and(|last| at < last.at())
    }

    /// The newest version that is not after `revision`, even if it is a tombstone.
    fn last_upto(&self, revision: i64) -> Option<Older> {
        if self.newest.main <= revision {
            return Some(Older::new(self.newest.at(), self.newest.location, self.is_tombstone()));
        }
        self.older().last_where(|version| version.main <= revision)
    }

    /// Whether the version created at `at` survives a compaction at `compact_revision`.
    ///
    /// All later versions survive. Of the others, only the newest does. If that is a tombstone, it
    /// survives only if it is at exactly this revision, because a watch may start there (etcd
    /// #18089, #19179).
    pub(crate) fn retains(&self, at: Revision, compact_revision: i64) -> bool {
        compact_revision < at.main || self.oldest_kept(compact_revision) == Some(at)
    }

    /// The version up to `compact_revision` that survives a compaction, if any.
    fn oldest_kept(&self, compact_revision: i64) -> Option<Revision> {
        let last = self.last_upto(compact_revision)?;
        is_kept(last.at(), last.is_tombstone(), compact_revision).then(|| last.at())
    }

    /// Removes the versions that [`retains`](Self::retains) rejects, and passes their locations to
    /// `obsolete`. Returns whether any remain.
    pub(super) fn compact(
        &mut self,
        compact_revision: i64,
        obsolete: &mut impl FnMut(Location),
    ) -> bool {
        let kept = self.oldest_kept(compact_revision);
        let is_obsolete = |at: Revision| at.main <= compact_revision && Some(at) != kept;
        if let Some(more) = &mut self.more {
            let versions = &mut more.older;
            let count = versions.partition_point(|version| is_obsolete(version.at()));
            versions.drain(..count).for_each(|version| obsolete(version.location()));
            if versions.is_empty() && more.lease == 0 {
                self.more = None;
            } else if versions.len() < versions.capacity() / 2 {
                *versions = without_spare(mem::take(versions));
            }
        }
        if let Body::Deleted { previous } = &mut self.body
            && *previous != Older::NONE
            && is_obsolete(previous.at())
        {
            obsolete(mem::replace(previous, Older::NONE).location());
        }
        let remains = !is_obsolete(self.newest.at());
        if !remains {
            obsolete(self.newest.location);
        }
        remains
    }

    fn hot(&self) -> Option<&[u8]> {
        match &self.body {
            Body::Live { hot, .. } => hot.as_deref(),
            Body::Deleted { .. } => None,
        }
    }

    /// Replaces the cached value, unless the key is deleted.
    pub(super) fn set_hot(&mut self, value: Option<Box<[u8]>>) {
        if let Body::Live { hot, .. } = &mut self.body {
            *hot = value;
        }
    }

    /// Drops the cached value, unless it was read since the last call.
    pub(super) fn age(&mut self) {
        if !self.newest.take_touch() {
            self.set_hot(None);
        }
    }

    /// The memory used by the cached value.
    pub(super) fn hot_bytes(&self) -> usize {
        self.hot().map_or(0, cached_bytes)
    }

    /// The memory used by the lease and the older versions.
    pub(super) fn history_bytes(&self) -> usize {
        let more = self.more.as_deref();
        more.map_or(0, |more| {
            size_of::<More>() + allocated(more.older.capacity() * size_of::<Older>())
        })
    }
}

/// The memory that a value uses in the cache.
pub(super) fn cached_bytes(value: &[u8]) -> usize {
    allocated(value.len().max(1))
}

/// Unlike `shrink_to_fit`, this never keeps the larger allocation.
fn without_spare(versions: Vec<Older>) -> Vec<Older> {
    if versions.len() == versions.capacity() { versions } else { versions.as_slice().to_vec() }
}

/// Whether the newest version up to the compact revision is retained.
fn is_kept(last: Revision, is_tombstone: bool, compact_revision: i64) -> bool {
    !is_tombstone || last.main == compact_revision
}
