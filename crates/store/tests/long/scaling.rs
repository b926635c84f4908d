//! The work of checkpoints, compaction and recovery, counted in steps and bytes.

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki_disk::{DiskFile, sim::SimDisk};
use kontiki_store::{Request, ScrubCursor, Store, StoreOptions};
use kontiki_test_support::{DiskHooks, HookedDisk};

use crate::support::{
    apply_batch, apply_compact, apply_delete, apply_put, compact_fully, delete,
    observed::copy,
    put, quiet,
    small::{DIR, files},
};

#[derive(Debug, Default)]
struct Traffic {
    read: AtomicUsize,
    written: AtomicUsize,
    largest: AtomicUsize,
    /// The next read compacts this store to its current revision.
    overtaken: OnceLock<Weak<Store>>,
    is_overtaking: AtomicBool,
}

impl DiskHooks for Traffic {
    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read.fetch_add(buf.len(), Relaxed);
        self.largest.fetch_max(buf.len(), Relaxed);
        if self.is_overtaking.swap(false, Relaxed) {
            let store = self.overtaken.get().unwrap().upgrade().unwrap();
            apply_compact(&store, apply_put(&store, &key(0), "later")).unwrap();
            compact_fully(&store);
        }
        file.read_at(offset, buf)
    }

    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.written.fetch_add(bytes.len(), Relaxed);
        self.largest.fetch_max(bytes.len(), Relaxed);
        file.write_at(offset, bytes)
    }
}

#[derive(Debug)]
struct Fixture {
    disk: SimDisk,
    traffic: Arc<Traffic>,
    options: StoreOptions,
}

impl Fixture {
    fn new(checkpoint_bytes: u64) -> Self {
        let options = StoreOptions { segment_bytes: 256 << 10, checkpoint_bytes, ..quiet() };
        Self { disk: SimDisk::new(), traffic: Arc::default(), options }
    }

    fn open(&self) -> Store {
        let disk = HookedDisk::new(self.disk.clone(), Arc::clone(&self.traffic));
        Store::open_on(disk, Path::new(DIR), self.options.clone()).unwrap()
    }

    /// Reopens the store without closing it. Returns the bytes that recovery read.
    fn recover(&self, store: Store) -> usize {
        store.flush().unwrap();
        let summary = |store: &Store| (store.quick_hash().state, store.size_in_use_bytes());
        let expected = summary(&store);
        drop(store);
        self.traffic.read.store(0, Relaxed);
        assert_eq!(summary(&self.open()), expected);
        self.traffic.read.load(Relaxed)
    }
}

fn key(number: usize) -> String {
    format!("k{number:07}")
}

fn fill(store: &Store, numbers: Range<usize>, value_len: usize) {
    let value = "v".repeat(value_len);
    let keys: Vec<_> = numbers.map(key).collect();
    for keys in keys.chunks(200) {
        apply_batch(store, &|key| Request::Put(put(key, &value)), keys);
    }
}

fn delete_and_compact(store: &Store, numbers: Range<usize>) {
    apply_delete(store, delete(&key(numbers.start), &key(numbers.end)));
    apply_compact(store, apply_put(store, "last", "")).unwrap();
    compact_fully(store);
}

#[test]
fn checkpoints_write_in_proportion_to_the_events() {
    for keys in [4_000, 40_000] {
        let fixture = Fixture::new(20_000);
        let store = fixture.open();
        for start in (0..keys).step_by(200) {
            fill(&store, start..start + 200, 40);
            compact_fully(&store);
        }
        let written = fixture.traffic.written.load(Relaxed) as u64;
        assert!(written < 2 * store.size_bytes(), "{written} bytes for {keys} keys");
    }
}

/// The writes make another checkpoint due before the previous one is complete.
#[test]
fn compaction_completes_while_checkpoints_are_always_due() {
    for keys in [2_000, 20_000] {
        let fixture = Fixture::new(1_000);
        let store = fixture.open();
        fill(&store, 0..keys, 10);
        let revision = store.revision();
        apply_compact(&store, revision).unwrap();
        let mut steps = 0;
        while !store.wait_compacted(revision, Duration::ZERO) {
            apply_put(&store, "busy", &"v".repeat(keys * 15));
            store.flush().unwrap();
            store.compact_step().unwrap();
            steps += 1;
            assert!(steps < 20 + keys / 200, "compaction of {keys} keys is starved");
        }
        assert_eq!(files(&fixture.disk, "ck").len(), 1);
    }
}

/// Otherwise the obsolete data would grow without bound while checkpoints are always due.
#[test]
fn compaction_reclaims_more_between_two_checkpoints_than_makes_one_due() {
    let interval = 4 << 20;
    let fixture = Fixture::new(interval);
    let store = fixture.open();
    fill(&store, 0..16_000, 1_000);
    fill(&store, 0..16_000, 1_000);
    apply_compact(&store, store.revision()).unwrap();
    let until_checkpoint = || {
        let previous = files(&fixture.disk, "ck");
        store.flush().unwrap();
        let size = store.size_bytes();
        while files(&fixture.disk, "ck") == previous {
            assert!(store.compact_step().unwrap());
        }
        size.saturating_sub(store.size_bytes())
    };
    until_checkpoint();
    fill(&store, 16_000..21_000, 1_000);
    let reclaimed = until_checkpoint();
    assert!(interval < reclaimed, "{reclaimed} bytes");
}

/// The checkpoint still has the deleted keys, and neither their puts nor their tombstones remain.
#[test]
fn a_checkpoint_stays_usable_after_its_keys_are_compacted_away() {
    for keys in [2_000, 20_000] {
        let fixture = Fixture::new(u64::MAX);
        let store = fixture.open();
        fill(&store, 0..keys, 1_000);
        store.close().unwrap();
        let store = fixture.open();
        delete_and_compact(&store, 0..300);
        let read = fixture.recover(store);
        assert!(read < 1_000_000 + keys * 30, "{read} bytes for {keys} keys");
    }
}

#[test]
fn rewrites_lead_to_a_checkpoint() {
    for keys in [2_000, 20_000] {
        let fixture = Fixture::new(300_000);
        let store = fixture.open();
        fill(&store, 0..keys, 1_000);
        let half: Vec<_> = (0..keys).step_by(2).map(key).collect();
        apply_batch(&store, &|key| Request::DeleteRange(delete(key, "")), &half);
        delete_and_compact(&store, 0..1);
        let read = fixture.recover(store);
        assert!(read < 700_000 + keys * 100, "{read} bytes for {keys} keys");
    }
}

#[test]
fn a_restore_leads_to_a_checkpoint() {
    for keys in [1_000, 10_000] {
        let source = Fixture::new(u64::MAX).open();
        fill(&source, 0..keys, 1_000);
        let fixture = Fixture::new(500_000);
        let store = fixture.open();
        copy(&source, &store).unwrap();
        compact_fully(&store);
        let read = fixture.recover(store);
        assert!(read < 100_000 + keys * 30, "{read} bytes for {keys} keys");
    }
}

/// Otherwise, every restart would need the memory of the deleted keys.
#[test]
fn a_much_smaller_index_leads_to_a_checkpoint() {
    let fixture = Fixture::new(u64::MAX);
    let store = fixture.open();
    let keys: Vec<_> = (0..1_000).map(|n| format!("{}{:010000}", key(n), 0)).collect();
    apply_batch(&store, &|key| Request::Put(put(key, "")), &keys);
    store.close().unwrap();
    let store = fixture.open();
    delete_and_compact(&store, 0..1_000);
    let read = fixture.recover(store);
    assert!(read < 10_000, "{read} bytes");
}

#[test]
fn a_hash_survives_compactions_that_overtake_it() {
    for hash in [Store::hash_kv, Store::hash_keys] {
        let fixture = Fixture::new(u64::MAX);
        let store = Arc::new(fixture.open());
        fill(&store, 0..1_000, 1_000);
        fill(&store, 0..1_000, 1_000);
        apply_compact(&store, 500).unwrap();
        store.flush().unwrap();
        let expected = hash(&store, 0).unwrap();
        fixture.traffic.overtaken.set(Arc::downgrade(&store)).unwrap();
        fixture.traffic.is_overtaking.store(true, Relaxed);
        assert_eq!(hash(&store, 0).unwrap(), expected);
        let revision = store.compact_revision();
        assert!(expected.revision < revision);
        compact_fully(&store);
        assert!(store.wait_compacted(revision, Duration::ZERO), "the hash has released its pin");
    }
}

/// One frame holds 12 MB of tombstones, which the rewrite must copy.
#[test]
fn no_scan_holds_a_large_frame() {
    let mut fixture = Fixture::new(u64::MAX);
    fixture.options.segment_bytes = 32 << 20;
    let store = fixture.open();
    let keys: Vec<_> = (0..12_000).map(|n| format!("{}{:01000}", key(n), n % 7)).collect();
    apply_batch(&store, &|key| Request::Put(put(key, "")), &keys);
    let before = apply_put(&store, "last", &"v".repeat(100));
    apply_delete(&store, delete("k", "l"));
    for _ in 0..40 {
        apply_put(&store, "garbage", &"v".repeat(500_000));
    }
    apply_compact(&store, before + 1).unwrap();
    store.flush().unwrap();

    fixture.traffic.largest.store(0, Relaxed);
    let hash = store.hash_kv(0).unwrap();
    compact_fully(&store);
    assert!(store.size_bytes() < 33_000_000, "the puts are gone: {}", store.size_bytes());
    store.scrub(&mut ScrubCursor::default(), u64::MAX).unwrap();
    assert_eq!(store.hash_kv(0).unwrap(), hash);
    store.remove_checkpoints();
    drop(store);
    assert_eq!(fixture.open().hash_kv(0).unwrap(), hash);
    assert!(fixture.traffic.largest.load(Relaxed) <= 4 << 20);
}
