//! Reads the events of one revision in parts, because they do not fit into memory together.
//!
//! The keys of the next few thousand events come from the index if few keys are watched, and
//! otherwise from a scan that resumes where it has stopped. The events are then read one by one.

use std::{iter, ops::ControlFlow, sync::Arc};

use bytes::Bytes;

use super::{WatchEvent, catch_up::read_version};
use crate::{
    api::range_end::{Bounds, Span},
    error::{Fatal, StoreError},
    index::key::Key,
    mvcc::{deferred::Pin, read::key_value},
    storage::{
        history::{History, PieceAt},
        record::{Revision, Version},
    },
    store::{ReadBounds, Shared},
};

/// Up to this many watched keys are looked up under one lock, instead of scanning the revision.
const LOOKUP_KEYS_MAX: usize = 1024;

/// The memory for the keys of the next events.
const AHEAD_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 256 << 10 };

/// A position among the events of one revision for one watcher. Compaction retains these events and
/// their previous values until all clones are dropped.
///
/// A clone reads the same parts again, so a caller can measure a message before it sends it.
#[derive(Clone, Debug)]
pub struct OversizedRevision {
    /// At the preceding revision, unless that was already compacted.
    pin: Arc<Pin>,
    keys: (Bytes, Bytes),
    wants_prev: bool,
    revision: i64,
    ahead: Arc<Ahead>,
    /// The number of events in `ahead` that have been read.
    taken: usize,
}

/// The next events that match.
#[derive(Debug, Default)]
struct Ahead {
    events: Vec<Found>,
    bytes: usize,
    /// The sub revision at which the search continues, or `None` if no later event matches.
    next_sub: Option<u32>,
    /// Where the scan has stopped.
    piece: Option<PieceAt>,
}

#[derive(Debug)]
struct Found {
    key: Key,
    at: Revision,
    is_deletion: bool,
}

impl Ahead {
    /// Adds an event, or records that the search continues with it.
    fn push(&mut self, key: &[u8], at: Revision, is_deletion: bool) -> ControlFlow<()> {
        if AHEAD_BYTES_MAX <= self.bytes {
            self.next_sub = Some(at.sub);
            return ControlFlow::Break(());
        }
        self.bytes += size_of::<Found>() + key.len();
        self.events.push(Found { key: key.into(), at, is_deletion });
        ControlFlow::Continue(())
    }
}

impl OversizedRevision {
    pub(super) fn new(
        pin: Arc<Pin>,
        revision: i64,
        keys: (Bytes, Bytes),
        wants_prev: bool,
    ) -> Self {
        let ahead = Arc::new(Ahead { next_sub: Some(0), ..Ahead::default() });
        Self { pin, keys, wants_prev, revision, ahead, taken: 0 }
    }

    /// Returns the revision of the events.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns `true` if all events have been read.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.taken == self.ahead.events.len() && self.ahead.next_sub.is_none()
    }

    /// Reads the next events, until their [cost](WatchEvent::cost) reaches `bounds.bytes_max`. The
    /// last part may be empty. Blocks on disk I/O. After an error, the position is unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if the pin was [released](crate::Store::release_pins) or a
    /// restore has replaced the data, [`StoreError::Unwanted`] if the read is canceled, and
    /// [`StoreError::Fatal`] if the store has failed.
    pub fn next_part(
        &mut self,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<Arc<WatchEvent>>, StoreError> {
        let mut next = self.clone();
        let events = self.pin.read(|shared| shared.fail_if_fatal(next.read(shared, bounds)))?;
        *self = next;
        Ok(events)
    }

    fn read(
        &mut self,
        shared: &Shared,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<Arc<WatchEvent>>, StoreError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut buf = Vec::new();
        while !self.is_finished() && (events.is_empty() || bytes < bounds.bytes_max) {
            if !(bounds.is_wanted)() {
                return Err(StoreError::Unwanted);
            }
            let Some(found) = self.ahead.events.get(self.taken) else {
                self.ahead = Arc::new(self.search(shared)?);
                self.taken = 0;
                continue;
            };
            if let Some(event) = self.read_event(shared, found, &mut buf)? {
                bytes += event.cost();
                events.push(Arc::new(event));
            }
            self.taken += 1;
        }
        Ok(events)
    }

    /// Finds the events that follow those in `ahead`.
    fn search(&self, shared: &Shared) -> Result<Ahead, Fatal> {
        let from = Revision { main: self.revision, sub: self.ahead.next_sub.unwrap_or_default() };
        let span = Span::new(&self.keys.0, &self.keys.1);
        let Some(keys) = span.bounds() else { return Ok(Ahead::default()) };
        if let Some(ahead) = look_up(shared, keys, from)? {
            return Ok(ahead);
        }
        let history = History::of(&mut *shared.write_state()?);
        let mut ahead = Ahead::default();
        history.pieces_from(from.main, self.ahead.piece.as_ref(), &mut |piece_at, piece| {
            ahead.piece = Some(piece_at.clone());
            for item in piece.records() {
                let (event, _) = item.map_err(|it| Fatal::invalid_frame(piece.header.seq, it))?;
                let at = event.version.at;
                let is_match = from <= at && span.contains(event.key);
                if from.main < at.main
                    || is_match
                        && ahead.push(event.key, at, event.version.is_tombstone()).is_break()
                {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(ahead)
    }

    /// Returns `None` for an event that a compaction at this very revision has made obsolete.
    fn read_event(
        &self,
        shared: &Shared,
        found: &Found,
        buf: &mut Vec<u8>,
    ) -> Result<Option<WatchEvent>, StoreError> {
        let Found { ref key, at, is_deletion } = *found;
        let pinned = self.pin.revision();
        let state = shared.read_state()?;
        let Some(entry) = state.index.get(key).filter(|entry| entry.retains(at, pinned)) else {
            return Ok(None);
        };
        let has_prev = self.wants_prev && pinned < at.main;
        // A transaction can change a key twice. A put that follows its deletion creates the key.
        let is_creation = entry.before(at).is_none();
        let prev_at = entry.at(at.main - 1).filter(|_| has_prev && !is_creation).map(|hit| hit.at);
        drop(state);
        // Only the end of the pin removes a version.
        let mut read = |at| read_version(shared, key, at, buf)?.ok_or(StoreError::Compacted);
        let kv = if is_deletion {
            key_value(key, &Version::tombstone(at), Bytes::new())
        } else {
            read(at)?
        };
        Ok(Some(WatchEvent::new(kv, prev_at.map(read).transpose()?)))
    }
}

/// Finds the events of `from.main` through the index, unless there are too many keys.
fn look_up(shared: &Shared, keys: Bounds<'_>, from: Revision) -> Result<Option<Ahead>, Fatal> {
    let state = shared.read_state()?;
    if LOOKUP_KEYS_MAX < state.index.count(keys) {
        return Ok(None);
    }
    let mut found = Vec::new();
    for (key, entry) in state.index.between(keys) {
        let (newest, _) = entry.newest();
        let older = entry.older().since(from.main).iter().map(|it| (it.at(), it.is_tombstone()));
        let versions = older.chain(iter::once((newest.at, newest.is_tombstone())));
        let versions = versions.take_while(|(at, _)| at.main <= from.main);
        found.extend(versions.filter(|(at, _)| from <= *at).map(|version| (version, key)));
    }
    found.sort_unstable_by_key(|(version, _)| *version);
    let mut ahead = Ahead::default();
    let mut scratch = Vec::new();
    for ((at, is_deletion), key) in found {
        if ahead.push(key.load(&mut scratch), at, is_deletion).is_break() {
            break;
        }
    }
    Ok(Some(ahead))
}
