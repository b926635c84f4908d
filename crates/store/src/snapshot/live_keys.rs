//! Reads the live keys of a snapshot in batches, with bounded memory.
//!
//! The segments hold every version of every key, in revision order. A first scan marks the latest
//! version of each key.

use std::io;

use bytes::Bytes;

use crate::{
    error::Fatal,
    leases::Lease,
    mvcc::metadata::with_prefix,
    snapshot::{StoreSnapshot, latest::LatestEvents},
    storage::{
        frame::FrameHeader,
        history::{History, Part, StoredEvent},
        record::{Event, decode},
        segment::SEGMENT_HEADER_BYTES,
        tables::Tables,
    },
};

/// A batch ends with the frame that reaches this size.
const BATCH_BYTES: u64 = 1 << 20;

/// Compressed values expand up to 255 times, so a batch also ends once its values reach this size.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// The read-ahead. What remains of it at the end of a batch is read again.
const WINDOW_BYTES: usize = 128 << 10;

/// A callback for a live key and its position among the writes of its revision.
type EachKey<'a> = dyn FnMut(StoredEvent<'_>, u32) -> io::Result<()> + 'a;

/// A resumable scan of the live keys of a [`StoreSnapshot`], in order of their last modification.
///
/// It keeps the snapshot's segment files open, so compaction cannot free their disk space.
#[derive(Debug)]
pub struct LiveKeys {
    history: History,
    latest: LatestEvents,
    tables: Tables,
    cursor: Cursor,
    has_final_deletions: bool,
    /// The keys are those at this revision. All later events follow them.
    revision: i64,
}

impl StoreSnapshot {
    /// Prepares a scan of the live keys. Reads the whole snapshot at least once.
    ///
    /// # Errors
    ///
    /// Fails if the store is corrupt, or with [`io::ErrorKind::Interrupted`] once `is_wanted`
    /// returns `false`.
    pub fn live_keys(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<LiveKeys> {
        self.keys_from(self.revision(), is_wanted)
    }

    /// Like [`live_keys`](Self::live_keys), but yields every event that is not compacted.
    ///
    /// # Errors
    ///
    /// Same as [`live_keys`](Self::live_keys).
    pub fn uncompacted_events(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<LiveKeys> {
        self.keys_from(self.compact_revision(), is_wanted).map(LiveKeys::with_final_deletions)
    }

    fn keys_from(&self, revision: i64, is_wanted: &dyn Fn() -> bool) -> io::Result<LiveKeys> {
        let (history, mut tables) = (self.history.clone(), Tables::default());
        let latest = LatestEvents::find(history.parts.iter().map(Part::len).sum(), |each_key| {
            let mut cursor = Cursor::default();
            tables = Tables::default();
            let mut replay = |trailer: &[u8]| tables.replay(trailer).map_err(io::Error::other);
            while cursor.advance(&history, &mut replay, &mut |_, event, _| {
                if event.version.at.main <= revision {
                    each_key(event.key);
                }
                Ok(())
            })? {
                if !is_wanted() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
            }
            Ok(())
        })?;
        Ok(LiveKeys {
            history,
            latest,
            tables,
            cursor: Cursor::default(),
            has_final_deletions: false,
            revision,
        })
    }
}

impl LiveKeys {
    /// Also yields the deletions of the snapshot's own revision, which have version 0. A store that
    /// is compacted at that revision retains them for watchers.
    #[must_use]
    pub fn with_final_deletions(self) -> Self {
        Self { has_final_deletions: true, ..self }
    }

    /// Passes the live keys of the next megabyte to `each`, with their positions among the
    /// writes of their revisions. Returns `false` at the end of the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if `each` fails or the store is corrupt. [Rewind](Self::rewind) before reading again.
    pub fn next_batch(&mut self, each: &mut EachKey<'_>) -> io::Result<bool> {
        let (start, mut buf, mut bytes, mut stopped_at) = (self.cursor, Vec::new(), 0, None);
        let has_more =
            self.cursor.advance(&self.history, &mut |_| Ok(()), &mut |number, event, record| {
                let is_included = if self.revision < event.version.at.main {
                    true
                } else if event.version.is_tombstone() {
                    self.has_final_deletions && event.version.at.main == self.revision
                } else {
                    self.latest.contains(number)
                };
                if !is_included || number < start.yielded {
                    return Ok(());
                }
                if VALUE_BYTES_MAX <= bytes {
                    stopped_at.get_or_insert(number);
                    return Ok(());
                }
                let stored = decode(record).map_err(io::Error::other)?;
                let event = StoredEvent::decode(stored, &mut buf).map_err(io::Error::other)?;
                bytes += event.value.len();
                each(event, stored.version.at.sub)
            })?;
        if let Some(yielded) = stopped_at {
            self.cursor = Cursor { yielded, ..start };
        }
        Ok(has_more)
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

/// A callback for the number of an event, the event and its record.
type EachEvent<'a> = dyn FnMut(usize, &Event<'_>, &[u8]) -> io::Result<()> + 'a;

/// A position between two frames of a history.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    part: usize,
    /// The bytes of frames read from the part's file.
    file_bytes: u64,
    chunk: usize,
    /// The number of events before this position.
    events: usize,
    /// The events below this number were yielded by a batch that ended early.
    yielded: usize,
}

impl Cursor {
    /// Visits the trailers and numbered events of the next batch. Returns `false` at the end.
    fn advance(
        &mut self,
        history: &History,
        each_trailer: &mut dyn FnMut(&[u8]) -> io::Result<()>,
        each_event: &mut EachEvent<'_>,
    ) -> io::Result<bool> {
        let Some(part) = history.parts.get(self.part) else { return Ok(false) };
        let mut each_frame = |header: &FrameHeader, frame: &[u8]| {
            for item in header.records(frame) {
                let (event, record) = item.map_err(io::Error::other)?;
                each_event(self.events, &event, record)?;
                self.events += 1;
            }
            each_trailer(header.trailer(frame))
        };
        let start = SEGMENT_HEADER_BYTES as u64 + self.file_bytes;
        if let Some((segment, end)) = part.file.as_ref().filter(|(_, end)| start < *end) {
            let mut scan = segment.scan(start, *end).with_window(WINDOW_BYTES);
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
    use std::collections::BTreeMap;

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
    fn every_scan_yields_the_live_keys() {
        for seed in 0..3 {
            let (store, model) = random_store(seed);
            let mut keys = store.snapshot().unwrap().live_keys(&|| true).unwrap();
            for _ in 0..2 {
                let mut found = Vec::new();
                let mut collect = |event: StoredEvent<'_>, _| {
                    let key = Bytes::copy_from_slice(event.key);
                    found.push((event.mod_revision, (key, event.value.len())));
                    Ok(())
                };
                while keys.next_batch(&mut collect).unwrap() {}
                assert_eq!(found, Vec::from_iter(model.clone()), "seed {seed}");
                keys.rewind();
            }
        }
    }

    #[test]
    fn compressed_values_do_not_enlarge_a_batch() {
        let store = Store::in_memory(StoreOptions { background: false, ..StoreOptions::default() })
            .unwrap();
        for index in 1..=20 {
            let put = PutRequest {
                key: format!("{index}").into(),
                value: vec![0; 1 << 20].into(),
                ..Default::default()
            };
            let command =
                StoreCommand::decode(&Request::Put(put).encode_compressed().unwrap()).unwrap();
            store.apply_commands(&[(index, 1, command)], (index, 1)).unwrap();
        }
        let (mut keys, mut revisions, mut before) =
            (store.snapshot().unwrap().live_keys(&|| true).unwrap(), Vec::new(), 0);
        while keys
            .next_batch(&mut |event, _| {
                revisions.push(event.mod_revision);
                Ok(())
            })
            .unwrap()
        {
            assert!(revisions.len() - std::mem::replace(&mut before, revisions.len()) <= 8);
        }
        assert_eq!(revisions, Vec::from_iter(2..22));
    }

    #[test]
    fn preparation_can_be_cancelled() {
        let snapshot = random_store(0).0.snapshot().unwrap();
        assert_eq!(snapshot.live_keys(&|| false).unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
