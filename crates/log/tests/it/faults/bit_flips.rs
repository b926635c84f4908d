//! Flips each bit of a small log, one at a time.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::sim::SimDisk;
use kontiki_log::{Log, LogError, LogOptions};
use kontiki_raft::{Entry, EntryId, Payload};

use super::{
    model::{DIR, Model, options, request},
    open,
    writes::{batch, command, membership, vote},
};

/// Creates a log with three segments: one purged, one sealed and one active. The last record
/// contains what looks like an unwritten sector.
pub(crate) fn small_log() -> (SimDisk, Model) {
    let disk = SimDisk::new();
    let options = LogOptions { segment_bytes: 5 << 10, ..options() };
    let (mut log, _) = Log::open(Arc::new(disk.clone()), Path::new(DIR), &request(), options)
        .expect("open on an empty disk");
    let mut write = |batches| {
        log.write(batches).expect("no fault is injected");
        log.sync().expect("no fault is injected");
    };
    write(vec![vote(1, 1), batch([command(1, 1, 20), command(2, 1, 700)])]);
    write(vec![batch([command(3, 1, 100), membership(4, 1, "n1:2")])]);
    write(vec![vote(2, 2), batch([command(4, 2, 100), command(5, 2, 200)])]);
    write(vec![batch([command(6, 2, 150)])]);
    log.purge(EntryId::new(3, 1)).expect("no fault is injected");
    // This entry fills its record exactly, so the record has no padding.
    let zeros = Payload::Command(vec![0; 232].into());
    let zeros = Entry::new(EntryId::new(7, 3), zeros);
    log.write(vec![vote(3, 1), batch([zeros])]).expect("no fault is injected");
    log.sync().expect("no fault is injected");
    drop(log);
    let (log, opened) = open(&disk).expect("reopen after a clean shutdown");
    assert_eq!(opened.report.segments, 2, "one sealed and one active segment remain");
    let reference = Model::observe(&log, &opened);
    drop(log);
    (disk, reference)
}

/// The outcome of a bit flip.
#[derive(Debug, PartialEq)]
enum Outcome {
    Rejected,
    Harmless,
}

/// Flips a bit, opens the log, and restores the disk.
fn flip(
    disk: &mut SimDisk,
    pristine: &SimDisk,
    reference: &Model,
    path: &Path,
    bit: u64,
) -> Outcome {
    let context = || format!("{} byte {} bit {}", path.display(), bit / 8, bit % 8);
    disk.flip_bit(path, bit);
    match open(disk) {
        Err(
            LogError::Damaged { .. } | LogError::Version { .. } | LogError::WrongIdentity { .. },
        ) => {
            disk.flip_bit(path, bit); // a rejected log is not modified
            Outcome::Rejected
        }
        Err(error) => panic!("{}: {error}", context()),
        Ok((log, opened)) => {
            let found = Model::observe(&log, &opened);
            assert!(found == *reference, "{}: {found} instead of {reference}", context());
            check_writable(log, disk, &found);
            *disk = pristine.fork();
            Outcome::Harmless
        }
    }
}

/// Checks that an unaffected log accepts a write and recovers it.
fn check_writable(mut log: Log, disk: &SimDisk, found: &Model) {
    let next = vec![batch([command(found.last().index.get() + 1, 9, 700)])];
    let mut expected = found.clone();
    expected.write(&next);
    log.write(next).expect("no fault is injected");
    log.sync().expect("no fault is injected");
    drop(log);
    disk.crash(0);
    let (log, opened) = open(disk).expect("the log accepts writes");
    assert!(Model::observe(&log, &opened) == expected);
}

/// Returns the offset at which a segment's records end.
pub(crate) fn used(content: &[u8]) -> u64 {
    content.iter().rposition(|&byte| byte != 0).map_or(0, |at| at as u64 + 1)
}

/// No bit flip causes a wrong entry or silently loses one.
#[test]
fn every_bit_flip_is_rejected_or_harmless() {
    let (pristine, reference) = small_log();
    let mut disk = pristine.fork();
    let mut outcomes = [0_u32; 2];
    for path in disk.files() {
        let content = disk.content(&path);
        let (used, all) = (used(&content) * 8, content.len() as u64 * 8);
        let header = used.min(100 * 8);
        let records = used.min(4096 * 8);
        // All unwritten bits are equivalent, so test those right after the data and sample the
        // rest.
        let behind = (header..records).step_by(97).chain(used..all.min(used + 600));
        let behind = behind.chain((used..all).step_by(397));
        for bit in (0..header).chain(records..used).chain(behind) {
            let outcome = flip(&mut disk, &pristine, &reference, &path, bit);
            let is_record = (4096 * 8..used).contains(&bit);
            assert!(!is_record || outcome == Outcome::Rejected, "{} bit {bit}", path.display());
            outcomes[usize::from(outcome == Outcome::Harmless)] += 1;
        }
    }
    assert!(outcomes.iter().all(|&count| 100 < count), "both outcomes must occur: {outcomes:?}");
}

/// Overwrites an entire sector of an acknowledged record with zeros or ones.
#[test]
fn every_lost_sector_before_the_last_record_is_detected() {
    let (disk, reference) = small_log();
    let segments: Vec<PathBuf> =
        disk.files().into_iter().filter(|path| path.starts_with(format!("{DIR}/wal"))).collect();
    for path in segments.iter().filter(|path| path.extension().is_some_and(|e| e == "wal")) {
        let used = used(&disk.content(path));
        for sector in (0..used.div_ceil(512)).map(|sector| sector * 512) {
            for value in [0x00, 0xFF] {
                let disk = disk.fork();
                let before = disk.content(path);
                disk.overwrite(path, sector, &[value; 512]);
                let is_same = disk.content(path) == before;
                match open(&disk) {
                    Err(LogError::Damaged { .. }) => {}
                    Err(error) => panic!("{} at {sector}: {error}", path.display()),
                    Ok((log, opened)) => {
                        let found = Model::observe(&log, &opened);
                        // The log cannot detect that its last record vanished completely. Startup
                        // fails in that case if the state machine is ahead of the log.
                        let lost_last = value == 0 && used - 512 < sector + 512;
                        assert!(
                            is_same || found == reference || lost_last,
                            "{} at {sector} set to {value}: {found}",
                            path.display()
                        );
                    }
                }
            }
        }
    }
}
