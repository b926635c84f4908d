//! Tests the quarantine of corruption. The log continues with its intact prefix, reports the lost
//! range, and keeps the corrupt data for inspection.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_log::{Log, LogError, Opened, Snapshots};
use kontiki_raft::{EntryId, Index, SnapshotMeta, WriteBatch};

use super::{
    bit_flips::{small_log, used},
    model::{DIR, Expected, Model, open_with_quarantine, options},
    writes::{batch, command, committed, reset, vote},
};

fn open(disk: &SimDisk) -> Result<(Log, Opened), LogError> {
    open_with_quarantine(disk, &options())
}

fn segment(number: u64) -> PathBuf {
    Path::new(DIR).join("wal").join(format!("{number:016x}.wal"))
}

fn write(log: &mut Log, batch: WriteBatch) {
    log.write(vec![batch]).expect("no fault is injected");
    log.sync().expect("no fault is injected");
}

/// Writes twelve entries in four segments. Each write commits the previous entry.
fn twelve_entries() -> (SimDisk, Model) {
    let disk = SimDisk::with_seed(5);
    let (mut log, opened) = open(&disk).expect("no fault is injected");
    let mut model = Model::observe(&log, &opened);
    for index in 1..=12 {
        let batch = committed(1, index - 1, [command(index, 1, 1000)]);
        model.write(std::slice::from_ref(&batch));
        write(&mut log, batch);
    }
    drop(log);
    disk.kill();
    assert!(disk.files().contains(&segment(4)) && !disk.files().contains(&segment(5)));
    (disk, model)
}

/// Returns the offset and length of each record in a segment.
fn records(disk: &SimDisk, path: &Path) -> Vec<(u64, usize)> {
    let content = disk.content(path);
    let mut records = Vec::new();
    let mut at = 4096;
    while let Some(len) = content.get(at..at + 4) {
        let len = u32::from_le_bytes(len.try_into().expect("four bytes"));
        let len = usize::try_from(len).expect("the value is in range");
        if len == 0 {
            break;
        }
        records.push((at as u64, len));
        at += len;
    }
    records
}

/// Returns the log truncated after `last`.
fn truncated(log: &Model, last: Index) -> Model {
    let mut truncated = log.clone();
    truncated.entries.retain(|entry| entry.id.index <= last);
    truncated
}

fn observe(disk: &SimDisk, what: &str) -> (Model, Option<RangeInclusive<Index>>, Opened) {
    let (log, opened) = open(disk).unwrap_or_else(|error| panic!("{what}: {error}"));
    (Model::observe(&log, &opened), opened.recovered.damaged.clone(), opened)
}

fn range(first: u64, last: u64) -> RangeInclusive<Index> {
    Index(first)..=Index(last)
}

type Corruption = (&'static str, fn(&SimDisk), u64);

/// Returns ways to corrupt the twelve entries, each with the last entry that survives.
fn corruptions() -> Vec<Corruption> {
    fn zero(disk: &SimDisk, number: u64, record: usize, part: RangeInclusive<usize>) {
        let (at, len) = records(disk, &segment(number))[record];
        let (from, to) = (len * part.start() / 100, len * part.end() / 100);
        disk.overwrite(&segment(number), at + from as u64, &vec![0; to - from]);
    }
    vec![
        ("corrupt payload", |disk| disk.flip_bit(&segment(2), (4096 + 300) * 8), 3),
        ("corrupt record header", |disk| disk.flip_bit(&segment(2), (4096 + 20) * 8), 2),
        ("zeroed record header", |disk| disk.overwrite(&segment(2), 4096, &[0; 64]), 2),
        ("zeroed record", |disk| zero(disk, 3, 1, 0..=100), 6),
        ("half-zeroed last record", |disk| zero(disk, 4, 2, 40..=60), 11),
        ("corrupt last record", |disk| disk.flip_bit(&segment(4), used_bit(disk, 4)), 11),
        ("zeroed seal", |disk| zero(disk, 1, 3, 0..=100), 2),
        ("zeroed last seal", |disk| zero(disk, 3, 3, 0..=100), 8),
        ("corrupt segment header", |disk| disk.flip_bit(&segment(3), 130), 5),
        ("a segment is missing", |disk| disk.lose(&segment(2)), 2),
        ("the last segment is missing", |disk| disk.lose(&segment(4)), 8),
        ("truncated segment", |disk| disk.cut(&segment(3), 5000), 5),
        ("the first segment is missing", |disk| disk.lose(&segment(1)), 0),
        ("corrupt first segment header", |disk| disk.flip_bit(&segment(1), 130), 0),
        ("a sector cannot be read", |disk| disk.make_unreadable(&segment(2), 5200..5201), 3),
    ]
}

fn used_bit(disk: &SimDisk, number: u64) -> u64 {
    used(&disk.content(&segment(number))) * 8 - 5
}

/// Pitfall D7. No acknowledged entry is dropped silently. The remaining entries are correct, the
/// lost range is reported on every start until it is repaired, and the corrupt data is kept.
#[test]
fn corruption_is_quarantined_and_reported_until_repaired() {
    for (what, corrupt, kept) in corruptions() {
        let (disk, reference) = twelve_entries();
        corrupt(&disk);
        let (found, damaged, opened) = observe(&disk, what);
        let mut expected = truncated(&reference, Index(kept));
        expected.hard_state = found.hard_state;
        assert!(found == expected, "{what}: {found} instead of {expected}");
        let lost = damaged.unwrap_or_else(|| panic!("{what}: loss not reported"));
        assert_eq!(*lost.start(), Index(kept + 1), "{what}");
        let known = if what == "the last segment is missing" { 9 } else { 11 };
        assert!(Index(known) <= *lost.end() && *lost.end() <= Index(12), "{what}: {lost:?}");
        let is_last = |state: u64| reference.hard_state.commit.get() - state <= 3;
        assert!(is_last(found.hard_state.commit.get()), "{what}: {:?}", found.hard_state);
        let report = opened.report.damage.expect("this start detected the corruption");
        assert_eq!(report.entries, lost, "{what}");
        assert!(!report.set_aside.is_empty() || kept == 8, "{what}");
        let quarantined: Vec<Vec<u8>> = report.set_aside.iter().map(|p| disk.content(p)).collect();

        // The report persists across further writes and power failures.
        for seed in 0..3 {
            disk.crash(seed);
            let (again, damaged, opened) = observe(&disk, what);
            assert!(again == found && damaged.as_ref() == Some(&lost), "{what}");
            assert_eq!(opened.report.damage, None, "{what}: detected twice");
        }
        let (mut log, _) = open(&disk).unwrap();
        let missing = reference.entries[usize::try_from(kept).unwrap()..].to_vec();
        write(&mut log, batch(missing));
        drop(log);
        assert_eq!(observe(&disk, what).1.as_ref(), Some(&lost), "{what}");

        let (mut log, _) = open(&disk).unwrap();
        let repaired = WriteBatch { is_repaired: true, ..vote(9, 2) };
        log.write(vec![repaired]).unwrap();
        assert!(disk.files().contains(&Path::new(DIR).join("damaged")), "not durable yet");
        log.sync().unwrap();
        drop(log);
        disk.crash(1);
        let (whole, damaged, _) = observe(&disk, what);
        assert_eq!((damaged, whole.hard_state.term.get()), (None, 9), "{what}");
        assert!(whole.entries == reference.entries, "{what}");
        assert_eq!(
            quarantined,
            report.set_aside.iter().map(|p| disk.content(p)).collect::<Vec<_>>()
        );
    }
}

/// A loss that the leader detected is reported on every start until it is repaired, even though no
/// file is corrupt.
#[test]
fn a_recorded_loss_is_reported_until_repaired() {
    let (disk, reference) = twelve_entries();
    let (mut log, opened) = open(&disk).unwrap();
    assert_eq!(opened.recovered.damaged, None);
    let lost = Index(13)..=Index(20);
    log.note_lost(lost.clone()).unwrap();
    for seed in 0..2 {
        disk.crash(seed);
        let (found, damaged, opened) = observe(&disk, "rolled back");
        assert_eq!((damaged.as_ref(), opened.report.damage), (Some(&lost), None));
        assert!(found.entries == reference.entries);
    }
    let (mut log, _) = open(&disk).unwrap();
    write(&mut log, WriteBatch { is_repaired: true, ..vote(9, 2) });
    drop(log);
    disk.crash(2);
    assert_eq!(observe(&disk, "repaired").1, None);
}

/// Pitfalls D5 and D6. If a power failure or an error interrupts the quarantine at any operation,
/// the next start completes it with the same result.
#[test]
fn quarantine_resumes_after_any_interruption() {
    for (what, corrupt, _) in corruptions() {
        let (disk, _) = twelve_entries();
        corrupt(&disk);
        let expected = {
            let disk = disk.fork();
            let (found, damaged, _) = observe(&disk, what);
            (found, damaged)
        };
        let first = disk.ops();
        let last = {
            let disk = disk.fork();
            open(&disk).unwrap();
            disk.ops()
        };
        for op in first..last {
            for seed in 0..4 {
                let what = format!("{what}, crash {seed} after operation {op}");
                let disk = disk.fork();
                disk.halt_after(op);
                assert!(open(&disk).is_err(), "{what}");
                disk.crash(seed);
                let (found, damaged, _) = observe(&disk, &what);
                assert!((found, damaged) == expected, "{what}");
            }
            for fault in [Fault::Io, Fault::NoSpace] {
                let what = format!("{what}, {fault:?} at operation {}", op + 1);
                let disk = disk.fork();
                disk.fail_at(op + 1, fault);
                if let Err(error) = open(&disk) {
                    let is_typed = matches!(error, LogError::Io { .. } | LogError::NoSpace { .. });
                    assert!(is_typed, "{what}: {error}");
                }
                disk.kill();
                let (found, damaged, _) = observe(&disk, &what);
                assert!((found, damaged) == expected, "{what}");
            }
        }
    }
}

/// etcd #22442. Overwritten entries do not reappear if their replacement is corrupt, even if none
/// of it is readable.
#[test]
fn corruption_does_not_resurrect_truncated_entries() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for index in 1..=9 {
        write(&mut log, committed(1, (index - 1).min(2), [command(index, 1, 200)]));
    }
    write(&mut log, committed(2, 3, [command(5, 2, 200)])); // truncates 5..=9 of term 1
    write(&mut log, committed(2, 5, [command(6, 2, 200)]));
    drop(log);
    disk.kill();
    let records = records(&disk, &segment(1));
    let (&(replacing, _), &(last, _)) = (&records[9], &records[10]);
    for (what, at, len, kept, lost) in [
        ("the overwrite's header survives", replacing + 100, 1, EntryId::new(4, 1), 6),
        ("the overwrite's header is lost", replacing, 64, EntryId::new(2, 1), 6),
        ("the next record's payload is corrupt", last + 100, 1, EntryId::new(5, 2), 6),
        ("the next record's header is lost", last, 64, EntryId::new(3, 1), 6),
    ] {
        let disk = disk.fork();
        let garbage = vec![0xEE; len];
        disk.overwrite(&segment(1), at, &garbage);
        let (found, damaged, _) = observe(&disk, what);
        assert_eq!(found.last(), kept, "{what}");
        let Some(range) = damaged else { panic!("{what}") };
        assert_eq!(*range.start(), kept.index.next(), "{what}");
        assert!(Index(5) <= *range.end() && *range.end() <= Index(lost + 3), "{what}: {range:?}");
        disk.crash(0);
        assert!(observe(&disk, what).0 == found, "{what}");
    }
}

/// If a second corruption occurs before the first is repaired, both are reported.
#[test]
fn repeated_corruption_extends_the_lost_range() {
    let (disk, reference) = twelve_entries();
    disk.flip_bit(&segment(3), (4096 + 300) * 8);
    let (_, first, _) = observe(&disk, "first");
    assert_eq!(first, Some(range(7, 12)));
    disk.flip_bit(&segment(1), (4096 + 300) * 8);
    let (found, second, opened) = observe(&disk, "second");
    assert_eq!(second, Some(range(1, 12)));
    assert_eq!((found.last(), opened.report.damage.unwrap().set_aside.len()), (EntryId::ZERO, 2));
    let quarantined =
        disk.files().into_iter().filter(|p| p.display().to_string().contains(".damaged-"));
    assert_eq!(quarantined.count(), 5);
    assert_eq!(found.hard_state, reference.hard_state);
}

/// The record that stores the start of the log may be lost. The log then starts at a snapshot, or
/// at the cluster's initial state.
#[test]
fn a_log_without_its_start_record_restarts_from_a_snapshot() {
    let (disk, reference) = twelve_entries();
    let (mut log, _) = open(&disk).unwrap();
    let start = log.purge(reference.id(Index(6))).unwrap();
    assert!(Index(3) <= start.index);
    drop(log);
    disk.kill();
    let first = disk.files().into_iter().find(|p| p.extension().is_some_and(|e| e == "wal"));
    disk.flip_bit(&first.unwrap(), (4096 + 300) * 8);

    let without = disk.fork();
    let (found, damaged, _) = observe(&without, "without a snapshot");
    assert_eq!((found.start, found.last()), (EntryId::ZERO, EntryId::ZERO));
    assert_eq!(damaged, Some(range(1, 12)));
    assert_eq!(found.hard_state, reference.hard_state);

    let snapshots = Snapshots::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
    let membership = reference.purged(EntryId::ZERO).memberships()[0].1.clone();
    let meta = SnapshotMeta { last: EntryId::new(8, 1), membership };
    snapshots.begin(&meta).unwrap().finish().unwrap();
    let (found, damaged, _) = observe(&disk, "with a snapshot");
    assert_eq!((found.start, found.last()), (meta.last, meta.last));
    assert_eq!(damaged, Some(range(9, 12)));

    // The recovered log accepts writes as usual.
    let (mut log, _) = open(&disk).unwrap();
    let mut expected = Expected::new(found);
    for batches in [vec![batch([command(9, 2, 3000)])], vec![batch([command(10, 2, 3000)])]] {
        expected.write(&batches);
        log.write(batches).unwrap();
        log.sync().unwrap();
        expected.synced();
    }
    drop(log);
    disk.crash(3);
    assert!(expected.allows(&observe(&disk, "after further writes").0));
}

/// Pitfall M9. A reset drops the corrupt entries with all others. The corruption is still reported,
/// because a vote may have been lost.
#[test]
fn a_corrupt_log_can_be_reset() {
    let (disk, _) = twelve_entries();
    disk.flip_bit(&segment(2), (4096 + 300) * 8);
    let (mut log, _) = open(&disk).unwrap();
    write(&mut log, reset(40, 7, [command(41, 7, 10)]));
    drop(log);
    disk.crash(2);
    let (found, damaged, _) = observe(&disk, "reset");
    assert_eq!((found.start, found.last()), (EntryId::new(40, 7), EntryId::new(41, 7)));
    assert_eq!(damaged, Some(range(4, 12)));
}

/// Corruption of essential data is an error, regardless of the options.
#[test]
fn loss_of_essential_files_is_an_error_despite_quarantine() {
    let rejected = |corrupt: &dyn Fn(&SimDisk)| {
        let (disk, _) = twelve_entries();
        disk.flip_bit(&segment(2), (4096 + 300) * 8);
        drop(open(&disk).unwrap());
        disk.kill();
        corrupt(&disk);
        open(&disk).unwrap_err()
    };
    let file = |name: &str| Path::new(DIR).join(name);
    for name in ["identity", "damaged"] {
        let error = rejected(&|disk| disk.flip_bit(&file(name), 200));
        assert!(matches!(error, LogError::Damaged { path, .. } if path == file(name)));
    }
    let error = rejected(&|disk| disk.lose(&file("identity")));
    assert!(error.to_string().contains("identity file is missing"), "{error}");
    let error = rejected(&|disk| (1..=2).for_each(|number| disk.lose(&segment(number))));
    assert!(error.to_string().contains("all log segments are missing"), "{error}");
}

/// No bit flip produces a wrong or overwritten entry, or silently loses one.
#[test]
fn every_bit_flip_is_quarantined_or_harmless() {
    let (pristine, reference) = small_log();
    let mut set_aside = 0;
    for path in pristine.files() {
        let content = pristine.content(&path);
        let bits = used(&content) * 8;
        let sample = (0..800.min(bits)).chain((4096 * 8..bits).step_by(3));
        for bit in sample {
            let what = format!("{} byte {} bit {}", path.display(), bit / 8, bit % 8);
            let disk = pristine.fork();
            disk.flip_bit(&path, bit);
            let (log, opened) = match open(&disk) {
                Ok(opened) => opened,
                Err(LogError::Damaged { path: at, .. }) if at == path => {
                    assert!(path.ends_with("identity"), "{what}");
                    continue;
                }
                Err(error) => panic!("{what}: {error}"),
            };
            let found = Model::observe(&log, &opened);
            let Some(lost) = opened.recovered.damaged else {
                assert!(found == reference, "{what}: {found} instead of {reference}");
                continue;
            };
            set_aside += 1;
            assert!(found.entries.iter().all(|entry| reference.entries.contains(entry)), "{what}");
            assert_eq!(*lost.start(), found.last().index.next(), "{what}");
            assert!(Index(6) <= *lost.end() && *lost.end() <= Index(7), "{what}: {lost:?}");
            assert!(found.hard_state.term.get() <= 3, "{what}");
            assert!(2 <= found.hard_state.term.get(), "{what}: {:?}", found.hard_state);
        }
    }
    assert!(1000 < set_aside, "{set_aside}");
}

/// Pitfalls D6 and D8. Arbitrary file contents never cause a panic.
#[test]
fn arbitrary_bytes_are_quarantined_and_never_panic() {
    let (disk, reference) = twelve_entries();
    let mut z: u64 = 1;
    let mut random = || {
        z ^= z << 13;
        z ^= z >> 7;
        z ^= z << 17;
        z
    };
    for _ in 0..400 {
        let disk = disk.fork();
        let files = disk.files();
        for _ in 0..=random() % 3 {
            let path = &files[usize::try_from(random()).unwrap() % files.len()];
            let len = disk.content(path).len() as u64;
            let at = random() % len;
            let count = (1 + random() % 40).min(len - at);
            let bytes: Vec<u8> = (0..count).map(|_| random().to_le_bytes()[0]).collect();
            disk.overwrite(path, at, &bytes);
        }
        if let Ok((log, opened)) = open(&disk) {
            let found = Model::observe(&log, &opened);
            assert!(
                found == truncated(&reference, found.last().index) || found.entries.is_empty() || {
                    let mut same = truncated(&reference, found.last().index);
                    same.hard_state = found.hard_state;
                    same == found
                }
            );
            assert!(found == reference || opened.recovered.damaged.is_some(), "{found}");
        }
    }
}

/// A truncation may apply to entries in an earlier segment, which may be purged later.
#[test]
fn a_truncation_into_an_earlier_segment_survives_a_purge() {
    let disk = SimDisk::new();
    let (mut log, opened) = open(&disk).unwrap();
    let mut expected = Expected::new(Model::observe(&log, &opened));
    for index in 1..=9 {
        write(&mut log, committed(1, (index - 1).min(2), [command(index, 1, 1000)]));
    }
    drop(log);
    disk.kill();
    let (second, _) = records(&disk, &segment(3))[1];
    disk.overwrite(&segment(3), second, &[0xEE; 64]);
    let (found, damaged, _) = observe(&disk, "damaged");
    assert_eq!((found.last(), damaged), (EntryId::new(2, 1), Some(range(3, 9))));

    expected.durable = found;
    let (mut log, _) = open(&disk).unwrap();
    for index in 3..=5 {
        let batches = vec![batch([command(index, 2, 1000)])];
        expected.write(&batches);
        log.write(batches).unwrap();
        log.sync().unwrap();
        expected.synced();
    }
    let start = log.purge(EntryId::new(2, 1)).unwrap();
    assert_eq!(start, EntryId::new(2, 1));
    assert!(!disk.files().contains(&segment(2)));
    expected.purged(start);
    drop(log);
    for seed in 0..4 {
        disk.crash(seed);
        let (found, _, opened) = observe(&disk, "purged");
        assert!(expected.allows(&found), "{found}\n{expected}");
        assert_eq!(opened.report.damage, None);
    }
}
