//! Marks the events of a snapshot that are the latest version of their key at some revision.
//!
//! The store's index knows them, as long as compaction has not passed that revision. A pin keeps it
//! from doing so during the scan. A snapshot that is already older than that, or whose store is
//! gone, needs several scans of its own.

use std::io;

use crate::{
    mvcc::deferred::{Pin, Tenure},
    snapshot::{StoreSnapshot, cursor::Cursor, latest::LatestEvents},
    storage::record::Records,
};

/// The number of lookups per acquisition of the state lock.
const LOOKUPS_MAX: usize = 512;

/// Without the index, a scan takes this fraction of its memory. That bounds the number of scans.
const MEMORY_DIVISOR: u64 = 16;
const MEMORY_BYTES_MIN: u64 = 4 << 20;

/// Receives all records of a snapshot, in order.
pub(super) struct Marker<'a> {
    snapshot: &'a StoreSnapshot,
    revision: i64,
    is_wanted: &'a dyn Fn() -> bool,
    /// `None` if `latest` is already complete.
    pin: Option<Pin>,
    pub(super) latest: LatestEvents,
}

impl<'a> Marker<'a> {
    pub(super) fn new(
        snapshot: &'a StoreSnapshot,
        revision: i64,
        is_wanted: &'a dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let pin = snapshot.store.upgrade().and_then(|shared| {
            let state = shared.read_state().ok()?;
            let is_readable = state.position.compact_revision <= revision;
            is_readable.then(|| Pin::new(&shared, revision, Tenure::UntilDropped))
        });
        let mut marker =
            Self { snapshot, revision, is_wanted, pin, latest: LatestEvents::default() };
        if marker.pin.is_none() {
            marker.mark_without_index()?;
        }
        Ok(marker)
    }

    /// Marks the puts among `records`. The first record has the number `first`.
    pub(super) fn mark(&mut self, first: usize, records: Records<'_>) -> io::Result<()> {
        let Some(pin) = &self.pin else { return Ok(()) };
        // The caller reports an invalid record.
        let events = records.map_while(Result::ok).map(|(event, _)| event);
        let mut events = (first..)
            .zip(events)
            .filter(|(_, event)| {
                event.version.at.main <= self.revision && !event.version.is_tombstone()
            })
            .peekable();
        let marked = pin.read(|shared| {
            while events.peek().is_some() {
                let state = shared.read_state()?;
                for (number, event) in events.by_ref().take(LOOKUPS_MAX) {
                    let entry = state.index.get(event.key);
                    if entry.is_some_and(|entry| entry.retains(event.version.at, self.revision)) {
                        self.latest.insert(number);
                    }
                }
            }
            Ok(())
        });
        // The store was replaced or has failed, but the snapshot's files remain readable.
        marked.or_else(|_| self.mark_without_index())
    }

    fn mark_without_index(&mut self) -> io::Result<()> {
        self.pin = None;
        let bytes_max = MEMORY_BYTES_MIN.max(self.snapshot.index_bytes / MEMORY_DIVISOR);
        self.latest = LatestEvents::find_in_memory(bytes_max, |each_key| {
            let mut cursor = Cursor::default();
            while cursor.advance(&self.snapshot.history, &mut |records, _| {
                for item in records {
                    let (event, _) = item.map_err(io::Error::other)?;
                    if event.version.at.main <= self.revision {
                        each_key(event.key);
                    }
                }
                Ok(())
            })? {
                if !(self.is_wanted)() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
            }
            Ok(())
        })?;
        Ok(())
    }
}
