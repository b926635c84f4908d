//! Corrupts every byte of every file of a small store while it is closed, and truncates its
//! segments at every length.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use kontiki_disk::sim::SimDisk;
use kontiki_store::{Fatal, LeaseCommand, OpenError, Store, StoreCommand, StoreOptions};

use crate::support::{
    apply_compact, apply_put, compact_fully,
    observed::{ObservedState, Query},
    quiet,
    small::{DIR, End, Frame, Small, durable_mark, files, frames, number, open},
};

/// The expected outcome of a corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    /// Opening the store fails.
    Rejected,
    /// The data was not known to be durable, so the store truncates it and opens at this index.
    Truncated(u64),
    /// A checkpoint covers the data, so the corruption is detected when it is read.
    Found,
    /// The data is not needed.
    Harmless,
}

/// The layout of the files before the corruption, parsed independently of the store.
#[derive(Debug)]
struct Map {
    /// The last segment. `STATE` records it as durable up to `durable_end`.
    last: std::path::PathBuf,
    durable_end: usize,
    /// The segment and offset up to which the checkpoint covers the history.
    checkpoint: Option<(u64, usize)>,
    frames: BTreeMap<std::path::PathBuf, Vec<Frame>>,
}

impl Map {
    fn of(disk: &SimDisk) -> Self {
        let segments = files(disk, "seg");
        let last = segments.last().unwrap().clone();
        let (seq, offset) = durable_mark(disk);
        let last_seq = number(&disk.content(&last), 32);
        let checkpoint = files(disk, "ck").first().map(|path| {
            let content = disk.content(path);
            (number(&content, 20), usize::try_from(number(&content, 28)).unwrap())
        });
        let frames = segments.iter().map(|path| (path.clone(), frames(&disk.content(path))));
        let frames = frames.collect();
        Self { last, durable_end: if seq == last_seq { offset } else { 0 }, checkpoint, frames }
    }

    /// Returns the expected outcome of corrupting a byte.
    fn outcome(&self, disk: &SimDisk, path: &Path, byte: usize) -> Outcome {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("seg") => {}
            Some("ck") => return Outcome::Harmless,
            _ => return Outcome::Rejected, // STATE
        }
        let frames = &self.frames[path];
        let Some(at) = frames.iter().position(|frame| (frame.start..frame.end).contains(&byte))
        else {
            return self.header_outcome(frames, path);
        };
        let frame = frames[at];
        let last_seq = number(&disk.content(path), 32);
        if self.checkpoint.is_some_and(|end| (last_seq, frame.start) < end) {
            return Outcome::Found;
        }
        let is_proven = frames[at..].iter().any(|later| frame.seq <= later.durable_seq);
        if path != self.last || frame.start < self.durable_end || is_proven {
            return Outcome::Rejected;
        }
        Outcome::Truncated(self.before(frame.seq))
    }

    /// Returns the expected outcome of corrupting a segment header.
    fn header_outcome(&self, frames: &[Frame], path: &Path) -> Outcome {
        let first = frames.first().unwrap().seq;
        let is_proven = frames.iter().any(|later| first <= later.durable_seq);
        if *path == *self.last && self.durable_end == 0 && !is_proven {
            return Outcome::Truncated(self.before(first)); // it was being created
        }
        Outcome::Rejected
    }

    /// Returns the applied index after the frame that precedes `seq`.
    fn before(&self, seq: u64) -> u64 {
        let all = self.frames.values().flatten().filter(|frame| frame.seq < seq);
        all.max_by_key(|frame| frame.seq).unwrap().index
    }
}

/// Returns the corrupt values to try for a byte.
fn corrupt_values(byte: u8, at: usize) -> impl Iterator<Item = u8> {
    [byte ^ (1 << ((at * 7 + 3) % 8)), 0x00, 0xFF].into_iter().filter(move |new| *new != byte)
}

/// Opens a corrupt store, and checks that the outcome is the expected one.
fn check_outcome(
    small: &Small,
    disk: &SimDisk,
    (path, byte): (&Path, usize),
    outcome: Outcome,
    turn: usize,
) {
    let context = || format!("{} byte {byte}: {outcome:?}", path.display());
    let store = match (open(disk), outcome) {
        (Err(OpenError::Damaged { path: reported, offset, .. }), Outcome::Rejected) => {
            assert_eq!(reported, path, "{}", context());
            assert!(offset <= byte as u64, "{}, reported at {offset}", context());
            return;
        }
        (Ok(store), Outcome::Truncated(_) | Outcome::Found | Outcome::Harmless) => store,
        (Ok(store), Outcome::Rejected) => panic!("{}, opened at {:?}", context(), store.applied()),
        (Err(error), _) => panic!("{}, refused: {error}", context()),
    };
    if let Outcome::Truncated(applied) = outcome {
        assert!(ObservedState::of(&store).unwrap() == small.references[&applied], "{}", context());
        check_writable(store, disk);
        return;
    }
    let query = Query::ALL[turn % Query::ALL.len()];
    match small.reference().check(&store, query) {
        Ok(()) => {}
        Err(Fatal::Corrupt { file, offset, .. }) if outcome == Outcome::Found => {
            assert_eq!(file, path, "{}", context());
            assert!(offset <= byte as u64, "{}, reported at {offset}", context());
        }
        Err(error) => panic!("{}, query {query:?}: {error}", context()),
    }
}

/// Checks that a truncated store accepts writes, and recovers them after a crash.
fn check_writable(store: Store, disk: &SimDisk) {
    apply_put(&store, "b", "after all");
    store.flush().unwrap();
    let reference = ObservedState::of(&store).unwrap();
    drop(store);
    disk.crash(1);
    assert!(ObservedState::of(&open(disk).unwrap()).unwrap() == reference);
}

/// Corrupts every byte of every file, and returns the count of each outcome.
fn sweep(small: &Small, disk: &SimDisk) -> BTreeMap<&'static str, u32> {
    let map = Map::of(disk);
    let mut outcomes = BTreeMap::new();
    for path in disk.files() {
        for (at, byte) in disk.content(&path).into_iter().enumerate() {
            let outcome = map.outcome(disk, &path, at);
            for (turn, new) in corrupt_values(byte, at).enumerate() {
                let disk = disk.fork();
                disk.overwrite(&path, at as u64, &[new]);
                check_outcome(small, &disk, (&path, at), outcome, at + turn);
                let name = match outcome {
                    Outcome::Rejected => "refused",
                    Outcome::Truncated(_) => "cut",
                    Outcome::Found => "found",
                    Outcome::Harmless => "harmless",
                };
                *outcomes.entry(name).or_default() += 1;
            }
        }
    }
    outcomes
}

fn assert_seen(outcomes: &BTreeMap<&'static str, u32>, expected: &[&str]) {
    let repeated_ranges = outcomes.iter().filter(|(_, count)| 100 < **count).map(|(name, _)| *name);
    assert_eq!(repeated_ranges.collect::<Vec<_>>(), expected, "{outcomes:?}");
}

/// After a kill, only data that was not known to be durable may be truncated.
#[test]
fn every_corrupt_byte_of_a_killed_store_is_detected_or_torn() {
    let small = Small::new(End::Killed);
    assert!(files(&small.disk, "seg").len() > 2, "{:?}", small.disk.files());
    let name = |path: &std::path::PathBuf| path.display().to_string();
    let is_rewritten = |path: &std::path::PathBuf| !name(path).ends_with("-00000000.seg");
    assert!(files(&small.disk, "seg").iter().any(is_rewritten), "{:?}", small.disk.files());
    let outcomes = sweep(&small, &small.disk);
    assert_seen(&outcomes, &["cut", "found", "harmless", "refused"]);
}

/// The same, without a checkpoint that covers the segments.
#[test]
fn every_corrupt_byte_is_detected_or_torn_without_a_checkpoint() {
    let small = Small::new(End::Killed);
    assert_seen(&sweep(&small, &small.without_checkpoint()), &["cut", "refused"]);
}

/// The same, when the last segment is newer than the durable mark in `STATE`.
#[test]
fn every_corrupt_byte_of_a_new_segment_is_detected_or_torn() {
    let small = Small::new(End::KilledLater);
    let last = small.disk.content(files(&small.disk, "seg").last().unwrap());
    let (mark, frames) = (durable_mark(&small.disk), frames(&last));
    assert!(mark.0 < number(&last, 24), "a later segment was started");
    let is_proven = frames.iter().any(|later| frames[0].seq <= later.durable_seq);
    assert!(is_proven, "a later frame proves durability: {frames:?}");
    let outcomes = sweep(&small, &small.without_checkpoint());
    assert_seen(&outcomes, &["cut", "refused"]);
}

/// After a clean shutdown, no write can be torn, so nothing is truncated.
#[test]
fn every_corrupt_byte_of_a_closed_store_is_detected() {
    let small = Small::new(End::Closed);
    assert_seen(&sweep(&small, &small.disk), &["found", "harmless", "refused"]);
    assert_seen(&sweep(&small, &small.without_checkpoint()), &["refused"]);
}

/// Truncates every segment at every length. Only an unsynced tail of the last one may be lost.
fn truncate_everywhere(small: &Small, disk: &SimDisk) {
    let map = Map::of(disk);
    for (path, frames) in &map.frames {
        for len in 0..disk.content(path).len() {
            let disk = disk.fork();
            disk.cut(path, len as u64);
            let context = || format!("{} truncated at {len}", path.display());
            let torn = (*path == map.last && map.durable_end <= len)
                .then(|| frames.iter().find(|frame| len < frame.end).unwrap());
            match (open(&disk), torn) {
                (Err(OpenError::Damaged { .. }), None) => {}
                (Ok(store), Some(torn)) => {
                    let applied = map.before(torn.seq);
                    let reference = ObservedState::of(&store).unwrap();
                    assert!(reference == small.references[&applied], "{}", context());
                    check_writable(store, &disk);
                }
                // The checkpoint covers the truncated part. A read either does not need it, or
                // reports the corruption.
                (Ok(store), None) if map.checkpoint.is_some() && *path != map.last => {
                    let query = Query::ALL[len % Query::ALL.len()];
                    if let Err(error) = small.reference().check(&store, query) {
                        let is_named =
                            matches!(&error, Fatal::Corrupt { file, .. } if file == path);
                        assert!(is_named, "{}: {error}", context());
                    }
                }
                (opened, torn) => {
                    let opened = opened.map(|store| store.applied());
                    panic!("{}: {opened:?}, where {torn:?} is torn", context());
                }
            }
        }
    }
}

#[test]
fn truncation_of_durable_data_is_detected() {
    for end in [End::Killed, End::KilledLater, End::Closed] {
        let small = Small::new(end);
        truncate_everywhere(&small, &small.disk);
        truncate_everywhere(&small, &small.without_checkpoint());
    }
}

/// Losing durable data is an error even if the checkpoint can serve all reads, because a snapshot
/// needs the segments.
#[test]
fn truncation_is_detected_in_a_segment_without_keys() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    apply_put(&store, "a", &"v".repeat(1000)); // as long as a segment
    // Advance only the position, as for log entries without a store command.
    store.apply(&[], (6, 1)).unwrap();
    store.close().unwrap();
    disk.kill();
    let [_, last] = &files(&disk, "seg")[..] else { panic!("{:?}", disk.files()) };
    for len in 0..disk.content(last).len() {
        let disk = disk.fork();
        disk.cut(last, len as u64);
        match open(&disk) {
            Err(OpenError::Damaged { path, .. }) => assert_eq!(path, *last),
            other => panic!("truncated at {len}: {:?}", other.map(|store| store.applied())),
        }
    }
}

/// The frame that records a completed compaction must not be treated as torn. The state before it
/// would claim history that has been removed (etcd #17780).
#[test]
fn a_completed_compaction_is_not_treated_as_a_torn_tail() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    for n in 0..9 {
        apply_put(&store, ["a", "b"][n % 2], &"v".repeat(200));
        store.flush().unwrap();
    }
    apply_compact(&store, store.revision()).unwrap();
    compact_fully(&store);
    drop(store);
    disk.kill();
    let is_copy = |path: &std::path::PathBuf| !path.to_string_lossy().ends_with("-00000000.seg");
    assert!(files(&disk, "seg").iter().any(is_copy), "something was removed");
    let segments = files(&disk, "seg");
    let last = segments.last().unwrap();
    let content = disk.content(last);
    let frame = frames(&content).pop().unwrap();
    disk.flip_bit(last, (frame.start * 8) as u64);
    let opened = open(&disk).map(|store| store.applied());
    assert!(matches!(&opened, Err(OpenError::Damaged { path, .. }) if path == last), "{opened:?}");
}

/// Rewritten segments and checkpoints contain no leases, so the frame that lists all leases must
/// not be treated as torn.
#[test]
fn the_lease_listing_is_not_treated_as_a_torn_tail() {
    for has_checkpoint in [false, true] {
        let disk = SimDisk::new();
        let checkpoint_bytes = if has_checkpoint { 1_500 } else { u64::MAX };
        let options = StoreOptions { segment_bytes: 700, checkpoint_bytes, ..quiet() };
        let store = Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
        let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 10 });
        store.apply_commands(&[(1, 1, grant)], (1, 1)).unwrap();
        let mut rejected = 0;
        for n in 0..30 {
            apply_put(&store, ["a", "b"][n % 2], &"v".repeat(150));
            if n % 5 == 0 {
                apply_compact(&store, store.revision()).unwrap();
            }
            compact_fully(&store);
            let segments = files(&disk, "seg");
            let last = segments.last().unwrap();
            for frame in frames(&disk.content(last)) {
                let disk = disk.fork();
                disk.kill();
                disk.flip_bit(last, (frame.start * 8) as u64);
                match open(&disk) {
                    Ok(store) => {
                        let has_lease = !store.leases().is_empty();
                        assert_eq!(has_lease, 0 < store.applied().0, "{:?}", store.applied());
                    }
                    Err(OpenError::Damaged { .. }) => rejected += 1,
                    Err(error) => panic!("{error}"),
                }
            }
        }
        assert!(0 < rejected);
    }
}

/// Asserts that the store opens at `applied` with this segment, and fails to open without it.
fn assert_loss_is_detected(disk: &SimDisk, segment: &Path, applied: (u64, u64)) {
    assert_eq!(open(&disk.fork()).unwrap().applied(), applied);
    disk.lose(segment);
    let opened = open(disk).map(|store| store.applied());
    let is_reported = matches!(&opened, Err(OpenError::Damaged { path, .. }) if path == segment);
    assert!(is_reported, "{opened:?}");
}

/// The last segment is never rewritten. A rewritten segment without a successor therefore proves
/// that a file was lost, even if `STATE` predates that file.
#[test]
fn a_rewritten_last_segment_reveals_a_lost_successor() {
    for (puts_before, puts_after) in [(7, 0), (1, 2)] {
        let disk = SimDisk::new();
        let store = open(&disk).unwrap();
        let put = |count| {
            for _ in 0..count {
                apply_put(&store, "a", &"v".repeat(200));
                store.flush().unwrap();
            }
        };
        put(puts_before);
        apply_compact(&store, store.revision()).unwrap();
        compact_fully(&store);
        put(puts_after);
        compact_fully(&store);
        drop(store);
        disk.kill();
        let segments = files(&disk, "seg");
        let [copy, last] = &segments[..] else { panic!("{segments:?}") };
        assert!(copy.display().to_string().ends_with("-00000001.seg"), "{copy:?}");
        assert_loss_is_detected(&disk, last, (puts_before + 1 + puts_after, 1));
    }
}

/// Of two broken frames, the later one may have recorded that the earlier one was durable.
#[test]
fn a_broken_frame_before_an_unreadable_one_is_corruption() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    for _ in 0..3 {
        apply_put(&store, "a", "v");
        store.flush().unwrap();
    }
    drop(store);
    disk.kill();
    let [path] = &files(&disk, "seg")[..] else { panic!("{:?}", disk.files()) };
    let [_, broken, proof] = frames(&disk.content(path))[..] else { panic!("not three frames") };
    disk.flip_bit(path, broken.start as u64 * 8 + 99);
    for is_readable in [true, false] {
        let disk = disk.fork();
        if !is_readable {
            disk.make_unreadable(path, proof.start as u64..proof.end as u64);
        }
        let opened = open(&disk).map(|store| store.applied());
        let is_rejected =
            matches!(&opened, Err(OpenError::Damaged { path: reported, .. }) if reported == path);
        assert!(is_rejected, "readable: {is_readable}, {opened:?}");
    }
}

/// A checkpoint is renamed into place before `STATE` is updated. The data that it covers was still
/// durable, so losing its last segment must be an error and not a silent rollback.
#[test]
fn a_lost_segment_is_detected_through_the_checkpoint() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    apply_put(&store, "a", &"v".repeat(1000)); // as long as a segment
    store.flush().unwrap();
    apply_put(&store, "b", "v");
    store.flush().unwrap();
    let state = Path::new(DIR).join("STATE");
    let before = disk.content(&state);
    store.close().unwrap();
    disk.kill();
    disk.overwrite(&state, 0, &before);
    let [_, last] = &files(&disk, "seg")[..] else { panic!("{:?}", disk.files()) };
    assert!(durable_mark(&disk).0 == 1 && files(&disk, "ck").len() == 1);
    assert_loss_is_detected(&disk, last, (2, 1));
}

/// Starting a segment records the previous one as complete.
#[test]
fn starting_a_segment_records_the_end_of_the_previous_one() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    for _ in 0..12 {
        apply_put(&store, "a", &"v".repeat(200));
        store.flush().unwrap();
        let segments = files(&disk, "seg");
        let complete = segments.len() - 1;
        let end = complete.checked_sub(1).map_or(0, |at| disk.content(&segments[at]).len());
        assert_eq!(durable_mark(&disk), (complete as u64, end));
    }
}

/// A power failure during a two-sector write can leave the first sector unwritten and the second
/// unreadable.
#[test]
fn an_unreadable_sector_after_an_unwritten_one_is_torn() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    apply_put(&store, "a", "v");
    store.flush().unwrap();
    apply_put(&store, "b", &"w".repeat(8_000));
    store.flush().unwrap();
    drop(store);
    disk.kill();
    let [path] = &files(&disk, "seg")[..] else { panic!("{:?}", disk.files()) };
    let [_, torn] = frames(&disk.content(path))[..] else { panic!("not two frames") };
    let unwritten = torn.start..4_096;
    for bit in unwritten.flat_map(|byte| byte * 8..byte * 8 + 8) {
        if disk.content(path)[bit / 8] >> (bit % 8) & 1 == 1 {
            disk.flip_bit(path, bit as u64);
        }
    }
    disk.make_unreadable(path, 4_096..8_192);
    assert_eq!(open(&disk).unwrap().applied(), (1, 1));
}
