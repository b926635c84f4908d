//! Decides which segments of a log are reused, and tracks the old contents in them.
//!
//! `kontiki-disk` has the files' format, and the argument that recovery is unaffected.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use kontiki_disk::{DiskError, Erasure, RecyclingPool};

use crate::segment::Segment;

/// Lets a log recycle its segments, from any thread. Version 0.1.5 cannot open such a log, so the gate
/// is closed whenever a log is opened.
#[derive(Clone, Debug, Default)]
pub struct RecyclingGate(Arc<Gate>);

#[derive(Debug, Default)]
struct Gate {
    was_opened: AtomicBool,
    vetoes: AtomicUsize,
}

/// Keeps a [`RecyclingGate`] closed while it exists. Each state machine of a log begins with one.
#[derive(Debug)]
pub struct RecyclingVeto(RecyclingGate);

impl RecyclingGate {
    /// Allows the reuse of the segments that are purged from now on, except during a veto.
    pub fn open(&self) {
        self.0.was_opened.store(true, Ordering::SeqCst);
    }

    /// Closes the gate for good, with a veto that never ends.
    pub fn close(&self) {
        self.0.vetoes.fetch_add(1, Ordering::SeqCst);
    }

    /// Closes the gate until the result is dropped.
    #[must_use]
    pub fn veto(&self) -> RecyclingVeto {
        self.0.vetoes.fetch_add(1, Ordering::SeqCst);
        RecyclingVeto(self.clone())
    }

    fn is_open(&self) -> bool {
        self.0.was_opened.load(Ordering::SeqCst) && self.0.vetoes.load(Ordering::SeqCst) == 0
    }
}

impl RecyclingVeto {
    /// Ends the veto, and [opens](RecyclingGate::open) the gate.
    pub fn lift(self) {
        self.0.open();
    }
}

impl Drop for RecyclingVeto {
    fn drop(&mut self) {
        self.0.0.vetoes.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A recycled segment that still has old contents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unerased {
    pub(crate) erasure: Erasure,
    /// The end of the last frame, or `None` while the segment is written.
    pub(crate) sealed_at: Option<u64>,
}

/// The writer's state of recycling.
#[derive(Debug)]
pub(crate) struct Recycling {
    pub(crate) gate: RecyclingGate,
    pub(crate) pool: RecyclingPool,
    /// The sizes of the segments that this process has created, and written without a failure. After
    /// a failed sync, the page cache can differ from the disk, and would yield wrong old words.
    reusable: BTreeMap<u32, u64>,
    unerased: BTreeMap<u32, Unerased>,
}

impl Recycling {
    pub(crate) fn new(pool: RecyclingPool, unerased: BTreeMap<u32, Unerased>) -> Self {
        Self { gate: RecyclingGate::default(), pool, reusable: BTreeMap::new(), unerased }
    }

    /// Records a rotation to `next`, after a seal that ends at `sealed_at`.
    pub(crate) fn on_rotation(&mut self, sealed_at: u64, next: &Segment, bytes: u64) {
        if let Some(sealed) = self.unerased.get_mut(&(next.number - 1)) {
            sealed.sealed_at = Some(sealed_at);
        }
        self.reusable.insert(next.number, bytes);
        if next.recycled.is_some() {
            let unerased = Unerased { erasure: Erasure::new(bytes), sealed_at: None };
            self.unerased.insert(next.number, unerased);
        }
    }

    /// Handles a write or sync that found the disk full. Any other failure ends the process's writes.
    pub(crate) fn on_full_disk(&mut self) {
        self.reusable.clear();
        self.pool.release();
    }

    /// Renames a purged segment into the pool. Returns `false` if it must be deleted instead.
    pub(crate) fn keep(&self, segment: &Segment) -> Result<bool, DiskError> {
        match self.reusable.get(&segment.number) {
            Some(&bytes) if self.gate.is_open() => {
                self.pool.keep(segment.number, &segment.path, &segment.file, bytes)
            }
            _ => Ok(false),
        }
    }

    /// Records that a segment has been replaced with another file.
    pub(crate) fn on_replacement(&mut self, number: u32) {
        self.reusable.remove(&number);
        self.unerased.remove(&number);
    }

    /// Returns the oldest segment that has old contents.
    pub(crate) fn next_unerased(&self) -> Option<u32> {
        self.unerased.keys().next().copied()
    }

    /// Erases some old contents of a [raw](Segment::raw) segment, and returns `true` if none remain.
    /// The frames of the current segment end at `tail_offset`.
    pub(crate) fn erase_some(
        &mut self,
        segment: &Segment,
        tail_offset: u64,
    ) -> Result<bool, DiskError> {
        let Some(Unerased { erasure, sealed_at }) = self.unerased.get_mut(&segment.number) else {
            return Ok(true);
        };
        let is_erased =
            erasure.step(&*segment.file, &segment.path, sealed_at.unwrap_or(tail_offset))?;
        if is_erased {
            self.unerased.remove(&segment.number);
        }
        Ok(is_erased)
    }

    /// Completes the removal of the segments before `kept`.
    pub(crate) fn on_removal(&mut self, kept: u32, is_durable: bool) {
        self.reusable = self.reusable.split_off(&kept);
        self.unerased = self.unerased.split_off(&kept);
        if is_durable {
            self.pool.confirm();
        } else {
            // After a failed sync of the directory, a later one proves nothing about these names.
            self.pool.release();
        }
    }
}
