//! Tests that torn tails are truncated, and that corruption is rejected with an accurate error.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_log::{IdentityRequest, KnownPeers, Log, LogError, LogOptions};
use kontiki_raft::{EntryId, Index, NodeId, StoreId, WriteBatch};

use super::{
    model::{DIR, Model, options, request},
    open,
    writes::{batch, command, vote},
};

fn segment(number: u64) -> PathBuf {
    Path::new(DIR).join("wal").join(format!("{number:016x}.wal"))
}

fn write(log: &mut Log, batch: WriteBatch) {
    log.write(vec![batch]).expect("no fault is injected");
    log.sync().expect("no fault is injected");
}

/// Nine entries in three segments.
fn nine_entries() -> (SimDisk, Log, Model) {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).expect("no fault is injected");
    let mut model = Model::new();
    for index in 1..=9 {
        let batches = vec![batch([command(index, 1, 1000)])];
        model.write(&batches);
        log.write(batches).expect("no fault is injected");
        log.sync().expect("no fault is injected");
    }
    assert!(disk.files().contains(&segment(3)) && !disk.files().contains(&segment(4)));
    (disk, log, model)
}

/// Returns the offset and length of each record in a segment.
fn records(disk: &SimDisk, path: &Path) -> Vec<(u64, u64)> {
    let content = disk.content(path);
    let mut records = Vec::new();
    let mut at = 4096;
    while let Some(len) = content.get(at..at + 4) {
        let len = u32::from_le_bytes(len.try_into().expect("no fault is injected"));
        if len == 0 {
            break;
        }
        records.push((at as u64, u64::from(len)));
        at += usize::try_from(len).expect("no fault is injected");
    }
    records
}

fn reopen(disk: &SimDisk) -> Model {
    let (log, opened) = open(disk).expect("no fault is injected");
    Model::observe(&log, &opened)
}

/// Checks that opening the log fails without modifying it, and returns the error.
fn rejection(disk: &SimDisk) -> LogError {
    let content = |disk: &SimDisk| -> Vec<_> {
        disk.files().into_iter().map(|path| (disk.content(&path), path)).collect()
    };
    let before = content(disk);
    let error = open(disk).expect_err("a corrupt log was opened");
    assert_eq!(content(disk), before, "a rejected log is not modified");
    error
}

#[test]
fn a_torn_tail_is_truncated_and_reported() {
    let (disk, log, model) = nine_entries();
    drop(log);
    let (mut log, _) = open(&disk).unwrap();
    log.write(vec![batch([command(10, 1, 480)])]).unwrap(); // not synced
    drop(log);
    let &(offset, len) = records(&disk, &segment(3)).last().unwrap();
    let lost_sector = (offset + len - 1) / 512 * 512;
    disk.overwrite(&segment(3), lost_sector, &[0; 512]);

    let (mut log, opened) = open(&disk).unwrap();
    assert!(Model::observe(&log, &opened) == model);
    let torn = opened.report.torn_tail.unwrap();
    assert_eq!((torn.path, torn.offset), (segment(3), offset));
    // The next record overwrites the torn one and ends at a different offset.
    write(&mut log, batch([command(10, 2, 10)]));
    drop(log);
    assert_eq!(reopen(&disk).last(), EntryId::new(10, 2));
}

/// Pitfall D7. A completely written record may have been acknowledged, so it is never truncated.
#[test]
fn corruption_in_the_last_acknowledged_record_is_rejected() {
    let (disk, log, _) = nine_entries();
    drop(log);
    let &(offset, len) = records(&disk, &segment(3)).last().unwrap();
    for at in [offset, offset + 20, offset + 57, offset + 62, offset + 300, offset + len - 1] {
        let disk = disk.fork();
        disk.flip_bit(&segment(3), at * 8 + 3);
        let error = rejection(&disk);
        let LogError::Damaged { path, offset: found, index, .. } = &error else {
            panic!("{error}")
        };
        assert_eq!((path, *found, *index), (&segment(3), offset, Some(Index(9))));
        assert!(error.to_string().contains("replace this server with a new member"), "{error}");
    }
}

/// Pitfall D7. A later record proves that the corrupt one was acknowledged.
#[test]
fn corruption_in_the_middle_of_the_log_is_rejected() {
    let (disk, log, _) = nine_entries();
    drop(log);
    for number in [1, 3] {
        let (offset, len) = records(&disk, &segment(number))[1];
        let start_index = if number == 1 { 2 } else { 8 };
        for (what, at, bytes) in [
            ("zeroed header", offset, vec![0; 64]),
            ("zeroed page", offset / 512 * 512, vec![0; 1024]),
            ("garbage header", offset, vec![0xEE; 64]),
            ("zeroed end", offset + len - 100, vec![0; 100]),
        ] {
            let disk = disk.fork();
            disk.overwrite(&segment(number), at, &bytes);
            let error = rejection(&disk);
            let LogError::Damaged { path, index, .. } = &error else { panic!("{what}: {error}") };
            assert_eq!(path, &segment(number), "{what}");
            assert!(index.is_some_and(|index| index <= Index(start_index)), "{what}: {error}");
        }
    }
}

#[test]
fn a_torn_record_in_a_sealed_segment_is_corruption() {
    let (disk, log, _) = nine_entries();
    drop(log);
    let seal = records(&disk, &segment(1)).len() - 1;
    for record in [seal - 1, seal] {
        let (offset, len) = records(&disk, &segment(1))[record];
        let disk = disk.fork();
        let from = offset + len / 2;
        disk.overwrite(&segment(1), from, &vec![0; usize::try_from(offset + len - from).unwrap()]);
        assert!(matches!(rejection(&disk), LogError::Damaged { path, .. } if path == segment(1)));
    }
}

#[test]
fn a_missing_segment_is_detected_at_any_position() {
    let (disk, mut log, model) = nine_entries();
    for (number, named) in [(1, segment(2)), (2, segment(2)), (3, segment(2))] {
        let disk = disk.fork();
        disk.kill();
        disk.lose(&segment(number));
        let error = rejection(&disk);
        assert!(error.to_string().contains("missing"), "{error}");
        assert!(matches!(error, LogError::Damaged { path, .. } if path == named));
    }
    // The same applies after a purge.
    let start = log.purge(model.id(Index(4))).unwrap();
    assert!(start.index < Index(5) && Index(0) < start.index);
    drop(log);
    assert_eq!(reopen(&disk).start, start);
    disk.lose(&segment(2));
    assert!(rejection(&disk).to_string().contains("earlier segments are missing"));
}

#[test]
fn a_missing_identity_or_log_is_rejected() {
    let (disk, log, _) = nine_entries();
    drop(log);
    let identity = Path::new(DIR).join("identity");

    let lost = disk.fork();
    lost.lose(&identity);
    assert!(rejection(&lost).to_string().contains("identity file is missing"));

    let lost = disk.fork();
    (1..=3).for_each(|number| lost.lose(&segment(number)));
    assert!(rejection(&lost).to_string().contains("all log segments are missing"));

    let cut = disk.fork();
    cut.cut(&segment(3), 5000);
    assert!(rejection(&cut).to_string().contains("file length is"));

    let other = IdentityRequest { cluster: 0xC2, ..request() };
    let error = Log::open(Arc::new(disk), Path::new(DIR), &other, options()).unwrap_err();
    assert!(matches!(error, LogError::WrongIdentity { .. }));
}

#[test]
fn a_foreign_or_misnumbered_segment_is_rejected() {
    let (disk, log, _) = nine_entries();
    drop(log);
    let swapped = disk.fork();
    swapped.overwrite(&segment(2), 0, &disk.content(&segment(3)));
    assert!(rejection(&swapped).to_string().contains("2 in the file name but 3 in the header"));

    let other = SimDisk::new();
    let request = IdentityRequest { new_store: StoreId(9), ..request() };
    drop(Log::open(Arc::new(other.clone()), Path::new(DIR), &request, options()).unwrap());
    let foreign = disk.fork();
    foreign.overwrite(&segment(1), 0, &other.content(&segment(1)));
    assert!(matches!(rejection(&foreign), LogError::Foreign { .. }));
}

/// Pitfall D4. A failed sync is not retried, because a later success would not prove durability.
#[test]
fn a_failed_fsync_poisons_the_log() {
    for seed in 0..8 {
        let disk = SimDisk::with_seed(seed);
        let (mut log, _) = open(&disk).unwrap();
        write(&mut log, vote(1, 1));
        log.write(vec![batch([command(1, 1, 2000)])]).unwrap();
        disk.fail_at(disk.ops() + 1, Fault::Io);
        assert!(matches!(log.sync(), Err(LogError::Io { op: "sync", .. })));
        let ops = disk.ops();
        assert!(matches!(log.sync(), Err(LogError::Poisoned)));
        assert!(matches!(log.write(vec![vote(2, 2)]), Err(LogError::Poisoned)));
        assert!(matches!(log.purge(EntryId::ZERO), Err(LogError::Poisoned)));
        assert_eq!(disk.ops(), ops, "a poisoned log must not access the disk");
        drop(log);

        // The restarted process recovers from the page cache. It must be able to rely on what it
        // recovered.
        disk.kill();
        let found = reopen(&disk);
        disk.crash(seed);
        assert!(reopen(&disk) == found, "the recovered state must be durable");
    }
}

/// Pitfall D5. Directory entries are made durable, not only file contents.
#[test]
fn directory_entries_survive_a_crash() {
    for seed in 0..32 {
        let disk = SimDisk::new();
        drop(open(&disk).unwrap());
        disk.crash(seed);
        let request = IdentityRequest { new_store: StoreId(99), ..request() };
        let (mut log, opened) =
            Log::open(Arc::new(disk.clone()), Path::new(DIR), &request, options()).unwrap();
        assert_eq!(opened.identity.store, StoreId(0x5701), "the store ID must not change");
        for index in 1..=12 {
            write(&mut log, batch([command(index, 1, 1000)]));
        }
        disk.crash(seed);
        assert_eq!(reopen(&disk).last(), EntryId::new(12, 1));

        let mut peers = KnownPeers::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
        peers.get_or_record(NodeId(2), StoreId(22)).unwrap();
        disk.crash(seed);
        let peers = KnownPeers::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
        assert_eq!(peers.store(NodeId(2)), Some(StoreId(22)));
    }
}

/// Pitfall D6. Arbitrary file contents never cause a panic, and garbage in place of a record is not
/// truncated.
#[test]
fn arbitrary_bytes_are_rejected_and_never_panic() {
    let (disk, log, model) = nine_entries();
    drop(log);
    let mut z: u64 = 1;
    let mut random = || {
        z ^= z << 13;
        z ^= z >> 7;
        z ^= z << 17;
        z
    };
    for _ in 0..1500 {
        let disk = disk.fork();
        let files = disk.files();
        let path = &files[usize::try_from(random()).unwrap() % files.len()];
        let len = disk.content(path).len() as u64;
        let at = random() % len;
        let count = (1 + random() % 40).min(len - at);
        let bytes: Vec<u8> = (0..count).map(|_| random().to_le_bytes()[0]).collect();
        disk.overwrite(path, at, &bytes);
        if let Ok((log, opened)) = open(&disk) {
            let found = Model::observe(&log, &opened);
            assert!(found == model, "{} at {at}: {found}", path.display());
        }
    }
}

/// Pitfall D11. One sync covers any number of earlier writes.
#[test]
fn one_sync_covers_all_writes_before_it() {
    for seed in 0..16 {
        let disk = SimDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        log.write(vec![vote(1, 1)]).unwrap();
        log.write(vec![batch([command(1, 1, 3000)])]).unwrap();
        log.write(vec![batch([command(2, 1, 3000)])]).unwrap(); // the next segment
        log.sync().unwrap();
        disk.crash(seed);
        let found = reopen(&disk);
        assert_eq!(found.last(), EntryId::new(2, 1));
        assert_eq!(found.hard_state.voted_for, Some(NodeId(1)));
    }
}

/// Pitfall B5. The term, the vote and the entries of one write are recovered together or not at
/// all.
#[test]
fn hard_state_and_entries_are_persisted_atomically() {
    for seed in 0..64 {
        let disk = SimDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        write(&mut log, vote(1, 1));
        let mut both = vote(2, 3);
        both.entries = (1..=5).map(|index| command(index, 2, 500)).collect();
        log.write(vec![both]).unwrap();
        disk.crash(seed);
        let found = reopen(&disk);
        let is_new = found.hard_state.voted_for == Some(NodeId(3));
        assert_eq!(found.entries.len(), if is_new { 5 } else { 0 }, "seed {seed}");
    }
}

/// etcd #22442. An overwritten suffix never reappears: not after a restart, not after a purge, and
/// not if it was longer than its replacement.
#[test]
fn a_truncated_tail_is_never_resurrected() {
    for seed in 0..16 {
        let (disk, mut log, mut model) = nine_entries();
        let replaced = vec![batch([command(4, 2, 50)])];
        model.write(&replaced);
        write(&mut log, replaced.into_iter().next().unwrap());
        let start = log.purge(model.id(Index(3))).unwrap();
        assert!(log.reader().read(Index(5)..=Index(5), 1).is_err());
        disk.crash(seed);
        assert!(reopen(&disk) == model.purged(start));

        // Purging the segments removes the rest of the old suffix.
        let (mut log, _) = open(&disk).unwrap();
        let start = log.purge(EntryId::new(4, 2)).unwrap();
        write(&mut log, batch([command(5, 2, 50)]));
        disk.crash(seed);
        let found = reopen(&disk);
        assert_eq!((found.start, found.last()), (start, EntryId::new(5, 2)));
    }
}

/// A vote is retained even if the segment that recorded it is purged.
#[test]
fn a_vote_survives_the_purge_of_its_segment() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    write(&mut log, vote(7, 2));
    for index in 1..=9 {
        write(&mut log, batch([command(index, 7, 1000)]));
    }
    log.purge(EntryId::new(7, 7)).unwrap();
    assert!(!disk.files().contains(&segment(1)));
    drop(log);
    let found = reopen(&disk).hard_state;
    assert_eq!((found.term.get(), found.voted_for), (7, Some(NodeId(2))));
}

/// Pitfall M14. An unreadable entry is an error, never the end of the log.
#[test]
fn an_unreadable_entry_is_an_error() {
    let (disk, log, _) = nine_entries();
    let (offset, len) = records(&disk, &segment(2))[1];
    let reader = log.reader();
    assert_eq!(reader.read(Index(1)..=Index(9), usize::MAX).unwrap().len(), 9);
    disk.make_unreadable(&segment(2), offset + 100..offset + 101);
    let error = reader.read(Index(1)..=Index(9), usize::MAX).unwrap_err();
    assert!(matches!(error, LogError::Io { op: "read", .. }));
    drop(log);
    assert!(matches!(rejection(&disk), LogError::Io { op: "read", .. }));

    let (disk, log, _) = nine_entries();
    disk.flip_bit(&segment(2), (offset + len - 200) * 8);
    let error = log.reader().read(Index(1)..=Index(9), usize::MAX).unwrap_err();
    let LogError::Damaged { path, index: Some(index), .. } = &error else { panic!("{error}") };
    assert_eq!(path, &segment(2));
    assert!(log.reader().read(Index(1)..=index.prev(), usize::MAX).is_ok());
    assert!(log.reader().read(index.next()..=Index(9), usize::MAX).is_ok());
}

/// A reader stays consistent with the log while the writer continues.
#[test]
fn readers_see_the_current_log() {
    let (_disk, mut log, model) = nine_entries();
    let reader = log.reader();
    write(&mut log, batch([command(7, 2, 10)]));
    assert_eq!(reader.read(Index(6)..=Index(99), usize::MAX).unwrap().len(), 2);
    assert_eq!(reader.read(Index(7)..=Index(7), 0).unwrap(), [command(7, 2, 10)]);
    let start = log.purge(model.id(Index(6))).unwrap();
    assert_eq!(reader.bounds(), (start, EntryId::new(7, 2)));
    let error = reader.read(start.index..=Index(7), 1).unwrap_err();
    assert!(matches!(error, LogError::Purged { log_start, .. } if log_start == start));
    let first = start.index.next();
    assert_eq!(reader.read(first..=first, 1).unwrap()[0].id.index, first);
}

/// Preallocation detects a full disk long before a write needs the spare segment.
#[test]
fn a_full_disk_is_reported_before_anything_is_written() {
    let (disk, mut log, model) = nine_entries();
    disk.set_capacity(disk.used() + 1000);
    assert!(matches!(log.spares().fill(), Err(LogError::NoSpace { .. })));
    let large = || vec![batch([command(10, 1, 3500)])];
    let error = log.write(large()).unwrap_err();
    assert!(matches!(error, LogError::NoSpace { .. }));
    assert!(error.to_string().contains("no data was lost"), "{error}");
    write(&mut log, vote(2, 2)); // a write that fits is still accepted
    disk.set_capacity(u64::MAX);
    log.write(large()).unwrap();
    log.sync().unwrap();
    disk.crash(0);
    let found = reopen(&disk);
    assert_eq!(found.last(), EntryId::new(10, 1));
    assert!(found.entries[..9] == model.entries);
}

/// Row 9 of the table of disk faults. On a full disk, the last spare segment is reserved for votes
/// and for the purge that frees space. Entries may not use it. A rejected batch can be written once
/// space is available.
#[test]
fn the_last_spare_is_reserved_for_votes_and_purges() {
    let full = || {
        let (disk, log, model) = nine_entries();
        while log.spares().fill().unwrap() {}
        disk.set_capacity(disk.used() + 1000);
        let disk_is_full = disk.fork();
        drop(log);
        disk_is_full.kill();
        let options = LogOptions { spares: 2, ..options() };
        let (mut log, _) =
            Log::open(Arc::new(disk_is_full.clone()), Path::new(DIR), &request(), options).unwrap();
        assert!(matches!(log.spares().fill(), Err(LogError::NoSpace { .. })));
        let large = log.write(vec![batch([command(10, 1, 3500)])]);
        assert!(matches!(large, Err(LogError::NoSpace { .. })));
        // Fill the rest of the segment.
        while log.write(vec![vote(2, 2)]).is_ok() && !disk_is_full.files().contains(&segment(4)) {}
        assert!(disk_is_full.files().contains(&segment(4)), "a vote uses the last spare");
        log.sync().unwrap();
        (disk_is_full, log, model)
    };
    let (disk, mut log, model) = full();
    let rejected = || vec![batch([command(10, 2, 3950)])];
    assert!(matches!(log.write(rejected()), Err(LogError::NoSpace { .. })), "no spare remains");
    log.purge(model.id(Index(6))).unwrap();
    assert!(log.spares().fill().unwrap(), "space is available");
    log.write(rejected()).unwrap();
    log.sync().unwrap();
    drop(log);
    disk.crash(4);
    let found = reopen(&disk);
    assert_eq!(found.last(), EntryId::new(10, 2));
    assert_eq!(found.hard_state.voted_for, Some(NodeId(2)));
}
