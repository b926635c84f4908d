//! Segments that overwrite purged ones. All commands consist of the same byte, so that old and new
//! sectors look alike.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, mpsc},
    thread,
};

use kontiki_disk::{
    Disk, DiskError, DiskFile, DiskSpace, FRAME_ALIGN, SegmentHeader,
    sim::{Fault, Habits, SimDisk},
    unmask,
};
use kontiki_log::{Log, LogError, LogOptions};
use kontiki_raft::{Entry, EntryId, Index, Payload, Term};
use kontiki_test_support::{DiskHooks, HookedDisk};

use super::{
    model::{DIR, Model, open_with_quarantine, options, request},
    open,
    writes::{batch, vote},
};

const MAGIC: [u8; 8] = *b"KTKLOG1\n";
const SECTOR: usize = 512;
const SEGMENT_BYTES: usize = 8 << 10;

/// The bytes that a record with one command has besides the command.
const OVERHEAD: usize = 88;

/// The byte of the commands that are purged in [`on_recycled_segment`].
const OLD: u8 = b'v';

fn entry(index: Index, command: Vec<u8>) -> Entry {
    Entry::new(EntryId { index, term: Term(1) }, Payload::Command(command.into()))
}

/// Writes a record of `bytes` without syncing it.
fn write(log: &mut Log, byte: u8, bytes: usize) -> Result<(), LogError> {
    log.write([batch([entry(log.last().index.next(), vec![byte; bytes - OVERHEAD])])])
}

fn append(log: &mut Log, byte: u8, bytes: usize) -> Result<(), LogError> {
    write(log, byte, bytes)?;
    log.sync()
}

fn upkeep(log: &Log) -> Result<(), LogError> {
    while log.spares().fill()? {}
    Ok(())
}

fn purge_all(log: &mut Log) -> Result<EntryId, LogError> {
    log.purge(log.last())
}

fn erase(log: &mut Log) -> Result<(), LogError> {
    while log.erase_purged()? {}
    Ok(())
}

fn files(disk: &dyn Disk, dir: &Path, part: &str) -> Vec<PathBuf> {
    let dir = dir.join("wal");
    let names = disk.list(&dir).unwrap().into_iter();
    names.filter(|name| name.to_str().unwrap().contains(part)).map(|name| dir.join(name)).collect()
}

fn pool(disk: &SimDisk) -> Vec<PathBuf> {
    files(disk, Path::new(DIR), "recycled-")
}

fn current(disk: &SimDisk) -> PathBuf {
    files(disk, Path::new(DIR), ".wal").pop().unwrap()
}

fn is_recycled(disk: &SimDisk, path: &Path) -> bool {
    disk.content(path)[8] == 2
}

fn header(disk: &SimDisk, path: &Path) -> SegmentHeader {
    SegmentHeader::read_recyclable(&*disk.open(path).unwrap(), path, MAGIC).unwrap().0
}

/// Returns where the next record of a segment starts.
fn tail(disk: &SimDisk, path: &Path) -> usize {
    let last = disk.written_content(path).iter().rposition(|&byte| byte != 0).unwrap();
    (last + 1).next_multiple_of(FRAME_ALIGN).max(4096)
}

/// Writes records of `bytes` until `count` more segments are in use.
fn rotate(disk: &SimDisk, log: &mut Log, count: usize, bytes: usize) {
    for _ in 0..count {
        let before = current(disk);
        while current(disk) == before {
            append(log, OLD, bytes).unwrap();
        }
    }
}

/// Returns a log that may recycle, with two sealed segments. The second is reusable.
fn before_purge(disk: &SimDisk) -> Log {
    let (mut log, _) = open(disk).unwrap();
    log.recycling_gate().open();
    log.write([vote(1, 1)]).unwrap();
    rotate(disk, &mut log, 2, 1344);
    log
}

/// Returns a log whose current segment is recycled, and has one record of `first_bytes`.
fn on_recycled_segment(disk: &SimDisk, first_bytes: usize) -> Log {
    let mut log = before_purge(disk);
    purge_all(&mut log).unwrap();
    upkeep(&log).unwrap();
    let rest = SEGMENT_BYTES - tail(disk, &current(disk)) - FRAME_ALIGN;
    append(&mut log, OLD, rest).unwrap();
    append(&mut log, b'n', first_bytes).unwrap();
    assert!(is_recycled(disk, &current(disk)));
    log
}

/// Opens a copy of the disk after a process exit.
fn observe(disk: &SimDisk) -> Result<Model, LogError> {
    let copy = disk.fork();
    copy.kill();
    open(&copy).map(|(log, opened)| Model::observe(&log, &opened))
}

fn has_old_contents(disk: &SimDisk) -> bool {
    let has_word = |path: &PathBuf| disk.content(path).windows(8).any(|word| word == [OLD; 8]);
    disk.files().iter().any(has_word)
}

/// Checks that a log recovers as `expected`, and that a record in place of a torn one survives.
fn assert_recovers(disk: &SimDisk, expected: &Model, context: &str) {
    let (mut log, opened) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert!(Model::observe(&log, &opened) == *expected, "{context}");
    append(&mut log, b'x', 128).unwrap();
    disk.crash(0);
    let (log, _) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(log.last().index, expected.last().index.next(), "{context}");
}

/// One record, and the contents of its segment before and after it.
struct Written {
    /// The disk before the write.
    disk: SimDisk,
    path: PathBuf,
    before: Model,
    after: Model,
    content: Vec<u8>,
    sectors: Range<usize>,
}

impl Written {
    fn new(first_bytes: usize, bytes: usize) -> Self {
        let live = SimDisk::new();
        let mut log = on_recycled_segment(&live, first_bytes);
        let disk = live.fork();
        disk.kill();
        append(&mut log, OLD, bytes).unwrap();
        let path = current(&live);
        let start = 4096 + first_bytes;
        assert_eq!(tail(&live, &path), start + bytes);
        Self {
            before: observe(&disk).unwrap(),
            after: observe(&live).unwrap(),
            content: live.content(&path),
            sectors: start / SECTOR..(start + bytes).div_ceil(SECTOR),
            disk,
            path,
        }
    }

    /// Checks the recovery of a disk on which only these parts of the write have arrived.
    fn assert_recovers_from(&self, parts: impl Iterator<Item = Range<usize>>, context: &str) {
        let disk = self.disk.fork();
        for part in parts {
            disk.overwrite(&self.path, part.start as u64, &self.content[part]);
        }
        let written = self.sectors.start * SECTOR..self.sectors.end * SECTOR;
        let is_complete = disk.content(&self.path)[written.clone()] == self.content[written];
        assert_recovers(&disk, if is_complete { &self.after } else { &self.before }, context);
    }
}

/// The sizes of a record's predecessor and of the record. They start and end inside a sector and at
/// its ends, and the third header is the end of its sector.
const SHAPES: [(usize, usize); 5] =
    [(512, 2560), (192, 2624), (448, 1344), (1344, 1344), (128, 128)];

#[test]
fn every_subset_of_a_records_sectors_is_a_torn_write() {
    for (first_bytes, bytes) in SHAPES {
        let written = Written::new(first_bytes, bytes);
        for subset in 0..1_u32 << written.sectors.len() {
            let sectors = written.sectors.clone().enumerate();
            let kept = sectors.filter(|(at, _)| subset >> at & 1 == 1);
            let parts = kept.map(|(_, sector)| sector * SECTOR..(sector + 1) * SECTOR);
            written.assert_recovers_from(parts, &format!("{first_bytes} {bytes} {subset:b}"));
        }
    }
}

#[test]
fn a_sector_that_is_torn_at_any_word_is_a_torn_write() {
    for (first_bytes, bytes) in SHAPES {
        let written = Written::new(first_bytes, bytes);
        let Range { start, end } = written.sectors;
        for cut in (start * SECTOR..end * SECTOR).step_by(8) {
            let parts = [start * SECTOR..cut, (cut / SECTOR + 1) * SECTOR..end * SECTOR];
            written
                .assert_recovers_from(parts.into_iter(), &format!("{first_bytes} {bytes} {cut}"));
        }
    }
}

/// Flips each bit of the words that classify a sector, and one bit of every other byte.
#[test]
fn a_flipped_bit_is_corruption_in_a_record_or_the_table_and_harmless_in_old_contents() {
    let disk = SimDisk::new();
    let mut log = on_recycled_segment(&disk, 448);
    append(&mut log, OLD, 1344).unwrap();
    let path = current(&disk);
    let end = tail(&disk, &path);
    let intact = observe(&disk).unwrap();
    let bits = (0..100 * 8).chain(4096 * 8..disk.content(&path).len() * 8);
    let is_chosen = |bit: &usize| !(8..504).contains(&(bit / 8 % SECTOR)) || bit % 8 == bit / 8 % 8;
    for bit in bits.filter(is_chosen) {
        disk.flip_bit(&path, bit as u64);
        let is_unused = (end..SEGMENT_BYTES).contains(&(bit / 8));
        match observe(&disk) {
            Ok(found) => assert!(is_unused && found == intact, "bit {bit}"),
            Err(error) => assert!(!is_unused && error.is_damage(), "bit {bit}: {error}"),
        }
        disk.flip_bit(&path, bit as u64);
    }
}

#[test]
fn a_lost_sector_before_the_last_record_is_corruption() {
    let written = Written::new(512, 1024);
    let disk = written.disk.fork();
    let (mut log, _) = open(&disk).unwrap();
    append(&mut log, OLD, 1024).unwrap();
    append(&mut log, OLD, 128).unwrap();
    for sector in written.sectors {
        let lost = disk.fork();
        let old = &written.disk.content(&written.path)[sector * SECTOR..][..SECTOR];
        lost.overwrite(&written.path, (sector * SECTOR) as u64, old);
        assert!(observe(&lost).unwrap_err().is_damage(), "{sector}");
    }
}

/// Worse than any real old record: these have the new salt, and continue the checksum chain.
#[test]
fn old_records_that_look_valid_are_neither_replayed_nor_evidence_of_a_loss() {
    let disk = SimDisk::new();
    let mut log = before_purge(&disk);
    purge_all(&mut log).unwrap();
    let rest = SEGMENT_BYTES - tail(&disk, &current(&disk)) - FRAME_ALIGN;
    upkeep(&log).unwrap();
    append(&mut log, OLD, rest).unwrap();
    append(&mut log, OLD, 512).unwrap();
    let expected = observe(&disk).unwrap();
    let path = current(&disk);
    let old = disk.content(&path);
    for _ in 0..6 {
        append(&mut log, OLD, 512).unwrap();
    }
    let future = disk.content(&path)[4608..7680].to_vec();
    assert!(old[4608..7680] != future);

    // From the next record on, or only from the one after it.
    for skipped in [0, SECTOR] {
        let disk = SimDisk::new();
        let mut log = before_purge(&disk);
        purge_all(&mut log).unwrap();
        disk.overwrite(&pool(&disk)[0], (4608 + skipped) as u64, &future[skipped..]);
        upkeep(&log).unwrap();
        append(&mut log, OLD, rest).unwrap();
        append(&mut log, OLD, 512).unwrap();
        assert!(disk.content(&path)[4608 + skipped..7680] == future[skipped..]);
        disk.kill();
        assert_recovers(&disk, &expected, &format!("{skipped}"));
    }
}

/// Purges, reuses a file twice and erases, and returns the result of the first failed step.
/// `acknowledged` follows the last durable entry.
fn reuse(log: &mut Log, acknowledged: &mut Index) -> Result<(), LogError> {
    for _ in 0..3 {
        purge_all(log)?;
        upkeep(log)?;
        for bytes in [1856, 1984] {
            append(log, OLD, bytes)?;
            *acknowledged = log.last().index;
        }
    }
    purge_all(log)?;
    erase(log)?;
    append(log, OLD, 128)?;
    *acknowledged = log.last().index;
    Ok(())
}

fn reuse_ops() -> u64 {
    let disk = SimDisk::new();
    let mut log = before_purge(&disk);
    let before = disk.ops();
    reuse(&mut log, &mut Index(0)).unwrap();
    assert!(is_recycled(&disk, &current(&disk)));
    disk.ops() - before
}

fn assert_keeps(disk: &SimDisk, acknowledged: Index, context: &str) {
    let (mut log, opened) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let found = Model::observe(&log, &opened);
    assert!((acknowledged..=acknowledged.next()).contains(&found.last().index), "{context}");
    assert_eq!(pool(disk), [] as [PathBuf; 0], "{context}");
    erase(&mut log).unwrap();
    for path in disk.files() {
        assert!(disk.content(&path) == disk.written_content(&path), "{context}: {path:?}");
    }
    disk.crash(1);
    assert_recovers(disk, &found, context);
}

#[test]
fn a_power_loss_at_any_step_of_a_reuse_loses_no_acknowledged_record() {
    for op in 0..=reuse_ops() {
        let disk = SimDisk::new();
        disk.set_habits(Habits { hides_torn_sectors: op % 2 == 1, ..Habits::default() });
        let mut log = before_purge(&disk);
        let mut acknowledged = log.last().index;
        disk.halt_after(disk.ops() + op);
        drop(reuse(&mut log, &mut acknowledged));
        for seed in 0..16 {
            let crashed = disk.fork();
            crashed.crash(seed);
            assert_keeps(&crashed, acknowledged, &format!("op {op}, seed {seed}"));
        }
    }
}

#[test]
fn a_failure_at_any_step_of_a_reuse_loses_no_acknowledged_record() {
    for op in 1..=reuse_ops() {
        for (seed, fault) in (0..4).flat_map(|seed| [(seed, Fault::Io), (seed, Fault::NoSpace)]) {
            let disk = SimDisk::with_seed(seed);
            let mut log = before_purge(&disk);
            let mut acknowledged = log.last().index;
            disk.fail_at(disk.ops() + op, fault);
            if let Err(LogError::NoSpace { .. }) = reuse(&mut log, &mut acknowledged) {
                reuse(&mut log, &mut acknowledged).unwrap();
            }
            disk.crash(seed);
            assert_keeps(&disk, acknowledged, &format!("op {op}, seed {seed}, {fault:?}"));
        }
    }
}

#[test]
fn a_corrupt_recycled_segment_keeps_the_entries_before_the_corruption() {
    let disk = SimDisk::new();
    let mut log = on_recycled_segment(&disk, 512);
    let intact = log.last();
    append(&mut log, OLD, 512).unwrap();
    append(&mut log, OLD, 512).unwrap();
    let last = log.last().index;
    log.write([vote(4, 2)]).unwrap();
    log.sync().unwrap();
    disk.kill();
    let path = current(&disk);
    // Nothing is committed, so old contents must not count as unknown records.
    for (byte, kept) in [(4608 + 100, intact.index), (SEGMENT_BYTES + 100, log.start().index)] {
        let disk = disk.fork();
        disk.flip_bit(&path, byte as u64 * 8);
        let (log, opened) = open_with_quarantine(&disk, &options()).unwrap();
        assert_eq!(opened.recovered.damaged, Some(kept.next()..=last));
        assert_eq!((log.last().index, opened.recovered.hard_state.term), (kept, Term(4)));
    }
}

#[test]
fn a_closed_gate_leaves_only_files_that_the_previous_release_reads() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for _ in 0..4 {
        rotate(&disk, &mut log, 1, 1344);
        purge_all(&mut log).unwrap();
        upkeep(&log).unwrap();
        assert!(pool(&disk).is_empty() && !is_recycled(&disk, &current(&disk)));
    }
}

/// The previous release must refuse such a log, and not quarantine it.
#[test]
fn a_reader_of_the_first_version_reports_the_version() {
    let disk = SimDisk::new();
    let _log = on_recycled_segment(&disk, 128);
    let path = current(&disk);
    let error = SegmentHeader::read(&*disk.open(&path).unwrap(), &path, MAGIC).unwrap_err();
    assert!(matches!(error, DiskError::Version { found: 2, supported: 1, .. }), "{error}");
}

#[test]
fn a_record_in_a_recycled_segment_takes_one_write_and_one_sync() {
    let disk = SimDisk::new();
    let mut log = on_recycled_segment(&disk, 128);
    let before = (disk.ops() + 2 * 10, disk.reads(), disk.used());
    for _ in 0..10 {
        append(&mut log, OLD, 320).unwrap();
    }
    assert_eq!((disk.ops(), disk.reads(), disk.used()), before);
}

#[test]
fn a_busy_log_reuses_every_segment_and_keeps_few() {
    let disk = SimDisk::new();
    let mut log = on_recycled_segment(&disk, 128);
    for _ in 0..8 {
        purge_all(&mut log).unwrap();
        upkeep(&log).unwrap();
        rotate(&disk, &mut log, 1, 1344);
        assert!(is_recycled(&disk, &current(&disk)));
    }
    rotate(&disk, &mut log, 8, 1344);
    purge_all(&mut log).unwrap();
    assert_eq!(pool(&disk).len(), 4);
}

#[test]
fn a_file_with_a_reader_is_not_reused() {
    let disk = SimDisk::new();
    let (reading, read) = mpsc::channel();
    let (resume, resumed) = mpsc::channel();
    let hooks = Arc::new(PausedRead(Mutex::new(None)));
    let hooked = HookedDisk::new(disk.clone(), Arc::clone(&hooks));
    let (mut log, _) = Log::open(hooked, Path::new(DIR), &request(), options()).unwrap();
    log.recycling_gate().open();
    rotate(&disk, &mut log, 1, 1344);
    let index = log.last().index;
    rotate(&disk, &mut log, 1, 1344);

    *hooks.0.lock().unwrap() = Some((reading, resumed));
    let reader = log.reader();
    let reader = thread::spawn(move || reader.read(index..=index, 1));
    read.recv().unwrap();
    purge_all(&mut log).unwrap();
    assert_eq!(pool(&disk).len(), 1);
    upkeep(&log).unwrap();
    rotate(&disk, &mut log, 2, 1984);
    resume.send(()).unwrap();
    assert_eq!(reader.join().unwrap().unwrap(), [entry(index, vec![OLD; 1344 - OVERHEAD])]);
    assert_eq!(pool(&disk), [] as [PathBuf; 0]);
}

type Pause = (mpsc::Sender<()>, mpsc::Receiver<()>);

/// Announces the next read, and pauses it until the test resumes it.
#[derive(Debug)]
struct PausedRead(Mutex<Option<Pause>>);

impl DiskHooks for PausedRead {
    fn space(&self, disk: &dyn Disk, dir: &Path) -> io::Result<DiskSpace> {
        disk.space(dir)
    }

    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let pause = self.0.lock().unwrap().take();
        if let Some((reading, resumed)) = pause {
            reading.send(()).unwrap();
            resumed.recv().unwrap();
        }
        file.read_at(offset, buf)
    }
}

#[cfg(unix)]
#[test]
fn a_file_with_another_link_is_not_reused() {
    use std::fs;

    use kontiki_disk::RealDisk;

    for linked in [None, Some("segment"), Some("purged"), Some("prepared")] {
        let dir = tempfile::tempdir().unwrap();
        let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
        let open = || Log::open(Arc::new(RealDisk), &data, &request(), options()).unwrap().0;
        let link = |stage, part, at: usize| {
            (linked == Some(stage)).then(|| {
                fs::hard_link(&files(&RealDisk, &data, part)[at], &copy).unwrap();
                fs::read(&copy).unwrap()
            })
        };
        let mut log = open();
        log.recycling_gate().open();
        (0..3).for_each(|_| append(&mut log, OLD, 3008).unwrap());
        let content = link("segment", ".wal", 1);
        purge_all(&mut log).unwrap();
        let content = content.or_else(|| link("purged", "recycled-", 0));
        upkeep(&log).unwrap();
        let content = content.or_else(|| link("prepared", "recycled-", 0));
        append(&mut log, b'n', 3008).unwrap();

        let version = fs::read(files(&RealDisk, &data, ".wal").pop().unwrap()).unwrap()[8];
        assert_eq!(version, if linked.is_some() { 1 } else { 2 }, "{linked:?}");
        assert!(fs::read(&copy).ok() == content, "{linked:?}");
        assert_eq!(files(&RealDisk, &data, "recycled-"), [] as [PathBuf; 0]);
        drop(log);
        let read = open().reader().read(Index(4)..=Index(4), 1).unwrap();
        assert_eq!(read, [entry(Index(4), vec![b'n'; 3008 - OVERHEAD])]);
    }
}

#[test]
fn a_purged_file_that_another_program_has_deleted_fails_no_rotation_and_no_erasure() {
    for is_erased in [false, true] {
        let disk = SimDisk::new();
        let mut log = before_purge(&disk);
        purge_all(&mut log).unwrap();
        upkeep(&log).unwrap();
        disk.lose(&pool(&disk)[0]);
        if is_erased {
            erase(&mut log).unwrap();
        }
        rotate(&disk, &mut log, 1, 1344);
        assert!(!is_recycled(&disk, &current(&disk)));
    }
}

#[test]
fn a_file_whose_purge_may_not_be_durable_is_not_reused() {
    let ops = {
        let disk = SimDisk::new();
        let mut log = before_purge(&disk);
        upkeep(&log).unwrap();
        purge_all(&mut log).unwrap();
        disk.ops()
    };
    let disk = SimDisk::new();
    let mut log = before_purge(&disk);
    upkeep(&log).unwrap();
    disk.fail_at(ops, Fault::Io); // the sync of the directory
    purge_all(&mut log).unwrap_err();
    upkeep(&log).unwrap();
    rotate(&disk, &mut log, 1, 1344);
    assert!(pool(&disk).is_empty() && !is_recycled(&disk, &current(&disk)));
}

/// The page cache of such a file can differ from the disk.
#[test]
fn a_file_that_may_have_had_a_failed_sync_is_not_reused() {
    for is_restarted in [false, true] {
        let disk = SimDisk::new();
        let mut log = before_purge(&disk);
        if is_restarted {
            disk.kill();
            log = open(&disk).unwrap().0;
            log.recycling_gate().open();
        } else {
            write(&mut log, OLD, 128).unwrap();
            disk.fail_at(disk.ops() + 1, Fault::NoSpace);
            log.sync().unwrap_err();
        }
        rotate(&disk, &mut log, 2, 1344);
        purge_all(&mut log).unwrap();
        assert_eq!(pool(&disk), [Path::new(DIR).join("wal/recycled-4")]);
    }
}

#[test]
fn a_nearly_full_disk_gets_its_space_back() {
    let occasions: [fn(&mut Log); 4] = [
        |log| log.probe().unwrap(),
        |log| _ = log.adapt_to_disk(false),
        |log| _ = log.spares().fill().unwrap(),
        |log| (2..66).for_each(|term| log.write([vote(term, 1)]).unwrap()),
    ];
    for (number, occasion) in occasions.iter().enumerate() {
        for (free_segments, kept) in [(64, 1), (15, 0)] {
            let disk = SimDisk::new();
            let mut log = before_purge(&disk);
            purge_all(&mut log).unwrap();
            disk.set_capacity(disk.used() + free_segments * SEGMENT_BYTES as u64);
            occasion(&mut log);
            assert_eq!(pool(&disk).len(), kept, "{number}");
        }
    }
    let disk = SimDisk::new();
    let mut log = before_purge(&disk);
    let used = disk.used();
    disk.set_capacity(used + 8 * SEGMENT_BYTES as u64);
    purge_all(&mut log).unwrap();
    assert_eq!(disk.used(), used - 2 * SEGMENT_BYTES as u64);
}

#[test]
fn erasing_leaves_no_purged_data_in_the_pool_a_sealed_segment_or_the_current_one() {
    for is_restarted in [false, true] {
        let disk = SimDisk::new();
        let mut log = before_purge(&disk);
        rotate(&disk, &mut log, 2, 1344);
        append(&mut log, b'n', 3008).unwrap();
        purge_all(&mut log).unwrap();
        upkeep(&log).unwrap();
        append(&mut log, b'n', 2048).unwrap();
        append(&mut log, b'n', 2048).unwrap();
        let segments = files(&disk, Path::new(DIR), ".wal");
        assert!(segments[1..].iter().all(|path| is_recycled(&disk, path)) && segments.len() == 3);
        assert!(has_old_contents(&disk) && !pool(&disk).is_empty());
        if is_restarted {
            disk.kill();
            log = open(&disk).unwrap().0;
        }
        let expected = observe(&disk).unwrap();
        erase(&mut log).unwrap();
        let ops = disk.ops();
        assert!(!log.erase_purged().unwrap() && disk.ops() == ops);
        disk.crash(0);
        assert!(!has_old_contents(&disk));
        assert_recovers(&disk, &expected, "erased");
    }
}

#[test]
fn erasing_covers_the_next_segment_of_an_interrupted_rotation() {
    let disk = SimDisk::new();
    let mut log = before_purge(&disk);
    append(&mut log, b'n', 3008).unwrap();
    purge_all(&mut log).unwrap();
    upkeep(&log).unwrap();
    // The write of the seal follows the header, its sync, the rename and the sync of the directory.
    disk.fail_at(disk.ops() + 5, Fault::NoSpace);
    assert!(matches!(append(&mut log, b'n', 3008), Err(LogError::NoSpace { .. })));
    assert!(is_recycled(&disk, &current(&disk)) && has_old_contents(&disk));
    let expected = observe(&disk).unwrap();
    erase(&mut log).unwrap();
    assert!(!has_old_contents(&disk));
    disk.crash(0);
    assert_recovers(&disk, &expected, "erased");
}

/// The next header would be in a sector that has old contents.
#[test]
fn a_power_loss_during_an_erasure_exposes_no_old_contents() {
    for op in 0..6 {
        let disk = SimDisk::new();
        let mut log = on_recycled_segment(&disk, 512);
        let expected = observe(&disk).unwrap();
        disk.halt_after(disk.ops() + op);
        assert_eq!(erase(&mut log).is_ok(), 4 <= op);
        for seed in 0..32 {
            let crashed = disk.fork();
            crashed.crash(seed);
            assert_recovers(&crashed, &expected, &format!("op {op}, seed {seed}"));
        }
    }
}

/// Returns a log that has just begun to write a recycled segment of 4 MiB.
fn on_large_recycled_segment(disk: &SimDisk) -> (Log, LogOptions) {
    let options = LogOptions { segment_bytes: 4 << 20, ..options() };
    let shared = Arc::new(disk.clone());
    let (mut log, _) = Log::open(shared, Path::new(DIR), &request(), options.clone()).unwrap();
    log.recycling_gate().open();
    upkeep(&log).unwrap();
    (0..2).for_each(|_| append(&mut log, OLD, 4_096_000).unwrap());
    purge_all(&mut log).unwrap();
    upkeep(&log).unwrap();
    append(&mut log, b'n', 128_000).unwrap();
    assert!(is_recycled(disk, &current(disk)));
    (log, options)
}

#[test]
fn records_can_follow_each_step_of_an_erasure() {
    let disk = SimDisk::new();
    let (mut log, options) = on_large_recycled_segment(&disk);
    let mut steps = 0;
    while log.erase_purged().unwrap() {
        append(&mut log, b'n', 640_000).unwrap();
        steps += 1;
    }
    assert_eq!(steps, 4);
    let last = log.last();
    disk.crash(0);
    let (log, opened) = open_with_quarantine(&disk, &options).unwrap();
    assert_eq!((Model::observe(&log, &opened).last(), opened.recovered.damaged), (last, None));
}

#[test]
fn a_record_that_defeats_every_mask_gets_a_segment_of_zeros() {
    let disk = SimDisk::new();
    let (mut log, options) = on_large_recycled_segment(&disk);
    let salt = header(&disk, &current(&disk)).salt;
    let mut command = vec![0; 256 * SECTOR];
    for (mask, sector) in (0..=u8::MAX).zip(command.chunks_mut(SECTOR)) {
        unmask(salt, mask, sector);
    }
    let entry = entry(log.last().index.next(), command);
    log.write([batch([entry.clone()])]).unwrap();
    log.sync().unwrap();
    assert!(!is_recycled(&disk, &current(&disk)));
    disk.crash(0);
    let (log, opened) = open_with_quarantine(&disk, &options).unwrap();
    assert_eq!(Model::observe(&log, &opened).entries.last(), Some(&entry));
}
