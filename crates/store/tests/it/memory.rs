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

/// Each directory fills one leaf, which then loses its prefix to a short key or to a merge.
#[test]
fn the_count_does_not_rely_on_shared_prefixes() {
    let name = |directory: usize, number: usize| format!("t/{directory:04}/{number:0480}");
    let store = store();
    apply_put(&store, "z", "");
    create(&store, &(0..100 * 48).map(|n| name(n / 48, n % 48)).collect::<Vec<_>>());
    let full = store.memory_bytes();
    create(&store, &(0..100).map(|n| format!("t/{n:04}/index")).collect::<Vec<_>>());
    assert!(store.memory_bytes() < full + full / 10, "{} after {full}", store.memory_bytes());
    for directory in 0..100 {
        apply_delete(&store, delete(&name(directory, 24), &name(directory, 99)));
    }
    compact_all(&store);
    assert!(store.memory_bytes() < full, "{} after {full}", store.memory_bytes());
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
