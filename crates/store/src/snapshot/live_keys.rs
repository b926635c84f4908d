//! Reads the live keys of a snapshot in batches, with bounded memory.
//!
//! The segments hold every version of every key, in revision order. A first scan marks the latest
//! version of each key.

use std::io;

use bytes::Bytes;

use crate::{
    leases::Lease,
    mvcc::metadata::with_prefix,
    snapshot::{StoreSnapshot, cursor::Cursor, latest::LatestEvents, marker::Marker},
    storage::{
        history::{History, StoredEvent},
        record::{Event, Records, decode},
        tables::Tables,
    },
};

/// A batch ends once its records, with their values decompressed, reach this size.
const BATCH_BYTES: usize = 1 << 20;

/// A callback for a live key and its position among the writes of its revision.
pub(super) type EachKey<'a> = dyn FnMut(StoredEvent<'_>, u32) -> io::Result<()> + 'a;

/// A resumable scan of the live keys of a [`StoreSnapshot`], in order of their last modification.
///
/// It keeps the snapshot's segment files open, so compaction cannot free their disk space.
#[derive(Debug)]
pub struct LiveKeys {
    history: History,
    latest: LatestEvents,
    tables: Tables,
    filter: Filter,
    progress: Progress,
}

/// Selects the events of a scan.
#[derive(Clone, Copy, Debug)]
struct Filter {
    /// The keys are those at this revision. All later events follow them.
    revision: i64,
}

#[derive(Debug, Default)]
struct Progress {
    cursor: Cursor,
    /// The number of events before the cursor.
    events: usize,
    /// The selected records before the cursor. Those before `yielded_bytes` were yielded.
    records: Vec<u8>,
    yielded_bytes: usize,
}

impl StoreSnapshot {
    /// Prepares a scan of the live keys. Reads the whole snapshot once, and delays compaction
    /// meanwhile. If the store was compacted beyond the snapshot, or closed, it takes several reads.
    ///
    /// The scan includes the deletions of the snapshot's own revision, which have version 0. A store
    /// that is compacted at that revision retains them for watchers.
    ///
    /// # Errors
    ///
    /// Fails if the store is corrupt, or with [`io::ErrorKind::Interrupted`] once `is_wanted`
    /// returns `false`.
    pub fn live_keys(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<LiveKeys> {
        self.keys_from(self.revision(), is_wanted, None)
    }

    /// Like [`live_keys`](Self::live_keys), but with `has_history` yields every uncompacted event. The
    /// preparation already passes the events to `each`, which saves a scan if they are needed twice.
    ///
    /// # Errors
    ///
    /// Same as [`live_keys`](Self::live_keys), or the first error from `each`.
    pub fn scan_keys(
        &self,
        has_history: bool,
        is_wanted: &dyn Fn() -> bool,
        each: &mut EachKey<'_>,
    ) -> io::Result<LiveKeys> {
        let revision = if has_history { self.compact_revision() } else { self.revision() };
        self.keys_from(revision, is_wanted, Some(each))
    }

    fn keys_from(
        &self,
        revision: i64,
        is_wanted: &dyn Fn() -> bool,
        mut each: Option<&mut EachKey<'_>>,
    ) -> io::Result<LiveKeys> {
        let filter = Filter { revision };
        let mut marker = Marker::new(self, revision, is_wanted)?;
        let mut tables = Tables::default();
        let mut cursor = Cursor::default();
        let mut events = 0;
        let mut buf = Vec::new();
        while cursor.advance(&self.history, &mut |records, trailer| {
            marker.mark(events, records.clone())?;
            filter.select(records, &mut events, &marker.latest, |record| match &mut each {
                Some(each) => yield_record(record, &mut buf, each).map(drop),
                None => Ok(()),
            })?;
            tables.replay(trailer).map_err(io::Error::other)
        })? {
            if !is_wanted() {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        let history = self.history.clone();
        Ok(LiveKeys {
            history,
            latest: marker.latest,
            tables,
            filter,
            progress: Progress::default(),
        })
    }
}

impl Filter {
    /// Passes the selected records to `each`. `events` counts all records.
    fn select(
        self,
        records: Records<'_>,
        events: &mut usize,
        latest: &LatestEvents,
        mut each: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        for item in records {
            let (Event { version, .. }, record) = item.map_err(io::Error::other)?;
            let is_selected = if self.revision < version.at.main {
                true
            } else if version.is_tombstone() {
                version.at.main == self.revision
            } else {
                latest.contains(*events)
            };
            *events += 1;
            if is_selected {
                each(record)?;
            }
        }
        Ok(())
    }
}

/// Verifies a record and passes its event to `each`. Returns the length of its value.
fn yield_record(record: &[u8], buf: &mut Vec<u8>, each: &mut EachKey<'_>) -> io::Result<usize> {
    let stored = decode(record).map_err(io::Error::other)?;
    let event = StoredEvent::decode(stored, buf).map_err(io::Error::other)?;
    let len = event.value.len();
    each(event, stored.version.at.sub).map(|()| len)
}

impl LiveKeys {
    /// Passes the live keys of the next megabyte to `each`, with their positions among the
    /// writes of their revisions. Returns `false` at the end of the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if `each` fails or the store is corrupt. [Rewind](Self::rewind) before reading again.
    pub fn next_batch(&mut self, each: &mut EachKey<'_>) -> io::Result<bool> {
        let Progress { cursor, events, records, yielded_bytes } = &mut self.progress;
        if *yielded_bytes == records.len() {
            records.clear();
            *yielded_bytes = 0;
            let has_more = cursor.advance(&self.history, &mut |piece, _| {
                self.filter.select(piece, events, &self.latest, |record| {
                    records.extend_from_slice(record);
                    Ok(())
                })
            })?;
            if !has_more {
                return Ok(false);
            }
        }
        let mut buf = Vec::new();
        let mut bytes = 0;
        // The records end with the buffer, so their number is not needed.
        let mut rest = Records::new(&records[*yielded_bytes..], u32::MAX);
        while bytes < BATCH_BYTES
            && let Some(Ok((_, record))) = rest.next()
        {
            *yielded_bytes += record.len();
            bytes += record.len().max(yield_record(record, &mut buf, each)?);
        }
        Ok(true)
    }

    /// Returns the memory that the scan keeps between batches, excluding the
    /// [tables](StoreSnapshot::table_bytes). It takes one bit per event, and the frames that were not
    /// flushed when the snapshot was taken.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let chunks = self.history.parts.iter().flat_map(|part| &part.chunks);
        let unflushed: usize = chunks.map(|chunk| chunk.bytes.len()).sum();
        unflushed + self.latest.memory_bytes() + self.progress.records.capacity()
    }

    /// Restarts the scan. It yields the same keys again.
    pub fn rewind(&mut self) {
        self.progress = Progress::default();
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{DeleteRangeRequest, PutRequest, Request, Store, StoreCommand, StoreOptions};

    /// Applies random puts and deletions. Returns the store, and by revision its live keys and a
    /// final deletion.
    fn random_store(seed: u64) -> (Store, BTreeMap<i64, (Bytes, usize)>) {
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        let (mut state, mut model) = (seed, BTreeMap::new());
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let mut last_deletion = None;
        for index in 1..=300 {
            let key = Bytes::from(format!("k{}", random(40)));
            let existed = model.values().any(|(known, _)| *known == key);
            model.retain(|_, (known, _)| *known != key);
            let request = if random(4) == 0 {
                if existed {
                    last_deletion = Some((store.revision() + 1, (key.clone(), 0)));
                }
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
        model.extend(last_deletion.filter(|(revision, _)| *revision == store.revision()));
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
