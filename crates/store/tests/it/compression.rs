//! Compression must not be observable, except in the size of the store.

use std::{ops::ControlFlow, path::Path, sync::Arc};

use kontiki_disk::{Disk as _, MemoryDisk};
use kontiki_store::{
    Bytes, CompareTarget, KeyValue, Outcome, PutRequest, RangeSink, ReadBounds, Request, RequestOp,
    Response, Store, StoreCommand, StoreError, StoreOptions, StoredEvent, Told, TxnRequest,
    WatchRequest, WatchStream,
};
use kontiki_test_support::incompressible;

use crate::support::{
    apply, compact_fully, generate, observed, put, quiet, range, rejection, rng::Rng, store,
};

fn apply_compressed(store: &Store, request: &Request) -> Result<Response, &'static str> {
    let encoded = request.encode_compressed().unwrap_or_else(|| request.encode());
    let index = store.applied().0 + 1;
    let batch = [(index, 1, StoreCommand::decode(&encoded).unwrap())];
    match store.apply_commands(&batch, (index, 1)).unwrap().remove(0) {
        Ok(Outcome::Response(response)) => Ok(response),
        Ok(Outcome::Unread(unread)) => Ok(unread.read(ReadBounds::NONE).unwrap()),
        other => Err(rejection(&other.unwrap_err())),
    }
}

fn open(disk: &MemoryDisk, value_cache_bytes: usize) -> Store {
    let options = StoreOptions { segment_bytes: 4 << 10, value_cache_bytes, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options).unwrap()
}

/// Makes most values large. Equal values stay equal.
fn enlarge(value: &mut Bytes) {
    if value.last().is_some_and(|byte| byte % 4 != 0) {
        *value = value.repeat(2_000 / value.len() + 1).into();
    }
}

fn enlarge_txn(txn: &mut TxnRequest) {
    for compare in &mut txn.compare {
        if let CompareTarget::Value(value) = &mut compare.target {
            enlarge(value);
        }
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            RequestOp::Put(put) => enlarge(&mut put.value),
            RequestOp::Txn(txn) => enlarge_txn(txn),
            _ => {}
        }
    }
}

#[derive(Debug, Default)]
struct Pairs(Vec<KeyValue>);

impl RangeSink for Pairs {
    fn clear(&mut self) {
        self.0.clear();
    }

    fn reserve(&mut self, pairs: usize, _: usize) {
        self.0.reserve(pairs);
    }

    fn push(&mut self, pair: StoredEvent<'_>) {
        let StoredEvent { mod_revision, create_revision, version, lease, .. } = pair;
        let [key, value] = [pair.key, pair.value].map(Bytes::copy_from_slice);
        self.0.push(KeyValue { key, create_revision, mod_revision, version, value, lease });
    }
}

fn watch(store: &Store, start_revision: i64) -> WatchStream {
    let stream = store.open_watch_stream(Arc::new(|| ()));
    let request =
        WatchRequest { key: "\0".into(), range_end: "\0".into(), start_revision, prev_kv: true };
    store.watch(&stream, &request).unwrap();
    stream
}

/// Returns the pairs that watchers, a scan of the history and a backup see.
fn exported(store: &Store, live: &WatchStream) -> Vec<KeyValue> {
    let (mut pairs, first) = (Pairs::default(), store.compact_revision().max(1));
    for stream in [live, &watch(store, first)] {
        while let Some(told) = stream.take(1 << 20) {
            let events = match told {
                Told::Events(_, events) => events,
                Told::Behind(watcher) => {
                    let missed = store.read_missed(watcher, 10_000).unwrap();
                    stream.go_on(watcher, &missed);
                    missed.events
                }
            };
            pairs.0.extend(events.iter().flat_map(|it| it.prev_kv.iter().chain([&it.kv])).cloned());
        }
    }
    let mut scan = |event: StoredEvent<'_>| {
        pairs.push(event);
        ControlFlow::Continue(())
    };
    store.scan_events(first, &mut scan).unwrap();
    let mut back_up = |event: StoredEvent<'_>, _| {
        pairs.push(event);
        Ok(())
    };
    store.snapshot().unwrap().scan_keys(false, &|| true, &mut back_up).unwrap();
    pairs.0
}

/// Applies the same random commands to both stores, and compares all kinds of reads.
fn compare_round(rng: &mut Rng, plain: &Store, packed: &Store) {
    let streams = [watch(plain, 0), watch(packed, 0)];
    for _ in 0..40 {
        let mut request = generate::command(rng, plain.revision());
        match &mut request {
            Request::Put(put) => enlarge(&mut put.value),
            Request::Txn(txn) => enlarge_txn(txn),
            _ => {}
        }
        if kontiki_store::validate(&request, 128).is_ok() {
            assert_eq!(apply_compressed(packed, &request), apply(plain, &request));
        }
        let (read, mut pairs) = (generate::range(rng, plain.revision()), Pairs::default());
        let expected = plain.range(&read).ok();
        assert_eq!(packed.range(&read).ok(), expected);
        let mut streamed = packed.range_into(&read, usize::MAX, ReadBounds::NONE, &mut pairs).ok();
        streamed.iter_mut().for_each(|response| response.kvs.append(&mut pairs.0));
        assert_eq!(streamed, expected);
        if rng.one_in(10) {
            compact_fully(packed);
        }
    }
    assert_eq!(exported(packed, &streams[1]), exported(plain, &streams[0]));
    assert_eq!(packed.hash_kv(0).unwrap(), plain.hash_kv(0).unwrap());
    assert_eq!(packed.hash_keys(0).unwrap(), plain.hash_keys(0).unwrap());
}

#[test]
fn a_store_with_compression_behaves_like_one_without() {
    let mut sizes = [0; 2];
    for seed in 0..12 {
        let (mut rng, disk, plain) = (Rng::new(seed), MemoryDisk::volatile(), store());
        for round in 0..6 {
            let packed = open(&disk, [0, 1_500, 1 << 20][rng.below(3)]);
            compare_round(&mut rng, &plain, &packed);
            [&plain, &packed].into_iter().for_each(compact_fully);
            let size = packed.size_in_use_bytes();
            sizes = [sizes[0] + plain.size_in_use_bytes(), sizes[1] + size];
            match round % 3 {
                0 => packed.finish().unwrap(),
                1 => observed::copy(&packed, &packed).unwrap(),
                _ => {}
            }
            drop(packed);
            assert_eq!(open(&disk, 0).size_in_use_bytes(), size, "seed {seed}");
        }
    }
    assert!(sizes[1] < sizes[0] / 3, "{sizes:?}");
}

#[test]
fn small_and_incompressible_values_keep_the_released_encoding() {
    for value in ["v".repeat(1023), incompressible(200_000)] {
        assert_eq!(Request::Put(put("k", &value)).encode_compressed(), None);
    }
}

#[test]
fn the_format_version_rises_with_the_first_compressed_value() {
    let disks = [MemoryDisk::volatile(), MemoryDisk::volatile()];
    let [leader, follower] = disks.each_ref().map(|disk| open(disk, 0));
    for (len, expected) in [(1023, 2), (1024, 4)] {
        apply_compressed(&leader, &Request::Put(put("k", &"v".repeat(len)))).unwrap();
        leader.flush().unwrap();
        observed::copy(&leader, &follower).unwrap();
        for disk in &disks {
            let mut version = [0];
            disk.open(Path::new("/kv/STATE")).unwrap().read_at(16, &mut version).unwrap();
            assert_eq!(version, [expected]);
        }
    }
}

#[test]
fn a_memory_limit_counts_the_original_size() {
    let store = store();
    apply_compressed(&store, &Request::Put(put("k", &"v".repeat(1 << 20)))).unwrap();
    let bounds = ReadBounds { bytes_max: 1 << 20, ..ReadBounds::NONE };
    let result = store.range_within(&range("k", ""), bounds);
    assert!(matches!(result, Err(StoreError::NeedsRoom { .. })));
}

#[test]
fn a_corrupt_compressed_command_causes_errors_and_no_panic() {
    let request = PutRequest { prev_kv: true, ..put("k", &"value".repeat(300)) };
    let encoded = Request::Put(request).encode_compressed().unwrap();
    let (mut rejected, mut unreadable) = (0, 0);
    for bit in 0..encoded.len() * 8 {
        let (store, mut bytes) = (store(), encoded.clone());
        bytes[bit / 8] ^= 1 << (bit % 8);
        let Ok(command) = StoreCommand::decode(&bytes) else {
            rejected += 1;
            continue;
        };
        store.apply_commands(&[(1, 1, command)], (1, 1)).unwrap();
        unreadable += usize::from(store.range(&range("k", "")).is_err());
    }
    assert!(0 < rejected && 0 < unreadable);
}

#[test]
fn a_copied_value_stays_compressed() {
    let store = store();
    apply_compressed(&store, &Request::Put(put("k", &"v".repeat(10_000)))).unwrap();
    let size = store.size_in_use_bytes();
    apply(&store, &Request::Put(PutRequest { ignore_value: true, ..put("k", "") })).unwrap();
    assert_eq!(store.size_in_use_bytes(), 2 * size);
}
