//! Replays the records that recovery reads into the index, on up to two threads.
//!
//! The index is rebuilt in two halves, which are joined at the end. The scanning thread collects a
//! batch of records, passes it to a helper for the upper half, and applies it to the lower half.
//! Two batches exist at a time, however long the history is.

use std::{
    mem,
    ops::Bound,
    sync::{
        Arc,
        mpsc::{SendError, SyncSender, sync_channel},
    },
    thread,
};

use parking_lot::Mutex;

use crate::{
    api::range_end::Bounds,
    index::{Batch, KeyIndex, key::Key},
    storage::{location::Location, record::Event},
};

/// The segment number of a checkpoint's records whose segment has since been rewritten.
pub(super) const REWRITTEN: u32 = u32::MAX;

/// An index that is being rebuilt.
#[derive(Debug)]
pub(super) struct Halves {
    lower: KeyIndex,
    upper: KeyIndex,
}

impl Halves {
    /// All keys of `lower` must be less than those of `upper`.
    pub(super) fn new([lower, upper]: [KeyIndex; 2]) -> Self {
        Self { lower, upper }
    }

    /// Runs `scan`, and returns its result and the index with the records that it has passed on.
    pub(super) fn rebuild<T>(
        self,
        compact_revision: i64,
        may_use_threads: bool,
        scan: impl FnOnce(&mut Rebuild<'_>) -> T,
    ) -> (T, KeyIndex) {
        let Self { mut lower, upper } = self;
        let split = upper.after(None).next().map(|(key, _)| key.to_key());
        let upper = Mutex::new(upper);
        let result = thread::scope(|scope| {
            let upper = &upper;
            let (helper, steps) = sync_channel::<Arc<Step>>(0);
            let help = move || steps.iter().for_each(|step| step.apply_to_upper(upper));
            // Without a helper, the channel is closed, and this thread does its work.
            if may_use_threads {
                drop(thread::Builder::new().spawn_scoped(scope, help));
            } else {
                drop(help);
            }
            let batch = Batch::default();
            let lower = &mut lower;
            scan(&mut Rebuild { lower, upper, helper, split, batch, compact_revision })
        });
        lower.append(upper.into_inner());
        (result, lower)
    }
}

/// What the records of a scan do to the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Adds their versions.
    Replay,
    /// Updates the locations of known versions. Adding one could resurrect a key whose tombstone is
    /// in a segment that is not read.
    Relocate,
    /// Removes the keys that are still in a [`REWRITTEN`] segment after all copies were relocated.
    /// The rewrite dropped them because they were obsolete, and their tombstones may be gone too.
    RemoveUncopied,
}

/// Receives the records of a scan.
#[derive(Debug)]
pub(super) struct Rebuild<'a> {
    lower: &'a mut KeyIndex,
    upper: &'a Mutex<KeyIndex>,
    helper: SyncSender<Arc<Step>>,
    /// The least key of the upper half. While it is `None`, that half is unused.
    split: Option<Key>,
    batch: Batch,
    compact_revision: i64,
}

impl Rebuild<'_> {
    /// Adds a record. [`apply`](Self::apply) must follow before the action changes.
    pub(super) fn push(&mut self, action: Action, event: &Event<'_>, location: Location) {
        self.batch.push(event.key, event.version, location);
        if self.batch.is_full() {
            self.apply(action);
        }
    }

    /// Applies an action with the records that are waiting.
    pub(super) fn apply(&mut self, action: Action) {
        let batch = mem::take(&mut self.batch);
        if self.split.is_none() {
            let last = self.lower.between((Bound::Unbounded, Bound::Unbounded)).next_back();
            let last = last.map(|(key, _)| key.to_key());
            self.split = batch.median().filter(|median| last.as_ref() < Some(median));
        }
        let split = self.split.clone();
        let step = Arc::new(Step { action, batch, split, compact_revision: self.compact_revision });
        if let Err(SendError(step)) = self.helper.send(Arc::clone(&step)) {
            step.apply_to_upper(self.upper);
        }
        let end = step.split.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        step.apply(self.lower, (Bound::Unbounded, end));
    }
}

/// The work on one batch.
#[derive(Debug)]
struct Step {
    action: Action,
    batch: Batch,
    split: Option<Key>,
    compact_revision: i64,
}

impl Step {
    fn apply_to_upper(&self, upper: &Mutex<KeyIndex>) {
        if let Some(split) = &self.split {
            self.apply(&mut upper.lock(), (Bound::Included(split), Bound::Unbounded));
        }
    }

    fn apply(&self, index: &mut KeyIndex, bounds: Bounds<'_>) {
        match self.action {
            Action::Replay => index.replay_sorted(&self.batch, bounds, self.compact_revision),
            Action::Relocate => index.relocate_sorted(&self.batch, bounds),
            Action::RemoveUncopied => index.remove_in_segment(REWRITTEN, self.compact_revision),
        }
    }
}
