//! Unreadable sectors. A sector that was being written during a power failure can stay unreadable
//! until it is rewritten.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use kontiki_disk::{Call, MemoryDisk};
use kontiki_log::{IdentityRequest, Log, LogOptions, Opened};
use kontiki_raft::{
    Bytes, Entry, EntryId, Index, Membership, NodeId, Payload, StoreId, WriteBatch,
};

const SECTOR: u64 = 512;

fn open(disk: &MemoryDisk) -> (Log, Opened) {
    let request = IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1:1")]),
        new_store: StoreId(0x5701),
    };
    // The first segment has 16 KiB and holds all records of a test.
    let options = LogOptions { segment_bytes: 256 << 10, seed: 7, ..LogOptions::default() };
    Log::open(Arc::new(disk.clone()), Path::new("/n1"), &request, options).unwrap()
}

fn segment() -> PathBuf {
    Path::new("/n1").join("wal").join("0000000000000001.wal")
}

/// Returns the end offset of the log on disk.
fn end(disk: &MemoryDisk) -> u64 {
    let content = disk.content(&segment()).unwrap();
    1 + content.iter().rposition(|&byte| byte != 0).unwrap() as u64
}

fn write(log: &mut Log, len: usize) {
    let at = EntryId { index: log.last().index.next(), term: kontiki_raft::Term(1) };
    let entries = vec![Entry::new(at, Payload::Command(Bytes::from(vec![7; len])))];
    log.write([WriteBatch { entries, ..WriteBatch::default() }]).unwrap();
}

/// Makes this byte range of the segment unreadable until one write covers all of it.
fn lose(disk: &MemoryDisk, sectors: Range<u64>) {
    let lost = Mutex::new(Some(sectors));
    disk.fail_when(move |path, call| {
        let mut lost = lost.lock().unwrap();
        let Range { start, end } = lost.clone().filter(|_| path == segment())?;
        let (is_write, from, upto) = match call {
            Call::Read { offset, len } => (false, offset, offset + len as u64),
            Call::Write { offset, len, .. } => (true, offset, offset + len as u64),
            Call::Rename => {
                *lost = None; // the segment is quarantined and replaced
                return None;
            }
            _ => return None,
        };
        if is_write && from <= start && end <= upto {
            *lost = None;
        }
        let is_hit = lost.is_some() && from < end && start < upto;
        is_hit.then(|| io::Error::from_raw_os_error(5))
    });
}

/// The power fails during a write. A single node has no peer to repair it, so it must treat the
/// unreadable sector as a torn tail. A sector shared with an acknowledged record is corruption.
#[test]
fn an_unreadable_sector_from_a_power_failure_is_a_torn_tail() {
    let (mut torn, mut damaged) = (0, 0);
    for before in (0..600).step_by(64) {
        for len in [3000, 450, 10] {
            let disk = MemoryDisk::default();
            let (mut log, _) = open(&disk);
            write(&mut log, 100);
            write(&mut log, before);
            log.sync().unwrap();
            let durable = end(&disk);
            write(&mut log, len);
            let end = end(&disk);
            for sector in durable / SECTOR..end.div_ceil(SECTOR) {
                for survivors in 0..4 {
                    let disk = disk.crash(|_, sector| survivors & (1 << (sector % 2)) != 0);
                    let start = sector * SECTOR;
                    lose(&disk, start..start + SECTOR);
                    let (mut log, opened) = open(&disk);
                    let context = format!("{before} {len} {sector} {survivors}");
                    if start < durable {
                        assert_ne!(opened.recovered.damaged, None, "{context}");
                        damaged += 1;
                        continue;
                    }
                    if opened.recovered.damaged.is_some() {
                        // The sector may have held another record, which cannot be ruled out.
                        let is_first = start == durable;
                        assert!(is_first || end < start + SECTOR, "{context}");
                        continue;
                    }
                    torn += 1;
                    assert_eq!(opened.recovered.last.index, Index(2), "{context}");
                    write(&mut log, 700);
                    log.sync().unwrap();
                    let (log, opened) = open(&disk.crash(|_, _| false));
                    assert_eq!((opened.recovered.damaged, log.last().index), (None, Index(3)));
                }
            }
        }
    }
    assert!(100 < torn && 10 < damaged, "{torn} torn, {damaged} damaged");
}

/// An unreadable sector before the last record always counts as corruption.
#[test]
fn an_unreadable_acknowledged_record_is_corruption() {
    let disk = MemoryDisk::default();
    let (mut log, _) = open(&disk);
    for len in [100, 2000, 30, 700, 3000] {
        write(&mut log, len);
        log.sync().unwrap();
    }
    let last = end(&disk) - 3000;
    for start in (4096..last).step_by(512) {
        for sectors in [1, 8] {
            let disk = disk.crash(|_, _| false);
            lose(&disk, start..start + sectors * SECTOR);
            let (log, opened) = open(&disk);
            let damaged = opened.recovered.damaged.expect("the loss is detected");
            assert!(log.last().index < Index(5) && *damaged.start() <= log.last().index.next());
        }
    }
}
