//! Recovery distinguishes corruption from torn writes, and never serves either.

use std::{path::Path, sync::Arc};

use kontiki_disk::Disk;
use kontiki_store::{OpenError, Store, StoreOptions};

use crate::support::{
    apply_put,
    disk::{DiskExt, MemoryDisk},
    quiet, range, read,
};

const DIR: &str = "/kv";

fn open(disk: &MemoryDisk) -> Result<Store, OpenError> {
    let options = StoreOptions { segment_bytes: 700, checkpoint_bytes: u64::MAX, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options)
}

fn segment(seq: u64) -> std::path::PathBuf {
    Path::new(DIR).join(format!("00000001-{seq:016x}-00000000.seg"))
}

/// Returns the offset of each frame in a segment, followed by the end of the last one.
fn frames(bytes: &[u8]) -> Vec<usize> {
    let mut at = vec![64];
    while let Some(len) = bytes[at[at.len() - 1]..].get(8..12) {
        let len = u32::from_le_bytes(len.try_into().unwrap());
        at.push(at[at.len() - 1] + usize::try_from(len).unwrap());
    }
    at
}

/// Returns the disk of a killed store, with three individually flushed puts in one segment.
fn killed() -> MemoryDisk {
    let disk = MemoryDisk::default();
    let store = open(&disk).unwrap();
    for n in 1..=3 {
        apply_put(&store, &format!("key-{n}"), "value");
        store.flush().unwrap();
    }
    drop(store);
    disk
}

/// The same, after another put and a clean shutdown, and without the index checkpoint.
fn stopped() -> MemoryDisk {
    let disk = killed();
    let store = open(&disk).unwrap();
    apply_put(&store, "key-4", "value");
    store.close().unwrap();
    for name in disk.list(Path::new(DIR)).unwrap() {
        if name.extension().is_some_and(|kind| kind == "ck") {
            disk.remove(&Path::new(DIR).join(name)).unwrap();
        }
    }
    disk
}

fn corruption(disk: &MemoryDisk) -> (std::path::PathBuf, u64) {
    match open(disk) {
        Err(OpenError::Damaged { path, offset, .. }) => (path, offset),
        other => panic!("{other:?}"),
    }
}

/// A later frame records that the broken one was durable.
#[test]
fn a_broken_frame_known_to_be_durable_is_corruption() {
    let disk = killed();
    let starts = frames(&disk.bytes(&segment(1)));
    assert_eq!(starts.len(), 4);
    for start in [starts[0], starts[1]] {
        // Whether the header or a record is corrupt, recovery finds the next frame.
        for byte in [start + 17, start + 90] {
            disk.flip(&segment(1), byte, 3);
            assert_eq!(corruption(&disk), (segment(1), u64::try_from(start).unwrap()));
            disk.flip(&segment(1), byte, 3);
        }
    }
    assert_eq!(open(&disk).unwrap().applied().0, 3);
}

/// Nothing shows that the last frame was durable, so it is truncated and replayed from the log.
#[test]
fn the_last_frame_of_a_killed_process_may_be_torn() {
    let disk = killed();
    let starts = frames(&disk.bytes(&segment(1)));
    disk.flip(&segment(1), starts[2] + 90, 0);
    let store = open(&disk).unwrap();
    assert_eq!((store.applied().0, store.durable_applied()), (2, 2));
    assert_eq!(read(&store, &range("a", "z")).count, 2);
    assert_eq!(disk.bytes(&segment(1)).len(), starts[2], "the torn frame is truncated");
    assert_eq!(apply_put(&store, "key-3", "again"), 4);
}

/// After a clean shutdown, even the last frame is known to be durable.
#[test]
fn no_frame_is_treated_as_torn_after_a_clean_shutdown() {
    let disk = stopped();
    let bytes = disk.bytes(&segment(1));
    let starts = frames(&bytes);
    let last = starts[starts.len() - 2];
    for byte in [last + 4, last + 80] {
        disk.flip(&segment(1), byte, 0);
        assert_eq!(corruption(&disk), (segment(1), u64::try_from(last).unwrap()));
        disk.flip(&segment(1), byte, 0);
    }
    // A file that is truncated at a frame boundary looks valid, but must be rejected.
    let file = disk.open(&segment(1)).unwrap();
    file.set_len(u64::try_from(last).unwrap()).unwrap();
    corruption(&disk);
}

/// A checkpoint is renamed into place once everything that it refers to is durable, which extends
/// beyond the point where replay resumes. A crash may occur before `STATE` records that.
#[test]
fn data_referenced_by_a_checkpoint_cannot_be_torn() {
    let disk = MemoryDisk::default();
    let options = StoreOptions { checkpoint_bytes: 1, ..quiet() };
    let open = || Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options.clone());
    let store = open().unwrap();
    let state = disk.bytes(&Path::new(DIR).join("STATE"));
    apply_put(&store, "key-1", "value");
    store.flush().unwrap();
    assert!(store.compact_step().unwrap(), "a checkpoint begins");
    apply_put(&store, "key-2", "value");
    assert!(store.compact_step().unwrap(), "the checkpoint flushes and completes");
    drop(store);
    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(names.iter().any(|name| name.extension().is_some_and(|kind| kind == "ck")));
    disk.open(&Path::new(DIR).join("STATE")).unwrap().write_at(0, &state).unwrap();
    assert_eq!(open().unwrap().applied().0, 2, "nothing is corrupt yet");
    let starts = frames(&disk.bytes(&segment(1)));
    let last = starts[starts.len() - 2];
    disk.flip(&segment(1), last + 90, 0);
    let found = open().map(|store| store.applied());
    let Err(OpenError::Damaged { offset, .. }) = found else { panic!("{found:?}") };
    assert_eq!(offset, u64::try_from(last).unwrap());
}

/// A segment with a successor is known to have been complete.
#[test]
fn a_complete_segment_cannot_be_torn() {
    let fill = || {
        let disk = MemoryDisk::default();
        let store = open(&disk).unwrap();
        for n in 1..=8 {
            apply_put(&store, &format!("key-{n}"), &"x".repeat(100));
        }
        store.flush().unwrap();
        (disk, store)
    };
    let (disk, store) = fill();
    drop(store);
    let starts = frames(&disk.bytes(&segment(1)));
    let last = starts[starts.len() - 2];
    assert!(disk.bytes(&segment(2)).len() > 64, "a later segment exists");
    disk.flip(&segment(1), last + 90, 3);
    assert_eq!(corruption(&disk), (segment(1), u64::try_from(last).unwrap()));
    disk.flip(&segment(1), last + 90, 3);
    let file = disk.open(&segment(1)).unwrap();
    file.set_len(u64::try_from(last).unwrap()).unwrap();
    let (path, _) = corruption(&disk);
    assert_eq!(path, segment(2), "the preceding frame is missing");
}
