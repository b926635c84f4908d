//! A fixture that is small enough to corrupt byte by byte. It has rewritten and original segments,
//! an index checkpoint, and later frames that were flushed both individually and together.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::sim::SimDisk;
use kontiki_store::{OpenError, Store, StoreOptions};

use super::{
    apply_compact, apply_delete, apply_put, compact_fully, delete, observed::ObservedState, quiet,
};

pub(crate) const DIR: &str = "/kv";

pub(crate) fn open(disk: &SimDisk) -> Result<Store, OpenError> {
    let options = StoreOptions {
        value_cache_bytes: 0,
        segment_bytes: 700,
        checkpoint_bytes: u64::MAX,
        secret: 7,
        ..quiet()
    };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options)
}

/// The disk of a stopped store, and its expected contents.
#[derive(Debug)]
pub(crate) struct Small {
    pub(crate) disk: SimDisk,
    /// The contents after each command of the last run, keyed by log index.
    pub(crate) references: BTreeMap<u64, ObservedState>,
}

/// How the last process ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    /// Killed while still writing to the segment that it started with.
    Killed,
    /// Killed after starting another segment.
    KilledLater,
    /// Closed cleanly.
    Closed,
}

impl Small {
    pub(crate) fn new(end: End) -> Self {
        let disk = SimDisk::new();
        let store = open(&disk).unwrap();
        for n in 0..14 {
            apply_put(&store, ["a", "b", "key"][n % 3], &"v".repeat(n * 3));
            if n % 2 == 0 {
                store.flush().unwrap();
            }
        }
        apply_compact(&store, store.revision() - 3).unwrap();
        compact_fully(&store);
        apply_delete(&store, delete("a", "b"));
        apply_put(&store, "c", "");
        store.close().unwrap();

        let store = open(&disk).unwrap();
        let mut references = BTreeMap::new();
        let mut note = |flush: bool| {
            if flush {
                store.flush().unwrap();
            }
            let reference = ObservedState::of(&store).unwrap();
            references.insert(reference.applied.0, reference);
        };
        note(false);
        let more = if matches!(end, End::Killed) { 1 } else { 10 };
        for n in 0..more {
            apply_put(&store, ["a", "d"][n % 2], &"w".repeat(20 + n));
            note(true);
        }
        apply_compact(&store, store.revision() - 1).unwrap();
        note(false);
        apply_put(&store, "b", "last but one");
        note(false);
        apply_delete(&store, delete("c", ""));
        note(true);
        match end {
            End::Killed | End::KilledLater => drop(store),
            End::Closed => store.close().unwrap(),
        }
        disk.kill();
        Self { disk, references }
    }

    /// Returns the final contents.
    pub(crate) fn reference(&self) -> &ObservedState {
        self.references.values().next_back().unwrap()
    }

    /// The same disk without the checkpoint of the index.
    pub(crate) fn without_checkpoint(&self) -> SimDisk {
        let disk = self.disk.fork();
        for path in files(&disk, "ck") {
            disk.lose(&path);
        }
        disk
    }
}

/// Returns the files with an extension, in order.
pub(crate) fn files(disk: &SimDisk, extension: &str) -> Vec<PathBuf> {
    let is_match = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    disk.files().into_iter().filter(is_match).collect()
}

/// A frame of a segment, as specified in `docs/internals/store-format.md`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame {
    pub(crate) start: usize,
    pub(crate) end: usize,
    pub(crate) seq: u64,
    pub(crate) durable_seq: u64,
    pub(crate) index: u64,
}

pub(crate) fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// All frames of an intact segment.
pub(crate) fn frames(bytes: &[u8]) -> Vec<Frame> {
    let (mut frames, mut start) = (Vec::new(), 64);
    while start < bytes.len() {
        let len = u32::from_le_bytes(bytes[start + 8..start + 12].try_into().unwrap());
        let end = start + usize::try_from(len).unwrap();
        frames.push(Frame {
            start,
            end,
            seq: number(bytes, start + 16),
            durable_seq: number(bytes, start + 24),
            index: number(bytes, start + 32),
        });
        start = end;
    }
    frames
}

/// Returns the segment and offset up to which `STATE` records the data as durable.
pub(crate) fn durable_mark(disk: &SimDisk) -> (u64, usize) {
    let state = disk.content(&Path::new(DIR).join("STATE"));
    (number(&state, 36), usize::try_from(number(&state, 44)).unwrap())
}
