//! A store that is loaded with its history equals the one that has applied the commands.

use std::{ops::ControlFlow, path::Path, sync::Arc};

use kontiki_store::{Store, StoreLoader, StoreOptions};

use crate::support::{
    apply_compact, apply_delete, apply_put, compact_fully, delete, disk::MemoryDisk,
    observed::ObservedState, quiet,
};

fn open(disk: &MemoryDisk) -> Store {
    let options = StoreOptions { segment_bytes: 256 << 10, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options).unwrap()
}

/// Loads all events of `source`, including those that are obsolete at `compact_revision`.
fn load(source: &Store, compact_revision: i64) -> MemoryDisk {
    let disk = MemoryDisk::default();
    let loader = StoreLoader::new(open(&disk), source.revision(), []).unwrap();
    let mut loader = loader.with_history(compact_revision);
    let mut last = (0, 0);
    let scanned = source.scan_events(1, &mut |event| {
        last = (event.mod_revision, if event.mod_revision == last.0 { last.1 + 1 } else { 0 });
        loader.put(event, last.1).unwrap();
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    loader.finish().unwrap();
    disk
}

fn assert_equal(loaded: &Store, source: &Store) {
    let mut state = ObservedState::of(loaded).unwrap();
    state.applied = source.applied();
    assert!(state == ObservedState::of(source).unwrap(), "at {}", source.compact_revision());
}

#[test]
fn the_history_is_readable_from_any_compact_revision() {
    for compact_revision in [-1, 2, 13, 25, 40] {
        let source = open(&MemoryDisk::default());
        for round in 0..40 {
            match round % 12 {
                11 => drop(apply_delete(&source, delete("k1", "k4"))),
                _ => drop(apply_put(&source, &format!("k{}", round % 5), &"v".repeat(round << 11))),
            }
        }
        let disk = load(&source, compact_revision);
        if 0 < compact_revision {
            apply_compact(&source, compact_revision).unwrap();
        }
        let loaded = open(&disk);
        assert_equal(&loaded, &source);
        for store in [&loaded, &source] {
            apply_compact(store, store.revision()).unwrap();
            compact_fully(store);
        }
        assert_equal(&loaded, &source);
        assert_eq!(loaded.quota_usage_bytes(), source.quota_usage_bytes());
    }
}

#[test]
fn a_large_revision_counts_as_memory_before_it_ends() {
    let loader = StoreLoader::new(open(&MemoryDisk::default()), 2, []).unwrap();
    let mut loader = loader.with_history(-1);
    for sub in 0..1_000_u32 {
        loader
            .put(kontiki_store::StoredEvent::new(&sub.to_be_bytes(), &[7; 1_000], 2), sub)
            .unwrap();
    }
    assert!(1_000_000 < loader.memory_bytes());
}

#[test]
fn a_loader_with_threads_stores_the_same_state() {
    let load = |background| {
        let disk = MemoryDisk::default();
        let options = StoreOptions { background, segment_bytes: 256 << 10, ..quiet() };
        let store = Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options).unwrap();
        let mut loader = StoreLoader::new(store, 2_000, []).unwrap();
        for revision in 2..=2_000_i64 {
            let key = revision.to_be_bytes();
            loader.put(kontiki_store::StoredEvent::new(&key, &[7; 1_000], revision), 0).unwrap();
        }
        (loader.finish().unwrap(), open(&disk))
    };
    let (expected, source) = load(false);
    let (result, loaded) = load(true);
    assert_eq!(result.digest, expected.digest);
    assert_eq!(loaded.key_count(), 1_999);
    assert_equal(&loaded, &source);
}

#[test]
fn a_frame_counts_as_memory_while_another_thread_stores_it() {
    let disk = Arc::new(MemoryDisk::default());
    let store = Store::open_on(disk, Path::new("/kv"), StoreOptions::default()).unwrap();
    let mut loader = StoreLoader::new(store, 3, []).unwrap();
    loader.put(kontiki_store::StoredEvent::new(b"large", &vec![7; 1 << 20], 2), 0).unwrap();
    loader.put(kontiki_store::StoredEvent::new(b"small", b"", 3), 0).unwrap();
    assert!(1 << 20 < loader.memory_bytes());
}
