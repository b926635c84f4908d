//! Snapshots are point-in-time views, and restores are atomic.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use kontiki_store::{Request, RestoreError, Store, StoreOptions};

use crate::support::{
    self, StopOnDrop, apply_compact, apply_put, compact_fully, delete,
    disk::{DiskExt, MemoryDisk},
    generate,
    model::Model,
    put, quiet, range, read,
    rng::Rng,
};

const DIR: &str = "/kv";

fn open(disk: &MemoryDisk) -> Store {
    let options = StoreOptions { value_cache_bytes: 500, segment_bytes: 4000, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options).unwrap()
}

/// A store after some random commands.
fn filled(disk: &MemoryDisk, seed: u64, commands: usize) -> Store {
    let store = open(disk);
    let mut rng = Rng::new(seed);
    let mut model = Model::new();
    for _ in 0..commands {
        let command = generate::command(&mut rng, model.revision);
        assert_eq!(support::apply(&store, &command), model.apply(&command));
        match rng.below(8) {
            0 => store.flush().unwrap(),
            1 => drop(store.compact_step().unwrap()),
            _ => {}
        }
    }
    store
}

fn written(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.snapshot().unwrap().write_to(&mut bytes).unwrap();
    bytes
}

/// Later writes, flushes and compactions do not affect a snapshot.
#[test]
fn a_snapshot_is_unaffected_by_later_writes() {
    let store = filled(&MemoryDisk::default(), 1, 200);
    let before = written(&store);
    let snapshot = store.snapshot().unwrap();
    let (applied, hash) = (store.applied(), store.hash_kv(0).unwrap());
    for n in 0..50 {
        apply_put(&store, &format!("later-{n}"), "value");
    }
    support::apply(&store, &Request::DeleteRange(delete("\0", "\0"))).unwrap();
    apply_compact(&store, store.revision()).unwrap();
    store.flush().unwrap();
    compact_fully(&store);
    store.flush().unwrap();

    assert_eq!((snapshot.applied(), snapshot.revision()), (applied, hash.revision));
    let mut after = Vec::new();
    snapshot.write_to(&mut after).unwrap();
    assert!(before == after, "the snapshot must not change");
    let other = open(&MemoryDisk::default());
    other.restore(applied, &mut &after[..]).unwrap();
    assert_eq!(other.hash_kv(0).unwrap(), hash);
}

/// Snapshots are consistent during concurrent writes, flushes and compactions.
#[test]
fn snapshots_are_consistent_during_concurrent_writes() {
    let options = StoreOptions {
        flush_interval: std::time::Duration::from_millis(1),
        flush_bytes: 4096,
        ..StoreOptions::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), options).unwrap();
    // Each round of writes starts with a snapshot. An unpaced writer can outrun compaction, and
    // then every snapshot takes longer than the previous one.
    let (start_round, rounds) = mpsc::sync_channel(0);
    let store = &store;
    thread::scope(|scope| {
        scope.spawn(move || {
            for n in 1..=40_000 {
                apply_put(store, &format!("key-{}", n % 97), &format!("value-{n}"));
                if n % 500 == 0 {
                    apply_compact(store, store.revision() - 100).unwrap();
                }
                if n % 2_000 == 1 {
                    start_round.send(()).unwrap();
                }
            }
        });
        for () in rounds {
            let snapshot = store.snapshot().unwrap();
            let mut bytes = Vec::new();
            snapshot.write_to(&mut bytes).unwrap();
            let other = Store::in_memory(quiet()).unwrap();
            other.restore(snapshot.applied(), &mut &bytes[..]).unwrap();
            assert_eq!(other.revision(), snapshot.revision());
            let all = read(&other, &range("\0", "\0"));
            let newest = all.kvs.iter().map(|kv| kv.mod_revision).max();
            assert!(newest.is_none() || newest == Some(snapshot.revision()));
        }
    });
}

/// Pitfall D9: the power fails after each write and sync of a restore. The store recovers either
/// the old state or the new one, and `applied` identifies which.
#[test]
fn a_crash_leaves_the_old_state_or_the_new() {
    let source = filled(&MemoryDisk::default(), 2, 120);
    let (bytes, at, new) = (written(&source), source.applied(), source.hash_kv(0).unwrap());
    let prepare = || {
        let disk = MemoryDisk::default();
        let store = filled(&disk, 3, 40);
        store.flush().unwrap();
        (disk, store)
    };
    let (disk, store) = prepare();
    let (old_at, old) = (store.applied(), store.hash_kv(0).unwrap());
    let calls_before = disk.calls();
    store.restore(at, &mut &bytes[..]).unwrap();
    let calls = disk.calls() - calls_before;
    assert!(10 < calls, "a restore must touch the disk: {calls}");

    let mut rng = Rng::new(5);
    let (mut olds, mut news) = (0, 0);
    for call in 0..=calls {
        let (disk, store) = prepare();
        disk.fail_after(call);
        let restored = store.restore(at, &mut &bytes[..]);
        assert!(restored.is_ok() || call < calls, "{restored:?}");
        if restored.is_err() && store.check().is_ok() {
            assert_eq!(store.hash_kv(0).unwrap(), old, "the old state is still served");
        }
        let after = open(&disk.crash_randomly(&mut rng));
        let hash = after.hash_kv(0).unwrap();
        match after.applied() {
            applied if applied == old_at => {
                assert_eq!(hash, old);
                assert!(restored.is_err(), "a successful restore must be durable");
                olds += 1;
            }
            applied => {
                assert_eq!((applied, hash), (at, new));
                news += 1;
            }
        }
    }
    assert!(0 < olds && 0 < news, "both were seen: {olds} old, {news} new");
}

/// Any missing or corrupt byte causes an error and leaves the old state.
#[test]
fn a_truncated_or_corrupt_snapshot_is_rejected() {
    // The time is quadratic in the snapshot size, and this seed generates no large value.
    let source = filled(&MemoryDisk::default(), 7, 30);
    let (bytes, at) = (written(&source), source.applied());
    let store = Store::in_memory(quiet()).unwrap();
    apply_put(&store, "old", "state");
    let old = store.hash_kv(0).unwrap();
    for end in 0..bytes.len() {
        let rejected = store.restore(at, &mut &bytes[..end]);
        assert!(matches!(rejected, Err(RestoreError::Truncated)), "{end}: {rejected:?}");
    }
    for place in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[place] ^= 1 << (place % 8);
        assert!(store.restore(at, &mut &damaged[..]).is_err(), "byte {place}");
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(matches!(store.restore(at, &mut &longer[..]), Err(RestoreError::Damaged(_))));
    let earlier = (at.0 - 1, at.1);
    assert!(matches!(store.restore(earlier, &mut &bytes[..]), Err(RestoreError::Damaged(_))));
    assert_eq!(store.hash_kv(0).unwrap(), old);
    assert_eq!(store.applied().0, 1);
    store.restore(at, &mut &bytes[..]).unwrap();
}

#[test]
fn a_segment_is_verified_while_the_next_one_is_copied() {
    /// The offset of the first segment's frames, which follow their length.
    const FRAMES: usize = 125;
    let source = open(&MemoryDisk::default());
    for number in 0..40 {
        apply_put(&source, &format!("k{}", number % 30), &"v".repeat(1000));
        source.flush().unwrap();
    }
    let bytes = written(&source);
    let length = u64::from_le_bytes(*bytes[..FRAMES].last_chunk().unwrap());
    let end = FRAMES + usize::try_from(length).unwrap();
    assert!(2 * end < bytes.len(), "the snapshot has several segments");

    let disk = MemoryDisk::default();
    let store = Store::open_on(Arc::new(disk.clone()), Path::new(DIR), StoreOptions::default());
    let store = store.unwrap();
    let mut corrupt = bytes[..end + 100].to_vec();
    let rejected = store.restore(source.applied(), &mut &corrupt[..]);
    assert!(matches!(rejected, Err(RestoreError::Truncated)), "{rejected:?}");
    corrupt[end - 1] ^= 1;
    let rejected = store.restore(source.applied(), &mut &corrupt[..]);
    assert!(matches!(rejected, Err(RestoreError::Damaged(_))), "{rejected:?}");

    store.restore(source.applied(), &mut &bytes[..]).unwrap();
    assert_eq!(store.hash_kv(0).unwrap(), source.hash_kv(0).unwrap());
    drop(store);
    let restarted = open(&disk.crash(|_, _| false));
    assert_eq!(restarted.hash_kv(0).unwrap(), source.hash_kv(0).unwrap());
}

/// An unsupported version and an unknown section kind have specific errors.
#[test]
fn an_unsupported_snapshot_format_is_reported() {
    let store = Store::in_memory(quiet()).unwrap();
    apply_put(&store, "k", "v");
    let mut later = written(&store);
    later[8] = 3;
    let rejected = store.restore((9, 9), &mut &later[..]);
    assert!(matches!(rejected, Err(RestoreError::Version { found: 3 })), "{rejected:?}");
    let mut unknown = written(&store);
    unknown[52] = 7;
    let rejected = store.restore((9, 9), &mut &unknown[..]).unwrap_err();
    assert_eq!(rejected.to_string(), "the snapshot is corrupt: unknown section kind");
}

/// Numbers that would overflow when incremented are rejected, even with a valid checksum.
#[test]
fn out_of_range_segment_numbers_are_rejected() {
    const SEGMENT: usize = 53;
    let source = Store::in_memory(quiet()).unwrap();
    apply_put(&source, "k", "v");
    let store = Store::in_memory(quiet()).unwrap();
    for (offset, len) in [(32, 8), (40, 4)] {
        let mut bytes = written(&source);
        let header = &mut bytes[SEGMENT..SEGMENT + 64];
        header[offset..offset + len].fill(0xff);
        let crc = crc32c::crc32c(&header[..60]);
        header[60..].copy_from_slice(&crc.to_le_bytes());
        let rejected = store.restore(source.applied(), &mut &bytes[..]).unwrap_err();
        let what = "the snapshot is corrupt: segment number or generation is out of range";
        assert_eq!(rejected.to_string(), what, "at {offset}");
    }
}

/// An error from the output writer is returned unchanged.
#[test]
fn a_snapshot_write_error_is_returned_unchanged() {
    struct Full(usize);
    impl io::Write for Full {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let store = filled(&MemoryDisk::default(), 6, 100);
    let len = written(&store).len();
    for capacity in [0, 60, len - 10] {
        let failed = store.snapshot().unwrap().write_to(&mut Full(capacity)).unwrap_err();
        assert_eq!(failed.kind(), io::ErrorKind::StorageFull);
    }
    store.snapshot().unwrap().write_to(&mut Full(len)).unwrap();
    store.check().unwrap();
}

/// Reads that run concurrently with a restore see either the old state or the new one.
#[test]
fn reads_are_consistent_during_a_restore() {
    let source = open(&MemoryDisk::default());
    for n in 0..300 {
        apply_put(&source, &format!("key-{n:03}"), "new");
    }
    let (bytes, at) = (written(&source), source.applied());
    let store = open(&MemoryDisk::default());
    for n in 0..200 {
        apply_put(&store, &format!("key-{n:03}"), "old");
    }
    store.flush().unwrap();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let response = read(&store, &range("\0", "\0"));
                    let expected = if response.count == 200 { "old" } else { "new" };
                    assert!(response.count == 200 || response.count == 300, "{}", response.count);
                    assert!(response.kvs.iter().all(|kv| kv.value == expected));
                    store.hash_kv(0).unwrap();
                }
            });
        }
        for _ in 0..5 {
            store.restore(at, &mut &bytes[..]).unwrap();
        }
    });
    // The store still accepts writes.
    apply_put(&store, "after", "all");
    assert_eq!(store.applied().0, at.0 + 1);
    support::apply(&source, &Request::Put(put("after", "all"))).unwrap();
    assert_eq!(store.hash_kv(0).unwrap(), source.hash_kv(0).unwrap());
}
