//! Range reads: selects the keys of a request, sorts them and fetches their values.
//!
//! A range is read at a fixed revision, so it does not need to hold the lock throughout. A large
//! range is collected in steps, and the lock is released between them. Values that are not in
//! memory are then fetched without a lock. Their files are held open, so they stay readable if
//! compaction deletes them.

mod chunks;
mod ranking;
mod sink;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, btree_map::Entry},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    api::{
        range_end::{Bounds, Span},
        request::{RangeRequest, SortOrder, SortTarget},
        response::{KeyValue, RangeResponse},
    },
    error::{Fatal, StoreError},
    index::{Hit, KeyEntry, KeyRef, key::Key},
    mvcc::state::{State, complete, file_of},
    storage::{
        frame::Position,
        history::StoredEvent,
        location::Location,
        record::{Event, Revision, Version},
        segment::Segment,
    },
    store::ReadBounds,
};
use chunks::{Chunks, Slice};
use ranking::Ranking;
pub use sink::RangeSink;

/// The maximum number of rows to preallocate. It covers a typical response.
const EXPECTED_MAX: usize = 1024;

/// A step releases the lock after copying this many bytes, which takes about 50 µs. It can exceed
/// the limit by one value.
const STEP_BYTES: usize = 256 << 10;

/// The approximate overhead of a row, here and in the response, excluding its key and value.
const ROW_BYTES: usize = 256;

/// The maximum size of the fetched values that one read adds to the cache, and of all that are
/// queued for it. A higher limit would evict hotter values, and queued values are in memory twice.
pub(crate) const FETCHED_BYTES_MAX: usize = 4 << 20;

/// The number of keys whose values are prefetched together. It is about the number of cache misses
/// that a processor can have in flight.
const BLOCK_KEYS: usize = 16;

/// Counting this many keys takes about as long as reading one.
const COUNTED_PER_VISIT: usize = 16;

/// A range read in progress.
#[derive(Debug)]
pub(crate) struct Selection<'a> {
    request: &'a RangeRequest,
    /// The revision that is read.
    at: i64,
    /// Overrides `at`: versions from this revision onward are invisible.
    before: Option<Revision>,
    /// The versions being read are protected from compaction.
    is_pinned: bool,
    /// Values that are fetched from disk are candidates for the cache.
    is_caching: bool,
    /// The store's revision when the read began.
    current: i64,
    rows: Vec<Row>,
    /// The number of selected rows, including those discarded because of `is_over_limit`.
    picked: usize,
    /// The bytes of keys and values.
    bytes: Chunks,
    /// The memory that the response needs so far. `bounds` limits it.
    needed: usize,
    bounds: ReadBounds<'a>,
    /// The size at which a page is full. A paged read does not count the remaining keys.
    page_bytes: usize,
    /// The memory limit is exceeded. Rows are discarded, and only their size is accumulated.
    is_over_limit: bool,
    /// The estimated number of rows.
    expected: usize,
    /// The rows whose values must be fetched from disk.
    cold: Vec<Cold>,
    /// The files that contain those values.
    sources: BTreeMap<u32, Arc<Segment>>,
    /// The number of keys in the range.
    count: i64,
    /// `count` is final, and includes keys that were not visited.
    is_counted: bool,
    /// The number of keys in the range that pass the filters.
    matched: usize,
    /// Chooses the rows of a sorted range with a limit, before any is picked.
    ranking: Option<Box<Ranking>>,
    /// The last key seen.
    cursor: Option<Key>,
    /// Receives the result. Rows bypass `rows` as long as they are in memory and in order.
    sink: Option<&'a mut (dyn RangeSink + 'static)>,
    /// The bytes of keys and values that were copied under the lock.
    copied: usize,
    /// The last decompressed value.
    scratch: Vec<u8>,
}

/// A key of the response, with the locations of its key and value bytes.
#[derive(Clone, Debug)]
struct Row {
    version: Version,
    key: Slice,
    value: Slice,
}

/// A record that is on disk.
#[derive(Clone, Copy, Debug)]
struct Cold {
    location: Location,
    at: Revision,
    is_newest: bool,
    /// The index in `rows` before sorting.
    position: usize,
}

/// A value that was fetched from disk and is a candidate for the cache.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) key: Box<[u8]>,
    pub(crate) at: Revision,
    pub(crate) value: Box<[u8]>,
}

/// The revision that a range outside of transactions reads.
pub(crate) fn readable(requested: i64, state: &Position) -> Result<i64, StoreError> {
    if requested <= 0 {
        return Ok(state.revision);
    }
    check_revision(requested, state).map(|()| requested)
}

/// The revision that a range in a transaction reads. Only zero means the current one.
pub(crate) fn readable_in_txn(requested: i64, state: &Position) -> Result<i64, StoreError> {
    if requested != 0 {
        check_revision(requested, state)?;
    }
    // etcd rejects a negative revision as compacted. The exception is -1 in a store that was never
    // compacted: it equals etcd's marker for that state, and reads the current revision.
    Ok(if requested <= 0 { state.revision } else { requested })
}

fn check_revision(requested: i64, state: &Position) -> Result<(), StoreError> {
    if state.revision < requested {
        return Err(StoreError::FutureRevision);
    }
    if requested < state.compact_revision {
        return Err(StoreError::Compacted);
    }
    Ok(())
}

impl<'a> Selection<'a> {
    pub(crate) fn new(request: &'a RangeRequest, at: i64, current: i64) -> Self {
        Self {
            request,
            at,
            before: None,
            is_pinned: false,
            is_caching: true,
            current,
            rows: Vec::new(),
            picked: 0,
            bytes: Chunks::default(),
            needed: 0,
            bounds: ReadBounds::NONE,
            page_bytes: usize::MAX,
            is_over_limit: false,
            expected: 1,
            cold: Vec::new(),
            sources: BTreeMap::new(),
            count: 0,
            is_counted: false,
            matched: 0,
            ranking: None,
            cursor: None,
            sink: None,
            copied: 0,
            scratch: Vec::new(),
        }
    }

    /// Reads the state that a command sees before its write at `bound`.
    pub(crate) fn before(request: &'a RangeRequest, bound: Revision, current: i64) -> Self {
        // Between two revisions, the index can count the keys without visiting them.
        let before = (bound.sub != 0).then_some(bound);
        let at = if before.is_some() { bound.main } else { bound.main - 1 };
        Self { before, is_pinned: true, ..Self::new(request, at, current) }
    }

    /// For a page of a large read, which would only evict values that are read more often.
    pub(crate) fn without_caching(self) -> Self {
        Self { is_caching: false, ..self }
    }

    pub(crate) fn within(self, bounds: ReadBounds<'a>) -> Self {
        Self { bounds, ..self }
    }

    /// Limits the read to about `page_bytes`, and at least one key.
    pub(crate) fn page(self, page_bytes: usize) -> Self {
        Self { page_bytes, is_counted: true, ..self }
    }

    /// Returns the memory needed for the keys visited so far.
    pub(crate) fn needed(&self) -> usize {
        self.needed
    }

    /// Whether any selected value must be fetched from disk.
    pub(crate) fn reads_files(&self) -> bool {
        !self.cold.is_empty()
    }

    /// Whether the versions being read are protected from compaction.
    pub(crate) fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    /// The revision that is read.
    pub(crate) fn at(&self) -> i64 {
        self.at
    }

    /// Visits up to `keys_max` more keys, or fewer if they are large. Returns `true` if the
    /// selection is complete.
    pub(crate) fn advance(&mut self, state: &State, keys_max: usize) -> Result<bool, Fatal> {
        let span = Span::new(&self.request.key, &self.request.range_end);
        if let Span::One(key) = span {
            // The common case. A range search takes twice as long.
            let entry = state.index.get(key);
            return entry.map_or(Ok(()), |entry| self.visit(key, entry, state)).map(|()| true);
        }
        let Some((first, end)) = span.bounds() else { return Ok(true) };
        // Ranking by value reads files, which a read that never releases the lock must not do.
        if self.is_ranked() && (keys_max != usize::MAX || !self.may_rank_from_files()) {
            return self.advance_ranked(state, (first, end), keys_max);
        }
        let counted_max = keys_max.saturating_mul(COUNTED_PER_VISIT);
        if self.needs_count() {
            self.count_keys(state, (first, end), counted_max);
            if !self.is_counted || self.request.count_only {
                return Ok(self.is_counted);
            }
            self.expect(self.matched);
        } else if self.cursor.is_none() && self.picked == 0 {
            self.expect(state.index.count_live((first, end), i64::MAX, counted_max).count);
        }
        let cursor = self.cursor.take();
        let cursor = cursor.as_deref().map(Bound::Excluded);
        // The two directions have different iterator types.
        self.cursor = if self.is_descending() {
            let keys = state.index.between((first, cursor.unwrap_or(end))).rev();
            self.walk(keys, keys_max, state)?
        } else {
            self.walk(state.index.between((cursor.unwrap_or(first), end)), keys_max, state)?
        };
        Ok(self.cursor.is_none())
    }

    /// Visits up to `keys_max` keys. Returns the last one, or `None` if no later key affects the
    /// result.
    fn walk<'k>(
        &mut self,
        mut keys: impl Iterator<Item = (KeyRef<'k>, &'k KeyEntry)>,
        keys_max: usize,
        state: &State,
    ) -> Result<Option<Key>, Fatal> {
        let mut scratch = Vec::new();
        let reads_values = self.needs_values() && !self.request.count_only;
        let mut block = Vec::with_capacity(BLOCK_KEYS);
        let mut keys_left = keys_max;
        let is_step = keys_max != usize::MAX;
        let enough = if is_step { self.copied + STEP_BYTES } else { usize::MAX };
        while 0 < keys_left {
            let rows_left = self.picked_max().saturating_sub(self.picked).max(1);
            let wanted = if self.is_counted { rows_left } else { usize::MAX };
            let len = BLOCK_KEYS.min(keys_left).min(wanted);
            block.clear();
            block.extend(keys.by_ref().take(len));
            if reads_values {
                block.iter().for_each(|(_, entry)| entry.prefetch());
            }
            for &(key, entry) in &block {
                self.visit(key.load(&mut scratch), entry, state)?;
                if enough <= self.copied || self.page_bytes <= self.needed {
                    return Ok((!self.is_complete()).then(|| key.to_key()));
                }
            }
            if block.len() < len || self.is_complete() {
                return Ok(None);
            }
            keys_left -= len;
        }
        Ok(block.last().map(|(key, _)| key.to_key()))
    }

    /// Whether the index must first supply the count, because this is an unfiltered read that will not
    /// visit every key, such as a page of a list.
    fn needs_count(&self) -> bool {
        !self.is_counted
            && self.before.is_none()
            && (self.request.count_only || self.picked_max() != usize::MAX)
            && !self.has_filters()
    }

    /// Continues the count, and visits about `keys_max` keys at most.
    fn count_keys(&mut self, state: &State, (first, end): Bounds<'_>, keys_max: usize) {
        let first = self.cursor.as_deref().map_or(first, Bound::Excluded);
        let counted = state.index.count_live((first, end), self.at, keys_max);
        self.count += i64::try_from(counted.count).expect("the key count fits in i64");
        if !self.request.count_only {
            self.matched += counted.count;
        }
        self.is_counted = counted.stopped_at.is_none();
        self.cursor = counted.stopped_at;
    }

    /// Preallocates the rows for a range of about `count` keys.
    fn expect(&mut self, count: usize) {
        self.expected = count.min(self.picked_max()).clamp(1, EXPECTED_MAX);
        if !self.is_streamed() {
            self.rows.reserve(self.expected);
        }
    }

    /// Whether the remaining keys cannot affect the result.
    fn is_complete(&self) -> bool {
        // A read that exceeds its memory limit reports only its size.
        (self.is_counted || self.is_over_limit)
            && (self.picked_max() <= self.picked || self.page_bytes <= self.needed)
    }

    /// Whether keys are visited in descending order, which allows the limit to be applied during
    /// collection.
    pub(crate) fn is_descending(&self) -> bool {
        self.request.sort_target == SortTarget::Key && self.request.sort_order == SortOrder::Descend
    }

    /// Returns the number of keys that are sorted. The response limit of a command depends on it, so
    /// it must not change between releases.
    ///
    /// With a sort target but no order, etcd takes the first `limit + 1` keys in key order and
    /// sorts only those.
    pub(crate) fn picked_max(&self) -> usize {
        match (self.request.sort_target, self.request.sort_order) {
            (SortTarget::Key, _) => self.limit(),
            (_, SortOrder::None) if !self.has_filters() => self.limit().saturating_add(1),
            _ => usize::MAX,
        }
    }

    /// Whether the request filters by create or mod revision.
    fn has_filters(&self) -> bool {
        let RangeRequest { min_mod_revision, max_mod_revision, .. } = *self.request;
        let RangeRequest { min_create_revision, max_create_revision, .. } = *self.request;
        [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
    }

    fn limit(&self) -> usize {
        match usize::try_from(self.request.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        }
    }

    /// The version of a key that this read sees.
    fn visible<'e>(&self, entry: &'e KeyEntry) -> Option<Hit<'e>> {
        match self.before {
            None => entry.at(self.at),
            Some(bound) => entry.before(bound),
        }
    }

    fn visit(&mut self, key: &[u8], entry: &KeyEntry, state: &State) -> Result<(), Fatal> {
        let Some(hit) = self.visible(entry) else { return Ok(()) };
        self.count += i64::from(!self.is_counted);
        if self.request.count_only || !self.passes(key, hit, state)? {
            return Ok(());
        }
        self.matched += usize::from(!self.is_counted);
        if self.picked < self.picked_max() {
            self.picked += 1;
            if self.has_capacity(key, hit) {
                self.pick(key, hit, state)?;
            }
        }
        Ok(())
    }

    /// Whether values are needed for the response or for sorting.
    pub(crate) fn needs_values(&self) -> bool {
        !self.request.keys_only || self.request.sort_target == SortTarget::Value
    }

    /// Whether a version passes the filters.
    pub(crate) fn passes(&self, key: &[u8], hit: Hit<'_>, state: &State) -> Result<bool, Fatal> {
        let is_within = |revision: i64, min: i64, max: i64| {
            (min == 0 || min <= revision) && (max == 0 || revision <= max)
        };
        let request = self.request;
        let (min, max) = (request.min_create_revision, request.max_create_revision);
        if !is_within(hit.at.main, request.min_mod_revision, request.max_mod_revision) {
            return Ok(false);
        }
        if min == 0 && max == 0 {
            return Ok(true);
        }
        let create_revision = match hit.newest {
            Some(version) => version.create_revision,
            // Filtering an old version by create revision is rare, so its record is read under the
            // lock.
            None => complete(&state.tail, &state.segments, key, hit)?.create_revision,
        };
        Ok(is_within(create_revision, min, max))
    }

    /// The size of a row, which the index supplies.
    fn row_bytes(&self, key: &[u8], hit: Hit<'_>) -> usize {
        let value = if self.needs_values() { hit.location.value_len_max(key) } else { 0 };
        ROW_BYTES + key.len() + value
    }

    /// Adds the size of a row. Returns `false` if the memory limit is exceeded.
    fn has_capacity(&mut self, key: &[u8], hit: Hit<'_>) -> bool {
        self.needed = self.needed.saturating_add(self.row_bytes(key, hit));
        if !self.is_over_limit && self.bounds.bytes_max < self.needed {
            self.is_over_limit = true;
            (self.rows, self.bytes) = (Vec::new(), Chunks::default());
            (self.cold, self.sources) = (Vec::new(), BTreeMap::new());
        }
        !self.is_over_limit
    }

    fn pick(&mut self, key: &[u8], hit: Hit<'_>, state: &State) -> Result<(), Fatal> {
        let event = match (hit.newest, hit.cached(key)) {
            (Some(version), _) if !self.needs_values() => Some(Event::plain(version, key, &[])),
            (_, Some(event)) => Some(event),
            (_, None) => state.tail.find(hit.location)?,
        };
        if event.is_none() {
            self.fetch_later(hit, state)?;
        }
        self.push(event.unwrap_or(Event::plain(hit.newest.unwrap_or_default(), key, &[])))
    }

    fn push(&mut self, event: Event<'_>) -> Result<(), Fatal> {
        let (version, is_direct) = (event.version, self.is_streamed() && self.cold.is_empty());
        let event = StoredEvent::decode(self.wanted_part(event), &mut self.scratch)?;
        let bytes = event.key.len() + event.value.len();
        self.copied += bytes;
        if let Some(sink) = self.sink.as_mut().filter(|_| is_direct) {
            if self.picked == 1 {
                sink.reserve(self.expected, bytes);
            }
            sink.push(event);
            return Ok(());
        }
        if self.rows.is_empty() {
            // Estimate the total size from the first row.
            self.bytes.expect(self.expected.saturating_mul(bytes));
        }
        let (key, value) = (self.bytes.add(event.key), self.bytes.add(event.value));
        self.rows.push(Row { version, key, value });
        Ok(())
    }

    /// Omits a value that is not needed.
    fn wanted_part<'e>(&self, event: Event<'e>) -> Event<'e> {
        if self.needs_values() { event } else { Event::plain(event.version, event.key, &[]) }
    }

    /// Records the disk location of the next row's value.
    fn fetch_later(&mut self, hit: Hit<'_>, state: &State) -> Result<(), Fatal> {
        let Hit { at, location, .. } = hit;
        let is_newest = hit.newest.is_some();
        self.cold.push(Cold { location, at, is_newest, position: self.rows.len() });
        if let Entry::Vacant(vacant) = self.sources.entry(location.segment) {
            vacant.insert(Arc::clone(file_of(&state.segments, location)?));
        }
        Ok(())
    }

    /// Fetches the uncached values, sorts the rows and applies the limit. Adds the fetched values
    /// of latest versions to `fetched`.
    pub(crate) fn finish(
        mut self,
        fetched: &mut Vec<Fetched>,
    ) -> Result<RangeResponse, StoreError> {
        let mut reader = ColdReader { buf: Vec::new(), fetched };
        if !self.is_streamed() {
            self.fetch(&mut reader)?;
            self.sort();
        }
        let is_full_page = self.page_bytes != usize::MAX && self.is_complete();
        let limit = self.limit();
        self.rows.truncate(limit);
        self.drain_into_sink(&mut reader)?;
        let bytes = self.bytes.freeze();
        let keys_only = self.request.keys_only;
        let kvs = self.rows.into_iter().map(|Row { version, key, value }| KeyValue {
            key: key.of(&bytes),
            create_revision: version.create_revision,
            mod_revision: version.at.main,
            version: version.version,
            value: if keys_only { Bytes::new() } else { value.of(&bytes) },
            lease: version.lease,
        });
        Ok(RangeResponse {
            revision: self.current,
            kvs: kvs.collect(),
            more: limit < self.matched || is_full_page,
            count: self.count,
        })
    }

    fn sort(&mut self) {
        let Self { rows, bytes, request, .. } = self;
        let compare = |a: &Row, b: &Row| match request.sort_target {
            // Keys were visited in this order.
            SortTarget::Key | SortTarget::Unknown => Ordering::Equal,
            SortTarget::Version => a.version.version.cmp(&b.version.version),
            SortTarget::Create => a.version.create_revision.cmp(&b.version.create_revision),
            SortTarget::Mod => a.version.at.main.cmp(&b.version.at.main),
            SortTarget::Value => bytes.get(a.value).cmp(bytes.get(b.value)),
        };
        if matches!(request.sort_target, SortTarget::Key | SortTarget::Unknown) {
            return;
        }
        // The sort is stable, so ties stay in key order. etcd leaves their order unspecified.
        match request.sort_order {
            SortOrder::Descend => rows.sort_by(|a, b| compare(b, a)),
            SortOrder::None | SortOrder::Ascend | SortOrder::Unknown => rows.sort_by(compare),
        }
    }

    /// Fetches the uncached records in file order.
    fn fetch(&mut self, reader: &mut ColdReader<'_>) -> Result<(), StoreError> {
        self.cold.sort_unstable_by_key(|cold| cold.location);
        for cold in std::mem::take(&mut self.cold) {
            let event = reader.read(self, &cold)?.decompressed(&mut self.scratch)?;
            let row = &mut self.rows[cold.position];
            (row.version, row.value) = (event.version, self.bytes.add(event.value));
        }
        Ok(())
    }
}

/// Reads records from disk, and collects candidates for the cache.
struct ColdReader<'a> {
    buf: Vec<u8>,
    fetched: &'a mut Vec<Fetched>,
}

impl ColdReader<'_> {
    fn read(&mut self, selection: &Selection<'_>, cold: &Cold) -> Result<Event<'_>, StoreError> {
        if !(selection.bounds.is_wanted)() {
            return Err(StoreError::Unwanted);
        }
        let segment = selection.sources.get(&cold.location.segment);
        let segment = segment.expect("the segment was saved with the record");
        let event = segment.read(cold.location, &mut self.buf)?;
        let key = selection.bytes.get(selection.rows[cold.position].key);
        if event.key != key || event.version.at != cold.at {
            let what = "record key or revision does not match the index";
            return Err(segment.damaged(cold.location.offset.into(), what).into());
        }
        // A large list would only evict values that are read more often.
        let is_small = selection.needed <= FETCHED_BYTES_MAX;
        if cold.is_newest && !selection.request.keys_only && is_small && selection.is_caching {
            let (key, value) = (event.key.into(), event.value.into());
            self.fetched.push(Fetched { key, at: cold.at, value });
        }
        Ok(selection.wanted_part(event))
    }
}

impl Event<'_> {
    /// Copies the event, and decompresses its value.
    pub(crate) fn to_key_value(self) -> Result<KeyValue, Fatal> {
        let mut buf = Vec::new();
        self.decompressed(&mut buf)?;
        let value =
            if self.is_compressed { buf.into() } else { Bytes::copy_from_slice(self.value) };
        Ok(key_value(self.key, &self.version, value))
    }
}

/// Converts a version to its client-visible form.
pub(crate) fn key_value(key: &[u8], version: &Version, value: Bytes) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key),
        create_revision: version.create_revision,
        mod_revision: version.at.main,
        version: version.version,
        value,
        lease: version.lease,
    }
}
