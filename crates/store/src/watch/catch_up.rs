//! Reads the events that a lagging watcher has missed.
//!
//! There are two ways to find them. A *scan* reads the history in revision order, which is cheapest
//! if many of its events match. A *lookup* walks the watched keys in the index and reads only their
//! records, which is cheapest if few do. Each batch starts with a scan, and switches to a lookup
//! once the scan has cost about as much as the lookup will. The work for one batch therefore
//! depends on the batch size and the number of watched keys, but not on the size of the history.
//! A watcher of only a few keys skips the scan.
//!
//! A batch ends before a revision that is [oversized](super::oversized).

use std::{
    collections::BTreeMap,
    iter, mem,
    ops::{Bound, ControlFlow},
    sync::Arc,
};

use super::{
    EVENT_BYTES, MissedEvents, OversizedRevision, Source, WatchEvent, WatcherId,
    hub::Missed,
    recent::{CachedBatch, Query},
};
use crate::{
    api::{
        range_end::{Bounds, Span},
        request::RangeRequest,
        response::KeyValue,
    },
    error::{Fatal, StoreError},
    index::{KeyEntry, KeyRef, key::Key},
    mvcc::{
        deferred::{Pin, Tenure},
        state::file_of,
    },
    storage::record::Revision,
    store::{ReadBounds, STEP_KEYS, Shared, Store},
};

/// Looking up this many keys costs less than positioning a scan.
const LOOKUP_KEYS_MAX: usize = 16;

/// A scan may always read this many bytes of records.
const SCAN_BYTES_MIN: usize = 16 << 10;

/// Visiting one key in the index takes about as long as scanning this many bytes.
const SCAN_BYTES_PER_KEY: usize = 64;

/// A scan continues while at least one part in this many of the scanned bytes matches.
const SCAN_BYTES_PER_MATCH: usize = 8;

impl Store {
    /// Reads the next batch of events, about `bytes_max` in size, for a lagging watcher. This
    /// method blocks on disk I/O. Pass the result to
    /// [`WatchStream::go_on`](super::WatchStream::go_on) after delivering it.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if the events have been compacted, and
    /// [`StoreError::Fatal`] if the store has failed.
    #[doc(alias = "catch_up")]
    pub fn read_missed(
        &self,
        watcher: WatcherId,
        bytes_max: usize,
    ) -> Result<MissedEvents, StoreError> {
        self.read_missed_in_parts(watcher, ReadBounds { bytes_max, ..ReadBounds::NONE }, usize::MAX)
    }

    /// Like [`read_missed`](Self::read_missed), but it can be canceled, and a revision whose events
    /// [cost](WatchEvent::cost) more than about `revision_bytes_max` forms a batch of its own. That
    /// batch has no events, and is read from [`MissedEvents::oversized`].
    ///
    /// # Errors
    ///
    /// Same as [`read_missed`](Self::read_missed).
    pub fn read_missed_in_parts(
        &self,
        watcher: WatcherId,
        bounds: ReadBounds<'_>,
        revision_bytes_max: usize,
    ) -> Result<MissedEvents, StoreError> {
        let shared = self.shared();
        let (missed, position) = self.with_state(|state| {
            (
                self.watchers().hub.lock().begin_history(watcher.0, state.position.revision),
                state.position,
            )
        })?;
        let Some(Missed { keys, from, wants_prev, is_shared, pin }) = missed else {
            return Ok(MissedEvents::empty(0, Source::Lag));
        };
        let one_revision = ReadBounds { bytes_max: revision_bytes_max, ..bounds };
        if let Some(pin) = pin {
            let found = MissedEvents {
                rest: Some(from + 1),
                ..MissedEvents::empty(from, Source::Placeholder)
            };
            return found.of(OversizedRevision::new(pin, from, keys, wants_prev), one_revision);
        }
        let query = Query { keys, wants_prev, compact_revision: position.compact_revision };
        let (span, upto) = (Span::new(&query.keys.0, &query.keys.1), position.revision);
        let mut batch = Batch {
            span,
            upto,
            bounds,
            revision_bytes_max,
            found: MissedEvents::empty(from, Source::Lag),
            bytes: 0,
            last: 0,
            bytes_before_last: 0,
            oversized: None,
        };
        let cached = shared.recent_batches.lock().find(&query, from);
        match &cached {
            Some(cached) => batch.copy_from(cached, from),
            None => {
                batch.read(self, from, query.compact_revision)?;
                if wants_prev {
                    batch.add_previous(self)?;
                }
            }
        }
        let Batch { mut found, bytes, oversized, .. } = batch;
        if let Some(revision) =
            oversized.filter(|_| found.events.is_empty() && found.rest == oversized)
        {
            found.rest = (revision < upto).then_some(revision + 1);
            let pin = Arc::new(self.pin_events(revision)?);
            return found
                .of(OversizedRevision::new(pin, revision, query.keys, wants_prev), one_revision);
        }
        if is_shared && cached.is_none() {
            let (revisions, events) = (from..found.rest.unwrap_or(upto + 1), found.events.clone());
            let bytes_max = self.watchers().hub.lock().recent_bytes_max;
            let batch = CachedBatch { query, revisions, events, bytes };
            shared.recent_batches.lock().insert(batch, bytes_max);
        }
        Ok(found)
    }

    /// Pins the events of a revision, and their previous values unless those are compacted.
    fn pin_events(&self, revision: i64) -> Result<Pin, StoreError> {
        let shared = self.shared();
        let state = shared.read_state()?;
        let compacted = state.position.compact_revision;
        if revision < compacted {
            return Err(StoreError::Compacted);
        }
        Ok(Pin::new(&shared, compacted.max(revision - 1), Tenure::Releasable))
    }

    /// Returns the version that `kv` replaced, unless it is compacted.
    fn before(&self, kv: &KeyValue) -> Result<Option<KeyValue>, StoreError> {
        if kv.create_revision == kv.mod_revision || kv.mod_revision <= 1 {
            return Ok(None);
        }
        let revision = kv.mod_revision - 1;
        let request = RangeRequest { key: kv.key.clone(), revision, ..RangeRequest::default() };
        match self.range(&request) {
            Ok(mut response) => Ok(response.kvs.pop()),
            Err(StoreError::Compacted) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl MissedEvents {
    /// Fills an empty batch with one revision. Its events are read now if they fit into `bounds`, as
    /// they do for a watcher of only a few of its keys.
    fn of(self, revision: OversizedRevision, bounds: ReadBounds<'_>) -> Result<Self, StoreError> {
        let mut rest = revision.clone();
        match rest.next_part(bounds) {
            Ok(events) if rest.is_finished() => Ok(Self { events, ..self }),
            Ok(_) => Ok(Self { oversized: Some(revision), ..self }),
            // If the pin has ended, the next read finds out whether the revision still exists.
            Err(StoreError::Unwanted | StoreError::Compacted) => {
                Ok(Self { rest: Some(revision.revision()), ..self })
            }
            Err(error) => Err(error),
        }
    }
}

/// A batch of missed events that is being read.
struct Batch<'a> {
    span: Span<'a>,
    /// The last revision to read. Later events reach the watcher through the hub.
    upto: i64,
    bounds: ReadBounds<'a>,
    revision_bytes_max: usize,
    found: MissedEvents,
    /// The total cost of the events in `found`.
    bytes: usize,
    /// The revision of the last event in `found`.
    last: i64,
    /// The cost of the events before that revision.
    bytes_before_last: usize,
    /// A revision that was found to exceed `revision_bytes_max`.
    oversized: Option<i64>,
}

impl Batch<'_> {
    /// Fills the batch with the events from revision `from`.
    fn read(&mut self, store: &Store, from: i64, compact_revision: i64) -> Result<(), StoreError> {
        let key_count = match self.span.bounds() {
            Some(keys) => store.with_state(|state| state.index.count(keys))?,
            None => 0,
        };
        if key_count <= LOOKUP_KEYS_MAX && compact_revision < from {
            self.found.rest = Some(from);
        } else if !self.scan(store, from, key_count)? {
            return Ok(());
        }
        self.found.rest.map_or(Ok(()), |from| self.look_up(&store.shared(), from))
    }

    /// Like [`read`](Self::read), from a batch that another watcher has read.
    fn copy_from(&mut self, cached: &CachedBatch, from: i64) {
        self.found.rest = Some(cached.revisions.end).filter(|&end| end <= self.upto);
        for event in cached.events.iter().skip_while(|event| event.kv.mod_revision < from) {
            let revision = event.kv.mod_revision;
            if self.upto < revision
                || self.ends_before(revision)
                || self.push(Arc::clone(event)).is_break()
            {
                break;
            }
        }
    }

    /// Adds an event. If that makes its revision oversized, ends the batch before the revision.
    fn push(&mut self, event: impl Into<Arc<WatchEvent>>) -> ControlFlow<()> {
        let event = event.into();
        let revision = event.kv.mod_revision;
        if mem::replace(&mut self.last, revision) != revision {
            self.bytes_before_last = self.bytes;
        }
        self.bytes += event.cost();
        let events = &mut self.found.events;
        // A single event cannot be divided.
        let is_first = events.last().is_none_or(|last| last.kv.mod_revision != revision);
        if is_first || self.bytes - self.bytes_before_last <= self.revision_bytes_max {
            events.push(event);
            return ControlFlow::Continue(());
        }
        events.truncate(events.partition_point(|event| event.kv.mod_revision < revision));
        self.bytes = self.bytes_before_last;
        self.found.rest = Some(revision);
        self.oversized = Some(revision);
        ControlFlow::Break(())
    }

    /// Ends the batch before `revision` if it is full or canceled. A revision is never split.
    fn ends_before(&mut self, revision: i64) -> bool {
        let is_full = self.bounds.bytes_max <= self.bytes;
        let ends = self.last != revision && (is_full || !(self.bounds.is_wanted)());
        if ends {
            self.found.rest = Some(revision);
        }
        ends
    }

    /// Scans the history from revision `from`. Returns `true` if it stopped because a lookup of the
    /// `key_count` watched keys is cheaper.
    fn scan(&mut self, store: &Store, from: i64, key_count: usize) -> Result<bool, StoreError> {
        let allowance = SCAN_BYTES_MIN + key_count * SCAN_BYTES_PER_KEY;
        let (mut scanned, mut current, mut is_sparse) = (0, 0, false);
        store.scan_stored(from, &mut |event| {
            let revision = event.version.at.main;
            if self.upto < revision || self.ends_before(revision) {
                return Ok(ControlFlow::Break(()));
            }
            let starts_revision = mem::replace(&mut current, revision) != revision;
            if starts_revision && allowance + self.bytes * SCAN_BYTES_PER_MATCH < scanned {
                (self.found.rest, is_sparse) = (Some(revision), true);
                return Ok(ControlFlow::Break(()));
            }
            scanned += event.encoded_len();
            if self.span.contains(event.key) {
                return Ok(self.push(WatchEvent::new(event.to_key_value()?, None)));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(is_sparse)
    }

    /// Fills the batch with the events from revision `from`, found through the index.
    fn look_up(&mut self, shared: &Shared, from: i64) -> Result<(), StoreError> {
        let Some(keys) = self.span.bounds() else {
            self.found.rest = None;
            return Ok(());
        };
        let Some(selected) = self.select(shared, keys, from)? else { return Ok(()) };
        self.found.rest = (selected.upto < self.upto).then_some(selected.upto + 1);
        self.oversized = selected.oversized;
        let mut buf = Vec::new();
        for (at, (key, _)) in selected.versions {
            if self.ends_before(at.main) {
                break;
            }
            let kv = read_version(shared, &key, at, &mut buf).map_err(|it| shared.fail_read(it))?;
            if self.push(WatchEvent::new(kv.ok_or(StoreError::Compacted)?, None)).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Walks the watched keys, and releases the lock between steps. Returns `None` if the read is
    /// canceled or a compaction has reached `from`. The next scan handles the latter case.
    fn select(
        &self,
        shared: &Shared,
        (first, end): Bounds<'_>,
        from: i64,
    ) -> Result<Option<Selected>, Fatal> {
        let bytes_max = self.bounds.bytes_max.saturating_sub(self.bytes);
        let mut selected = Selected {
            from,
            upto: self.upto,
            versions: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            revision_bytes_max: self.revision_bytes_max,
            oversized: None,
        };
        let mut cursor: Option<Key> = None;
        loop {
            let state = shared.read_state()?;
            if from <= state.position.compact_revision || !(self.bounds.is_wanted)() {
                return Ok(None);
            }
            let mut keys =
                state.index.between((cursor.as_deref().map_or(first, Bound::Excluded), end));
            let (mut work, mut last) = (0, None);
            while work < STEP_KEYS
                && let Some((key, entry)) = keys.next()
            {
                work += 1 + selected.add(key, entry);
                last = Some(key);
            }
            if keys.next().is_none() {
                return Ok(Some(selected));
            }
            cursor = last.map(KeyRef::to_key);
        }
    }

    /// Adds the previous values to the events. These can be far larger than the events, so the
    /// batch may become shorter.
    fn add_previous(&mut self, store: &Store) -> Result<(), StoreError> {
        (self.bytes, self.last) = (0, 0);
        for event in mem::take(&mut self.found.events) {
            if self.ends_before(event.kv.mod_revision)
                || self.push(WatchEvent::new(event.kv.clone(), store.before(&event.kv)?)).is_break()
            {
                break;
            }
        }
        Ok(())
    }
}

/// The versions of the visited keys in the revisions `from..=upto`. `upto` decreases as needed to
/// keep them within about `bytes_max`.
struct Selected {
    from: i64,
    upto: i64,
    /// The key and the approximate event cost of each version.
    versions: BTreeMap<Revision, (Key, usize)>,
    bytes: usize,
    bytes_max: usize,
    revision_bytes_max: usize,
    /// A revision after `upto` that exceeds `revision_bytes_max`.
    oversized: Option<i64>,
}

impl Selected {
    /// Adds the versions of a key, and returns their number.
    fn add(&mut self, key: KeyRef<'_>, entry: &KeyEntry) -> usize {
        let (newest, location) = entry.newest();
        if newest.at.main < self.from {
            return 0;
        }
        let key = key.to_key();
        let older =
            entry.older().since(self.from).iter().map(|version| (version.at(), version.location()));
        let mut count = 0;
        for (at, location) in older.chain(iter::once((newest.at, location))) {
            if self.upto < at.main {
                break;
            }
            let cost = EVENT_BYTES + 2 * (key.len() + location.value_len_max(&key));
            self.versions.insert(at, (key.clone(), cost));
            self.bytes += cost;
            count += 1;
            self.trim();
        }
        count
    }

    /// Removes the newest revisions until the rest fits. The oldest one remains, so that the watcher
    /// makes progress, unless it is oversized.
    fn trim(&mut self) {
        while self.bytes_max < self.bytes
            && let Some((oldest, _)) = self.versions.first_key_value()
            && let Some((&Revision { main, .. }, _)) = self.versions.last_key_value()
        {
            if oldest.main == main {
                if self.bytes <= self.revision_bytes_max {
                    return;
                }
                self.oversized = Some(main);
            }
            let removed = self.versions.split_off(&Revision { main, sub: 0 });
            self.bytes -= removed.values().map(|(_, cost)| cost).sum::<usize>();
            self.upto = main - 1;
        }
    }
}

/// Reads one version of a key, without holding the lock during disk I/O. Returns `None` if
/// compaction has removed it.
pub(super) fn read_version(
    shared: &Shared,
    key: &[u8],
    at: Revision,
    buf: &mut Vec<u8>,
) -> Result<Option<KeyValue>, Fatal> {
    let state = shared.read_state()?;
    let Some(location) = state.index.get(key).and_then(|entry| entry.location_of(at)) else {
        return Ok(None);
    };
    if let Some(event) = state.tail.find(location)? {
        return event.to_key_value().map(Some);
    }
    let segment = Arc::clone(file_of(&state.segments, location)?);
    drop(state);
    let event = segment.read(location, buf)?;
    if event.key != key || event.version.at != at {
        let what = "record key or revision does not match the index";
        return Err(segment.damaged(location.offset.into(), what));
    }
    event.to_key_value().map(Some)
}
