//! The disk reads of a watcher that catches up must not grow with the size of the store.

use std::{
    ops::ControlFlow,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use kontiki_disk::Call;
use kontiki_store::{Store, StoreOptions, Told, WatchRequest};

use crate::support::{apply_compact, apply_put, bytes, compact_fully, disk::MemoryDisk, quiet};

const VALUE_BYTES: usize = 32 << 10;

/// A store that counts the bytes it reads.
struct Metered {
    store: Store,
    bytes_read: Arc<AtomicUsize>,
}

impl Metered {
    fn new(segment_bytes: u64) -> Self {
        let (disk, bytes_read) = (MemoryDisk::volatile(), Arc::<AtomicUsize>::default());
        let counter = Arc::clone(&bytes_read);
        disk.fail_when(move |_, call| {
            if let Call::Read { len, .. } = call {
                counter.fetch_add(len, Relaxed);
            }
            None
        });
        let options = StoreOptions { segment_bytes, ..quiet() };
        let store = Store::open_on(Arc::new(disk), Path::new("/kv"), options).unwrap();
        Self { store, bytes_read }
    }

    fn put(&self, key: &str) -> i64 {
        let revision = apply_put(&self.store, key, &"v".repeat(VALUE_BYTES));
        self.store.flush().unwrap();
        revision
    }

    /// The bytes that are read to deliver the event of `revision`.
    fn cost_of_event(&self, revision: i64) -> usize {
        self.bytes_read.store(0, Relaxed);
        let mut found = None;
        let scanned = self.store.scan_events(revision, &mut |event| {
            found = Some(event.mod_revision);
            ControlFlow::Break(())
        });
        scanned.unwrap();
        assert_eq!(found, Some(revision));
        self.bytes_read.load(Relaxed)
    }
}

#[test]
fn a_scan_reads_only_the_segments_near_its_start() {
    let metered = Metered::new(2 * VALUE_BYTES as u64);
    let revisions: Vec<i64> = (0..100).map(|key| metered.put(&key.to_string())).collect();
    let bytes_max = 10 * VALUE_BYTES;

    let recent = metered.cost_of_event(revisions[99]);
    assert!(recent < bytes_max, "the first scan read {recent} bytes");
    metered.cost_of_event(revisions[0]);
    for revision in revisions {
        let bytes = metered.cost_of_event(revision);
        assert!(bytes < bytes_max, "{bytes} bytes for revision {revision}");
    }
}

#[test]
fn a_scan_resumes_within_a_rewritten_segment() {
    let metered = Metered::new(8 << 20);
    // The first segment has 3 MiB of garbage, and 5 MiB that compaction retains.
    let compacted = (0..96).map(|_| metered.put("overwritten")).last().unwrap();
    let revisions: Vec<i64> = (0..170).map(|key| metered.put(&key.to_string())).collect();
    let size = metered.store.size_bytes();
    apply_compact(&metered.store, compacted).unwrap();
    compact_fully(&metered.store);
    assert!(metered.store.size_bytes() < size - (2 << 20), "the segment was not rewritten");

    metered.cost_of_event(revisions[140]);
    for revision in revisions {
        let bytes = metered.cost_of_event(revision);
        assert!(bytes < 3 << 20, "{bytes} bytes for revision {revision}");
    }
}

#[test]
fn a_watcher_of_quiet_keys_does_not_read_the_history_of_other_keys() {
    let metered = Metered::new(2 * VALUE_BYTES as u64);
    let start_revision = metered.store.revision() + 1;
    let mut expected = Vec::new();
    for number in 1..=200 {
        metered.put(&format!("busy/{number}"));
        if number % 100 == 0 {
            expected.push(metered.put("quiet/key"));
        }
    }
    metered.cost_of_event(start_revision); // finds the first revision of each segment

    for (key, range_end) in [("quiet/key", ""), ("quiet/", "quiet0")] {
        metered.bytes_read.store(0, Relaxed);
        let stream = metered.store.open_watch_stream(Arc::new(|| ()));
        let (key, range_end) = (bytes(key), bytes(range_end));
        let request = WatchRequest { key, range_end, start_revision, prev_kv: false };
        metered.store.watch(&stream, &request).unwrap();
        let mut revisions = Vec::new();
        while let Some(Told::Behind(watcher)) = stream.take(1 << 20) {
            let missed = metered.store.read_missed(watcher, 1 << 20).unwrap();
            revisions.extend(missed.events.iter().map(|event| event.kv.mod_revision));
            stream.go_on(watcher, &missed);
        }
        assert_eq!(revisions, expected);
        let bytes_read = metered.bytes_read.load(Relaxed);
        assert!(bytes_read < 40 * VALUE_BYTES, "{request:?} read {bytes_read} bytes");
    }
}

#[test]
fn watchers_of_the_same_keys_share_one_scan() {
    let metered = Metered::new(8 << 20);
    let mut revisions: Vec<i64> = (0..40).map(|key| metered.put(&format!("k{key}"))).collect();
    let streams = [0, 0, 17, 39].map(|first| {
        let stream = metered.store.open_watch_stream(Arc::new(|| ()));
        let (key, range_end, start_revision) = (bytes("k"), bytes("l"), revisions[first]);
        let request = WatchRequest { key, range_end, start_revision, prev_kv: false };
        metered.store.watch(&stream, &request).unwrap();
        (first, stream)
    });
    for (number, (first, stream)) in streams.iter().enumerate() {
        if number == 2 {
            revisions.push(metered.put("k/after the shared scan"));
        }
        metered.bytes_read.store(0, Relaxed);
        let mut received = Vec::new();
        while let Some(Told::Behind(watcher)) = stream.take(1 << 20) {
            let missed = metered.store.read_missed(watcher, (1 << 20) >> number).unwrap();
            received.extend(missed.events.iter().map(|event| event.kv.mod_revision));
            stream.go_on(watcher, &missed);
        }
        assert_eq!(received, revisions[*first..]);
        assert_eq!(metered.bytes_read.load(Relaxed) == 0, number % 2 == 1, "watcher {number}");
    }
}
