//! How often, and in what steps, a snapshot reads the store's files.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use kontiki_disk::{DiskFile, MemoryDisk};
use kontiki_store::{
    Change, LeaseCommand, LiveKeys, PutRequest, Request, Store, StoreCommand, StoreOptions,
    StoredEvent,
};
use kontiki_test_support::{DiskHooks, HookedDisk};

use crate::support::{
    apply_batch, apply_compact, apply_delete, apply_put, compact_fully, delete, put, quiet,
};

#[derive(Debug, Default)]
struct Reads {
    total: AtomicUsize,
    largest: AtomicUsize,
}

impl DiskHooks for Reads {
    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.total.fetch_add(buf.len(), Relaxed);
        self.largest.fetch_max(buf.len(), Relaxed);
        file.read_at(offset, buf)
    }
}

fn open(options: StoreOptions) -> (Store, Arc<Reads>) {
    let reads = Arc::new(Reads::default());
    let disk = HookedDisk::new(MemoryDisk::volatile(), Arc::clone(&reads));
    (Store::open_on(disk, Path::new("/kv"), options).unwrap(), reads)
}

fn create(store: &Store, count: usize, key_len: usize) {
    let keys: Vec<String> = (0..count).map(|n| format!("k{n:0key_len$}")).collect();
    for batch in keys.chunks(500) {
        apply_batch(store, &|key| Request::Put(put(key, "v")), batch);
    }
}

type Found = Vec<(Vec<u8>, i64)>;

fn collect(found: &mut Found) -> impl FnMut(StoredEvent<'_>, u32) -> io::Result<()> {
    |event, _| {
        found.push((event.key.to_vec(), event.mod_revision));
        Ok(())
    }
}

fn all(mut keys: LiveKeys) -> Found {
    let mut found = Vec::new();
    while keys.next_batch(&mut collect(&mut found)).unwrap() {}
    found
}

#[test]
fn finding_the_live_keys_reads_the_store_once_at_any_size() {
    for count in [20_000, 200_000] {
        let (store, reads) = open(quiet());
        create(&store, count, 7);
        create(&store, count / 10, 7);
        let mut found = 0;
        let keys = store.snapshot().unwrap().scan_keys(false, &|| true, &mut |_, _| {
            found += 1;
            Ok(())
        });
        assert_eq!(found, count);
        let read = reads.total.load(Relaxed) as u64;
        let size = store.size_bytes();
        println!("{count} keys: read {read} of {size} bytes");
        assert!(read < size * 3 / 2);
        assert!(keys.unwrap().memory_bytes() < count / 3);
    }
}

/// Each case leaves the index in another relation to the snapshot.
#[test]
fn the_keys_do_not_depend_on_what_happens_to_the_store() {
    let overtake = |store: &Store| {
        apply_delete(store, delete("k", "l"));
        apply_compact(store, apply_put(store, "later", "")).unwrap();
        compact_fully(store);
    };
    let replace = |store: &Store| store.clear().unwrap();
    let changes: [&dyn Fn(&Store); 2] = [&overtake, &replace];
    for (has_history, change) in [false, true].into_iter().flat_map(|it| changes.map(|c| (it, c))) {
        let (store, _) = open(StoreOptions { segment_bytes: 8 << 10, ..quiet() });
        create(&store, 600, 3);
        create(&store, 300, 3);
        apply_compact(&store, apply_delete(&store, delete("k1", "k2")).revision).unwrap();
        create(&store, 150, 3);
        apply_delete(&store, delete("k5", "k6"));
        let snapshot = store.snapshot().unwrap();
        let mut during = Vec::new();
        let mut is_changed = false;
        let keys = snapshot.scan_keys(has_history, &|| true, &mut |event, sub| {
            if !std::mem::replace(&mut is_changed, true) {
                change(&store);
            }
            collect(&mut during)(event, sub)
        });
        assert_eq!(during.len(), if has_history { 850 } else { 550 });
        assert_eq!(all(keys.unwrap()), during);
        // The pin has ended with the preparation.
        compact_fully(&store);
        assert!(store.memory_bytes() < 10_000);
        let mut after = Vec::new();
        snapshot.scan_keys(has_history, &|| true, &mut collect(&mut after)).unwrap();
        assert_eq!(after, during);
    }
}

#[test]
fn a_large_deletion_is_never_held_whole() {
    let (store, reads) = open(quiet());
    create(&store, 6_000, 1_000);
    let mut cursor = store.snapshot().unwrap().end();
    apply_delete(&store, delete("k", "l"));
    let mut snapshot = store.snapshot().unwrap();
    for is_flushed in [false, true] {
        assert!(!is_flushed || snapshot.make_durable());
        let mut keys = snapshot.live_keys(&|| true).unwrap();
        let mut found = Vec::new();
        let unflushed = keys.memory_bytes();
        assert_eq!(is_flushed, unflushed < 1 << 20);
        while keys.next_batch(&mut collect(&mut found)).unwrap() {
            assert!(keys.memory_bytes() - unflushed < 5 << 20);
        }
        assert_eq!(found.len(), 6_000);
    }
    let mut events = 0;
    let mut count =
        |_, change: Change<'_>| events += usize::from(matches!(change, Change::Event(..)));
    while !snapshot.read_changes(&mut cursor, 2 << 20, &mut count).unwrap() {}
    assert_eq!(events, 6_000);

    let mut bytes = Vec::new();
    snapshot.write_to(&mut bytes).unwrap();
    let (other, other_reads) = open(quiet());
    other.restore(snapshot.applied(), &mut &bytes[..]).unwrap();
    assert!(reads.largest.load(Relaxed) <= 1 << 20 && other_reads.largest.load(Relaxed) <= 1 << 20);
    assert_eq!(other.hash_kv(0).unwrap(), store.hash_kv(0).unwrap());
}

#[test]
fn the_grants_of_a_large_frame_precede_its_events() {
    let (store, _) = open(quiet());
    let mut cursor = store.snapshot().unwrap().end();
    let leased = PutRequest { lease: 7, ..put("k", &"v".repeat(5 << 20)) };
    let batch = [
        (1, 1, StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 9 })),
        (2, 1, StoreCommand::Request(Request::Put(leased))),
    ];
    store.apply_commands(&batch, (2, 1)).unwrap();
    store.flush().unwrap();
    let mut is_granted = false;
    let mut events = 0;
    let mut check = |_, change: Change<'_>| {
        is_granted |= change == Change::Lease(7, Some(9));
        events += usize::from(is_granted && matches!(change, Change::Event(..)));
    };
    assert!(store.snapshot().unwrap().read_changes(&mut cursor, usize::MAX, &mut check).unwrap());
    assert_eq!(events, 1);
}

#[test]
fn random_access_returns_the_written_bytes() {
    let (store, _) = open(StoreOptions { segment_bytes: 500, ..quiet() });
    for n in 0..30 {
        apply_put(&store, &format!("k{}", n % 7), "value");
        if n == 20 {
            store.flush().unwrap();
        }
    }
    let mut bytes = Vec::new();
    store.snapshot().unwrap().write_to(&mut bytes).unwrap();
    let mut snapshot = store.snapshot().unwrap();
    for _ in 0..2 {
        for (start, len) in (0..bytes.len()).zip([0, 1, 70, 900].into_iter().cycle()) {
            let mut buf = vec![0; len];
            let read = snapshot.read_at(start as u64, &mut buf).ok().map(|()| &buf[..]);
            assert_eq!(read, bytes.get(start..start + len), "{len} bytes at {start}");
        }
        apply_put(&store, "later", "");
        assert!(snapshot.make_durable());
        apply_compact(&store, store.revision()).unwrap();
        compact_fully(&store);
    }
}

#[test]
fn a_snapshot_is_not_durable_before_the_log() {
    let (store, _) = open(quiet());
    store.follow_log(|| 1);
    apply_put(&store, "a", "");
    assert!(store.snapshot().unwrap().make_durable());
    apply_put(&store, "b", "");
    assert!(!store.snapshot().unwrap().make_durable());
}
