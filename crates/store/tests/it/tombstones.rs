//! Deleted keys must not be resurrected. Compaction may rewrite the segment with a tombstone before
//! the segment with the put that it deletes. A later reader of the segments, in recovery or from a
//! snapshot, must not find the put without its tombstone.

use std::{ops::ControlFlow, path::Path};

use kontiki_disk::sim::SimDisk;
use kontiki_store::{RangeRequest, Request, RequestOp, Store};

use crate::support::{
    apply_batch, apply_compact, apply_txn, compact_fully, delete, keys,
    observed::{ObservedState, copy},
    put, quiet, range, read,
    small::{files, open},
    txn,
};

fn some(letter: &str, from: usize, to: usize) -> Vec<String> {
    (from..to).map(|n| format!("{letter}{n}")).collect()
}

/// Returns a put of about a tenth of a segment.
fn fill(key: &str) -> Request {
    Request::Put(put(key, &"v".repeat(70)))
}

/// Writes ten keys in one command, which is never split. Deleting two of them causes no rewrite.
fn fill_first_segment(store: &Store) {
    let puts = some("a", 0, 10).into_iter().map(|key| RequestOp::Put(put(&key, &"v".repeat(70))));
    apply_txn(store, &txn(puts.collect())).unwrap();
    store.flush().unwrap();
}

fn delete_one(key: &str) -> Request {
    Request::DeleteRange(delete(key, ""))
}

/// Returns a store whose first segment is mostly live but holds two deleted keys. Their tombstones
/// were in the second segment, which was mostly garbage and has been rewritten.
fn compacted(disk: &SimDisk) -> Store {
    let store = open(disk).unwrap();
    fill_first_segment(&store);
    apply_batch(&store, &delete_one, &some("a", 0, 2));
    apply_batch(&store, &fill, &some("b", 0, 5));
    apply_batch(&store, &delete_one, &some("b", 0, 5));
    apply_batch(&store, &fill, &["a1".to_owned()]);
    apply_compact(&store, store.revision() - 1).unwrap();
    compact_fully(&store);
    assert!(!is_copy(&files(disk, "seg")[0]), "{:?}", disk.files());
    store
}

fn is_copy(path: &Path) -> bool {
    !path.display().to_string().ends_with("-00000000.seg")
}

fn is_copied(disk: &SimDisk) -> bool {
    files(disk, "seg").iter().any(|path| is_copy(path))
}

#[test]
fn deleted_keys_stay_deleted_after_a_restart() {
    let disk = SimDisk::new();
    let store = compacted(&disk);
    let reference = ObservedState::of(&store).unwrap();
    drop(store);
    assert!(is_copied(&disk), "{:?}", disk.files());
    let store = open(&disk).unwrap();
    assert_eq!(keys(&read(&store, &range("a0", "a2"))), ["a1"]);
    // The key is also absent between its deletion and the later put.
    let before = RangeRequest { revision: store.revision() - 1, ..range("a0", "a2") };
    assert_eq!(read(&store, &before).count, 0);
    assert!(ObservedState::of(&store).unwrap() == reference);
}

#[test]
fn deleted_keys_stay_deleted_in_a_snapshot() {
    let disk = SimDisk::new();
    let store = compacted(&disk);
    let other = Store::in_memory(quiet()).unwrap();
    copy(&store, &other).unwrap();
    assert!(ObservedState::of(&other).unwrap() == ObservedState::of(&store).unwrap());
}

/// An older checkpoint still contains the key, so the segments must retain its tombstone.
#[test]
fn deleted_keys_stay_deleted_with_an_older_checkpoint() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    fill_first_segment(&store);
    store.close().unwrap();
    let store = open(&disk).unwrap();
    apply_batch(&store, &delete_one, &some("a", 0, 2));
    apply_batch(&store, &fill, &some("b", 0, 5));
    apply_batch(&store, &delete_one, &some("b", 0, 5));
    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    let reference = ObservedState::of(&store).unwrap();
    drop(store);
    assert!(is_copied(&disk) && files(&disk, "ck").len() == 1, "{:?}", disk.files());
    assert!(ObservedState::of(&open(&disk).unwrap()).unwrap() == reference);
}

/// Of the segments before the tombstone's, one has been rewritten and another has not.
#[test]
fn a_tombstone_is_kept_while_an_older_segment_may_need_it() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    fill_first_segment(&store);
    apply_batch(&store, &fill, &some("b", 0, 5));
    apply_batch(&store, &fill, &some("c", 0, 5));
    apply_batch(&store, &delete_one, &some("a", 0, 2));
    apply_batch(&store, &fill, &some("d", 0, 5));
    apply_batch(&store, &delete_one, &[some("b", 0, 5), some("d", 0, 4)].concat());
    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    let reference = ObservedState::of(&store).unwrap();
    drop(store);
    let copies = files(&disk, "seg").iter().filter(|path| is_copy(path)).count();
    assert_eq!(copies, 2, "the segments of b and of the tombstones: {:?}", disk.files());
    assert!(ObservedState::of(&open(&disk).unwrap()).unwrap() == reference);
}

/// A put and a deletion of the same key may share a revision. At the compact revision, watchers
/// receive only the retained events.
#[test]
fn watchers_see_only_retained_events_at_the_compact_revision() {
    let store = crate::support::store();
    let ops = vec![RequestOp::Put(put("k", "v")), RequestOp::DeleteRange(delete("a", "z"))];
    apply_txn(&store, &txn(ops)).unwrap();
    let versions = |revision| {
        let mut versions = Vec::new();
        let scanned = store.scan_events(revision, &mut |event| {
            versions.push(event.version);
            ControlFlow::Continue(())
        });
        scanned.unwrap();
        versions
    };
    assert_eq!(versions(2), [1, 0]);
    apply_compact(&store, 2).unwrap();
    assert_eq!(versions(2), [0]);
    compact_fully(&store);
    assert_eq!(versions(2), [0]);
}

/// Tombstones are not retained forever. Once they use enough space, the puts that they delete are
/// removed, and then the tombstones themselves.
#[test]
fn tombstones_are_eventually_reclaimed() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    apply_batch(&store, &fill, &some("static", 0, 10));
    apply_batch(&store, &delete_one, &some("static", 0, 2));
    let mut sizes = Vec::new();
    for round in 0..60 {
        let passing = some(&format!("{round:03}-"), 0, 5);
        apply_batch(&store, &fill, &passing);
        apply_batch(&store, &delete_one, &passing);
        apply_compact(&store, store.revision()).unwrap();
        compact_fully(&store);
        sizes.push(store.size_bytes());
        let reference = ObservedState::of(&store).unwrap();
        let disk = disk.fork();
        disk.kill();
        assert!(ObservedState::of(&open(&disk).unwrap()).unwrap() == reference, "round {round}");
    }
    // Eight keys of 130 bytes, and a few segments of 700.
    assert!(sizes.iter().all(|size| *size < 5000), "{sizes:?}");
}
