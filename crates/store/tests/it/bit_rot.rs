//! Bit rot: corrupts every byte of every file of a small store while it is open. Data that is
//! already in memory is unaffected, and every later disk read must be verified.

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use kontiki_disk::sim::SimDisk;
use kontiki_store::{Fatal, OpenError, ScrubCursor, Store};

use crate::support::{
    apply_compact, apply_put,
    observed::{ObservedState, Query},
    small::{End, Small, files, open},
};

/// Runs writes, a compaction, a checkpoint and a clean shutdown.
fn maintain(store: Store) -> Result<(), Fatal> {
    for n in 0..6 {
        apply_put(&store, ["a", "b"][n % 2], &"later".repeat(n));
    }
    apply_compact(&store, store.revision() - 2).unwrap();
    store.flush()?;
    while store.compact_step()? {}
    store.close()
}

/// Returns the resulting state of an intact store.
fn state_after_maintenance(small: &Small) -> ObservedState {
    let disk = small.disk.fork();
    maintain(open(&disk).unwrap()).unwrap();
    disk.kill();
    ObservedState::of(&open(&disk).unwrap()).unwrap()
}

/// Runs maintenance on a corrupt store and reopens it. Any step may detect the corruption, but must
/// report the right file, and must neither copy nor hide it.
fn check_maintenance(store: Store, disk: &SimDisk, path: &Path, expected: &ObservedState) {
    match maintain(store) {
        Ok(()) => {}
        Err(Fatal::Corrupt { file, .. }) => {
            assert_eq!(file, path);
            return;
        }
        Err(error) => panic!("{}: {error}", path.display()),
    }
    disk.kill();
    match open(disk) {
        Ok(store) => match ObservedState::of(&store) {
            Ok(reference) => assert!(reference == *expected, "{}", path.display()),
            Err(Fatal::Corrupt { file, .. }) => assert_eq!(file, path),
            Err(error) => panic!("{}: {error}", path.display()),
        },
        Err(OpenError::Damaged { path: reported, .. }) => assert_eq!(reported, path),
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

/// No corrupt byte leads to a wrong response or is copied elsewhere.
#[test]
fn bit_rot_in_an_open_store_is_neither_served_nor_copied() {
    let small = Small::new(End::KilledLater);
    let after = state_after_maintenance(&small);
    let (mut found, mut harmless) = (0, 0);
    for path in small.disk.files() {
        let is_read = path.extension().is_some_and(|extension| extension == "seg");
        for at in 0..small.disk.content(&path).len() {
            for turn in 0..=Query::ALL.len() {
                let disk = small.disk.fork();
                let store = open(&disk).unwrap();
                disk.flip_bit(&path, (at * 8 + (at + turn) % 8) as u64);
                let Some(query) = Query::ALL.get(turn) else {
                    check_maintenance(store, &disk, &path, &after);
                    continue;
                };
                match small.reference().check(&store, *query) {
                    Ok(()) => harmless += 1,
                    Err(Fatal::Corrupt { file, offset, .. }) if is_read => {
                        assert_eq!(file, path);
                        assert!(offset <= at as u64, "byte {at}, reported at {offset}");
                        found += 1;
                    }
                    Err(error) => panic!("{} byte {at}: {error}", path.display()),
                }
            }
        }
    }
    assert!(1000 < found && 1000 < harmless, "{found} found, {harmless} harmless");
}

/// Scrubbing reads every byte of every segment, even with a small step size.
#[test]
fn scrubbing_detects_every_corrupt_byte() {
    let small = Small::new(End::KilledLater);
    let len = |path: &PathBuf| small.disk.content(path).len() as u64;
    let whole: u64 = files(&small.disk, "seg").iter().map(len).sum();
    let pass = |store: &Store, mut cursor: ScrubCursor| {
        let mut read = 0;
        while read < whole {
            read += store.scrub(&mut cursor, 200)?;
        }
        Ok(())
    };
    let store = open(&small.disk.fork()).unwrap();
    pass(&store, store.scrub_anywhere()).unwrap();
    for path in files(&small.disk, "seg") {
        for at in 0..small.disk.content(&path).len() {
            let disk = small.disk.fork();
            let store = open(&disk).unwrap();
            disk.flip_bit(&path, (at * 8 + at % 8) as u64);
            let Err(Fatal::Corrupt { file, offset, .. }) = pass(&store, ScrubCursor::default())
            else {
                panic!("{} byte {at} is not found", path.display());
            };
            assert_eq!(file, path);
            assert!(offset <= at as u64, "byte {at}, reported at {offset}");
            store.check().unwrap();
        }
    }
}

/// Compaction replaces partially scrubbed segments, and new segments are added.
#[test]
fn scrubbing_continues_while_segments_are_rewritten() {
    let disk = Small::new(End::KilledLater).disk;
    let store = open(&disk).unwrap();
    let (mut cursor, mut read) = (ScrubCursor::default(), 0);
    for n in 0..200 {
        apply_put(&store, ["a", "b", "c"][n % 3], &"later".repeat(n % 20));
        if n % 7 == 0 {
            apply_compact(&store, store.revision() - 2).unwrap();
        }
        store.flush().unwrap();
        store.compact_step().unwrap();
        read += store.scrub(&mut cursor, 150).unwrap();
    }
    assert!(10_000 < read, "{read}");
}

/// Corruption that only a watcher encounters must also be reported to the store's owner.
#[test]
fn corruption_found_by_a_history_scan_closes_the_store() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    for value in ["1", "2"] {
        apply_put(&store, "a", value);
    }
    store.flush().unwrap();
    let [path] = &files(&disk, "seg")[..] else { panic!("{:?}", disk.files()) };
    disk.flip_bit(path, (disk.content(path).len() as u64 - 1) * 8);
    store.check().unwrap();
    store.scan_events(1, &mut |_| ControlFlow::Continue(())).unwrap_err();
    assert!(matches!(store.check(), Err(Fatal::Corrupt { .. })), "{:?}", store.check());
}

/// Unreadable data is treated as corrupt, both while the store is open and at startup. The tail of
/// the last segment is therefore truncated unless it is known to be durable, and the log supplies
/// the rest.
#[test]
fn unreadable_data_is_reported_and_never_skipped() {
    let small = Small::new(End::KilledLater);
    let after = state_after_maintenance(&small);
    let (mut found, mut rejected, mut cut) = (0, 0, 0);
    let last = files(&small.disk, "seg").pop().unwrap();
    for path in small.disk.files() {
        let len = small.disk.content(&path).len() as u64;
        for start in (0..len).step_by(24) {
            for turn in 0..=Query::ALL.len() {
                let disk = small.disk.fork();
                let store = open(&disk).unwrap();
                disk.make_unreadable(&path, start..start + 8);
                match Query::ALL.get(turn) {
                    None => check_maintenance(store, &disk, &path, &after),
                    Some(query) => match small.reference().check(&store, *query) {
                        Ok(()) => {}
                        Err(Fatal::Corrupt { file, .. }) => {
                            assert_eq!(file, path);
                            found += 1;
                        }
                        Err(error) => panic!("{} at {start}: {error}", path.display()),
                    },
                }
            }
            let disk = small.disk.fork();
            disk.make_unreadable(&path, start..start + 8);
            match open(&disk).map(|store| ObservedState::of(&store)) {
                Ok(Ok(reference)) if reference == *small.reference() => {}
                Ok(Ok(reference)) => {
                    assert!(path == last && small.references[&reference.applied.0] == reference);
                    cut += 1;
                }
                Ok(Err(Fatal::Corrupt { file, .. })) => assert_eq!(file, path),
                Err(OpenError::Damaged { path: reported, .. }) => {
                    assert_eq!(reported, path);
                    rejected += 1;
                }
                other => panic!("{} at {start}: {other:?}", path.display()),
            }
        }
    }
    assert!(
        100 < found && 10 < rejected && 0 < cut,
        "{found} found, {rejected} refused, {cut} cut"
    );
}
