//! Reads the live keys of a snapshot in batches, with bounded memory.
//!
//! The segments hold every version of every key, in revision order. A first scan marks the latest
//! version of each live key in a bitmap. If the keys do not fit in the memory limit, the scan is
//! repeated for one key range after another.

use std::{collections::BTreeMap, io};

use bytes::Bytes;

use crate::{
    error::Fatal,
    leases::Lease,
    mvcc::metadata::with_prefix,
    snapshot::StoreSnapshot,
    storage::{
        frame::FrameHeader,
        history::{History, Part, StoredEvent},
        record::{Event, Version, decode},
        segment::SEGMENT_HEADER_BYTES,
        tables::Tables,
    },
};

/// A batch ends with the frame that reaches this size.
const BATCH_BYTES: u64 = 4 << 20;

/// The memory for one key range is a fixed share of the snapshot, which bounds the number of scans.
const MEMORY_SHARE: u64 = 48;
const MEMORY_BYTES_MIN: u64 = 64 << 20;

/// The approximate memory of a map entry, excluding its key.
const ENTRY_BYTES: u64 = 56;

/// A callback for a live key and its position among the writes of its revision.
type EachKey<'a> = dyn FnMut(StoredEvent<'_>, u32) -> io::Result<()> + 'a;

/// A resumable scan of the live keys of a [`StoreSnapshot`], in order of their last modification.
///
/// It keeps the snapshot's segment files open, so compaction cannot free their disk space.
#[derive(Debug)]
pub struct LiveKeys {
    history: History,
    /// One bit per event.
    live: Vec<u64>,
    tables: Tables,
    cursor: Cursor,
    has_final_deletions: bool,
}

impl StoreSnapshot {
    /// Prepares a scan of the live keys. Reads the whole snapshot at least once.
    ///
    /// # Errors
    ///
    /// Fails if the store is corrupt, or with [`io::ErrorKind::Interrupted`] once `is_wanted`
    /// returns `false`.
    pub fn live_keys(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<LiveKeys> {
        let bytes: u64 = self.history.parts.iter().map(Part::len).sum();
        LiveKeys::new(self.history.clone(), MEMORY_BYTES_MIN.max(bytes / MEMORY_SHARE), is_wanted)
    }
}

impl LiveKeys {
    fn new(history: History, bytes_max: u64, is_wanted: &dyn Fn() -> bool) -> io::Result<Self> {
        let (mut live, mut tables) = (Vec::new(), Tables::default());
        let mut next = Some(Box::default());
        while let Some(start) = next {
            let mut range = KeyRange { start, bytes_max, ..KeyRange::default() };
            let mut cursor = Cursor::default();
            tables = Tables::default();
            let mut replay = |trailer: &[u8]| tables.replay(trailer).map_err(io::Error::other);
            while cursor.advance(&history, &mut replay, &mut |number, event| {
                range.record(event.key, (!event.version.is_tombstone()).then_some(number));
                Ok(())
            })? {
                if !is_wanted() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
            }
            live.resize(cursor.events.div_ceil(64), 0);
            for number in range.latest.into_values() {
                live[number / 64] |= 1 << (number % 64);
            }
            next = range.end;
        }
        Ok(Self { history, live, tables, cursor: Cursor::default(), has_final_deletions: false })
    }

    /// Also yields the deletions of the snapshot's own revision, which have version 0. A store that
    /// is compacted at that revision retains them for watchers.
    #[must_use]
    pub fn with_final_deletions(self) -> Self {
        Self { has_final_deletions: true, ..self }
    }

    /// Passes the live keys of the next few megabytes to `each`, with their positions among the
    /// writes of their revisions. Returns `false` at the end of the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if `each` fails or the store is corrupt. [Rewind](Self::rewind) before reading again.
    pub fn next_batch(&mut self, each: &mut EachKey<'_>) -> io::Result<bool> {
        self.cursor.advance(&self.history, &mut |_| Ok(()), &mut |number, event| {
            let is_final_deletion = self.has_final_deletions
                && event.version.is_tombstone()
                && event.version.at.main == self.history.position.revision;
            if self.live[number / 64] & (1 << (number % 64)) == 0 && !is_final_deletion {
                return Ok(());
            }
            let Version { at, create_revision, version, lease } = event.version;
            let (key, value, mod_revision) = (event.key, event.value, at.main);
            each(StoredEvent { key, value, mod_revision, create_revision, version, lease }, at.sub)
        })
    }

    /// Restarts the scan. It yields the same keys again.
    pub fn rewind(&mut self) {
        self.cursor = Cursor::default();
    }

    /// Returns the snapshot's leases.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        self.tables.leases().values().copied().collect()
    }

    /// Returns the snapshot's metadata records, sorted by key.
    #[must_use]
    pub fn metadata(&self) -> Vec<(Bytes, Bytes)> {
        with_prefix(self.tables.metadata(), &[])
    }
}

/// The latest event of each live key in `start..end`. The range shrinks to fit `bytes_max`.
#[derive(Default)]
struct KeyRange {
    start: Box<[u8]>,
    end: Option<Box<[u8]>>,
    latest: BTreeMap<Box<[u8]>, usize>,
    bytes: u64,
    bytes_max: u64,
}

impl KeyRange {
    /// Records the number of a put, or `None` for a deletion.
    fn record(&mut self, key: &[u8], put: Option<usize>) {
        if key < &*self.start || self.end.as_deref().is_some_and(|end| end <= key) {
            return;
        }
        let cost = |key: &[u8]| key.len() as u64 + ENTRY_BYTES;
        match (put, self.latest.get_mut(key)) {
            (Some(number), Some(latest)) => *latest = number,
            (Some(number), None) => {
                self.latest.insert(key.into(), number);
                self.bytes += cost(key);
            }
            (None, Some(_)) => {
                self.latest.remove(key);
                self.bytes -= cost(key);
            }
            (None, None) => {}
        }
        // The first key always stays, so that every range makes progress.
        while self.bytes_max < self.bytes
            && 1 < self.latest.len()
            && let Some((last, _)) = self.latest.pop_last()
        {
            self.bytes -= cost(&last);
            self.end = Some(last);
        }
    }
}

/// A position between two frames of a history.
#[derive(Debug, Default)]
struct Cursor {
    part: usize,
    /// The bytes of frames read from the part's file.
    file_bytes: u64,
    chunk: usize,
    /// The number of events before this position.
    events: usize,
}

impl Cursor {
    /// Visits the trailers and numbered events of the next batch. Returns `false` at the end.
    fn advance(
        &mut self,
        history: &History,
        each_trailer: &mut dyn FnMut(&[u8]) -> io::Result<()>,
        each_event: &mut dyn FnMut(usize, &Event<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(part) = history.parts.get(self.part) else { return Ok(false) };
        let mut each_frame = |header: &FrameHeader, frame: &[u8]| {
            for item in header.records(frame) {
                let event = item.and_then(|(_, record)| decode(record));
                each_event(self.events, &event.map_err(io::Error::other)?)?;
                self.events += 1;
            }
            each_trailer(header.trailer(frame))
        };
        let start = SEGMENT_HEADER_BYTES as u64 + self.file_bytes;
        if let Some((segment, end)) = part.file.as_ref().filter(|(_, end)| start < *end) {
            let mut scan = segment.scan(start, *end);
            let limit = self.file_bytes + BATCH_BYTES;
            while self.file_bytes < limit
                && let Some((_, header, frame)) = scan.next_intact().map_err(io::Error::other)?
            {
                each_frame(&header, frame)?;
                self.file_bytes += frame.len() as u64;
            }
        } else if let Some(chunk) = part.chunks.get(self.chunk) {
            let chunk = Part { header: part.header, file: None, chunks: vec![chunk.clone()] };
            let mut visited = Ok(());
            let read: Result<(), Fatal> = chunk.frames(&mut |header, frame| {
                if visited.is_ok() {
                    visited = each_frame(header, frame);
                }
                Ok(())
            });
            read.map_err(io::Error::other).and(visited)?;
            self.chunk += 1;
        } else {
            *self = Self { part: self.part + 1, events: self.events, ..Self::default() };
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeleteRangeRequest, PutRequest, Request, Store, StoreCommand, StoreOptions};

    /// Applies random puts and deletions. Returns the store and its live keys by revision.
    fn random_store(seed: u64) -> (Store, BTreeMap<i64, (Bytes, usize)>) {
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        let (mut state, mut model) = (seed, BTreeMap::new());
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        for index in 1..=300 {
            let key = Bytes::from(format!("k{}", random(40)));
            model.retain(|_, (known, _)| *known != key);
            let request = if random(4) == 0 {
                Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() })
            } else {
                let bytes = random(60_000);
                model.insert(store.revision() + 1, (key.clone(), bytes));
                Request::Put(PutRequest { key, value: vec![1; bytes].into(), ..Default::default() })
            };
            store
                .apply_commands(&[(index, 1, StoreCommand::Request(request))], (index, 1))
                .unwrap();
            // The last events stay in memory.
            if index == 280 {
                store.flush().unwrap();
            }
        }
        (store, model)
    }

    #[test]
    fn the_result_does_not_depend_on_the_memory_limit() {
        for seed in 0..3 {
            let (store, model) = random_store(seed);
            let history = store.snapshot().unwrap().history;
            for bytes_max in [0, 5 * ENTRY_BYTES, u64::MAX] {
                let mut keys = LiveKeys::new(history.clone(), bytes_max, &|| true).unwrap();
                for _ in 0..2 {
                    let mut found = Vec::new();
                    let mut collect = |event: StoredEvent<'_>, _| {
                        let key = Bytes::copy_from_slice(event.key);
                        found.push((event.mod_revision, (key, event.value.len())));
                        Ok(())
                    };
                    while keys.next_batch(&mut collect).unwrap() {}
                    assert_eq!(found, Vec::from_iter(model.clone()), "seed {seed}, {bytes_max}");
                    keys.rewind();
                }
            }
        }
    }

    #[test]
    fn preparation_can_be_cancelled() {
        let snapshot = random_store(0).0.snapshot().unwrap();
        assert_eq!(snapshot.live_keys(&|| false).unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
