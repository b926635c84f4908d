//! Tracks the watchers and their positions. The hub has no clock and no thread: the apply path
//! publishes events, and each stream takes its own.
//!
//! Watchers of the same keys form a group, which has one event log. Each watcher has a position in
//! that log:
//!
//! ```text
//!   log of a group   │ 7 │ 8 │ 9 │        event 7 is removed once the slowest cursor
//!                      ▲       ▲   ▲      has taken it, or when the buffer is full
//!                    slow     …    idle
//! ```
//!
//! A position is a *cursor*. The idle watchers of one stream and group share a cursor, so the cost
//! of an event grows with the number of streams, not of watchers. A shared cursor is split when its
//! watchers together would exceed the size limit of a batch.
//!
//! A cursor whose position was evicted is *behind*. Its watcher reads the missed events from the
//! store's history, from its first undelivered revision through the current one, and then continues
//! in the log.
//!
//! An oversized revision has only a *placeholder* in the log. A cursor that reaches it reads that one
//! revision from history, and keeps its position.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt, mem,
    sync::Arc,
};

use bytes::Bytes;

use super::{RECENT_DIVISOR, WatchCounts, WatchEvent, pending::EventBatch, spans::Spans};
use crate::mvcc::deferred::Pin;

/// The default limit for buffered events. Above it, the oldest are evicted.
const BYTES_MAX: usize = 64 << 20;

/// Wakes the task that serves a stream.
pub(super) type Wake = Arc<dyn Fn() + Send + Sync>;

/// All watchers of a store.
pub(super) struct Hub {
    /// Idle cursors have received all events up to this revision.
    revision: i64,
    spans: Spans,
    group_ids: BTreeMap<(Bytes, Bytes), u64>,
    groups: BTreeMap<u64, Group>,
    watchers: BTreeMap<u64, Watcher>,
    cursors: BTreeMap<u64, Cursor>,
    streams: BTreeMap<u64, Stream>,
    /// The streams to wake once the whole batch is in the logs.
    woken: Vec<Wake>,
    next_id: u64,
    /// The group and sequence number of each buffered event, oldest first. It may still list events
    /// that were removed.
    order: VecDeque<(u64, u64)>,
    event_count: usize,
    bytes: usize,
    pub(super) bytes_max: usize,
    /// The limit for the [batches](super::recent) that lagging watchers share.
    pub(super) recent_bytes_max: usize,
}

/// The watchers of one key or range.
#[derive(Debug)]
struct Group {
    keys: (Bytes, Bytes),
    log: VecDeque<Logged>,
    /// The sequence number of the first event in the log.
    first: u64,
    watchers: usize,
    /// The number of cursors that have a position in the log.
    followers: usize,
    /// The number of watchers that need previous values.
    want_prev: usize,
    /// The cursors at the end of the log. It may still list cursors that were removed.
    idle: Vec<u64>,
}

#[derive(Debug)]
struct Logged {
    event: Arc<WatchEvent>,
    /// The number of cursors that have not taken this event.
    left: usize,
}

#[derive(Debug)]
struct Watcher {
    cursor: u64,
    wants_prev: bool,
}

/// The position of one or more watchers of the same stream and group. Watchers share a cursor only
/// if they will receive the same events.
#[derive(Clone, Debug)]
struct Cursor {
    stream: u64,
    group: u64,
    /// Sorted by ID.
    watchers: Vec<u64>,
    /// The first revision to deliver. Earlier events were delivered or not requested.
    from: i64,
    /// The sequence number of the next event, or `None` if the cursor has no position in the log.
    next: Option<u64>,
    state: CursorState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CursorState {
    /// The cursor has no pending events.
    Idle,
    /// The cursor is in its stream's queue.
    Queued,
    /// The stream is reading history for the cursor.
    Reading,
}

struct Stream {
    wake: Wake,
    watchers: BTreeSet<u64>,
    /// For each group, the cursor into which others merge when they become idle.
    shared: BTreeMap<u64, u64>,
    queue: VecDeque<u64>,
    /// The number of cursors for which history is being read.
    reading: usize,
}

/// The watchers of a key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Interest {
    pub(super) groups: usize,
    needs_prev: bool,
}

impl Interest {
    /// Returns `None` if there are none, and otherwise whether one needs the previous value.
    pub(super) fn wants_prev(self) -> Option<bool> {
        (0 < self.groups).then_some(self.needs_prev)
    }
}

/// A notification for a stream.
#[derive(Debug)]
pub(super) enum Found {
    /// Events for the listed watchers, in revision order. A revision is never split.
    Events(Vec<u64>, Vec<Arc<WatchEvent>>),
    /// This watcher must catch up from history.
    Behind(u64),
}

/// The history that a watcher has missed.
#[derive(Debug)]
pub(super) struct Missed {
    pub(super) keys: (Bytes, Bytes),
    pub(super) from: i64,
    pub(super) wants_prev: bool,
    /// Whether the same keys have other watchers.
    pub(super) is_shared: bool,
    /// The pin of the placeholder at `from`, if the watcher has missed only that revision.
    pub(super) pin: Option<Arc<Pin>>,
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub")
            .field("revision", &self.revision)
            .field("watchers", &self.watchers.len())
            .finish_non_exhaustive()
    }
}

impl Default for Hub {
    fn default() -> Self {
        Self {
            revision: 0,
            spans: Spans::default(),
            group_ids: BTreeMap::new(),
            groups: BTreeMap::new(),
            watchers: BTreeMap::new(),
            cursors: BTreeMap::new(),
            streams: BTreeMap::new(),
            woken: Vec::new(),
            next_id: 0,
            order: VecDeque::new(),
            event_count: 0,
            bytes: 0,
            bytes_max: BYTES_MAX,
            recent_bytes_max: BYTES_MAX / RECENT_DIVISOR,
        }
    }
}

impl Hub {
    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    #[cfg(test)]
    pub(super) fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    pub(super) fn counts(&self) -> WatchCounts {
        WatchCounts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            behind: self.cursors.values().filter(|cursor| cursor.next.is_none()).count(),
            pending_events: self.event_count,
        }
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    // ------------------------------------------------------------------------- publishing

    pub(super) fn interest(&self, key: &[u8]) -> Interest {
        let mut interest = Interest::default();
        self.spans.each(key, &mut |group| {
            interest.groups += 1;
            interest.needs_prev |= self.groups.get(&group).is_some_and(|group| 0 < group.want_prev);
        });
        interest
    }

    /// Adds the groups that watch `key`.
    pub(super) fn add_groups(&self, key: &[u8], groups: &mut BTreeSet<u64>) {
        self.spans.each(key, &mut |group| {
            groups.insert(group);
        });
    }

    /// Publishes the events that advanced the store to `revision`.
    pub(super) fn publish(&mut self, revision: i64, batch: EventBatch) {
        let mut groups = Vec::new();
        let mut placeholders = batch.placeholders.into_iter();
        for event in batch.events {
            match event.pin.as_ref().and_then(|_| placeholders.next()) {
                Some(placeholder) => groups.extend(placeholder.groups),
                None => self.spans.each(&event.kv.key, &mut |group| groups.push(group)),
            }
            let event = Arc::new(event);
            groups.drain(..).for_each(|group| self.append(group, &event));
        }
        self.revision = self.revision.max(revision);
        self.wake();
        while self.bytes_max < self.bytes
            && let Some((group, number)) = self.order.pop_front()
        {
            self.remove_before(group, number + 1);
        }
        if 2 * self.event_count + 1_024 < self.order.len() {
            let groups = &self.groups;
            self.order.retain(|(id, number)| groups.get(id).is_some_and(|it| it.first <= *number));
        }
    }

    fn append(&mut self, id: u64, event: &Arc<WatchEvent>) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if group.followers == 0 {
            return; // all of its watchers are behind and read from history
        }
        self.order.push_back((id, group.first + group.log.len() as u64));
        group.log.push_back(Logged { event: Arc::clone(event), left: group.followers });
        self.event_count += 1;
        self.bytes += event.cost();
        for id in mem::take(&mut group.idle) {
            let cursor = self.cursors.get_mut(&id);
            if let Some(cursor) = cursor.filter(|cursor| cursor.state == CursorState::Idle) {
                cursor.from = cursor.from.max(event.kv.mod_revision);
                self.enqueue(id);
            }
        }
    }

    /// Discards the logs after a snapshot was installed. Every watcher catches up from the new
    /// history.
    pub(super) fn restored(&mut self, revision: i64) {
        for group in self.groups.values_mut() {
            // Skipping one sequence number invalidates every position, including the end of the
            // log.
            group.first += group.log.len() as u64 + 1;
            group.log.clear();
            group.idle.clear();
        }
        self.order.clear();
        (self.event_count, self.bytes) = (0, 0);
        let published = self.revision;
        let idle = |(id, cursor): (&u64, &mut Cursor)| {
            let is_idle = cursor.state == CursorState::Idle;
            if is_idle {
                cursor.from = cursor.from.max(published + 1);
            }
            is_idle.then_some(*id)
        };
        let idle: Vec<u64> = self.cursors.iter_mut().filter_map(idle).collect();
        idle.into_iter().for_each(|cursor| self.enqueue(cursor));
        self.revision = revision;
        self.wake();
    }

    /// Removes the events before sequence number `upto` from a log.
    fn remove_before(&mut self, group: u64, upto: u64) {
        let Some(group) = self.groups.get_mut(&group) else { return };
        while group.first < upto
            && let Some(logged) = group.log.pop_front()
        {
            group.first += 1;
            self.event_count -= 1;
            self.bytes -= logged.event.cost();
        }
    }

    // --------------------------------------------------------------------------- streams

    pub(super) fn open_stream(&mut self, wake: Wake) -> u64 {
        let id = self.take_id();
        let (watchers, shared, queue) = (BTreeSet::new(), BTreeMap::new(), VecDeque::new());
        self.streams.insert(id, Stream { wake, watchers, shared, queue, reading: 0 });
        id
    }

    pub(super) fn close_stream(&mut self, stream: u64) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        // Reverse order avoids shifting the watcher lists of shared cursors.
        closed.watchers.into_iter().rev().for_each(|watcher| self.unwatch(watcher));
    }

    /// Adds a cursor to its stream's queue. The caller must then call [`wake`](Self::wake).
    fn enqueue(&mut self, id: u64) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        cursor.state = CursorState::Queued;
        if let Some(stream) = self.streams.get_mut(&cursor.stream) {
            if stream.queue.is_empty() {
                self.woken.push(Arc::clone(&stream.wake));
            }
            stream.queue.push_back(id);
        }
    }

    fn wake(&mut self) {
        self.woken.drain(..).for_each(|wake| wake());
    }

    /// Returns the next notification of a stream, serving its cursors in turn. Returns `None` if
    /// every cursor is idle or reading history. `bytes_max` limits the total over all notified
    /// watchers, and is exceeded only to complete one revision for one watcher.
    /// Also returns `None` if `has_memory` rejects the cost of the next events.
    pub(super) fn take(
        &mut self,
        stream: u64,
        bytes_max: usize,
        has_memory: &mut dyn FnMut(usize) -> bool,
    ) -> Option<Found> {
        loop {
            let id = self.streams.get_mut(&stream)?.queue.pop_front()?;
            let Some(cursor) = self.cursors.get(&id) else { continue };
            let Some(group) = self.groups.get_mut(&cursor.group) else { continue };
            let is_behind = cursor.next.is_none_or(|next| next < group.first);
            let needs_history = is_behind || group.placeholder_at(cursor).is_some();
            let count = cursor.watchers.len();
            let share = bytes_max / count.max(1);
            if 1 < count && (needs_history || share < group.next_bytes(cursor.next)) {
                self.part(id);
            } else if needs_history {
                let watcher = cursor.watchers.first().copied();
                if is_behind {
                    self.leave_log(id);
                }
                self.set_reading(id, true);
                return watcher.map(Found::Behind);
            } else {
                let (len, cost) = group.next_batch(cursor, share);
                if 0 < cost && !has_memory(cost.saturating_mul(count)) {
                    self.streams.get_mut(&stream)?.queue.push_front(id);
                    return None;
                }
                let watchers = cursor.watchers.clone();
                let events = self.take_events(id, len);
                if !events.is_empty() {
                    return Some(Found::Events(watchers, events));
                }
            }
        }
    }

    /// Splits a shared cursor into one per watcher, and puts them at the front of the stream's
    /// queue.
    fn part(&mut self, id: u64) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        let others = cursor.watchers.split_off(1);
        let like = Cursor { watchers: Vec::new(), ..*cursor };
        if let Some(next) = like.next
            && let Some(group) = self.groups.get_mut(&like.group)
        {
            group.followers += others.len();
            group.log_from(next).for_each(|logged| logged.left += others.len());
        }
        let mut queued = vec![id];
        for watcher in others {
            let own = self.take_id();
            self.cursors.insert(own, Cursor { watchers: vec![watcher], ..like });
            if let Some(watcher) = self.watchers.get_mut(&watcher) {
                watcher.cursor = own;
            }
            queued.push(own);
        }
        if let Some(stream) = self.streams.get_mut(&like.stream) {
            queued.into_iter().rev().for_each(|cursor| stream.queue.push_front(cursor));
        }
    }

    /// Advances a cursor by `len` events, and returns those that it wants.
    fn take_events(&mut self, id: u64, len: usize) -> Vec<Arc<WatchEvent>> {
        let mut events = Vec::new();
        let mut last = 0;
        let Some(cursor) = self.cursors.get_mut(&id) else { return events };
        let group_id = cursor.group;
        let Some(group) = self.groups.get_mut(&group_id) else { return events };
        let mut next = cursor.next.unwrap_or(group.first);
        for logged in group.log_from(next).take(len) {
            let revision = logged.event.kv.mod_revision;
            logged.left -= 1;
            next += 1;
            last = revision;
            if cursor.from <= revision {
                events.push(Arc::clone(&logged.event));
            }
        }
        cursor.next = Some(next);
        cursor.from = cursor.from.max(last + 1);
        let has_more = next < group.first + group.log.len() as u64;
        self.remove_taken(group_id);
        if has_more {
            self.enqueue(id); // other cursors go first
            self.wake();
        } else {
            self.rest(id);
        }
        events
    }

    /// Marks a cursor at the end of its log as idle, and merges it into the stream's idle cursor
    /// for that group, if there is one.
    fn rest(&mut self, id: u64) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        cursor.state = CursorState::Idle;
        let (group_id, from) = (cursor.group, cursor.from);
        let is_up_to_date = |from: i64| from <= self.revision + 1;
        let Some(stream) = self.streams.get_mut(&cursor.stream) else { return };
        if is_up_to_date(from) {
            let shared = stream.shared.insert(group_id, id).filter(|shared| *shared != id);
            let exists = |cursor: &&mut Cursor| {
                cursor.state == CursorState::Idle && is_up_to_date(cursor.from)
            };
            if let Some(shared) = shared
                && self.cursors.get_mut(&shared).filter(exists).is_some()
            {
                stream.shared.insert(group_id, shared);
                return self.join(id, shared);
            }
        }
        let Some(group) = self.groups.get_mut(&group_id) else { return };
        group.idle.push(id);
        if 2 * group.followers + 16 < group.idle.len() {
            let cursors = &self.cursors;
            group.idle.retain(|id| cursors.contains_key(id));
        }
    }

    /// Merges two cursors that have the same position.
    fn join(&mut self, id: u64, shared: u64) {
        self.leave_log(id);
        let Some(joining) = self.cursors.remove(&id) else { return };
        let Some(cursor) = self.cursors.get_mut(&shared) else { return };
        for watcher in joining.watchers {
            let location = cursor.watchers.partition_point(|other| *other < watcher);
            cursor.watchers.insert(location, watcher);
            if let Some(watcher) = self.watchers.get_mut(&watcher) {
                watcher.cursor = shared;
            }
        }
        cursor.from = cursor.from.max(joining.from);
    }

    /// Removes the events that all cursors have taken from the front of a log.
    fn remove_taken(&mut self, id: u64) {
        let Some(group) = self.groups.get(&id) else { return };
        let taken = group.log.iter().take_while(|logged| logged.left == 0).count() as u64;
        let upto = group.first + taken;
        self.remove_before(id, upto);
    }

    /// Returns the revision up to which all watchers of a stream have received their events, or
    /// `None` if some are pending.
    pub(super) fn synced(&self, stream: u64) -> Option<i64> {
        let stream = self.streams.get(&stream)?;
        (stream.queue.is_empty() && stream.reading == 0).then_some(self.revision)
    }

    // -------------------------------------------------------------------------- watchers

    /// Adds a watcher that starts at revision `start`, or at the next revision for 0. The caller
    /// must hold the state lock, with the store at `revision`.
    pub(super) fn watch(
        &mut self,
        stream: u64,
        keys: (Bytes, Bytes),
        wants_prev: bool,
        (start, revision): (i64, i64),
    ) -> u64 {
        self.revision = self.revision.max(revision);
        let id = self.take_id();
        let group = match self.group_ids.get(&keys) {
            Some(&group) => group,
            None => self.make_group(keys),
        };
        let from = if start <= 0 { revision + 1 } else { start };
        let (cursor, watchers) = (self.take_id(), vec![id]);
        let state = CursorState::Idle;
        self.cursors.insert(cursor, Cursor { stream, group, watchers, from, next: None, state });
        self.watchers.insert(id, Watcher { cursor, wants_prev });
        if let Some(group) = self.groups.get_mut(&group) {
            group.watchers += 1;
            group.want_prev += usize::from(wants_prev);
        }
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.watchers.insert(id);
        }
        if revision < from {
            self.join_log(cursor);
        }
        self.enqueue(cursor);
        self.wake();
        id
    }

    fn make_group(&mut self, keys: (Bytes, Bytes)) -> u64 {
        let id = self.take_id();
        self.spans.insert(&keys.0, &keys.1, id);
        self.group_ids.insert(keys.clone(), id);
        let (log, idle) = (VecDeque::new(), Vec::new());
        let group = Group { keys, log, first: 0, watchers: 0, followers: 0, want_prev: 0, idle };
        self.groups.insert(id, group);
        id
    }

    pub(super) fn unwatch(&mut self, id: u64) {
        let Some(watcher) = self.watchers.remove(&id) else { return };
        let Some(cursor) = self.cursors.get_mut(&watcher.cursor) else { return };
        let (stream_id, group_id) = (cursor.stream, cursor.group);
        if let Ok(location) = cursor.watchers.binary_search(&id) {
            cursor.watchers.remove(location);
        }
        let is_last = cursor.watchers.is_empty();
        if is_last {
            self.leave_log(watcher.cursor);
            self.set_reading(watcher.cursor, false);
            self.cursors.remove(&watcher.cursor);
        }
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.watchers.remove(&id);
            if is_last && stream.shared.get(&group_id) == Some(&watcher.cursor) {
                stream.shared.remove(&group_id);
            }
        }
        let Some(group) = self.groups.get_mut(&group_id) else { return };
        group.watchers -= 1;
        group.want_prev -= usize::from(watcher.wants_prev);
        if group.watchers == 0
            && let Some(group) = self.groups.remove(&group_id)
        {
            self.spans.remove(&group.keys.0, &group.keys.1, group_id);
            self.group_ids.remove(&group.keys);
        }
    }

    /// Positions a cursor at the end of its group's log.
    fn join_log(&mut self, id: u64) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        if let Some(group) = self.groups.get_mut(&cursor.group) {
            cursor.next = Some(group.first + group.log.len() as u64);
            group.followers += 1;
        }
    }

    /// Removes a cursor's position in the log.
    fn leave_log(&mut self, id: u64) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        let Some(next) = cursor.next.take() else { return };
        let Some(group) = self.groups.get_mut(&cursor.group) else { return };
        group.followers -= 1;
        group.log_from(next).for_each(|logged| logged.left -= 1);
        let group = cursor.group;
        self.remove_taken(group);
    }

    fn set_reading(&mut self, id: u64, is_reading: bool) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        let was_reading = cursor.state == CursorState::Reading;
        let Some(stream) = self.streams.get_mut(&cursor.stream) else { return };
        stream.reading += usize::from(is_reading);
        stream.reading -= usize::from(was_reading);
        cursor.state = if is_reading { CursorState::Reading } else { CursorState::Idle };
    }

    // --------------------------------------------------------------------------- history

    /// Returns a watcher's cursor, if history is being read for it.
    fn reading(&self, watcher: u64) -> Option<u64> {
        let cursor = self.watchers.get(&watcher)?.cursor;
        (self.cursors.get(&cursor)?.state == CursorState::Reading).then_some(cursor)
    }

    /// Returns the history that a watcher must read, up to the current `revision`. Later events
    /// reach it through the log. Returns `None` if the watcher was removed or is not behind.
    pub(super) fn begin_history(&mut self, id: u64, revision: i64) -> Option<Missed> {
        let cursor = self.reading(id)?;
        let position = self.cursors.get(&cursor)?;
        let group = self.groups.get(&position.group)?;
        let missed = Missed {
            keys: group.keys.clone(),
            from: position.from,
            wants_prev: self.watchers.get(&id)?.wants_prev,
            is_shared: 1 < group.watchers,
            pin: None,
        };
        // Without its pin, the watcher is an ordinary lagging one.
        if let Some(placeholder) = group.placeholder_at(position)
            && placeholder.pin.as_ref().is_some_and(|pin| pin.is_held())
        {
            let from = placeholder.kv.mod_revision;
            return Some(Missed { from, pin: placeholder.pin.clone(), ..missed });
        }
        self.leave_log(cursor);
        self.join_log(cursor);
        let cursor = self.cursors.get_mut(&cursor)?;
        let from = cursor.from;
        cursor.from = from.max(revision + 1); // the watcher may start at a future revision
        Some(missed)
    }

    /// Lets a watcher that has reached a placeholder continue in the log, from revision `rest`.
    pub(super) fn end_placeholder(&mut self, id: u64, rest: i64) {
        let Some(cursor) = self.reading(id).and_then(|it| self.cursors.get_mut(&it)) else {
            return;
        };
        cursor.from = rest;
        self.end_history(id, None);
    }

    /// Records that a watcher has received its history, except for the revisions from `rest`
    /// onward.
    pub(super) fn end_history(&mut self, id: u64, rest: Option<i64>) {
        let Some(cursor) = self.reading(id) else { return };
        self.set_reading(cursor, false);
        if let Some(rest) = rest {
            self.leave_log(cursor);
            if let Some(cursor) = self.cursors.get_mut(&cursor) {
                cursor.from = rest;
            }
        }
        self.enqueue(cursor);
        self.wake();
    }
}

impl Group {
    /// Iterates over the events from sequence number `next` onward.
    fn log_from(&mut self, next: u64) -> impl Iterator<Item = &mut Logged> {
        let skipped = usize::try_from(next.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.log.iter_mut().skip(skipped)
    }

    /// Iterates over the events that a cursor has not taken, unless it is behind.
    fn pending(&self, cursor: &Cursor) -> impl Iterator<Item = &WatchEvent> {
        let taken = cursor.next.and_then(|next| next.checked_sub(self.first));
        let taken = taken.and_then(|taken| usize::try_from(taken).ok()).unwrap_or(usize::MAX);
        self.log.range(taken.min(self.log.len())..).map(|logged| &*logged.event)
    }

    /// Returns the next event of a cursor, if that is the placeholder of a revision that it wants.
    fn placeholder_at(&self, cursor: &Cursor) -> Option<&WatchEvent> {
        let next = self.pending(cursor).next();
        next.filter(|event| event.pin.is_some() && cursor.from <= event.kv.mod_revision)
    }

    /// Returns the number of events that a cursor takes next, and the cost of those that it wants.
    /// They end with the revision that reaches `bytes_max`, or before a placeholder.
    fn next_batch(&self, cursor: &Cursor, bytes_max: usize) -> (usize, usize) {
        let mut len = 0;
        let mut bytes = 0;
        let mut last = 0;
        for event in self.pending(cursor) {
            let revision = event.kv.mod_revision;
            let is_wanted = cursor.from <= revision;
            if bytes_max <= bytes && last != revision || is_wanted && event.pin.is_some() {
                break;
            }
            len += 1;
            last = revision;
            bytes += if is_wanted { event.cost() } else { 0 };
        }
        (len, bytes)
    }

    /// Returns the total cost of the events of the next revision.
    fn next_bytes(&mut self, next: Option<u64>) -> usize {
        let mut events = self.log_from(next.unwrap_or_default()).map(|logged| &logged.event);
        let Some(first) = events.next() else { return 0 };
        let others = events.take_while(|event| event.kv.mod_revision == first.kv.mod_revision);
        first.cost() + others.map(|event| event.cost()).sum::<usize>()
    }
}
