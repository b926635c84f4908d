//! Watchers: who is told of which writes, in order and without a gap, however slow they are.
//!
//! Whoever serves clients opens a [`WatchStream`] for each of theirs, adds watchers to it, and takes
//! out what there is for them when it is woken up. What is in memory is shared by all who watch the
//! same keys; whoever is too slow for that reads on in the history on disk
//! ([`Store::read_missed`]). So a watcher costs nothing while other keys change, and none slows
//! down another or the writes.

mod hub;
mod spans;

use std::{
    fmt,
    ops::ControlFlow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    error::StoreError, history::StoredEvent, range_end::Span, request::RangeRequest,
    response::KeyValue, state::State, store::Store,
};
use hub::{Found, Hub, Missed};

/// What an event takes in memory beside key and value. Rounded up.
const EVENT_BYTES: usize = 256;

/// A write to one key.
#[derive(Debug)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The key as it is from then on; of a deletion only the key and its revision.
    pub kv: KeyValue,
    /// The key as it was before, if there was one, and a watcher of it wanted to know. It is gone
    /// once it is compacted.
    pub prev_kv: Option<KeyValue>,
    encoded: OnceLock<Bytes>,
}

impl WatchEvent {
    pub(crate) fn new(kv: KeyValue, prev_kv: Option<KeyValue>) -> Self {
        Self { kv, prev_kv, encoded: OnceLock::new() }
    }

    /// Whether it is a deletion.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        self.kv.version == 0
    }

    /// What `encode` makes of it. Made once for all who are told of it.
    pub fn encoded_by(&self, encode: impl FnOnce(&Self) -> Bytes) -> &Bytes {
        self.encoded.get_or_init(|| encode(self))
    }

    /// What it takes in memory, about.
    #[must_use]
    pub fn cost(&self) -> usize {
        // Once as it is here, and once as it is sent.
        let bytes = |kv: &KeyValue| 2 * (kv.key.len() + kv.value.len());
        EVENT_BYTES + bytes(&self.kv) + self.prev_kv.as_ref().map_or(0, bytes)
    }
}

/// Names a watcher of a stream. No two of a store are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WatcherId(u64);

/// What a client wants to be told of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers make it")]
pub struct WatchRequest {
    /// The first key.
    pub key: Bytes,
    /// As in [`RangeRequest::range_end`].
    pub range_end: Bytes,
    /// The first revision to be told of. Zero or less: what comes from now on.
    pub start_revision: i64,
    /// Whether to tell what a key was before.
    pub prev_kv: bool,
}

/// What there is for watchers of a stream.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "there is no third thing")]
pub enum Told {
    /// Events that these are to be told of, in order. All of a revision are together.
    Events(Vec<WatcherId>, Vec<Arc<WatchEvent>>),
    /// It is behind: [`Store::read_missed`] has what it lacks, and may take a while.
    Behind(WatcherId),
}

/// A part of what a watcher has missed.
#[derive(Debug)]
#[non_exhaustive]
pub struct MissedEvents {
    /// Events, in order. All of a revision are together.
    pub events: Vec<Arc<WatchEvent>>,
    /// The first revision that is left, if it is not all.
    rest: Option<i64>,
}

/// How many watch, for whoever measures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchCounts {
    /// Streams that are open.
    pub streams: usize,
    /// Watchers of all streams.
    pub watchers: usize,
    /// Those of them that have to read what they have missed from the disk.
    pub behind: usize,
    /// Events in memory that one of the others has not taken yet.
    pub pending_events: usize,
}

/// All watchers of a store.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    hub: Mutex<Hub>,
    /// There are some: without, a write does not look for them.
    are_there: AtomicBool,
}

impl Watchers {
    pub(crate) fn restored(&self, revision: i64) {
        self.hub.lock().restored(revision);
    }
}

/// What a batch of commands has written and somebody is to be told of.
#[derive(Debug, Default)]
pub(crate) struct News {
    watchers: Arc<Watchers>,
    events: Vec<WatchEvent>,
}

/// A place to tell it, from which no one can have a look before.
pub(crate) struct Publisher<'a>(Option<MutexGuard<'a, Hub>>);

impl News {
    pub(crate) fn for_watchers(watchers: &Arc<Watchers>) -> Self {
        Self { watchers: Arc::clone(watchers), events: Vec::new() }
    }

    /// Whether somebody watches this key; if so, whether what it was before is wanted.
    pub(crate) fn interest(&self, key: &[u8]) -> Option<bool> {
        let are_there = self.watchers.are_there.load(Ordering::Acquire);
        if are_there { self.watchers.hub.lock().interest(key) } else { None }
    }

    pub(crate) fn push(&mut self, event: WatchEvent) {
        self.events.push(event);
    }

    pub(crate) fn take(&mut self) -> Vec<WatchEvent> {
        std::mem::take(&mut self.events)
    }
}

impl Publisher<'_> {
    /// To be made while the state is locked, so that whoever reads a revision there finds it told
    /// here.
    pub(crate) fn of(watchers: &Watchers) -> Publisher<'_> {
        Publisher(watchers.are_there.load(Ordering::Acquire).then(|| watchers.hub.lock()))
    }

    pub(crate) fn publish(self, revision: i64, events: Vec<WatchEvent>) {
        if let Some(mut hub) = self.0 {
            hub.publish(revision, events);
        }
    }
}

/// The watchers of one client. They end when it is dropped.
pub struct WatchStream {
    watchers: Arc<Watchers>,
    id: u64,
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.watchers.hub.lock().close_stream(self.id);
    }
}

impl WatchStream {
    /// What there is for some of the watchers: `None` if all have everything. Takes `bytes_max` for all
    /// of them together, and no more than one revision for one of them beyond that.
    #[must_use]
    pub fn take(&self, bytes_max: usize) -> Option<Told> {
        Some(match self.watchers.hub.lock().take(self.id, bytes_max)? {
            Found::Events(ids, events) => {
                Told::Events(ids.into_iter().map(WatcherId).collect(), events)
            }
            Found::Behind(id) => Told::Behind(WatcherId(id)),
        })
    }

    /// The client has been told of these: its watcher goes on after them.
    pub fn go_on(&self, watcher: WatcherId, after: &MissedEvents) {
        self.watchers.hub.lock().end_history(watcher.0, after.rest);
    }

    fn add(&self, state: &State, request: &WatchRequest) -> Result<(WatcherId, i64), StoreError> {
        let (revision, compacted) = (state.position.revision, state.position.compact_revision);
        let start = request.start_revision;
        if 0 < start && start < compacted {
            return Err(StoreError::Compacted);
        }
        self.watchers.are_there.store(true, Ordering::Release);
        let keys = (request.key.clone(), request.range_end.clone());
        let mut hub = self.watchers.hub.lock();
        let id = hub.watch(self.id, keys, request.prev_kv, (start, revision));
        Ok((WatcherId(id), revision))
    }

    /// Ends a watcher.
    pub fn unwatch(&self, watcher: WatcherId) {
        self.watchers.hub.lock().unwatch(watcher.0);
    }

    /// The revision that watchers are told of now.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.watchers.hub.lock().revision()
    }

    /// The revision up to which all watchers of this stream were told of everything. `None` while
    /// there is something for one of them.
    #[must_use]
    pub fn synced(&self) -> Option<i64> {
        self.watchers.hub.lock().synced(self.id)
    }
}

impl Store {
    /// Opens a stream of watchers. `wake` is called whenever there is something to
    /// [take](WatchStream::take), by whoever writes: it must return at once, and not call the store.
    #[must_use]
    pub fn open_watch_stream(&self, wake: Arc<dyn Fn() + Send + Sync>) -> WatchStream {
        let watchers = Arc::clone(self.watchers());
        let id = watchers.hub.lock().open_stream(wake);
        WatchStream { watchers, id }
    }

    /// Adds a watcher to a stream. Returns it, and the revision at which the store is. Waits until
    /// nothing is being applied.
    ///
    /// # Errors
    ///
    /// [`StoreError::Compacted`] if it wants events that may be gone, or that the store has failed.
    pub fn watch(
        &self,
        stream: &WatchStream,
        request: &WatchRequest,
    ) -> Result<(WatcherId, i64), StoreError> {
        self.hold_still(|state| stream.add(state, request))?
    }

    /// As [`watch`](Self::watch), if that takes no time. For threads that must not wait.
    #[must_use]
    pub fn try_watch(
        &self,
        stream: &WatchStream,
        request: &WatchRequest,
    ) -> Option<Result<(WatcherId, i64), StoreError>> {
        let added = self.try_hold_still(|state| stream.add(state, request))?;
        Some(added.unwrap_or_else(|fatal| Err(fatal.into())))
    }

    /// Events that wait for slow watchers take so many bytes of memory, 64 MiB by default. Whoever is
    /// slower reads on from the disk.
    pub fn set_watch_bytes_max(&self, bytes_max: usize) {
        self.watchers().hub.lock().bytes_max = bytes_max;
    }

    /// How many watchers there are.
    #[must_use]
    pub fn watcher_count(&self) -> usize {
        self.watchers().hub.lock().watcher_count()
    }

    /// How many watchers there are, and how far they are.
    #[must_use]
    pub fn watch_counts(&self) -> WatchCounts {
        self.watchers().hub.lock().counts()
    }

    /// Reads what a watcher has missed, for about `bytes_max` at a time. Reads files: not for a
    /// thread that must not wait. [`WatchStream::go_on`] has to be called with it.
    ///
    /// # Errors
    ///
    /// [`StoreError::Compacted`] if some of it is gone, or that the store has failed.
    pub fn read_missed(
        &self,
        watcher: WatcherId,
        bytes_max: usize,
    ) -> Result<MissedEvents, StoreError> {
        let (missed, revision) = self.hold_still(|state| {
            let revision = state.position.revision;
            (self.watchers().hub.lock().begin_history(watcher.0, revision), revision)
        })?;
        let mut found = MissedEvents { events: Vec::new(), rest: None };
        let Some(Missed { keys: (key, range_end), from, wants_prev }) = missed else {
            return Ok(found);
        };
        let span = Span::new(&key, &range_end);
        let (mut bytes, mut last) = (0, 0);
        self.scan_events(from, &mut |event| {
            if revision < event.mod_revision {
                return ControlFlow::Break(());
            }
            if bytes_max <= bytes && last != event.mod_revision {
                found.rest = Some(event.mod_revision);
                return ControlFlow::Break(());
            }
            if span.contains(event.key) {
                let event = WatchEvent::new(copy(event), None);
                bytes += event.cost();
                last = event.kv.mod_revision;
                found.events.push(Arc::new(event));
            }
            ControlFlow::Continue(())
        })?;
        if wants_prev {
            self.add_previous(&mut found, bytes_max)?;
        }
        Ok(found)
    }

    /// Adds the previous values to events. These can be far larger than the events, so the revisions
    /// beyond `bytes_max` are left for the next read.
    fn add_previous(&self, found: &mut MissedEvents, bytes_max: usize) -> Result<(), StoreError> {
        let (mut bytes, mut last) = (0, 0);
        for event in std::mem::take(&mut found.events) {
            let revision = event.kv.mod_revision;
            if bytes_max <= bytes && last != revision {
                found.rest = Some(revision);
                break;
            }
            let event = WatchEvent::new(event.kv.clone(), self.before(&event.kv)?);
            bytes += event.cost();
            last = revision;
            found.events.push(Arc::new(event));
        }
        Ok(())
    }

    /// What a key was before a write, unless that is compacted.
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

fn copy(event: StoredEvent<'_>) -> KeyValue {
    let StoredEvent { key, value, mod_revision, create_revision, version, lease } = event;
    let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    KeyValue { key, value, create_revision, mod_revision, version, lease }
}

#[cfg(test)]
mod tests;

impl State {
    /// Lets watchers hear of what is applied from here on.
    pub(crate) fn tell(&mut self, watchers: &Arc<Watchers>) {
        self.news = News::for_watchers(watchers);
    }
}
