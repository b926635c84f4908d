//! Tests of the simulated disk's guarantees and of the faults that it injects.

use std::{io, path::Path, sync::Arc};

use super::{Fault, Habits, SECTOR_BYTES, SimDisk};
use crate::{Disk, DiskFile};

const FILE: &str = "/d/file";

/// A file with four durable sectors of 1s.
fn disk(seed: u64) -> (SimDisk, Arc<dyn DiskFile>) {
    let disk = SimDisk::with_seed(seed);
    disk.create_dir_all(Path::new("/d")).expect("no fault is injected");
    let file = disk.create(Path::new(FILE)).expect("no fault is injected");
    file.write_at(0, &[1; 4 * SECTOR_BYTES]).expect("no fault is injected");
    file.sync_data().expect("no fault is injected");
    disk.sync_dir(Path::new("/d")).expect("no fault is injected");
    (disk, file)
}

fn content(disk: &SimDisk) -> Vec<u8> {
    disk.content(Path::new(FILE))
}

#[test]
fn synced_data_survives_every_crash() {
    for seed in 0..64 {
        let (disk, file) = disk(0);
        file.write_at(512, &[2; 512]).unwrap();
        disk.crash(seed);
        let found = content(&disk);
        assert_eq!(found[..512], [1; 512]);
        assert_eq!(found[1024..], [1; 1024]);
    }
}

#[test]
fn a_crash_keeps_any_subset_of_unsynced_sectors_and_tears_some() {
    let mut kept = [0; 3];
    let mut subsets = std::collections::BTreeSet::new();
    let mut torn = 0;
    for seed in 0..400 {
        let (disk, file) = disk(0);
        file.write_at(0, &[2; 3 * SECTOR_BYTES]).unwrap();
        disk.crash(seed);
        let found = content(&disk);
        let sectors: Vec<&[u8]> = found.chunks(SECTOR_BYTES).take(3).collect();
        subsets.insert(sectors.iter().map(|sector| sector[0]).collect::<Vec<u8>>());
        for (kept, sector) in kept.iter_mut().zip(sectors) {
            let front = sector.iter().take_while(|&&byte| byte == 2).count();
            assert!(sector[front..].iter().all(|&byte| byte == 1), "the rest must be unchanged");
            assert!(front % 8 == 0, "tears must be word-aligned");
            *kept += u32::from(front == SECTOR_BYTES);
            torn += u32::from(0 < front && front < SECTOR_BYTES);
        }
    }
    assert_eq!(subsets.len(), 8, "every subset must occur");
    assert!(kept.iter().all(|&count| (100..300).contains(&count)), "{kept:?}");
    assert!(10 < torn, "{torn}");
}

#[test]
fn a_crash_is_deterministic_for_a_seed() {
    let after = |seed| {
        let (disk, file) = disk(3);
        file.write_at(100, &[2; 1500]).unwrap();
        disk.crash(seed);
        content(&disk)
    };
    assert_eq!(after(5), after(5));
    assert!((0..32).any(|seed| after(seed) != after(5)));
}

#[test]
fn a_crash_keeps_a_prefix_of_unsynced_directory_operations() {
    let names = |synced: bool, seed| {
        let (disk, _) = disk(0);
        for name in ["/d/a", "/d/b"] {
            let file = disk.create(Path::new(name)).unwrap();
            file.write_at(0, b"x").unwrap();
            file.sync_data().unwrap(); // does not sync the directory entry
        }
        disk.rename(Path::new("/d/a"), Path::new("/d/c")).unwrap();
        disk.remove(Path::new(FILE)).unwrap();
        if synced {
            disk.sync_dir(Path::new("/d")).unwrap();
        }
        disk.crash(seed);
        disk.list(Path::new("/d")).unwrap().iter().map(|n| n.display().to_string()).collect()
    };
    let found: std::collections::BTreeSet<Vec<String>> =
        (0..100).map(|seed| names(false, seed)).collect();
    let prefixes: [&[&str]; 5] =
        [&["file"], &["a", "file"], &["a", "b", "file"], &["b", "c", "file"], &["b", "c"]];
    assert_eq!(
        found,
        prefixes.iter().map(|p| p.iter().map(ToString::to_string).collect()).collect()
    );
    assert!((0..20).all(|seed| names(true, seed) == ["b", "c"]));
}

#[test]
fn a_failed_sync_loses_bytes_and_the_next_one_succeeds() {
    let (mut dropped, mut cached) = (0, 0);
    for seed in 0..64 {
        let (disk, file) = disk(seed);
        file.write_at(0, &[2; 4 * SECTOR_BYTES]).unwrap();
        disk.fail_at(disk.ops() + 1, Fault::Io);
        assert!(file.sync_data().is_err());
        let is_visible = content(&disk) == [2; 4 * SECTOR_BYTES];
        file.sync_data().unwrap();
        disk.crash(seed);
        let is_durable = content(&disk) == [2; 4 * SECTOR_BYTES];
        dropped += u32::from(!is_visible);
        cached += u32::from(is_visible && !is_durable);
    }
    assert!(10 < dropped && 10 < cached, "{dropped} {cached}");
}

#[test]
fn writes_beyond_the_capacity_fail() {
    let (disk, file) = disk(0);
    disk.set_capacity(disk.used() + 10);
    file.write_at(0, &[2; 100]).unwrap();
    file.write_at(4 * SECTOR_BYTES as u64, &[2; 10]).unwrap();
    let error = file.write_at(4 * SECTOR_BYTES as u64 + 10, &[2; 1]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    disk.remove(Path::new(FILE)).unwrap();
    let other = disk.create(Path::new("/d/a")).unwrap();
    assert!(other.write_at(0, &[2; 100]).is_err(), "an open file still uses space");
    drop(file);
    other.write_at(0, &[2; 100]).unwrap();
}

#[test]
fn a_kill_invalidates_files_and_releases_locks() {
    let (disk, file) = disk(0);
    let lock = disk.lock(Path::new("/d/LOCK")).unwrap();
    assert_eq!(disk.lock(Path::new("/d/LOCK")).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    disk.kill();
    let next = disk.lock(Path::new("/d/LOCK")).unwrap();
    drop(lock); // a stale lock releases nothing
    assert!(disk.lock(Path::new("/d/LOCK")).is_err());
    assert!(file.write_at(0, b"x").is_err() && file.sync_data().is_err());
    drop(next);
    assert!(disk.lock(Path::new("/d/LOCK")).is_ok());
}

#[test]
fn operations_fail_after_a_halt() {
    let (disk, file) = disk(0);
    disk.halt_after(disk.ops() + 1);
    file.write_at(0, &[2; 10]).unwrap();
    assert!(file.write_at(0, &[3; 10]).is_err() && file.sync_data().is_err());
    assert!(disk.create(Path::new("/d/a")).is_err());
    disk.crash(0);
    assert!(disk.create(Path::new("/d/a")).is_ok());
}

#[test]
fn a_full_copy_on_write_disk_rejects_overwrites() {
    for copies_on_write in [false, true] {
        let (disk, file) = disk(0);
        disk.set_habits(Habits { copies_on_write, ..Habits::default() });
        disk.set_capacity(disk.used() + 100);
        assert_eq!(file.write_at(0, &[2; 200]).is_err(), copies_on_write);
        file.write_at(0, &[2; 100]).unwrap();
    }
}

#[test]
fn delayed_allocation_reports_a_full_disk_at_sync() {
    let (disk, file) = disk(0);
    disk.set_habits(Habits { allocates_late: true, ..Habits::default() });
    disk.set_capacity(disk.used());
    file.write_at(4 * SECTOR_BYTES as u64, &[2; 100]).unwrap();
    assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::StorageFull);
    disk.set_capacity(u64::MAX);
    file.write_at(4 * SECTOR_BYTES as u64, &[2; 100]).unwrap();
    file.sync_data().unwrap();
    disk.crash(0);
    assert_eq!(content(&disk)[4 * SECTOR_BYTES..], [2; 100]);
}

#[test]
fn a_torn_sector_may_be_unreadable_until_fully_rewritten() {
    let mut torn = 0;
    for seed in 0..400 {
        let (disk, file) = disk(0);
        disk.set_habits(Habits { hides_torn_sectors: true, ..Habits::default() });
        file.write_at(0, &[2; SECTOR_BYTES]).unwrap();
        disk.crash(seed);
        let lost = disk.lose_torn();
        let file = disk.open(Path::new(FILE)).unwrap();
        let mut found = [0; SECTOR_BYTES];
        assert_eq!(lost.is_empty(), file.read_at(0, &mut found).is_ok());
        if lost.is_empty() {
            assert!(found == [1; SECTOR_BYTES] || found == [2; SECTOR_BYTES]);
            continue;
        }
        torn += 1;
        assert!(file.write_at(0, &[3; 8]).is_err(), "a partial overwrite must fail");
        file.write_at(0, &[3; SECTOR_BYTES]).unwrap();
        file.read_at(0, &mut found).unwrap();
        file.read_at(SECTOR_BYTES as u64, &mut found).unwrap();
    }
    assert!(3 < torn, "{torn}");
}

#[test]
fn a_crash_may_lose_an_unsynced_directory_and_its_files() {
    let exists = |synced: bool, seed| {
        let disk = SimDisk::with_seed(0);
        disk.set_habits(Habits { forgets_directories: true, ..Habits::default() });
        disk.make_dirs(Path::new("/a/b"));
        if synced {
            disk.create_dir_all(Path::new("/a/b")).unwrap();
        }
        disk.create(Path::new("/a/b/file")).unwrap();
        disk.sync_dir(Path::new("/a/b")).unwrap();
        disk.crash(seed);
        let is_file = !disk.files().is_empty();
        assert_eq!(disk.list(Path::new("/a/b")).is_ok(), is_file);
        is_file
    };
    assert!((0..20).all(|seed| exists(true, seed)));
    assert!((0..20).any(|seed| exists(false, seed)));
    assert!((0..20).any(|seed| !exists(false, seed)));
}
