//! Delivers writes to watchers in revision order and without gaps, however slow the watchers are.
//!
//! A server opens a [`WatchStream`] per client stream, adds watchers to it, and takes its
//! notifications when it is woken. Watchers of the same keys share one in-memory event buffer. A
//! watcher that falls behind the buffer catches up from the history on disk
//! ([`Store::read_missed`]). A watcher therefore costs nothing while other keys change, and a slow
//! one delays neither other watchers nor writes.
//!
//! One revision can have more events than fit into memory. With [`Store::limit_watch_memory`] and
//! [`Store::read_missed_in_parts`], they are never built together.

mod catch_up;
mod hub;
mod oversized;
mod pending;
mod recent;
mod spans;

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    api::response::KeyValue,
    error::StoreError,
    mvcc::{deferred::Pin, state::State},
    store::Store,
};
use hub::{Found, Hub};
pub use oversized::OversizedRevision;
use pending::EventBatch;
pub(crate) use pending::PendingEvents;
pub(crate) use recent::RecentBatches;

/// The memory overhead of an event, excluding its key and value. Rounded up.
const EVENT_BYTES: usize = 256;

/// The batches that lagging watchers share may take this fraction of the event buffer's limit.
const RECENT_DIVISOR: usize = 4;

/// The events of one batch leave this fraction of the event buffer for its placeholders.
const PLACEHOLDER_DIVISOR: usize = 4;

/// A put or deletion of one key, as delivered to watchers.
#[derive(Debug)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The new key-value pair. For a deletion, only the key and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous key-value pair, if the key existed and a watcher requested it. `None` if it has
    /// been compacted.
    pub prev_kv: Option<KeyValue>,
    encoded: OnceLock<Bytes>,
    /// Set in the placeholder of an oversized revision, which is never delivered.
    pin: Option<Arc<Pin>>,
}

impl WatchEvent {
    pub(crate) fn new(kv: KeyValue, prev_kv: Option<KeyValue>) -> Self {
        Self { kv, prev_kv, encoded: OnceLock::new(), pin: None }
    }

    /// Returns `true` if the event is a deletion.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        self.kv.version == 0
    }

    /// Returns the encoded event. `encode` runs only once, and all watchers share the result.
    pub fn encoded_by(&self, encode: impl FnOnce(&Self) -> Bytes) -> &Bytes {
        self.encoded.get_or_init(|| encode(self))
    }

    /// Returns the approximate memory usage of the event, in bytes.
    #[must_use]
    pub fn cost(&self) -> usize {
        // The event is in memory twice: decoded and encoded.
        let bytes = |kv: &KeyValue| 2 * (kv.key.len() + kv.value.len());
        EVENT_BYTES + bytes(&self.kv) + self.prev_kv.as_ref().map_or(0, bytes)
    }
}

/// The ID of a watcher, unique within a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WatcherId(u64);

/// The keys and start revision to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct WatchRequest {
    /// The key, or the start of the range.
    pub key: Bytes,
    /// The end of the range. See [`RangeRequest::range_end`](crate::RangeRequest::range_end).
    pub range_end: Bytes,
    /// The first revision to deliver. Zero or less delivers only future events.
    pub start_revision: i64,
    /// Whether events include the previous key-value pair.
    pub prev_kv: bool,
}

/// A notification returned by [`WatchStream::take`].
#[doc(alias = "WatchNotification")]
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "callers must handle every notification")]
pub enum Told {
    /// Events to deliver to the listed watchers, in revision order. A revision is never split
    /// across notifications.
    Events(Vec<WatcherId>, Vec<Arc<WatchEvent>>),
    /// The watcher is lagging and must catch up with [`Store::read_missed`], which may block.
    #[doc(alias = "unsynced", alias = "lagging")]
    Behind(WatcherId),
}

/// A batch of historical events for a lagging watcher.
#[derive(Debug)]
#[non_exhaustive]
pub struct MissedEvents {
    /// The events, in revision order. A revision is never split across batches.
    pub events: Vec<Arc<WatchEvent>>,
    /// A revision that must be read in parts, instead of `events`. Only
    /// [`Store::read_missed_in_parts`] returns one.
    pub oversized: Option<OversizedRevision>,
    /// The revision at which this batch starts.
    from: i64,
    /// The revision at which the next batch starts, or `None` if this is the last one.
    rest: Option<i64>,
    source: Source,
}

/// Why a watcher reads a batch from history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// It has no position in the event buffer.
    Lag,
    /// It has reached a placeholder in the event buffer, and continues there.
    Placeholder,
}

impl MissedEvents {
    fn empty(from: i64, source: Source) -> Self {
        Self { events: Vec::new(), oversized: None, from, rest: None, source }
    }

    /// Returns `true` if the batch includes every missed event that was applied before the read
    /// began.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.rest.is_none()
    }
}

/// Watch statistics for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchCounts {
    /// The number of open streams.
    pub streams: usize,
    /// The number of watchers across all streams.
    pub watchers: usize,
    /// The number of lagging watchers that must catch up from disk.
    #[doc(alias = "unsynced", alias = "slow")]
    pub behind: usize,
    /// The number of buffered events that an up-to-date watcher has not yet consumed.
    pub pending_events: usize,
}

/// All watchers of a store.
#[derive(Debug)]
pub(crate) struct Watchers {
    hub: Mutex<Hub>,
    /// Set once a watcher has been added. Until then, writes skip the hub's lock.
    has_watchers: AtomicBool,
    /// Apply keeps no events for a revision that would bring the cost of its batch above this.
    revision_bytes_max: AtomicUsize,
}

impl Default for Watchers {
    fn default() -> Self {
        Self {
            hub: Mutex::default(),
            has_watchers: AtomicBool::new(false),
            revision_bytes_max: AtomicUsize::new(usize::MAX),
        }
    }
}

impl Watchers {
    fn revision_bytes_max(&self) -> usize {
        self.revision_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn restored(&self, revision: i64) {
        self.hub.lock().restored(revision);
    }
}

/// Holds the hub's lock until the events of a batch are published.
pub(crate) struct Publisher<'a>(Option<MutexGuard<'a, Hub>>);

impl Publisher<'_> {
    /// Must be called under the state lock, so that a reader who sees a revision in the state also
    /// finds it published in the hub.
    pub(crate) fn of(watchers: &Watchers) -> Publisher<'_> {
        Publisher(watchers.has_watchers.load(Ordering::Acquire).then(|| watchers.hub.lock()))
    }

    pub(crate) fn publish(self, revision: i64, events: EventBatch) {
        if let Some(mut hub) = self.0 {
            hub.publish(revision, events);
        }
    }
}

/// A group of watchers that belong to one client. Dropping the stream cancels them.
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
    /// Takes the next notification, or returns `None` if all watchers are up to date.
    ///
    /// `bytes_max` limits the total across all notified watchers. It can be exceeded by at most one
    /// revision for one watcher.
    #[doc(alias = "poll", alias = "next")]
    #[must_use]
    pub fn take(&self, bytes_max: usize) -> Option<Told> {
        self.take_if(bytes_max, &mut |_| true)
    }

    /// Like [`take`](Self::take), but first passes the [cost](WatchEvent::cost) of the events, summed
    /// over the notified watchers, to `has_memory`. If that returns `false`, the events stay pending
    /// and the result is `None`. The callback must not block or call into the store.
    #[must_use]
    pub fn take_if(
        &self,
        bytes_max: usize,
        has_memory: &mut dyn FnMut(usize) -> bool,
    ) -> Option<Told> {
        Some(match self.watchers.hub.lock().take(self.id, bytes_max, has_memory)? {
            Found::Events(ids, events) => {
                Told::Events(ids.into_iter().map(WatcherId).collect(), events)
            }
            Found::Behind(id) => Told::Behind(WatcherId(id)),
        })
    }

    /// Advances a lagging watcher past a batch from [`Store::read_missed`]. Call this after
    /// delivering the batch.
    #[doc(alias = "advance", alias = "resume")]
    pub fn go_on(&self, watcher: WatcherId, after: &MissedEvents) {
        self.resume(watcher, after.source, after.rest);
    }

    /// Like [`go_on`](Self::go_on), for a batch that was not delivered. The watcher reads it again.
    pub fn retry(&self, watcher: WatcherId, batch: &MissedEvents) {
        self.resume(watcher, batch.source, Some(batch.from));
    }

    fn resume(&self, watcher: WatcherId, source: Source, rest: Option<i64>) {
        let mut hub = self.watchers.hub.lock();
        match (source, rest) {
            (Source::Placeholder, Some(rest)) => hub.end_placeholder(watcher.0, rest),
            _ => hub.end_history(watcher.0, rest),
        }
    }

    fn add(&self, state: &State, request: &WatchRequest) -> Result<(WatcherId, i64), StoreError> {
        let (revision, compacted) = (state.position.revision, state.position.compact_revision);
        let start = request.start_revision;
        if 0 < start && start < compacted {
            return Err(StoreError::Compacted);
        }
        self.watchers.has_watchers.store(true, Ordering::Release);
        let keys = (request.key.clone(), request.range_end.clone());
        let mut hub = self.watchers.hub.lock();
        let id = hub.watch(self.id, keys, request.prev_kv, (start, revision));
        Ok((WatcherId(id), revision))
    }

    /// Cancels a watcher.
    #[doc(alias = "cancel")]
    pub fn unwatch(&self, watcher: WatcherId) {
        self.watchers.hub.lock().unwatch(watcher.0);
    }

    /// Returns the latest revision published to watchers.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.watchers.hub.lock().revision()
    }

    /// Returns the revision up to which every watcher in the stream has received all events, or
    /// `None` if any watcher has pending events.
    #[doc(alias = "progress")]
    #[must_use]
    pub fn synced(&self) -> Option<i64> {
        self.watchers.hub.lock().synced(self.id)
    }
}

impl Store {
    /// Opens a watch stream.
    ///
    /// The writing thread calls `wake` whenever the stream has a notification to
    /// [take](WatchStream::take). The callback must not block or call into the store.
    #[must_use]
    pub fn open_watch_stream(&self, wake: Arc<dyn Fn() + Send + Sync>) -> WatchStream {
        let watchers = Arc::clone(self.watchers());
        let id = watchers.hub.lock().open_stream(wake);
        WatchStream { watchers, id }
    }

    /// Adds a watcher to a stream, and returns its ID and the current revision. Blocks while a
    /// batch is being applied.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if the start revision has been compacted, and
    /// [`StoreError::Fatal`] if the store has failed.
    pub fn watch(
        &self,
        stream: &WatchStream,
        request: &WatchRequest,
    ) -> Result<(WatcherId, i64), StoreError> {
        self.with_state(|state| stream.add(state, request))?
    }

    /// A non-blocking [`watch`](Self::watch). Returns `None` if the store is busy.
    #[must_use]
    pub fn try_watch(
        &self,
        stream: &WatchStream,
        request: &WatchRequest,
    ) -> Option<Result<(WatcherId, i64), StoreError>> {
        let added = self.try_with_state(|state| stream.add(state, request))?;
        Some(added.unwrap_or_else(|fatal| Err(fatal.into())))
    }

    /// Sets the memory limit for events buffered for slow watchers. The default is 64 MiB. Watchers
    /// that fall further behind catch up from disk.
    pub fn set_watch_bytes_max(&self, bytes_max: usize) {
        self.watchers().hub.lock().bytes_max = bytes_max;
    }

    /// Like [`set_watch_bytes_max`](Self::set_watch_bytes_max), but also bounds all other events in
    /// memory. The history that lagging watchers share takes a quarter of `bytes_max`. No events are
    /// built for a revision that nearly fills `bytes_max`: its watchers are told that they are
    /// [behind](Told::Behind), and compaction waits until they have read it.
    pub fn limit_watch_memory(&self, bytes_max: usize) {
        let watchers = self.watchers();
        watchers
            .revision_bytes_max
            .store(bytes_max - bytes_max / PLACEHOLDER_DIVISOR, Ordering::Relaxed);
        let mut hub = watchers.hub.lock();
        hub.bytes_max = bytes_max;
        hub.recent_bytes_max = bytes_max / RECENT_DIVISOR;
    }

    /// Returns statistics on streams, watchers and pending events.
    #[must_use]
    pub fn watch_counts(&self) -> WatchCounts {
        self.watchers().hub.lock().counts()
    }
}

#[cfg(test)]
mod tests;

impl State {
    /// Publishes all later writes to `watchers`.
    pub(crate) fn attach_watchers(&mut self, watchers: &Arc<Watchers>) {
        self.watch_events = PendingEvents::for_watchers(watchers);
    }
}
