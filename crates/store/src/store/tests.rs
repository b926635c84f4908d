//! Tests of locking behavior that need access to private state.

use std::{
    io,
    path::Path,
    sync::{
        OnceLock, Weak,
        atomic::{AtomicBool, AtomicUsize},
    },
};

use bytes::Bytes;
use kontiki_disk::DiskFile;
use kontiki_test_support::{DiskHooks, HookedDisk};

use super::*;
use crate::{
    api::{
        request::{
            CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
            RangeRequest, Request, RequestOp, TxnRequest,
        },
        response::{Response, ResponseOp},
    },
    error::StoreError,
    leases::LeaseCommand,
    mvcc::deferred::IMMEDIATE_READ_BYTES,
};

/// Disk hooks that check on each read whether the write lock is available.
#[derive(Debug, Default)]
struct Watch {
    shared: OnceLock<Weak<Shared>>,
    reads: AtomicUsize,
    /// The number of reads during which the lock was held.
    locked: AtomicUsize,
    /// Whether reads return only zeros.
    is_lost: AtomicBool,
    /// Whether the next read under the lock triggers a concurrent compaction.
    is_overtaken: AtomicBool,
}

impl DiskHooks for Watch {
    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if let Some(shared) = self.shared.get().and_then(Weak::upgrade) {
            self.reads.fetch_add(1, Ordering::Relaxed);
            if shared.state.try_write().is_none() {
                self.locked.fetch_add(1, Ordering::Relaxed);
            }
        }
        if self.is_overtaken.swap(false, Ordering::Relaxed) {
            overtake(self);
        }
        if self.is_lost.load(Ordering::Relaxed) {
            buf.fill(0);
            return Ok(());
        }
        file.read_at(offset, buf)
    }
}

/// Compacts at the current revision, as the next holder of the lock.
fn overtake(watch: &Watch) {
    let shared = watch.shared.get().and_then(Weak::upgrade).unwrap();
    let compacted = Arc::clone(&shared);
    let compact = move || {
        let mut state = compacted.state.write();
        state.position.compact_revision = state.position.revision;
    };
    drop(std::thread::Builder::new().spawn(compact).unwrap());
    while shared.state.try_read().is_some() {
        std::thread::yield_now(); // no thread is waiting yet
    }
}

struct Probe {
    store: Store,
    watch: Arc<Watch>,
}

/// A store with one uncached key and a response limit of 400 bytes.
fn cold_store() -> Probe {
    store_with(0)
}

fn store_with(value_cache_bytes: usize) -> Probe {
    let watch = Arc::new(Watch::default());
    let disk = HookedDisk::new(MemoryDisk::default(), Arc::clone(&watch));
    let options = StoreOptions { background: false, value_cache_bytes, ..StoreOptions::default() };
    let store = Store::open_on(disk, Path::new("/kv"), options).unwrap();
    watch.shared.set(Arc::downgrade(&store.shared())).unwrap();
    store.shared().state.write().response_bytes_max = 400;
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
    store.flush().unwrap();
    Probe { store, watch }
}

fn of_the_key() -> RangeRequest {
    RangeRequest { key: "k".into(), ..RangeRequest::default() }
}

/// A writer that waited for a reader's disk I/O would block all other requests.
#[test]
fn no_lock_is_held_while_values_are_fetched() {
    let probe = cold_store();
    assert_eq!(probe.store.range(&of_the_key()).unwrap().kvs[0].value, "v");
    let txn = TxnRequest { success: vec![RequestOp::Range(of_the_key())], ..TxnRequest::default() };
    assert_eq!(probe.store.txn_read_within(&txn, ReadBounds::NONE).unwrap().responses.len(), 1);
    assert_eq!(probe.watch.reads.load(Ordering::Relaxed), 2);
    assert_eq!(probe.watch.locked.load(Ordering::Relaxed), 0);
}

/// A deferred read returns the state at the time of its operation, despite later writes by the same
/// or other commands, and despite compaction.
#[test]
fn deferred_responses_are_read_without_the_lock() {
    let all = || RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let range = |revision| RequestOp::Range(RangeRequest { revision, ..all() });
    let put = |key: &'static str, len: usize| PutRequest {
        key: key.into(),
        value: vec![7; len].into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    let delete = |key: &'static str, range_end: &'static str| {
        let (key, range_end) = (key.into(), range_end.into());
        DeleteRangeRequest { key, range_end, prev_kv: true }
    };
    let nested = vec![range(0), RequestOp::DeleteRange(delete("m", "")), range(2)];
    let success = vec![
        range(0),
        RequestOp::Put(put("b", 3)),
        RequestOp::Txn(TxnRequest { success: nested, ..TxnRequest::default() }),
        RequestOp::Put(put("k", 4)),
        range(0),
    ];
    let txn = Request::Txn(TxnRequest { success, ..TxnRequest::default() });
    let apply_all = |len: usize, cache: usize| {
        let Probe { store, watch } = store_with(cache);
        store.shared().state.write().response_bytes_max = usize::MAX;
        store.apply(&[(2, 1, Request::Put(put("m", len)))], (2, 1)).unwrap();
        store.flush().unwrap();
        let compact = Request::Compact(CompactRequest { revision: 4, physical: false });
        let requests = [txn.clone(), Request::Put(put("k", 5)), compact]
            .into_iter()
            .chain([Request::DeleteRange(delete("a", "z"))]);
        let batch: Vec<_> = (3..).zip(requests).map(|(index, it)| (index, 1, it)).collect();
        let results = store.apply(&batch, (9, 1)).unwrap();
        assert_eq!((store.applied(), store.compact_revision()), ((9, 1), 4));
        assert_eq!(watch.locked.load(Ordering::Relaxed), 0, "{len} {cache}");
        assert!(0 < cache || 0 < watch.reads.load(Ordering::Relaxed));
        results.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    };
    for len in [1, IMMEDIATE_READ_BYTES] {
        let (hot, cold) = (apply_all(len, usize::MAX), apply_all(len, 0));
        assert!(hot == cold, "responses must not depend on the cache");
        let Response::Txn(txn) = &hot[0] else { panic!("{hot:?}") };
        let keys = |response: &ResponseOp| match response {
            ResponseOp::Range(range) => {
                let lens = range.kvs.iter().map(|kv| (kv.key.clone(), kv.value.len()));
                lens.collect::<Vec<_>>()
            }
            other => panic!("{other:?}"),
        };
        let key = |key: &'static str, len| (Bytes::from(key), len);
        assert_eq!(keys(&txn.responses[0]), [key("k", 1), key("m", len)]);
        assert_eq!(keys(&txn.responses[4]), [key("b", 3), key("k", 4)]);
        let ResponseOp::Txn(nested) = &txn.responses[2] else { panic!("{txn:?}") };
        assert_eq!(keys(&nested.responses[0]), [key("b", 3), key("k", 1), key("m", len)]);
        assert_eq!(keys(&nested.responses[2]), [key("k", 1)]);
        let ResponseOp::DeleteRange(deleted) = &nested.responses[1] else { panic!("{nested:?}") };
        assert_eq!(deleted.prev_kvs[0].value.len(), len);
        let Response::Put(later) = &hot[1] else { panic!("{hot:?}") };
        assert_eq!(later.prev_kv.as_ref().unwrap().value.len(), 4);
        let Response::DeleteRange(last) = &hot[3] else { panic!("{hot:?}") };
        assert_eq!(last.prev_kvs.len(), 2);
    }
}

/// History may be compacted while a deferred read is queued.
#[test]
fn compaction_retains_the_versions_of_a_deferred_response() {
    let Probe { store, .. } = cold_store();
    let put = |value: &'static str| {
        let value = value.into();
        Request::Put(PutRequest { key: "k".into(), value, prev_kv: true, ..Default::default() })
    };
    let command = |index, request| (index, 1, StoreCommand::Request(request));
    let batch = [command(2, put("w")), command(3, put("x"))];
    let outcomes = store.apply_commands(&batch, (3, 1)).unwrap();
    let compact = CompactRequest { revision: 4, physical: false };
    store.apply_commands(&[command(4, Request::Compact(compact))], (4, 1)).unwrap();
    let truncate_and_sync = || {
        store.flush().unwrap();
        while store.compact_step().unwrap() {}
    };
    truncate_and_sync();
    assert!(!store.wait_compacted(4, Duration::ZERO), "a deferred read is pending");
    let Ok(Outcome::Unread(unread)) = outcomes.into_iter().next().unwrap() else { panic!() };
    let Ok(Response::Put(put)) = unread.read(ReadBounds::NONE) else { panic!("{unread:?}") };
    assert_eq!(put.prev_kv.unwrap().value, "v");
    drop(unread);
    truncate_and_sync();
    assert!(store.wait_compacted(4, Duration::ZERO));
}

/// A range yields the lock between steps. If its revision is compacted in between, it must not
/// return partial results.
#[test]
fn a_read_fails_if_its_revision_is_compacted_between_steps() {
    let probe = cold_store();
    for index in 2..4 {
        let put =
            |key: usize| PutRequest { key: format!("k{key:03}").into(), ..PutRequest::default() };
        let success = (0..STEP_KEYS + 50).map(|key| RequestOp::Put(put(key))).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        probe.store.apply(&[(index, 1, Request::Txn(txn))], (index, 1)).unwrap();
    }
    probe.store.flush().unwrap();
    // Older versions are read under the lock when they are filtered.
    let request = RangeRequest {
        key: "k0".into(),
        range_end: "l".into(),
        revision: 3,
        min_create_revision: 1,
        ..RangeRequest::default()
    };
    assert_eq!(probe.store.range(&request).unwrap().count, 306);
    probe.watch.is_overtaken.store(true, Ordering::Relaxed);
    let rejected = probe.store.range(&request);
    assert!(matches!(rejected, Err(StoreError::Compacted)), "{rejected:?}");
}

/// A command that a disk error interrupts is not applied, and its partial changes are never
/// flushed.
#[test]
fn a_command_that_fails_halfway_is_neither_applied_nor_written() {
    let probe = cold_store();
    probe.watch.is_lost.store(true, Ordering::Relaxed);
    let put = |key: &'static str, ignore_value| {
        let put = PutRequest { key: key.into(), ignore_value, ..PutRequest::default() };
        RequestOp::Put(put)
    };
    let success = vec![put("a", false), put("k", true)];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    assert!(probe.store.apply(&[(2, 1, Request::Txn(txn))], (2, 1)).is_err());
    assert_eq!(probe.store.applied(), (1, 1));
    assert!(probe.store.flush().is_err());
    assert_eq!(probe.store.durable_applied(), 1);
}

/// A flush that was waiting for a lock when the store failed writes nothing.
#[test]
fn a_flush_that_waits_while_the_store_fails_writes_nothing() {
    let probe = cold_store();
    let put = PutRequest { key: "b".into(), value: "v".into(), ..PutRequest::default() };
    probe.store.apply(&[(2, 1, Request::Put(put))], (2, 1)).unwrap();
    let shared = &*probe.store.shared();
    std::thread::scope(|scope| {
        let state = shared.state.write();
        let flushing = scope.spawn(|| shared.flush());
        while shared.flushed.try_lock().is_some() {
            std::thread::yield_now();
        }
        shared.fail(Fatal::invalid_frame(1, "injected by a test"));
        drop(state);
        assert!(flushing.join().unwrap().is_err());
    });
    assert_eq!(probe.store.durable_applied(), 1);
}

/// Every replica rejects an oversized response at exactly the same size, regardless of its cache,
/// and before the first write.
#[test]
fn an_oversized_response_is_rejected_before_the_first_write() {
    let all = || DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    let range = || RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let put = |key: &'static str, len: usize| PutRequest {
        key: key.into(),
        value: vec![7; len].into(),
        ..PutRequest::default()
    };
    let txn = |ops: Vec<RequestOp>| {
        let success = [vec![RequestOp::Put(put("c", 1))], ops].concat();
        Request::Txn(TxnRequest { success, ..TxnRequest::default() })
    };
    // Each key counts 129 bytes and the value of "k" one byte, which leaves 141 for the value of
    // "b".
    for (len, fits) in [(141, true), (142, false)] {
        for (cache, flushes) in [(0, true), (0, false), (1 << 20, true)] {
            let limited = RangeRequest { limit: 1, ..range() };
            let nested = TxnRequest {
                success: vec![RequestOp::DeleteRange(all())],
                ..TxnRequest::default()
            };
            for request in [
                Request::DeleteRange(all()),
                txn(vec![RequestOp::Range(range())]),
                txn(vec![RequestOp::DeleteRange(all())]),
                txn(vec![RequestOp::Txn(nested)]),
            ] {
                let probe = store_with(cache);
                probe.store.apply(&[(2, 1, Request::Put(put("b", len)))], (2, 1)).unwrap();
                if flushes {
                    probe.store.flush().unwrap();
                }
                let outcome = probe.store.apply(&[(3, 1, request)], (3, 1)).unwrap().remove(0);
                assert_eq!(outcome.is_ok(), fits, "{outcome:?}");
                assert_eq!(probe.store.revision(), if fits { 4 } else { 3 });
                assert!(fits || matches!(outcome, Err(StoreError::TooLarge)));
                assert_eq!(probe.store.applied(), (3, 1));
                // A count or a limited range stays within the limit.
                let counted = RangeRequest { count_only: true, ..range() };
                let small = [counted, limited.clone()].map(RequestOp::Range).to_vec();
                assert!(probe.store.apply(&[(4, 1, txn(small))], (4, 1)).unwrap()[0].is_ok());
            }
        }
    }
}

/// The limit applies to the total, even if each operation is within it.
#[test]
fn the_responses_of_a_transaction_share_the_limit() {
    let probe = cold_store();
    let range = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    for (count, fits) in [(3, true), (4, false)] {
        let mut success = vec![RequestOp::Range(range.clone()); count];
        success.push(RequestOp::Put(PutRequest { key: "~".into(), ..Default::default() }));
        let txn = Request::Txn(TxnRequest { success, ..TxnRequest::default() });
        let index = probe.store.applied().0 + 1;
        let outcome = probe.store.apply(&[(index, 1, txn)], (index, 1)).unwrap().remove(0);
        assert_eq!(outcome.is_ok(), fits);
    }
}

/// The old state's writer may still be running during a restore. Its writes must not bring back the
/// old state at the next start.
#[test]
fn a_replaced_state_does_not_overwrite_the_state_file() {
    let source = store_with(0);
    let mut bytes = Vec::new();
    source.store.snapshot().unwrap().write_to(&mut bytes).unwrap();

    let disk = Arc::new(MemoryDisk::default());
    let open = || {
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        Store::open_on(Arc::clone(&disk) as Arc<dyn Disk>, Path::new("/kv"), options).unwrap()
    };
    let store = open();
    let put = PutRequest { key: "old".into(), ..PutRequest::default() };
    store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
    let old = store.shared();
    store.restore((9, 2), &mut &bytes[..]).unwrap();
    old.flush().unwrap();
    old.persist_mark(&mut old.flushed.lock()).unwrap();
    drop((old, store));
    assert_eq!(open().applied(), (9, 2));
}

/// Metrics and headers are read on threads that must not block.
#[test]
fn the_revision_is_readable_during_an_apply() {
    let Probe { store, .. } = cold_store();
    let shared = store.shared();
    let state = shared.state.write();
    assert_eq!((store.revision(), store.compact_revision()), (2, -1));
    assert!(0 < store.size_bytes() && 0 < store.size_in_use_bytes());
    drop(state);
}

/// Brief commands are applied on a thread that must not block.
#[test]
fn a_command_is_brief_unless_it_waits_for_a_lock_a_file_or_many_keys() {
    let of = |request| StoreCommand::Request(request);
    let put = || PutRequest { key: "k".into(), ..PutRequest::default() };
    let delete = |range_end: &'static str| {
        let (key, range_end) = ("k".into(), range_end.into());
        DeleteRangeRequest { key, range_end, prev_kv: false }
    };
    let txn = |target, op| {
        let (key, range_end, result) = ("k".into(), Bytes::new(), CompareResult::Equal);
        let compare = vec![Compare { result, target, key, range_end }];
        of(Request::Txn(TxnRequest { compare, success: vec![op], ..TxnRequest::default() }))
    };
    let (revision, value) = (CompareTarget::Mod(1), CompareTarget::Value("v".into()));
    let all = RangeRequest { range_end: "z".into(), ..of_the_key() };
    // Brief while values are in memory, and while they are on disk.
    let cases = [
        (of(Request::Put(put())), [true, true]),
        (of(Request::Put(PutRequest { prev_kv: true, ..put() })), [true, true]),
        (of(Request::Put(PutRequest { ignore_value: true, ..put() })), [true, false]),
        (of(Request::Put(PutRequest { value: vec![7; 1 << 20].into(), ..put() })), [false; 2]),
        (of(Request::DeleteRange(delete(""))), [true, true]),
        (of(Request::DeleteRange(delete("z"))), [false; 2]),
        (txn(revision.clone(), RequestOp::Range(of_the_key())), [true, true]),
        (txn(revision, RequestOp::Range(all)), [false; 2]),
        (txn(value, RequestOp::Put(put())), [true, false]),
        (of(Request::Compact(CompactRequest { revision: 2, physical: false })), [false; 2]),
        (StoreCommand::Lease(LeaseCommand::Revoke { id: 1 }), [false; 2]),
    ];
    for (command, expected) in &cases {
        let is_brief = [usize::MAX, 0].map(|cache| store_with(cache).store.is_brief(command));
        assert_eq!(is_brief, *expected, "{command:?}");
    }

    let Probe { store, .. } = cold_store();
    let command = of(Request::Put(put()));
    let shared = store.shared();
    let reader = shared.state.read();
    assert!(!store.is_brief(&command), "a reader holds the lock");
    drop(reader);
    let stream = store.open_watch_stream(Arc::new(|| {}));
    let key = Bytes::from("k");
    let watched = crate::WatchRequest { key, prev_kv: true, ..Default::default() };
    store.watch(&stream, &watched).unwrap();
    assert!(!store.is_brief(&command), "a watcher needs an uncached previous value");
}

#[test]
fn large_watch_events_end_a_frame() {
    let options = StoreOptions { pending_bytes_max: 4 << 10, ..StoreOptions::default() };
    let store = Store::open_on(Arc::new(MemoryDisk::default()), Path::new("/s"), options).unwrap();
    let put = |index, key, bytes| {
        let (key, value) = (Bytes::from(key), vec![0; bytes].into());
        (index, 1, Request::Put(PutRequest { key, value, ..PutRequest::default() }))
    };
    store.apply(&[put(1, "a", 5 << 10)], (1, 1)).unwrap();
    let stream = store.open_watch_stream(Arc::new(|| {}));
    let watched = crate::WatchRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    store.watch(&stream, &watched).unwrap();
    let frames = || {
        store.shared().flush().unwrap();
        store.shared().flushed.lock().mark.frame_seq
    };
    let before = frames();
    store.apply(&[put(2, "a", 0), put(3, "b", 0), put(4, "b", 0)], (4, 1)).unwrap();
    assert_eq!(frames() - before, 2);
}

/// Compaction wakes the writer while it holds the state, so no thread may hold `signal` while
/// waiting for the state.
#[test]
fn backpressure_does_not_deadlock_with_compaction() {
    let options = StoreOptions { pending_bytes_max: 1, ..StoreOptions::default() };
    let store = Store::open_on(Arc::new(MemoryDisk::default()), Path::new("/s"), options).unwrap();
    let shared = store.shared();
    let put = |index| {
        let request = Request::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        store.apply(&[(index, 1, request)], (index, 1)).unwrap();
    };
    std::thread::scope(|scope| {
        let _no_flush = shared.flushed.lock();
        put(1);
        scope.spawn(|| put(2));
        // Wakes the second batch while the state is locked.
        let states = std::iter::repeat_with(|| shared.state.write());
        let _state = states.into_iter().find(|_| shared.flush_done.notify_one());
        for _ in 0..10_000 {
            assert!(shared.signal.try_lock_for(Duration::from_secs(5)).is_some(), "deadlock");
            std::thread::yield_now();
        }
    });
}
