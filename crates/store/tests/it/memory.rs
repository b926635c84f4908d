//! The memory of the index and the cache, and the work that a page of a list takes.

use std::{cell::Cell, ops::Range};

use kontiki_store::{
    LeaseCommand, PutRequest, RangeRequest, ReadBounds, Request, Store, StoreCommand, StoreOptions,
};

use crate::support::{
    apply_batch, apply_compact, apply_delete, apply_put, compact_fully, delete, put, quiet, range,
    read, store,
};

fn numbered(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|n| format!("k/{n:098}")).collect()
}

fn create(store: &Store, keys: &[String]) {
    apply_batch(store, &|key| Request::Put(put(key, "v")), keys);
}

/// Compacts everything, including the tombstones of the last revision.
fn compact_all(store: &Store) {
    let revision = apply_put(store, "last", "");
    apply_compact(store, revision).unwrap();
    compact_fully(store);
}

/// Returns the count of a page, and the number of times that reading it took the lock.
fn page(store: &Store, request: &RangeRequest) -> (i64, usize) {
    let steps = Cell::new(0);
    let is_wanted = || {
        steps.set(steps.get() + 1);
        true
    };
    let bounds = ReadBounds { bytes_max: usize::MAX, is_wanted: &is_wanted };
    (store.range_within(request, bounds).unwrap().count, steps.get())
}

#[test]
fn a_page_does_not_visit_the_remaining_keys() {
    let (store, keys) = (store(), numbered(0..60_000));
    create(&store, &keys);
    let (first, revision) = (RangeRequest { limit: 10, ..range("k/", "k0") }, store.revision());
    let (_, steps) = page(&store, &first);
    apply_delete(&store, delete(&keys[30_000], ""));
    assert_eq!(page(&store, &first), (59_999, steps));
    // Kubernetes reads later pages at the revision of the first.
    assert_eq!(page(&store, &RangeRequest { revision, ..first.clone() }), (60_000, steps));

    // Keys that have changed since must be visited, in several steps.
    apply_delete(&store, delete(&keys[20], &keys[50_000]));
    let (count, more_steps) = page(&store, &RangeRequest { revision, ..first.clone() });
    assert!(count == 60_000 && steps < more_steps, "{count} keys in {more_steps} steps");
    assert_eq!(page(&store, &first), (10_020, steps));
}

#[test]
fn deleting_needs_no_memory_and_compaction_releases_it() {
    let (store, keys) = (store(), numbered(0..20_000));
    create(&store, &keys);
    create(&store, &keys[..5_000]);
    let full = store.memory_bytes();
    assert_eq!(apply_delete(&store, delete("k/", "k0")).deleted, 20_000);
    assert_eq!(store.memory_bytes(), full);
    compact_all(&store);
    assert!(store.memory_bytes() < full / 50, "{} of {full} bytes remain", store.memory_bytes());
}

#[test]
fn keys_share_their_prefixes() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut random = |len: usize| (0..len).map(|_| rng.lowercase()).collect::<String>();
    let mut pods = Vec::new();
    for namespace in 0..100 {
        for _ in 0..20 {
            let set = format!("/registry/pods/team-{namespace:04}/{}-{}", random(16), random(10));
            pods.extend((0..10).map(|_| format!("{set}-{}", random(5))));
        }
    }
    rng.shuffle(&mut pods);
    for (keys, bytes_max) in [(pods, 125), (numbered(0..20_000), 90)] {
        let store = store();
        create(&store, &keys);
        let per_key = store.memory_bytes() / keys.len() as u64;
        assert!((72..=bytes_max).contains(&per_key), "{per_key} bytes for {}", keys[0]);
    }
}

#[test]
fn the_estimated_growth_covers_keys_history_and_leases() {
    let (store, mut rng) = (store(), fastrand::Rng::with_seed(2));
    let keys: Vec<String> =
        (0..3_000).map(|n| (0..n % 700 + 1).map(|_| rng.alphanumeric()).collect()).collect();
    let grants = (1..=3_000).map(|id| StoreCommand::Lease(LeaseCommand::Grant { id, ttl: 9 }));
    let puts = |lease| {
        let put = move |key: &String| Request::Put(PutRequest { lease, ..put(key, "") });
        keys.iter().map(put).map(StoreCommand::Request).collect::<Vec<_>>()
    };
    for commands in [grants.collect(), puts(0), puts(0), puts(1)] {
        let (before, estimate): (u64, u64) =
            (store.memory_bytes(), commands.iter().map(Store::memory_growth_bytes).sum());
        let indexed = (store.applied().0 + 1..).zip(commands);
        let batch: Vec<_> = indexed.map(|(index, command)| (index, 1, command)).collect();
        store.apply_commands(&batch, (batch.last().unwrap().0, 1)).unwrap();
        let growth = store.memory_bytes() - before;
        assert!(0 < growth && growth <= estimate, "{growth} bytes, estimated {estimate}");
    }
}

#[test]
fn the_cache_stays_near_its_limit_beside_many_uncached_keys() {
    let store = Store::in_memory(StoreOptions { value_cache_bytes: 0, ..quiet() }).unwrap();
    create(&store, &numbered(0..50_000));
    store.resize_cache(80_000);
    let large: Vec<String> = (0..500).map(|n| format!("z/{n}")).collect();
    apply_batch(&store, &|key| Request::Put(put(key, &"v".repeat(1_000))), &large);
    assert!((60_000..=90_000).contains(&store.cached_bytes()), "{}", store.cached_bytes());

    assert_eq!(read(&store, &range("z/", "z0")).kvs.len(), 500);
    store.resize_cache(0);
    assert_eq!(store.cached_bytes(), 0);
}
