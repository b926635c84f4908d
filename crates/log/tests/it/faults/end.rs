//! Tests the end marker: it reveals the loss of the last block, and never accuses an intact log.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{
    Disk,
    sim::{Fault, Habits, SimDisk},
};
use kontiki_log::{ForceRequest, IdentityRequest, Log, LogError, Opened, force_single_member};
use kontiki_raft::{EntryId, Index, StoreId};

use super::{
    model::{DIR, Expected, Model, open_with_quarantine, options, request},
    open,
    writes::{batch, command, committed, reset},
};

fn marker() -> PathBuf {
    Path::new(DIR).join("wal/spare-end")
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "wal");
    disk.files().into_iter().filter(is_segment).collect()
}

fn quarantine(disk: &SimDisk) -> Result<(Log, Opened), LogError> {
    open_with_quarantine(disk, &options())
}

/// Writes each entry as a record of 256 bytes that commits the previous entry.
fn append(log: &mut Log, indexes: impl IntoIterator<Item = u64>) {
    for index in indexes {
        log.write([committed(1, index - 1, [command(index, 1, 150)])]).expect("the disk works");
        log.sync().expect("the disk works");
    }
}

/// Returns the disk of a log that has recorded its end and stopped.
fn stopped(count: u64) -> SimDisk {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).expect("the disk works");
    append(&mut log, 1..=count);
    log.record_end().expect("the disk works");
    drop(log);
    disk.crash(count);
    disk
}

/// Zeroes the last `bytes` of the records.
fn zero_tail(disk: &SimDisk, bytes: usize) {
    let path = segments(disk).pop().expect("a log has a segment");
    let end = disk.content(&path).iter().rposition(|&byte| byte != 0).expect("it has a header") + 1;
    let start = end.saturating_sub(bytes).max(4096);
    disk.overwrite(&path, start as u64, &vec![0; end - start]);
}

#[test]
fn a_log_that_ends_before_its_marker_is_corrupt() {
    for count in 1..=40 {
        assert_eq!(open(&stopped(count)).unwrap().1.recovered.last.index, Index(count));
        for bytes in [8, 256, 512, 4096] {
            let disk = stopped(count);
            zero_tail(&disk, bytes);
            // A refusal keeps the evidence.
            for _ in 0..2 {
                let error = open(&disk).unwrap_err();
                assert!(error.to_string().contains("was durable up to record"), "{error}");
            }
            for _ in 0..2 {
                let recovered = quarantine(&disk).unwrap().1.recovered;
                assert_eq!(recovered.damaged, Some(recovered.last.index.next()..=Index(count)));
            }
        }
    }
}

#[test]
fn opening_a_log_records_its_end() {
    let disk = SimDisk::new();
    append(&mut open(&disk).unwrap().0, 1..=3);
    drop(open(&disk).unwrap());
    zero_tail(&disk, 256);
    assert!(matches!(open(&disk), Err(LogError::Damaged { .. })));
}

#[test]
fn an_entry_that_a_lost_record_has_replaced_does_not_return() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    append(&mut log, 1..=3);
    log.write([committed(2, 2, [command(3, 2, 150)])]).unwrap();
    log.sync().unwrap();
    log.record_end().unwrap();
    drop(log);
    zero_tail(&disk, 256);
    assert_eq!(quarantine(&disk).unwrap().1.recovered.last, EntryId::new(2, 1));
}

#[test]
fn an_unchanged_log_writes_its_marker_once() {
    let disk = stopped(3);
    let (mut log, _) = open(&disk).unwrap();
    let before = disk.ops();
    log.record_end().unwrap();
    assert_eq!(disk.ops(), before);
    append(&mut log, [4]);
    let before = disk.ops();
    (0..3).for_each(|_| log.record_end().unwrap());
    assert_eq!(disk.ops(), before + 2, "one write and one sync");
}

/// Appends, truncates, purges and resets, and records the end before and after each sync.
fn work(log: &mut Log, expected: &mut Expected) -> Result<(), LogError> {
    let appends = (1..=8).map(|index| committed(1, index - 1, [command(index, 1, 1000)]));
    let others = [batch([command(8, 2, 10)]), reset(20, 2, []), batch([command(21, 2, 10)])];
    for (step, write) in appends.chain(others).enumerate() {
        let batches = [write];
        expected.write(&batches);
        log.write(batches)?;
        log.record_end()?;
        log.sync()?;
        expected.synced();
        log.record_end()?;
        if step == 7 {
            expected.purging = Some(Index(6));
            expected.purged(log.purge(EntryId::new(6, 1))?);
            log.record_end()?;
        }
    }
    Ok(())
}

#[test]
fn a_power_loss_at_any_step_leaves_a_true_marker() {
    let run = |disk: &SimDisk| {
        let mut expected = Expected::new(Model::new());
        let result = open(disk).and_then(|(mut log, _)| work(&mut log, &mut expected));
        (expected, result)
    };
    let complete = SimDisk::new();
    run(&complete).1.unwrap();
    for op in 0..=complete.ops() {
        for seed in 0..4 {
            let disk = SimDisk::new();
            disk.set_habits(Habits { hides_torn_sectors: seed == 0, ..Habits::default() });
            disk.halt_after(op);
            let (expected, _) = run(&disk);
            disk.crash(4 * op + seed);
            let (log, opened) = open(&disk).unwrap_or_else(|error| panic!("{op}: {error}"));
            assert!(expected.allows(&Model::observe(&log, &opened)), "{op}: {expected}");
        }
    }
}

#[test]
fn a_power_loss_during_the_quarantine_neither_hides_nor_repeats_the_loss() {
    let lost = stopped(10);
    zero_tail(&lost, 1024);
    let complete = lost.fork();
    let expected = quarantine(&complete).unwrap().1.recovered;
    assert!(expected.damaged.is_some());
    for op in lost.ops()..=complete.ops() {
        for seed in 0..4 {
            let disk = lost.fork();
            disk.halt_after(op);
            drop(quarantine(&disk));
            disk.crash(4 * op + seed);
            let found = quarantine(&disk).unwrap().1.recovered;
            assert_eq!((found.last, &found.damaged), (expected.last, &expected.damaged), "{op}");
            assert!(
                !disk.files().iter().any(|path| path.to_string_lossy().ends_with("-2")),
                "{op}"
            );
        }
    }
}

#[test]
fn an_unusable_marker_is_ignored_and_replaced() {
    let intact = stopped(5);
    let bits = 8 * intact.content(&marker()).len() as u64;
    let mut disks: Vec<SimDisk> = (0..bits + 3).map(|_| intact.fork()).collect();
    disks[0].lose(&marker());
    disks[1].cut(&marker(), 20);
    disks[2].make_unreadable(&marker(), 0..512);
    (0..).zip(&mut disks[3..]).for_each(|(bit, disk)| disk.flip_bit(&marker(), bit));
    for disk in disks {
        assert_eq!(open(&disk).unwrap().1.recovered.last.index, Index(5));
        zero_tail(&disk, 256);
        assert!(matches!(open(&disk), Err(LogError::Damaged { .. })));
    }
}

#[test]
fn the_marker_of_another_store_is_ignored() {
    let other = SimDisk::new();
    let request = IdentityRequest { new_store: StoreId(2), ..request() };
    let opened = Log::open(Arc::new(other.clone()), Path::new(DIR), &request, options());
    let (mut log, _) = opened.unwrap();
    append(&mut log, 1..=9);
    log.record_end().unwrap();
    let disk = stopped(2);
    disk.overwrite(&marker(), 0, &other.content(&marker()));
    open(&disk).unwrap();
}

#[test]
fn the_marker_needs_no_new_space() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    append(&mut log, 1..=3);
    disk.set_capacity(disk.used());
    log.record_end().unwrap();
    drop(log);
    zero_tail(&disk, 256);
    assert!(matches!(open(&disk), Err(LogError::Damaged { .. })));
}

#[test]
fn a_log_opens_without_space_for_a_marker() {
    let disk = stopped(3);
    disk.lose(&marker());
    disk.set_capacity(disk.used());
    let (mut log, _) = open(&disk).unwrap();
    assert!(matches!(log.record_end(), Err(LogError::NoSpace { .. })));
    disk.set_capacity(u64::MAX);
    log.record_end().unwrap();
}

#[test]
fn a_failure_of_the_marker_does_not_stop_the_log() {
    for (fault, op) in
        [Fault::Io, Fault::NoSpace].into_iter().flat_map(|fault| [(fault, 1), (fault, 2)])
    {
        let disk = SimDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        append(&mut log, 1..=3);
        disk.fail_at(disk.ops() + op, fault);
        log.record_end().unwrap_err();
        append(&mut log, [4]);
        log.record_end().unwrap();
        drop(log);
        disk.crash(op);
        zero_tail(&disk, 256);
        assert!(matches!(open(&disk), Err(LogError::Damaged { .. })), "{fault:?} at {op}");
    }
}

#[test]
fn the_marker_of_a_lost_log_does_not_apply_to_its_replacement() {
    let without_segments = || {
        let disk = stopped(30);
        segments(&disk).iter().for_each(|path| disk.lose(path));
        disk
    };
    let wiped = without_segments();
    wiped.lose(&Path::new(DIR).join("identity"));
    assert!(open(&wiped).unwrap().1.report.is_new);

    let lost = without_segments();
    let disk: Arc<dyn Disk> = Arc::new(lost.clone());
    let force = ForceRequest {
        cluster: 0xC2,
        address: None,
        accept_loss: true,
        applied: Some(EntryId::new(30, 1)),
        log: options(),
    };
    assert_eq!(force_single_member(&disk, Path::new(DIR), &force).unwrap().damaged, None);
    assert!(!lost.files().iter().any(|path| path.to_string_lossy().contains(".damaged-")));
}
