//! Checks watchers against a reference history, with slow consumers, cancellations, compaction and
//! snapshots.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicUsize, Ordering},
};

use super::*;
use crate::{
    CompactRequest, DeleteRangeRequest, LeaseCommand, PutRequest, ReadBounds, Request, RequestOp,
    StoreCommand, StoreOptions, TxnRequest, api::range_end::Span,
};

/// An event for comparison: revision, key, value and previous value.
type Seen = (i64, Bytes, Bytes, Option<Bytes>);

fn seen(event: &WatchEvent) -> Seen {
    let prev = event.prev_kv.as_ref().map(|kv| kv.value.clone());
    (event.kv.mod_revision, event.kv.key.clone(), event.kv.value.clone(), prev)
}

struct Random(u64);

impl Random {
    fn below(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % below
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.below(12)).into()
    }
}

/// A store and the reference history of its writes.
struct Harness {
    store: Store,
    index: u64,
    content: BTreeMap<Bytes, Bytes>,
    reference: Vec<Seen>,
    random: Random,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let options = StoreOptions {
            background: false,
            segment_bytes: 4 << 10,
            value_cache_bytes: 200,
            ..StoreOptions::default()
        };
        let store = Store::in_memory(options).unwrap();
        store.watchers().hub.lock().bytes_max = 4_000;
        let (content, reference) = (BTreeMap::new(), Vec::new());
        Self { store, index: 0, content, reference, random: Random(seed) }
    }

    fn apply(&mut self, request: Request) {
        self.index += 1;
        let at = (self.index, 1);
        self.store.apply(&[(at.0, at.1, request)], at).unwrap().remove(0).unwrap();
    }

    /// Applies a transaction with a deletion and several puts.
    fn write(&mut self) {
        let revision = self.store.revision() + 1;
        let mut success = Vec::new();
        let deleted = self.random.key();
        if let Some(old) = self.content.remove(&deleted) {
            self.reference.push((revision, deleted.clone(), Bytes::new(), Some(old)));
        }
        let delete = DeleteRangeRequest { key: deleted.clone(), ..DeleteRangeRequest::default() };
        success.push(RequestOp::DeleteRange(delete));
        for number in 0..=self.random.below(3) {
            let key = Bytes::from(format!("k{}", number * 3 + self.random.below(3)));
            if key == deleted {
                continue;
            }
            let value = Bytes::from(format!("{revision}-{number}"));
            let old = self.content.insert(key.clone(), value.clone());
            self.reference.push((revision, key.clone(), value.clone(), old));
            success.push(RequestOp::Put(PutRequest { key, value, ..PutRequest::default() }));
        }
        self.apply(Request::Txn(TxnRequest { success, ..TxnRequest::default() }));
    }
}

/// A client that records the events it receives.
struct Client {
    stream: WatchStream,
    takes: usize,
    /// Larger revisions are read in parts.
    revision_bytes_max: usize,
    /// The number of such revisions.
    oversized: usize,
    woken: Arc<AtomicUsize>,
    watchers: BTreeMap<WatcherId, Watched>,
}

struct Watched {
    request: WatchRequest,
    /// The first revision that the watcher must receive.
    from: i64,
    received: Vec<Seen>,
}

impl Client {
    fn new(store: &Store) -> Self {
        let woken = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&woken);
        let wake = Arc::new(move || {
            count.fetch_add(1, Ordering::Relaxed);
        });
        let stream = store.open_watch_stream(wake);
        Self {
            stream,
            takes: 0,
            revision_bytes_max: usize::MAX,
            oversized: 0,
            woken,
            watchers: BTreeMap::new(),
        }
    }

    fn watch(&mut self, store: &Store, request: WatchRequest) {
        let (id, revision) = store.watch(&self.stream, &request).unwrap();
        let from = if 0 < request.start_revision { request.start_revision } else { revision + 1 };
        self.watchers.insert(id, Watched { request, from, received: Vec::new() });
    }

    /// Processes one notification. Returns `false` if there is none.
    fn take(&mut self, store: &Store) -> bool {
        self.takes += 1;
        let bytes_max = [300, 2_000, 1 << 20][self.takes % 3];
        let is_short = self.revision_bytes_max != usize::MAX && self.takes.is_multiple_of(5);
        let mut is_refused = false;
        let mut has_memory = |_| {
            is_refused = is_short;
            !is_short
        };
        match self.stream.take_if(bytes_max, &mut has_memory) {
            None if is_refused => assert_eq!(self.stream.synced(), None),
            None => return false,
            Some(Told::Events(ids, events)) => {
                assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
                ids.into_iter().for_each(|id| self.receive(id, &events));
            }
            Some(Told::Behind(id)) => {
                let bounds = ReadBounds { bytes_max: 300, ..ReadBounds::NONE };
                let missed =
                    store.read_missed_in_parts(id, bounds, self.revision_bytes_max).unwrap();
                assert_eq!(self.stream.synced(), None);
                if is_short {
                    self.stream.retry(id, &missed);
                } else {
                    self.deliver(id, &missed);
                }
            }
        }
        true
    }

    fn deliver(&mut self, id: WatcherId, missed: &MissedEvents) {
        let mut events = missed.events.clone();
        if let Some(mut revision) = missed.oversized.clone() {
            self.oversized += 1;
            while !revision.is_finished() {
                let bounds = ReadBounds { bytes_max: 300, ..ReadBounds::NONE };
                let part = revision.next_part(bounds).unwrap();
                assert!(part.len() <= 2, "{} events in one part", part.len());
                events.extend(part);
            }
        }
        self.stream.go_on(id, missed);
        self.receive(id, &events);
    }

    fn receive(&mut self, id: WatcherId, events: &[Arc<WatchEvent>]) {
        let watched = self.watchers.get_mut(&id).unwrap();
        let last = watched.received.last().map_or(0, |seen| seen.0);
        if let Some(first) = events.first() {
            assert!(last < first.kv.mod_revision, "a revision must not be split");
        }
        let wants_prev = watched.request.prev_kv;
        // Another watcher of the same keys may have requested previous values.
        watched.received.extend(events.iter().map(|event| {
            let (at, key, value, prev) = seen(event);
            (at, key, value, prev.filter(|_| wants_prev))
        }));
    }

    fn check(&self, reference: &[Seen]) {
        for Watched { request, from, received } in self.watchers.values() {
            let span = Span::new(&request.key, &request.range_end);
            let expected =
                reference.iter().filter(|seen| *from <= seen.0 && span.contains(&seen.1));
            let expected: Vec<Seen> = expected
                .map(|(at, key, value, prev)| {
                    (*at, key.clone(), value.clone(), prev.clone().filter(|_| request.prev_kv))
                })
                .collect();
            assert_eq!(*received, expected, "{request:?} from {from}");
        }
    }
}

/// Events are ordered, unique, complete and grouped by revision, and have their previous values,
/// regardless of the consumer's read rate and the buffer size.
#[test]
fn every_watcher_receives_each_event_exactly_once() {
    assert_eq!(check_random_watchers(usize::MAX), 0);
}

/// Most revisions with three events are oversized here.
#[test]
fn every_watcher_receives_each_event_of_oversized_revisions_exactly_once() {
    assert!(100 < check_random_watchers(550));
}

/// Returns the number of revisions that were read in parts.
fn check_random_watchers(revision_bytes_max: usize) -> usize {
    let (mut behind, mut idle) = (0, 0);
    let mut oversized = 0;
    for seed in 0..40 {
        let mut harness = Harness::new(seed);
        let mut clients: Vec<Client> = (0..3).map(|_| Client::new(&harness.store)).collect();
        harness.store.watchers().revision_bytes_max.store(revision_bytes_max, Ordering::Relaxed);
        clients.iter_mut().for_each(|client| client.revision_bytes_max = revision_bytes_max);
        for _ in 0..400 {
            let client = usize::try_from(harness.random.below(3)).unwrap();
            match harness.random.below(20) {
                0 => {
                    let range_end = [Bytes::new(), "k5".into(), Bytes::from_static(b"\0")];
                    let range_end =
                        range_end[usize::try_from(harness.random.below(3)).unwrap()].clone();
                    let key = if range_end.is_empty() { harness.random.key() } else { "k1".into() };
                    let revision = u64::try_from(harness.store.revision()).unwrap();
                    let start_revision = i64::try_from(harness.random.below(revision + 4)).unwrap();
                    let prev_kv = harness.random.below(2) == 0;
                    let request = WatchRequest { key, range_end, start_revision, prev_kv };
                    clients[client].watch(&harness.store, request);
                }
                1 => {
                    if let Some((&id, _)) = clients[client].watchers.first_key_value() {
                        clients[client].stream.unwatch(id);
                        clients[client].watchers.remove(&id);
                    }
                }
                2 => harness.store.flush().unwrap(),
                3..=11 => harness.write(),
                // The first client is slower than the others.
                _ if client != 0 || harness.random.below(6) == 0 => {
                    while clients[client].take(&harness.store) && harness.random.below(4) != 0 {}
                }
                _ => {}
            }
        }
        for client in &mut clients {
            while client.take(&harness.store) {}
            client.check(&harness.reference);
            assert_eq!(client.stream.synced(), Some(harness.store.revision()));
            idle += usize::from(client.stream.take(300).is_none());
            behind += client.woken.load(Ordering::Relaxed);
            oversized += client.oversized;
        }
        drop(clients);
        assert_eq!(harness.store.oldest_pin(), None);
        assert_eq!(harness.store.watchers().hub.lock().watcher_count(), 0);
        let hub = format!("{:?}", harness.store.watchers().hub.lock());
        assert!(hub.contains("watchers: 0"), "{hub}");
    }
    assert!(0 < behind && 0 < idle);
    oversized
}

/// Watchers also receive the writes that a snapshot contains and this store never applied.
#[test]
fn watchers_receive_the_events_of_a_restored_snapshot() {
    let (mut harness, mut ahead) = (Harness::new(1), Harness::new(1));
    for _ in 0..5 {
        harness.write();
        ahead.write();
    }
    let mut client = Client::new(&harness.store);
    let all = || WatchRequest { key: "k".into(), range_end: "l".into(), ..WatchRequest::default() };
    client.watch(&harness.store, all());
    client.watch(&harness.store, WatchRequest { start_revision: 3, prev_kv: true, ..all() });
    harness.write();
    while client.take(&harness.store) {}
    (0..30).for_each(|_| ahead.write());
    let mut snapshot = Vec::new();
    ahead.store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
    let before = client.woken.load(Ordering::Relaxed);
    harness.store.restore((ahead.index, 1), &mut &snapshot[..]).unwrap();
    assert!(before < client.woken.load(Ordering::Relaxed));
    while client.take(&harness.store) {}
    client.check(&ahead.reference);

    harness.index = ahead.index;
    (harness.content, harness.reference) = (ahead.content, ahead.reference);
    harness.write();
    while client.take(&harness.store) {}
    client.check(&harness.reference);
}

/// A client resumes from a member that was ahead of this one. This member then catches up, either
/// by a snapshot or so fast that the watcher must read from disk.
#[test]
fn a_watcher_at_a_future_revision_receives_no_earlier_events() {
    for by_snapshot in [false, true] {
        let (mut harness, mut ahead) = (Harness::new(1), Harness::new(1));
        (0..5).for_each(|_| harness.write());
        let mut client = Client::new(&harness.store);
        let later = harness.store.revision() + 100;
        let all =
            WatchRequest { key: "k".into(), range_end: "l".into(), ..WatchRequest::default() };
        client.watch(&harness.store, WatchRequest { start_revision: later, ..all });
        if by_snapshot {
            (0..90).for_each(|_| ahead.write());
            let mut snapshot = Vec::new();
            ahead.store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
            harness.store.restore((ahead.index, 1), &mut &snapshot[..]).unwrap();
            harness.index = ahead.index;
            (harness.content, harness.reference) = (ahead.content, ahead.reference);
        } else {
            (0..90).for_each(|_| harness.write());
        }
        while client.take(&harness.store) {}
        (0..20).for_each(|_| harness.write());
        while client.take(&harness.store) {}
        client.check(&harness.reference);
    }
}

/// Watchers of the same keys on one stream share a notification, unless it would exceed the size
/// limit.
#[test]
fn watchers_of_a_stream_share_notifications() {
    let mut harness = Harness::new(4);
    let mut client = Client::new(&harness.store);
    let all = || WatchRequest { key: "k".into(), range_end: "l".into(), ..WatchRequest::default() };
    (0..3).for_each(|_| client.watch(&harness.store, all()));
    client.watch(&harness.store, WatchRequest { key: "k".into(), ..WatchRequest::default() });
    client.watch(&harness.store, WatchRequest { start_revision: 100, ..all() });
    while client.take(&harness.store) {}
    let mut received = |bytes_max| {
        let put = PutRequest { key: "k1".into(), ..PutRequest::default() };
        harness.apply(Request::Put(put));
        let mut received = Vec::new();
        while let Some(Told::Events(ids, events)) = client.stream.take(bytes_max) {
            assert!(!events.is_empty());
            received.push(ids.len());
        }
        received
    };
    assert_eq!(received(1 << 20), [3]);
    assert_eq!(received(600), [1, 1, 1]);
    assert_eq!(received(1 << 20), [3], "the cursors must merge again");
}

#[test]
fn watch_counts_include_lagging_watchers_and_pending_events() {
    let mut harness = Harness::new(3);
    (0..5).for_each(|_| harness.write());
    let mut client = Client::new(&harness.store);
    let all = || WatchRequest { key: "k".into(), range_end: "l".into(), ..WatchRequest::default() };
    client.watch(&harness.store, all());
    client.watch(&harness.store, WatchRequest { start_revision: 2, ..all() });
    let counts = harness.store.watch_counts();
    assert_eq!(
        (counts.streams, counts.watchers, counts.behind),
        (1, 2, 1),
        "one watcher is behind"
    );
    harness.write();
    assert!(0 < harness.store.watch_counts().pending_events);
    while client.take(&harness.store) {}
    let counts = harness.store.watch_counts();
    assert_eq!((counts.behind, counts.pending_events), (0, 0));
}

/// A tombstone is small on disk, but its event is large if it includes the previous value.
#[test]
fn previous_values_count_towards_the_size_of_a_history_read() {
    let mut harness = Harness::new(1);
    for number in 10..50 {
        let (key, value) = (format!("k{number}").into(), vec![0; 1_000].into());
        harness.apply(Request::Put(PutRequest { key, value, ..PutRequest::default() }));
    }
    let start_revision = harness.store.revision() + 1;
    for tens in 1..5 {
        let (key, range_end) = (format!("k{tens}").into(), format!("k{}", tens + 1).into());
        harness.apply(Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }));
    }
    let mut client = Client::new(&harness.store);
    let (key, range_end) = ("k".into(), "l".into());
    client.watch(&harness.store, WatchRequest { key, range_end, start_revision, prev_kv: true });
    let mut counts = Vec::new();
    while let Some(Told::Behind(id)) = client.stream.take(15_000) {
        let missed = harness.store.read_missed(id, 15_000).unwrap();
        counts.push(missed.events.len());
        client.stream.go_on(id, &missed);
    }
    assert_eq!(counts, [10; 4], "each read must return exactly one revision");
}

#[test]
fn compacted_events_are_not_delivered() {
    let mut harness = Harness::new(2);
    (0..10).for_each(|_| harness.write());
    let revision = harness.store.revision();
    harness.apply(Request::Compact(CompactRequest { revision: revision - 2, physical: false }));
    let mut client = Client::new(&harness.store);
    let from = |start_revision| WatchRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision,
        prev_kv: false,
    };
    let rejected = harness.store.watch(&client.stream, &from(revision - 3));
    assert!(matches!(rejected, Err(StoreError::Compacted)), "{rejected:?}");
    client.watch(&harness.store, from(revision - 1));
    while client.take(&harness.store) {}
    client.check(&harness.reference);

    // The history is compacted before the watcher reads it.
    client.watch(&harness.store, from(revision - 1));
    let Some(Told::Behind(id)) = client.stream.take(300) else {
        panic!("the watcher must be behind")
    };
    harness.write();
    let revision = harness.store.revision();
    harness.apply(Request::Compact(CompactRequest { revision, physical: false }));
    let rejected = harness.store.read_missed(id, 300);
    assert!(matches!(rejected, Err(StoreError::Compacted)), "{rejected:?}");
}

/// Unwatched writes make each batch switch from the scan to the index lookup.
#[test]
fn sparse_history_is_delivered_exactly_once_despite_cancellations() {
    for seed in 0..20 {
        let mut harness = Harness::new(seed);
        for _ in 0..150 {
            match harness.random.below(10) {
                0 => harness.store.flush().unwrap(),
                1..=3 => {
                    let (key, value) = ("other".into(), vec![0; 40_000].into());
                    harness.apply(Request::Put(PutRequest { key, value, ..PutRequest::default() }));
                }
                _ => harness.write(),
            }
        }
        let start_revision = i64::try_from(2 + harness.random.below(40)).unwrap();
        let revision = start_revision - 1;
        harness.apply(Request::Compact(CompactRequest { revision, physical: false }));
        harness.store.flush().unwrap();
        while seed % 2 == 0 && harness.store.compact_step().unwrap() {}
        let mut client = Client::new(&harness.store);
        for (key, range_end) in [("k1", ""), ("k", "l"), ("k2", "k5"), ("k5", "k2")] {
            let (key, range_end, prev_kv) = (key.into(), range_end.into(), seed % 3 == 0);
            client.watch(&harness.store, WatchRequest { key, range_end, start_revision, prev_kv });
        }
        while let Some(Told::Behind(id)) = client.stream.take(300) {
            let steps = Cell::new(harness.random.below(200));
            let is_wanted = || 0 < steps.replace(steps.get().saturating_sub(1));
            let bytes_max = 1 << (8 + harness.random.below(9));
            let bounds = ReadBounds { bytes_max, is_wanted: &is_wanted };
            let revision_bytes_max = if seed % 4 < 2 { usize::MAX } else { 550 };
            let missed =
                harness.store.read_missed_in_parts(id, bounds, revision_bytes_max).unwrap();
            client.deliver(id, &missed);
        }
        client.check(&harness.reference);
    }
}

#[test]
fn a_canceled_history_read_stops_at_once() {
    let mut harness = Harness::new(1);
    (0..10).for_each(|_| harness.write());
    let mut client = Client::new(&harness.store);
    let (key, range_end) = ("k".into(), "l".into());
    client
        .watch(&harness.store, WatchRequest { key, range_end, start_revision: 2, prev_kv: false });
    let Some(Told::Behind(id)) = client.stream.take(300) else { panic!("the watcher is behind") };
    let canceled = ReadBounds { is_wanted: &|| false, ..ReadBounds::NONE };
    let missed = harness.store.read_missed_in_parts(id, canceled, usize::MAX).unwrap();
    assert!(missed.events.is_empty() && !missed.is_complete());
    client.stream.go_on(id, &missed);
    while client.take(&harness.store) {}
    client.check(&harness.reference);
}

impl Harness {
    /// Puts 3,000 keys, which are too many for a lookup in the index.
    fn with_many_keys() -> Self {
        let mut harness = Self::new(1);
        harness.store.limit_watch_memory(20_000);
        for number in 1_000..4_000 {
            let key = Bytes::from(format!("m{number}"));
            harness.content.insert(key.clone(), key.clone());
            harness.apply(Request::Put(PutRequest {
                value: key.clone(),
                key,
                ..Default::default()
            }));
        }
        harness
    }

    fn delete_many_keys(&mut self) -> i64 {
        let revision = self.store.revision() + 1;
        let deleted = self.content.split_off(&b"m"[..]).into_iter();
        self.reference.extend(deleted.map(|(key, old)| (revision, key, Bytes::new(), Some(old))));
        let delete = DeleteRangeRequest { key: "m".into(), range_end: "n".into(), prev_kv: false };
        self.apply(Request::DeleteRange(delete));
        revision
    }

    fn compact_fully(&mut self, revision: i64) {
        self.apply(Request::Compact(CompactRequest { revision, physical: false }));
        self.store.flush().unwrap();
        while self.store.compact_step().unwrap() {}
    }

    /// A client with an idle watcher of all keys, and one of a single key.
    fn synced_client(&self) -> Client {
        let mut client = Client { revision_bytes_max: 2_000, ..Client::new(&self.store) };
        for (key, range_end) in [("k", "n"), ("m2000", "")] {
            let (key, range_end) = (key.into(), range_end.into());
            client.watch(
                &self.store,
                WatchRequest { key, range_end, start_revision: 0, prev_kv: true },
            );
        }
        while client.take(&self.store) {}
        client
    }
}

#[test]
fn a_synced_watcher_keeps_the_previous_values_of_an_oversized_revision_despite_compaction() {
    let mut harness = Harness::with_many_keys();
    let mut client = harness.synced_client();
    harness.write();
    let revision = harness.delete_many_keys();
    harness.write();
    let pending = harness.store.watch_counts().pending_events;
    assert!((3..12).contains(&pending), "{pending} events are buffered");
    harness.compact_fully(revision + 1);
    assert_eq!(harness.store.oldest_pin(), Some(revision - 1));

    while client.take(&harness.store) {}
    client.check(&harness.reference);
    assert_eq!(client.oversized, 1, "the watcher of one key needs no parts");
    assert_eq!(harness.store.oldest_pin(), None);
}

#[test]
fn a_revision_is_read_in_parts_while_it_is_flushed_and_rewritten() {
    let mut harness = Harness::with_many_keys();
    let start_revision = harness.delete_many_keys();
    let mut client = Client::new(&harness.store);
    let (key, range_end) = ("m".into(), "n".into());
    client.watch(&harness.store, WatchRequest { key, range_end, start_revision, prev_kv: true });
    let Some(Told::Behind(id)) = client.stream.take(300) else { panic!("the watcher is behind") };
    let bounds = ReadBounds { bytes_max: 100_000, ..ReadBounds::NONE };
    let missed = harness.store.read_missed_in_parts(id, bounds, 2_000).unwrap();
    let mut revision = missed.oversized.unwrap();
    let mut events = Vec::new();
    while !revision.is_finished() {
        events.extend(revision.next_part(bounds).unwrap());
        let value = vec![0; 100_000].into();
        harness.apply(Request::Put(PutRequest { key: "a".into(), value, ..PutRequest::default() }));
        harness.store.defragment();
        harness.compact_fully(harness.store.revision());
    }
    client.receive(id, &events);
    client.check(&harness.reference);
}

/// The released reader returns whole revisions, even those for which apply has built no events.
#[test]
fn a_caller_that_does_not_ask_for_parts_gets_whole_revisions() {
    let mut harness = Harness::with_many_keys();
    let mut client = Client { revision_bytes_max: usize::MAX, ..harness.synced_client() };
    harness.delete_many_keys();
    while client.take(&harness.store) {}
    client.check(&harness.reference);
    assert_eq!(client.oversized, 0);
}

#[test]
fn a_watcher_whose_pin_was_released_catches_up_like_any_other() {
    for is_compacted in [false, true] {
        let mut harness = Harness::with_many_keys();
        let mut client = harness.synced_client();
        let revision = harness.delete_many_keys();
        harness.write();
        harness.store.release_pins(revision);
        if is_compacted {
            harness.compact_fully(revision + 1);
            let Some(Told::Behind(id)) = client.stream.take(300) else { panic!("it is behind") };
            assert!(matches!(harness.store.read_missed(id, 300), Err(StoreError::Compacted)));
        } else {
            while client.take(&harness.store) {}
            client.check(&harness.reference);
        }
    }
}

/// One expiry makes a revision for each lease, and the buffer holds an event once for each group.
#[test]
fn many_small_revisions_of_one_command_do_not_overflow_the_event_buffer() {
    let mut harness = Harness::new(1);
    harness.store.limit_watch_memory(40_000);
    let apply = |harness: &mut Harness, command| {
        harness.index += 1;
        let batch = [(harness.index, 1, StoreCommand::Lease(command))];
        harness.store.apply_commands(&batch, (harness.index, 1)).unwrap().remove(0).unwrap();
    };
    let mut leases = Vec::new();
    let key = |id| Bytes::from(format!("m{id}"));
    let value = Bytes::from(vec![7; 1_000]);
    for id in 1..=20 {
        apply(&mut harness, LeaseCommand::Grant { id, ttl: 1 });
        leases.push((id, harness.index));
        let put =
            PutRequest { key: key(id), value: value.clone(), lease: id, ..Default::default() };
        harness.apply(Request::Put(put));
    }
    let mut client = harness.synced_client();
    let (start, range_end) = ("l".into(), "n".into());
    let request = WatchRequest { key: start, range_end, start_revision: 0, prev_kv: true };
    client.watch(&harness.store, request);
    let before = harness.store.revision();
    apply(&mut harness, LeaseCommand::Expire { leases });
    harness.compact_fully(before + 20);

    while client.take(&harness.store) {}
    let deleted = |id| (before + id, key(id), Bytes::new(), Some(value.clone()));
    client.check(&(1..=20).map(deleted).collect::<Vec<_>>());
}

#[test]
fn the_previous_value_is_the_one_before_the_transaction_for_every_watcher() {
    let put = |key: &'static str, value: &'static str| PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let watch = |start_revision| WatchRequest {
        key: "a".into(),
        range_end: "z".into(),
        start_revision,
        prev_kv: true,
    };
    let mut harness = Harness::new(1);
    harness.apply(Request::Put(put("a", "old")));
    harness.apply(Request::Put(put("c", "old")));
    let [mut live, mut late, mut in_parts] = [(); 3].map(|()| Client::new(&harness.store));
    in_parts.revision_bytes_max = 1;
    live.watch(&harness.store, watch(0));
    // Only an open range may overlap the puts of its transaction.
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
    let [a, b, c] = ["a", "b", "c"].map(|key| RequestOp::Put(put(key, "new")));
    let success = vec![a, b, RequestOp::DeleteRange(delete), c];
    harness.apply(Request::Txn(TxnRequest { success, ..TxnRequest::default() }));
    let expected = [
        ("a", "new", Some("old")),
        ("b", "new", None),
        ("a", "", Some("old")),
        ("b", "", None),
        ("c", "", Some("old")),
        ("c", "new", None),
    ]
    .map(|(key, value, prev)| (4, key.into(), value.into(), prev.map(Bytes::from)));
    in_parts.watch(&harness.store, watch(4));
    late.watch(&harness.store, watch(4));
    for client in [&mut live, &mut in_parts, &mut late] {
        while client.take(&harness.store) {}
        client.check(&expected);
    }
    assert_eq!(in_parts.oversized, 1);
}
