//! Tests that a full disk delays flushes and compaction, but loses no data and fails nothing.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use kontiki_disk::sim::{Habits, SimDisk};
use kontiki_disk::{Disk, DiskFile};
use kontiki_store::{OpenError, Request, Store, StoreCommand, StoreOptions};
use kontiki_test_support::{DiskHooks, HookedDisk};
use parking_lot::Mutex;

use crate::support::{
    TIMEOUT, apply_batch, apply_compact, apply_delete, apply_put, compact_fully, delete,
    disk::MemoryDisk, put, quiet, range, read,
};

const DIR: &str = "/kv";

/// A disk on which files cannot be created or written while it is full.
#[derive(Debug, Default)]
struct FullDisk {
    /// The files, without injected faults.
    files: MemoryDisk,
    is_full: AtomicBool,
    /// The sequence of file removals and directory syncs.
    dir_operations: Mutex<Vec<&'static str>>,
    /// Notified of each such operation.
    listener: Mutex<Option<mpsc::Sender<()>>>,
}

impl FullDisk {
    fn new() -> Arc<Self> {
        Arc::default()
    }

    fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    fn check(&self) -> io::Result<()> {
        let is_full = self.is_full.load(Ordering::Relaxed);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn record(&self, operation: &'static str) {
        self.dir_operations.lock().push(operation);
        self.listener.lock().take_if(|listener| listener.send(()).is_err());
    }

    /// Checks `condition` after each directory operation of the writer thread, until it holds.
    fn eventually(&self, condition: impl Fn() -> bool) -> bool {
        let (listener, operations) = mpsc::channel();
        *self.listener.lock() = Some(listener);
        for _ in 0..10_000 {
            if condition() || operations.recv_timeout(TIMEOUT).is_err() {
                break;
            }
        }
        condition()
    }

    fn store(self: &Arc<Self>) -> Store {
        self.store_with(6000)
    }

    fn store_with(self: &Arc<Self>, checkpoint_bytes: u64) -> Store {
        let options =
            StoreOptions { value_cache_bytes: 0, segment_bytes: 2000, checkpoint_bytes, ..quiet() };
        self.open_store(options)
    }

    fn open_store(self: &Arc<Self>, options: StoreOptions) -> Store {
        let disk = HookedDisk::new(self.files.clone(), Arc::clone(self));
        Store::open_on(disk, Path::new(DIR), options).unwrap()
    }
}

impl DiskHooks for FullDisk {
    fn before_create(&self, _: &Path) -> io::Result<()> {
        self.check()
    }

    fn before_remove(&self, _: &Path) -> io::Result<()> {
        self.record("remove");
        Ok(())
    }

    fn before_sync_dir(&self, _: &Path) -> io::Result<()> {
        self.record("sync");
        Ok(())
    }

    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.check().is_err() {
            // A short write precedes the error.
            file.write_at(offset, &bytes[..bytes.len() / 2])?;
        }
        self.check()?;
        file.write_at(offset, bytes)
    }
}

fn put_some(store: &Store, from: usize) {
    for n in from..from + 10 {
        apply_put(store, &format!("key-{n:03}"), &"v".repeat(100));
    }
}

/// While the disk is full, commands are applied and retained, but not reported as durable.
#[test]
fn buffered_frames_are_flushed_when_space_returns() {
    let disk = FullDisk::new();
    let store = disk.store();
    put_some(&store, 0);
    store.flush().unwrap();
    assert_eq!((store.durable_applied(), store.is_full()), (10, false));

    disk.set_full(true);
    for round in 1..4 {
        // This exceeds a segment, so a new file is needed too.
        put_some(&store, round * 10);
        store.flush().unwrap();
        assert_eq!((store.durable_applied(), store.is_full()), (10, true));
        assert!(store.check().is_ok());
        let all = read(&store, &range("a", "z"));
        assert_eq!(all.count, i64::try_from(round * 10 + 10).unwrap());
        assert!(all.kvs.iter().all(|kv| kv.value.len() == 100));
    }

    disk.set_full(false);
    store.flush().unwrap();
    assert_eq!((store.durable_applied(), store.is_full()), (40, false));
    let hash = store.hash_kv(0).unwrap();
    drop(store);
    let store = disk.store();
    assert_eq!((store.applied().0, store.hash_kv(0).unwrap()), (40, hash));
}

/// Compaction and checkpoints back off, and leave no temporary files.
#[test]
fn maintenance_waits_for_space() {
    let disk = FullDisk::new();
    let store = disk.store();
    for _ in 0..4 {
        put_some(&store, 0);
    }
    apply_compact(&store, store.revision()).unwrap();
    store.flush().unwrap();
    let (size, hash) = (store.size_bytes(), store.hash_kv(0).unwrap());

    disk.set_full(true);
    for _ in 0..100 {
        store.compact_step().unwrap();
    }
    assert_eq!(store.hash_kv(0).unwrap(), hash);
    let names = disk.files.list(Path::new(DIR)).unwrap();
    let remains = |name: &PathBuf| name.extension().is_some_and(|kind| kind == "tmp");
    assert!(!names.iter().any(remains), "{names:?}");

    disk.set_full(false);
    put_some(&store, 0);
    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    assert!(store.size_bytes() < size, "{} after {size}", store.size_bytes());
}

/// A stalled compaction resumes after enough successful writes, and is not reported as complete
/// before that.
#[test]
fn compaction_resumes_after_successful_writes() {
    let disk = FullDisk::new();
    let store = disk.store_with(u64::MAX);
    for _ in 0..4 {
        put_some(&store, 0);
    }
    let revision = apply_compact(&store, store.revision()).map(|_| store.revision()).unwrap();
    store.flush().unwrap();
    assert!(store.compact_step().unwrap(), "obsolete versions are removed from the index");
    disk.set_full(true);
    while store.compact_step().unwrap() {}
    assert!(!store.wait_compacted(revision, Duration::ZERO), "the space is not reclaimed yet");

    disk.set_full(false);
    for _ in 0..10 {
        put_some(&store, 0);
    }
    store.flush().unwrap();
    let size = store.size_bytes();
    while store.compact_step().unwrap() {}
    assert!(store.wait_compacted(revision, Duration::ZERO));
    assert!(store.size_bytes() < size, "{} after {size}", store.size_bytes());
}

/// Shutdown releases an apply that is blocked by backpressure.
#[test]
fn shutdown_does_not_wait_for_space() {
    let disk = FullDisk::new();
    let options = StoreOptions { pending_bytes_max: 1000, ..StoreOptions::default() };
    let store = disk.open_store(options);
    disk.set_full(true);
    thread::scope(|scope| {
        let writer = scope.spawn(|| put_some(&store, 0));
        while !store.is_full() {
            thread::yield_now();
        }
        assert!(!writer.is_finished(), "backpressure blocks the writer");
        store.wait_no_more();
        writer.join().unwrap();
    });
    store.finish().unwrap();
    assert_eq!((store.applied().0, store.durable_applied()), (10, 0));
}

/// A rename by an earlier process may not survive a power failure, so the files that it supersedes
/// must remain until the directory is synced.
#[test]
fn the_directory_is_synced_before_obsolete_files_are_removed() {
    let disk = FullDisk::new();
    drop(disk.store());
    let left = Path::new(DIR).join("00000000-0000000000000001-00000000.seg");
    disk.files.create(&left).unwrap();
    disk.dir_operations.lock().clear();
    drop(disk.store());
    assert!(disk.files.open(&left).is_err(), "a file of an old epoch is removed");
    assert_eq!(disk.dir_operations.lock()[..2], ["sync", "remove"]);
}

/// A full cluster accepts no writes, so compaction must not depend on them to resume.
#[test]
fn compaction_resumes_without_writes_when_space_returns() {
    // The disk is full either when `STATE` is updated, or when the first segment is rewritten.
    for steps_with_space in [0, 1] {
        let disk = FullDisk::new();
        let store = disk.store_with(u64::MAX);
        (0..4).for_each(|_| put_some(&store, 0));
        let revision = store.revision();
        apply_compact(&store, revision).unwrap();
        store.flush().unwrap();
        (0..steps_with_space).for_each(|_| assert!(store.compact_step().unwrap()));
        disk.set_full(true);
        while store.compact_step().unwrap() {}
        assert!(!store.wait_compacted(revision, Duration::ZERO));

        disk.set_full(false);
        for _ in 0..200 {
            store.compact_step().unwrap();
        }
        assert!(store.wait_compacted(revision, Duration::ZERO), "{steps_with_space} steps");
    }
}

#[test]
fn the_writer_thread_retries_a_compaction_that_found_the_disk_full() {
    let disk = FullDisk::new();
    let store = disk.store_with(u64::MAX);
    (0..4).for_each(|_| put_some(&store, 0));
    let revision = store.revision();
    apply_compact(&store, revision).unwrap();
    store.close().unwrap();

    disk.set_full(true);
    let flush_interval = Duration::from_millis(1);
    let options = StoreOptions { segment_bytes: 2000, flush_interval, ..StoreOptions::default() };
    let store = disk.open_store(options);
    let size = store.size_bytes();
    // Each attempt to replace `STATE` begins by removing its temporary file.
    disk.dir_operations.lock().clear();
    assert!(
        disk.eventually(|| 3 <= disk.dir_operations.lock().len()),
        "the compaction is not retried"
    );
    disk.set_full(false);
    assert!(disk.eventually(|| store.size_bytes() < size), "no space was reclaimed");
}

fn open_limited(disk: &SimDisk) -> Store {
    let options = StoreOptions { segment_bytes: 4000, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options).unwrap()
}

fn put_batches(store: &Store, keys: &[String]) {
    keys.chunks(10).for_each(|keys| apply_batch(store, &|key| Request::Put(put(key, "v")), keys));
}

#[test]
fn the_footprint_bounds_the_size_after_any_deletion() {
    let keys: Vec<_> = (0..300).map(|n| format!("k{n:0width$}", width = n % 70)).collect();
    for is_one_by_one in [false, true] {
        let disk = SimDisk::new();
        let store = open_limited(&disk);
        put_batches(&store, &keys);
        put_batches(&store, &keys[..100]);
        apply_delete(&store, delete("k1", "k2"));
        let (before, request) = (store.footprint_bytes(), put("k1", "again"));
        let growth = store.growth_bytes(&StoreCommand::Request(Request::Put(request)));
        apply_put(&store, "k1", "again");
        assert!((before + 1..=before + growth).contains(&store.footprint_bytes()));

        store.flush().unwrap();
        let footprint = store.footprint_bytes();
        drop(store);
        let store = open_limited(&disk);
        assert_eq!(store.footprint_bytes(), footprint, "recovery counts the same keys");

        for key in keys.iter().filter(|_| is_one_by_one) {
            apply_delete(&store, delete(key, ""));
        }
        apply_delete(&store, delete("k", "l"));
        store.flush().unwrap();
        assert!(store.size_bytes() <= footprint, "{} > {footprint}", store.size_bytes());
        assert!(store.footprint_bytes() < store.size_bytes() + 100, "no key is left to delete");
    }
}

/// The tombstones must be retained while older segments hold the deleted puts. Their copy does not
/// fit before those segments are rewritten.
#[test]
fn a_large_segment_of_tombstones_does_not_block_compaction() {
    let disk = SimDisk::new();
    let store = open_limited(&disk);
    let prefix = |n: usize| if n.is_multiple_of(10) { "keep" } else { "drop" };
    put_batches(&store, &(0..2000).map(|n| format!("{}{n:05}", prefix(n))).collect::<Vec<_>>());
    apply_delete(&store, delete("drop", "droq"));
    let revision = apply_put(&store, "later", "v");
    apply_compact(&store, revision).unwrap();
    store.flush().unwrap();
    disk.set_capacity(disk.used() + 10_000);
    compact_fully(&store);
    assert!(store.wait_compacted(revision, Duration::ZERO));
}

/// The log holds the batch too, and frees only what the store has made durable.
#[test]
fn a_batch_that_exceeds_the_free_space_is_flushed_in_part() {
    let disk = SimDisk::new();
    let store = open_limited(&disk);
    disk.set_capacity(disk.used() + 20_000);
    let keys: Vec<_> = (0..1_000).map(|n| format!("k{n:0100}")).collect();
    apply_batch(&store, &|key| Request::Put(put(key, "v")), &keys);
    store.flush().unwrap();
    assert!(store.is_full());
    assert!((50..1_000).contains(&store.durable_applied()), "{}", store.durable_applied());
}

#[test]
fn the_checkpoint_is_removed_to_make_space_for_a_flush() {
    let disk = SimDisk::new();
    let store = open_limited(&disk);
    put_batches(&store, &(0..500).map(|n| format!("k{n}")).collect::<Vec<_>>());
    store.close().unwrap();
    let store = open_limited(&disk);
    disk.set_capacity(disk.used());
    apply_delete(&store, delete("k1", ""));
    store.flush().unwrap();
    assert!(store.is_full());
    store.flush().unwrap();
    assert!(!store.is_full());
    drop(store);
    assert_eq!(open_limited(&disk).key_count(), 499);
}

#[test]
fn opening_removes_a_previous_checkpoint_that_a_crash_left_behind() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), quiet()).unwrap();
    apply_put(&store, "k", "v");
    store.close().unwrap();
    let checkpoints = || {
        let files = std::fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().path());
        files.filter(|it| it.extension() == Some("ck".as_ref())).collect::<Vec<_>>()
    };
    let newest = checkpoints();
    std::fs::copy(&newest[0], dir.path().join("00000001-0000000000000000.ck")).unwrap();
    assert_eq!(checkpoints().len(), 2);
    let _store = Store::open(dir.path(), quiet()).unwrap();
    assert_eq!(checkpoints(), newest);
}

#[test]
fn the_error_of_a_restart_on_a_full_copy_on_write_disk_gives_the_remedy() {
    let disk = SimDisk::new();
    disk.set_habits(Habits { copies_on_write: true, ..Habits::default() });
    let store = open_limited(&disk);
    apply_put(&store, "key", "value");
    store.flush().unwrap();
    drop(store);

    disk.set_capacity(disk.used());
    let result = Store::open_on(Arc::new(disk.clone()), Path::new(DIR), quiet());
    let Err(OpenError::Io { source, .. }) = result else { panic!("{result:?}") };
    assert!(source.to_string().contains("delete other files"), "{source}");
    assert_eq!(source.downcast_ref().map(io::Error::kind), Some(io::ErrorKind::StorageFull));

    disk.set_capacity(disk.used() + (64 << 10));
    assert_eq!(open_limited(&disk).key_count(), 1);
}
