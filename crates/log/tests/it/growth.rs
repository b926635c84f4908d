//! Segments start small and grow to the configured size as the log is used.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use kontiki_disk::{Call, Disk, MemoryDisk, SparePool};
use kontiki_log::{IdentityRequest, Log, LogError, LogOptions};
use kontiki_raft::{Bytes, Entry, EntryId, Membership, NodeId, Payload, StoreId, WriteBatch};
use kontiki_test_support::{DiskHooks, HookedDisk};

const WAL: &str = "/n1/wal";

fn open_with(disk: &MemoryDisk, options: LogOptions) -> Log {
    let request = IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1:1")]),
        new_store: StoreId(0x5701),
    };
    Log::open(Arc::new(disk.clone()), Path::new("/n1"), &request, options).unwrap().0
}

/// Opens a log whose segments grow from 16 KiB to 256 KiB.
fn open(disk: &MemoryDisk) -> Log {
    open_with(disk, LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() })
}

fn preallocate(log: &Log) {
    while log.spares().fill().unwrap() {}
}

fn append(log: &mut Log, len: usize) -> Result<(), LogError> {
    let id = EntryId::new(log.last().index.get() + 1, 1);
    let entries = vec![Entry::new(id, Payload::Command(Bytes::from(vec![0xAB; len])))];
    log.write([WriteBatch { entries, ..WriteBatch::default() }])?;
    log.sync()
}

/// The sizes in KiB of the segments and spares whose names contain `part`, in name order.
fn sizes(disk: &MemoryDisk, part: &str) -> Vec<u64> {
    let names = disk.list(Path::new(WAL)).unwrap().into_iter();
    names
        .filter(|name| name.to_str().unwrap().contains(part) && !name.ends_with("spare-end"))
        .map(|name| disk.open(&Path::new(WAL).join(name)).unwrap().len().unwrap() >> 10)
        .collect()
}

/// Appends an entry, and fails if the write has to create a file.
fn append_without_stall(disk: &MemoryDisk, log: &mut Log, len: usize) {
    disk.fail_when(|_, call| matches!(call, Call::Create).then(|| io::Error::other("stall")));
    append(log, len).unwrap();
    disk.fail_when(|_, _| None);
}

/// Spares of more than `kibibytes` do not fit on the disk.
fn limit_spares(disk: &MemoryDisk, kibibytes: u64) {
    disk.fail_when(move |_, call| match call {
        Call::Write { offset, grows: true, .. } if kibibytes << 10 <= offset => {
            Some(io::ErrorKind::StorageFull.into())
        }
        _ => None,
    });
}

#[test]
fn an_empty_log_uses_at_most_twelve_mebibytes() {
    for segment_bytes in [LogOptions::default().segment_bytes, 256 << 20] {
        let disk = MemoryDisk::volatile();
        for _ in 0..2 {
            preallocate(&open_with(&disk, LogOptions { segment_bytes, ..LogOptions::default() }));
            assert_eq!(sizes(&disk, ""), [4096; 3]);
        }
    }
}

#[test]
fn segments_grow_to_the_configured_size_without_stalling_writes() {
    for restarts in [false, true] {
        let disk = MemoryDisk::default();
        let mut log = open(&disk);
        preallocate(&log);
        while sizes(&disk, ".wal").len() < 12 {
            append_without_stall(&disk, &mut log, 5000);
            preallocate(&log);
            if restarts {
                drop(log);
                log = open(&disk);
                assert!(!log.spares().fill().unwrap(), "a restart keeps the spares");
            }
        }
        assert_eq!(sizes(&disk, ".wal"), [16, 16, 16, 32, 32, 64, 64, 128, 128, 256, 256, 256]);
        assert_eq!(sizes(&disk, "spare"), [256, 256]);
    }
}

#[test]
fn segments_grow_without_spares() {
    let disk = MemoryDisk::default();
    let options = LogOptions { segment_bytes: 64 << 10, spares: 0, ..LogOptions::default() };
    let mut log = open_with(&disk, options);
    while sizes(&disk, ".wal").len() < 6 {
        append(&mut log, 1000).unwrap();
    }
    assert_eq!(sizes(&disk, ""), [8, 8, 16, 32, 64, 64]);
}

/// Otherwise the pool would stay full of spares that no record fits into.
#[test]
fn spares_that_are_too_small_for_the_records_are_replaced() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    preallocate(&log);
    append(&mut log, 40_000).unwrap();
    for _ in 0..10 {
        preallocate(&log);
        assert_eq!(sizes(&disk, "spare").len(), 2);
        append_without_stall(&disk, &mut log, 40_000);
    }
}

#[test]
fn a_full_disk_keeps_the_small_spares_for_votes() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    preallocate(&log);
    append(&mut log, 40_000).unwrap();
    limit_spares(&disk, 0);
    assert!(matches!(log.spares().fill(), Err(LogError::NoSpace { .. })));
    assert_eq!(sizes(&disk, "spare"), [16, 16]);
}

#[test]
fn growth_pauses_while_a_larger_segment_does_not_fit() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    limit_spares(&disk, 32);
    while sizes(&disk, ".wal").len() < 10 {
        preallocate(&log);
        append(&mut log, 5000).unwrap();
    }
    assert_eq!(sizes(&disk, ".wal")[3..], [32; 7]);
    disk.fail_when(|_, _| None);
    preallocate(&log);
    assert!(sizes(&disk, "spare").contains(&64));
}

#[test]
fn a_smaller_configured_size_limits_the_next_segments() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    append(&mut log, 200_000).unwrap();
    preallocate(&log);
    assert_eq!(sizes(&disk, "spare"), [256, 256]);
    drop(log);
    preallocate(&open_with(&disk, LogOptions { segment_bytes: 50 << 10, ..LogOptions::default() }));
    assert_eq!(sizes(&disk, "spare"), [50, 50]);
}

/// Earlier releases create every file with the configured size.
#[test]
fn a_log_that_started_at_the_full_size_keeps_it() {
    let disk = MemoryDisk::default();
    let options = LogOptions { segment_bytes: 4 << 20, spares: 0, ..LogOptions::default() };
    drop(open_with(&disk, options));
    preallocate(&open(&disk));
    assert_eq!(sizes(&disk, ""), [256; 3]);
}

/// Fills the pool from within another preallocation, as a second thread could.
#[derive(Debug, Default)]
struct ConcurrentFill(Mutex<Option<SparePool>>);

impl DiskHooks for ConcurrentFill {
    fn before_create(&self, _: &Path) -> io::Result<()> {
        let pool = self.0.lock().unwrap().take();
        if let Some(pool) = pool {
            while pool.fill().unwrap() {}
        }
        Ok(())
    }
}

#[test]
fn concurrent_preallocations_leave_no_surplus_spare() {
    let (disk, hooks) = (MemoryDisk::volatile(), Arc::new(ConcurrentFill::default()));
    disk.create_dir_all(Path::new(WAL)).unwrap();
    let hooked = HookedDisk::new(disk.clone(), Arc::clone(&hooks));
    let pool = SparePool::open(hooked, Path::new(WAL), 256 << 10, 2).unwrap();
    *hooks.0.lock().unwrap() = Some(pool.clone());
    pool.fill().unwrap();
    assert_eq!(sizes(&disk, "spare"), [16, 16]);
}
