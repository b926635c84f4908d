//! The log on a full disk: which writes wait, which succeed, and what survives a crash.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use kontiki_disk::{Call, MemoryDisk};
use kontiki_log::{IdentityRequest, Log, LogError, LogOptions, Opened};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, StoreId, Term, WriteBatch,
};

const DIR: &str = "/n1";

fn open_with(disk: &MemoryDisk, spares: usize) -> (Log, Opened) {
    let request = IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1:1"), (NodeId(2), "n2:1")]),
        new_store: StoreId(0x5701),
    };
    let options = LogOptions { segment_bytes: 64 << 10, spares, seed: 7, ..LogOptions::default() };
    Log::open(Arc::new(disk.clone()), Path::new(DIR), &request, options).unwrap()
}

fn open(disk: &MemoryDisk) -> (Log, Opened) {
    open_with(disk, 1)
}

fn entry(index: u64, term: u64, len: usize) -> Entry {
    let byte = u8::try_from(index % 251).expect("the value is in range");
    Entry::new(EntryId::new(index, term), Payload::Command(Bytes::from(vec![byte; len])))
}

fn vote(term: u64, node: u64, commit: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(NodeId(node)), commit: Index(commit) }
}

fn batch(hard_state: HardState, entries: impl IntoIterator<Item = Entry>) -> WriteBatch {
    let (hard_state, entries) = (Some(hard_state), entries.into_iter().collect());
    WriteBatch { hard_state, entries, ..WriteBatch::default() }
}

fn no_space() -> io::Error {
    io::ErrorKind::StorageFull.into()
}

/// Makes creating or extending any file fail.
fn fill_up(disk: &MemoryDisk) {
    disk.fail_when(|_, call| {
        matches!(call, Call::Create | Call::Write { grows: true, .. }).then(no_space)
    });
}

/// Writes entries until the disk is full, and returns the last index written.
fn fill(log: &mut Log, len: usize) -> u64 {
    loop {
        let next = log.last().index.get() + 1;
        match log.write([batch(vote(1, 2, 0), [entry(next, 1, len)])]) {
            Ok(()) => log.sync().unwrap(),
            Err(LogError::NoSpace { .. }) => return next - 1,
            Err(error) => panic!("{error}"),
        }
        assert!(next < 10_000, "the disk never filled up");
    }
}

/// A follower must be able to vote after its leader fails, even while its entries wait for space.
#[test]
fn votes_are_durable_while_entries_wait_for_space() {
    for spares in [0, 1, 2] {
        for len in [10, 100, 1000, 3000, 20_000] {
            let disk = MemoryDisk::default();
            let (mut log, _) = open_with(&disk, spares);
            while log.spares().fill().unwrap() {}
            fill_up(&disk);
            let last = fill(&mut log, len);
            // The waiting batch overwrites the last entry and marks it as committed.
            let replaced = (last.max(1)..last + 3).map(|index| entry(index, 2, len));
            let waits = [batch(vote(2, 2, last + 1), replaced)];
            for term in 3..9 {
                assert!(matches!(log.write(&waits), Err(LogError::NoSpace { .. })));
                log.write_hard_state(vote(term, 2, last + 1)).unwrap();
            }
            let disk = disk.crash(|_, _| false);
            let (mut log, opened) = open_with(&disk, spares);
            assert_eq!(opened.recovered.hard_state, vote(8, 2, 0), "{spares} spares, {len} bytes");
            assert_eq!(opened.recovered.last.index, Index(last));
            log.write(&waits).unwrap();
            log.sync().unwrap();
            assert_eq!(log.last(), EntryId::new(last + 2, 2));
        }
    }
}

/// Persisting an unchanged term and vote uses no space.
#[test]
fn an_unchanged_hard_state_is_not_rewritten() {
    let disk = MemoryDisk::default();
    let (mut log, _) = open(&disk);
    log.write_hard_state(vote(3, 2, 0)).unwrap();
    let segment: PathBuf = [DIR, "wal", "0000000000000001.wal"].iter().collect();
    let before = disk.content(&segment);
    log.write_hard_state(vote(3, 2, 9)).unwrap();
    assert_eq!(disk.content(&segment), before);
    log.write_hard_state(vote(3, 1, 9)).unwrap();
    assert_ne!(disk.content(&segment), before);
}

/// On a full copy-on-write file system, even overwriting preallocated zeros fails. The same applies
/// to any file that shares blocks with a reflink copy.
#[test]
fn an_overwrite_on_a_full_disk_can_be_retried() {
    let disk = MemoryDisk::default();
    let (mut log, _) = open(&disk);
    log.write([batch(vote(1, 2, 0), [entry(1, 1, 100)])]).unwrap();
    log.sync().unwrap();
    disk.fail_when(|_, call| matches!(call, Call::Write { .. }).then(no_space));
    let waits = [batch(vote(2, 1, 1), (2..9).map(|index| entry(index, 2, 1000)))];
    for _ in 0..3 {
        assert!(matches!(log.write(&waits), Err(LogError::NoSpace { .. })));
        assert!(matches!(log.write_hard_state(vote(2, 1, 1)), Err(LogError::NoSpace { .. })));
        log.sync().unwrap();
        for survivors in 0..4 {
            let (log, opened) = open(&disk.crash(|_, sector| survivors & (1 << (sector % 2)) != 0));
            assert_eq!(opened.recovered.hard_state, vote(1, 2, 0));
            assert_eq!((log.last(), opened.recovered.damaged), (EntryId::new(1, 1), None));
        }
    }
    disk.fail_when(|_, _| None);
    log.write_hard_state(vote(2, 1, 1)).unwrap();
    let (after, opened) = open(&disk.crash(|_, _| false));
    assert_eq!((after.last(), opened.recovered.hard_state), (EntryId::new(1, 1), vote(2, 1, 0)));
    log.write(&waits).unwrap();
    log.sync().unwrap();
    let (after, opened) = open(&disk.crash(|_, _| false));
    assert_eq!((after.last(), opened.recovered.hard_state), (EntryId::new(8, 2), vote(2, 1, 1)));
}

/// If overwrites allocate space, a spare does not help until it is deleted. The log deletes one for
/// a vote, but not for entries.
#[test]
fn a_spare_is_deleted_to_make_space_for_a_vote() {
    for is_found_at_sync in [false, true] {
        let disk = MemoryDisk::default();
        let (mut log, _) = open(&disk);
        while log.spares().fill().unwrap() {}
        log.write([batch(vote(1, 2, 0), [entry(1, 1, 100)])]).unwrap();
        log.sync().unwrap();
        let has_capacity = AtomicBool::new(false);
        disk.fail_when(move |_, call| {
            if matches!(call, Call::Remove) {
                has_capacity.store(true, Ordering::Relaxed);
            }
            let allocates = match call {
                Call::Write { .. } => !is_found_at_sync,
                Call::Sync => is_found_at_sync,
                _ => false,
            };
            (allocates && !has_capacity.load(Ordering::Relaxed)).then(no_space)
        });
        for _ in 0..3 {
            let written = log.write([batch(vote(1, 2, 0), [entry(2, 1, 100)])]);
            let rejected = if is_found_at_sync { log.sync() } else { written };
            assert!(matches!(rejected, Err(LogError::NoSpace { .. })), "{rejected:?}");
        }
        log.write_hard_state(vote(2, 1, 0)).unwrap();
        let (_, opened) = open(&disk.crash(|_, _| false));
        assert_eq!(opened.recovered.hard_state, vote(2, 1, 0));
    }
}

/// Delayed-allocation and network file systems report a full disk only at sync. The kernel then
/// drops the data, but the next sync still succeeds.
#[test]
fn a_record_is_rewritten_after_a_sync_fails_with_a_full_disk() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
        let disk = MemoryDisk::default();
        let (mut log, _) = open(&disk);
        let written = || (1..9).map(|index| entry(index, 1, 1000));
        log.write([batch(vote(1, 2, 0), written())]).unwrap();
        disk.fail_when(move |_, call| matches!(call, Call::Sync).then(|| kind.into()));
        for _ in 0..3 {
            assert!(matches!(log.sync(), Err(LogError::NoSpace { .. })));
            let next = [batch(vote(1, 2, 0), [entry(9, 1, 10)])];
            assert!(matches!(log.write(next), Err(LogError::NoSpace { .. })));
        }
        disk.fail_when(|_, _| None);
        log.sync().unwrap();
        let (log, opened) = open(&disk.crash(|_, _| false));
        assert_eq!((opened.recovered.damaged, log.last()), (None, EntryId::new(8, 1)));
        let read = log.reader().read(Index(1)..=Index(8), usize::MAX).unwrap();
        assert_eq!(read, written().collect::<Vec<_>>());
    }
}

type Step<'a> = &'a mut dyn FnMut(&mut Log) -> Result<(), LogError>;

/// Runs a workload, retrying each step while the disk is full. `on_full` receives the last index
/// known to be durable.
fn work(log: &mut Log, mut on_full: impl FnMut(u64)) {
    let mut until_done = |log: &mut Log, durable: u64, step: Step<'_>| {
        for _ in 0..100 {
            match step(log) {
                Ok(()) => return,
                Err(LogError::NoSpace { .. }) => on_full(durable),
                Err(error) => panic!("{error}"),
            }
        }
        panic!("the step never succeeded");
    };
    let (mut next, mut durable) = (1, 0);
    for round in 1..=40 {
        let len = [10, 700, 3000, 200][round % 4] * if round == 30 { 30 } else { 1 };
        let term = u64::try_from(round / 8).unwrap() + 1;
        if round % 8 == 0 {
            next -= 2; // a new leader replaces two
        }
        let entries = [entry(next, term, len), entry(next + 1, term, 40)];
        let batches = [batch(vote(term, 1, 0), entries)];
        until_done(log, durable, &mut |log| {
            let written = log.write(&batches);
            if written.is_err() {
                // A vote may still fit while entries wait.
                log.write_hard_state(vote(term, 1, 0))?;
            }
            written
        });
        until_done(log, durable, &mut Log::sync);
        next += 2;
        durable = next - 1;
        if round % 13 == 0 {
            let upto = log.reader().bounds().1.index.get() - 6;
            let upto = log.reader().read(Index(upto)..=Index(upto), 1).unwrap()[0].id;
            until_done(log, durable, &mut |log| log.purge(upto).map(drop));
        }
        if round % 5 == 0 {
            drop(log.spares().fill());
        }
    }
}

/// Fails each call in turn with a full disk, and several calls after it. Only durable writes are
/// acknowledged, nothing is lost, and a crash at that point is not reported as corruption.
#[test]
fn a_full_disk_at_any_operation_loses_no_data() {
    let run = |from: u32, upto: u32| {
        let disk = MemoryDisk::default();
        let (mut log, _) = open(&disk);
        let calls = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&calls);
        disk.fail_when(move |_, call| {
            let is_asked = matches!(
                call,
                Call::Create | Call::Write { .. } | Call::Sync | Call::Rename | Call::Remove
            );
            let number = if is_asked { counter.fetch_add(1, Ordering::Relaxed) } else { 0 };
            (is_asked && (from..upto).contains(&number)).then(no_space)
        });
        let mut is_checked = false;
        work(&mut log, |durable| {
            if !is_checked {
                is_checked = true;
                for survivors in 0..4 {
                    let disk = disk.crash(|_, sector| survivors & (1 << (sector % 2)) != 0);
                    let (_, opened) = open(&disk);
                    let context = format!("calls {from}..{upto}, survivors {survivors}");
                    assert_eq!(opened.recovered.damaged, None, "{context}");
                    assert!(durable <= opened.recovered.last.index.get(), "{context}");
                }
            }
        });
        let (last, start) = (log.last(), log.start());
        let all = log.reader().read(start.index.next()..=last.index, usize::MAX).unwrap();
        let (log, opened) = open(&disk.crash(|_, _| false));
        let context = format!("calls {from}..{upto}");
        assert_eq!((opened.recovered.damaged, log.last()), (None, last), "{context}");
        assert!(start.index <= log.start().index, "{context}");
        let found = log.reader().read(log.start().index.next()..=last.index, usize::MAX).unwrap();
        assert_eq!(found, all[all.len() - found.len()..], "{context}");
        calls.load(Ordering::Relaxed)
    };
    let calls = run(0, 0);
    for from in 0..calls {
        for count in [1, 2, 3, 7] {
            run(from, from + count);
        }
    }
}

/// A copy-on-write disk rejects any overwrite that exceeds its free space, including one with zeros.
#[test]
fn a_record_that_does_not_fit_does_not_block_smaller_ones() {
    let disk = MemoryDisk::default();
    let (mut log, _) = open_with(&disk, 0);
    // One block is free. The spare for the record's segment is exempt.
    disk.fail_when(|path, call| {
        let is_segment = path.extension().is_some_and(|it| it == "wal");
        (is_segment && matches!(call, Call::Write { len: 4097.., .. })).then(no_space)
    });
    let result = log.write([batch(vote(1, 2, 0), [entry(1, 1, 50_000)])]);
    assert!(matches!(result, Err(LogError::NoSpace { .. })), "{result:?}");

    log.write_hard_state(vote(2, 2, 0)).unwrap();
    log.write([batch(vote(2, 2, 0), [entry(1, 2, 10)])]).unwrap();
    log.sync().unwrap();
    drop(log);
    let (log, _) = open_with(&disk.crash_keeping_names(|_, _| false), 0);
    assert_eq!(log.last(), EntryId::new(1, 2));
}
