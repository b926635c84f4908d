//! Compaction: valid revisions, retained events and space reclamation.

use std::{ops::ControlFlow, path::Path, sync::Arc};

use kontiki_store::{RangeRequest, RequestOp, Store, StoreOptions, WriteTimes};

use crate::support::{
    TIMEOUT, apply_compact, apply_delete, apply_put, apply_txn, compact_fully, delete,
    disk::MemoryDisk, keys, put, quiet, range, read, read_rejection, store, txn,
};

#[test]
fn compact_revisions_must_increase_and_exist() {
    let store = store();
    apply_put(&store, "k", "1");
    for (revision, response) in [
        (-2, Err("Compacted")),
        (-1, Err("Compacted")),
        (3, Err("FutureRevision")),
        (0, Ok(2)),
        (0, Err("Compacted")),
        (2, Ok(2)),
        (2, Err("Compacted")),
        (1, Err("Compacted")),
    ] {
        assert_eq!(apply_compact(&store, revision), response, "{revision}");
    }
    assert_eq!((store.compact_revision(), store.revision()), (2, 2));
}

#[test]
fn compaction_keeps_live_versions_and_removes_the_rest() {
    let store = store();
    apply_put(&store, "a", "1"); // 2
    apply_put(&store, "a", "2"); // 3
    apply_put(&store, "b", "1"); // 4
    apply_delete(&store, delete("b", "")); // 5
    apply_put(&store, "a", "3"); // 6
    let before = store.size_in_use_bytes();
    apply_compact(&store, 5).unwrap();
    assert_eq!(store.size_in_use_bytes(), before, "compaction is deferred");
    compact_fully(&store);
    // Of the five events, a@3, the tombstone b@5 and a@6 remain.
    assert_eq!(before - store.size_in_use_bytes(), 2 * (52 + 2));
    assert_eq!(read(&store, &RangeRequest { revision: 5, ..range("a", "z") }).kvs[0].value, "2");
    assert_eq!(
        read_rejection(&store, &RangeRequest { revision: 4, ..range("a", "") }),
        "Compacted"
    );
    apply_compact(&store, 6).unwrap();
    compact_fully(&store);
    assert_eq!(store.size_in_use_bytes(), 52 + 2, "only a@6");
    assert_eq!(keys(&read(&store, &range("a", "z"))), ["a"]);
}

/// A scan from the compact revision fails if another compaction overtakes it, instead of silently
/// skipping events.
#[test]
fn a_scan_overtaken_by_compaction_fails() {
    let scan = |is_overtaken: bool| {
        let store = store();
        let both = ["a", "b"].map(|key| RequestOp::Put(put(key, "1"))).to_vec();
        apply_txn(&store, &txn(both)).unwrap(); // 2
        apply_put(&store, "a", "2");
        apply_put(&store, "b", "2"); // 4
        apply_compact(&store, 2).unwrap();
        let mut seen = Vec::new();
        let scanned = store.scan_events(2, &mut |event| {
            if is_overtaken && seen.is_empty() {
                apply_compact(&store, 4).unwrap();
                compact_fully(&store);
            }
            seen.push((event.key[0], event.mod_revision));
            ControlFlow::Continue(())
        });
        (scanned.is_ok(), seen)
    };
    assert_eq!(scan(false), (true, vec![(b'a', 2), (b'b', 2), (b'a', 3), (b'b', 4)]));
    assert_eq!(scan(true), (false, vec![(b'a', 2)]));
}

/// etcd #18089, #19179: a watch that starts at the compact revision must see the deletion. The hash
/// covers every retained event, so it shows whether the tombstone is retained.
#[test]
fn a_tombstone_exactly_at_the_compact_revision_is_kept() {
    let sizes = [4, 5].map(|compact_revision| {
        let store = store();
        apply_put(&store, "k", "1"); // 2
        apply_put(&store, "k", "2"); // 3
        apply_delete(&store, delete("k", "")); // 4
        apply_put(&store, "other", "1"); // 5
        apply_compact(&store, compact_revision).unwrap();
        let hash = store.hash_kv(0).unwrap();
        compact_fully(&store);
        assert_eq!(store.hash_kv(0).unwrap(), hash, "removal does not change the hash");
        store.size_in_use_bytes()
    });
    let (tombstone, other) = (52 + 1, 52 + 5 + 1);
    assert_eq!(sizes, [tombstone + other, other]);
}

/// The revision must not decrease when compaction removes the latest event.
#[test]
fn the_revision_survives_compaction_of_all_events() {
    let disk = MemoryDisk::default();
    let open = || Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), quiet()).unwrap();
    let store = open();
    apply_put(&store, "k", "1");
    apply_delete(&store, delete("k", ""));
    apply_put(&store, "k", "1");
    apply_delete(&store, delete("k", "")); // 5
    apply_put(&store, "x", "1"); // 6
    apply_delete(&store, delete("x", "")); // 7
    apply_compact(&store, 6).unwrap();
    compact_fully(&store);
    apply_compact(&store, 7).unwrap();
    compact_fully(&store);
    store.close().unwrap();
    let store = open();
    assert_eq!((store.revision(), store.compact_revision()), (7, 7));
    assert_eq!(apply_put(&store, "k", "new"), 8);
    assert_eq!(read(&store, &range("k", "")).kvs[0].version, 1);
}

/// etcd #17780: nothing is removed until the compact revision is durable. Otherwise, a crash would
/// restore a store that claims history it has lost.
#[test]
fn nothing_is_removed_before_the_compact_revision_is_durable() {
    let disk = MemoryDisk::default();
    let store = Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), quiet()).unwrap();
    apply_put(&store, "k", "1");
    apply_put(&store, "k", "2");
    store.flush().unwrap();
    let before = store.size_in_use_bytes();
    apply_compact(&store, 3).unwrap();
    assert!(!store.compact_step().unwrap(), "the compact revision is not durable");
    assert_eq!(store.size_in_use_bytes(), before);
    store.flush().unwrap();
    assert!(store.compact_step().unwrap());
    assert_eq!(before - store.size_in_use_bytes(), 52 + 2);
}

/// The space of compacted events is reclaimed even when every segment has live events.
#[test]
fn segments_are_rewritten_and_space_is_reclaimed() {
    let disk = MemoryDisk::default();
    let options = StoreOptions { value_cache_bytes: 0, segment_bytes: 16 << 10, ..quiet() };
    let open =
        || Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options.clone()).unwrap();
    let mut store = open();
    let value = "x".repeat(500);
    let mut sizes = Vec::new();
    for round in 0..6 {
        for n in 0..600 {
            // Every seventh key is new, so that each segment keeps a live record.
            let key = if n % 7 == 0 { format!("{round}-{n}") } else { format!("k{n}") };
            apply_put(&store, &key, &value);
            if n % 100 == 0 {
                store.flush().unwrap();
            }
        }
        apply_compact(&store, store.revision()).unwrap();
        compact_fully(&store);
        store.flush().unwrap();
        sizes.push(store.size_bytes());
        let hash = store.hash_kv(0).unwrap();
        drop(store);
        store = open();
        assert_eq!(store.hash_kv(0).unwrap(), hash);
        let response = read(&store, &range("\0", "\0"));
        assert!(response.kvs.iter().all(|kv| kv.value.len() == 500));
        assert_eq!(response.count, 514 + (round + 1) * 86);
    }
    let needed = 1030 * (52 + 5 + 500);
    assert!(sizes[5] < needed * 10 / 7 + 3 * (16 << 10), "{sizes:?} bytes for {needed}");
}

/// A segment that cannot shrink further must not be rewritten again. Frame padding looks like
/// garbage, but a rewrite would not reclaim it.
#[test]
fn compaction_terminates_for_any_value_length() {
    for len in 0..8 {
        let options = StoreOptions { segment_bytes: 200, ..quiet() };
        let store = Store::in_memory(options).unwrap();
        // A few bytes of the first segment stay live, and the next segment is too large to merge
        // with.
        apply_put(&store, "k", &"v".repeat(len));
        for n in 0..6 {
            apply_put(&store, &format!("other-{}", n % 2), &"x".repeat(300));
        }
        apply_compact(&store, store.revision()).unwrap();
        store.flush().unwrap();
        let steps = (0..1000).take_while(|_| store.compact_step().unwrap()).count();
        assert!(steps < 1000, "values of {len} bytes are rewritten forever");
    }
}

#[test]
fn wait_compacted_returns_when_compaction_completes() {
    let store = Store::in_memory(StoreOptions::default()).unwrap();
    for n in 0..5000 {
        apply_put(&store, &format!("k{}", n % 100), "v");
    }
    apply_compact(&store, store.revision()).unwrap();
    assert!(store.wait_compacted(store.revision(), TIMEOUT));
    assert_eq!(
        store.size_in_use_bytes(),
        (0..100).map(|n| 53 + format!("k{n}").len() as u64).sum::<u64>()
    );
    let quiet = crate::support::store();
    apply_put(&quiet, "k", "1");
    apply_compact(&quiet, 2).unwrap();
    assert!(!quiet.wait_compacted(2, std::time::Duration::from_millis(1)), "no background work");
}

/// The active segment may be as large as a small disk, and no write may follow the last deletion.
#[test]
fn garbage_in_the_active_segment_is_reclaimed() {
    let store = store();
    for key in 0..30 {
        apply_put(&store, &format!("k{key}"), &"v".repeat(100_000));
    }
    apply_put(&store, "kept", "1");
    store.flush().unwrap();
    let before = store.size_bytes();
    apply_delete(&store, delete("k0", "k:"));
    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    compact_fully(&store); // the next segment must be durable first
    assert!(store.size_bytes() < before / 10, "{before} and {} bytes", store.size_bytes());
    assert!(store.wait_compacted(store.compact_revision(), std::time::Duration::ZERO));
    assert_eq!(keys(&read(&store, &range("a", "z"))), ["kept"]);
}

#[test]
fn the_hash_of_the_keys_at_a_revision_survives_compaction() {
    let store = store();
    apply_put(&store, "a", "1"); // 2
    apply_put(&store, "a", "2"); // 3
    apply_put(&store, "b", "1"); // 4
    apply_delete(&store, delete("a", "")); // 5
    apply_put(&store, "b", "2"); // 6
    let hash = |revision| store.hash_keys(revision).unwrap().hash;
    let before = [3, 4, 5, 6].map(hash);
    assert!(before.windows(2).all(|pair| pair[0] != pair[1]), "{before:?}");
    for (first, revision) in (3..=6).enumerate() {
        apply_compact(&store, revision).unwrap();
        assert_eq!((revision..=6).map(hash).collect::<Vec<_>>(), before[first..]);
        compact_fully(&store);
        assert_eq!((revision..=6).map(hash).collect::<Vec<_>>(), before[first..]);
    }
}

#[test]
fn defragmentation_reclaims_the_space_that_compaction_leaves() {
    // With large segments, all data is in the active one.
    for segment_bytes in [64 << 10, 64 << 20] {
        let disk = MemoryDisk::default();
        let options = StoreOptions { segment_bytes, ..quiet() };
        let open =
            || Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options.clone()).unwrap();
        let store = open();
        for n in 0..2000 {
            apply_put(&store, &format!("{}/{n:0200}", n % 8), &"x".repeat(500));
        }
        apply_delete(&store, delete("0/", "00"));
        apply_put(&store, "last", "1");
        apply_compact(&store, store.revision()).unwrap();
        compact_fully(&store);
        let unused_percent = || 100 - 100 * store.size_needed_bytes() / store.size_bytes();
        assert!(15 < unused_percent(), "{}%", unused_percent());
        let hash = store.hash_kv(0).unwrap();

        // The second run has nothing to do.
        for _ in 0..2 {
            store.defragment();
            (0..3).for_each(|_| compact_fully(&store));
            assert!(!store.is_defragmenting());
            assert!(unused_percent() <= 3, "{}%", unused_percent());
        }
        drop(store);
        assert_eq!(open().hash_kv(0).unwrap(), hash);
    }
}

#[test]
fn compactions_and_defragmentations_are_measured() {
    let store = store();
    let count = |times: WriteTimes| times.buckets.iter().map(|(_, count)| count).sum::<u64>();
    let counts = || [store.compaction_times(), store.defragmentation_times()].map(count);
    for value in ["1", "2", "3"] {
        apply_put(&store, "k", value);
    }
    compact_fully(&store);
    assert_eq!(counts(), [0, 0]);

    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    assert_eq!(counts(), [1, 0]);
    assert_eq!(store.compacted_versions(), 2);

    store.defragment();
    (0..3).for_each(|_| compact_fully(&store));
    assert_eq!(counts(), [1, 1]);
}
