//! What every member keeps so that it can take over the continuous backup.

pub(crate) mod encode;
mod intents;

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use kontiki_store::{Store, StoreSnapshot};
use tokio::sync::{Notify, watch};

pub(crate) use intents::{Intent, Intents, Lineage, is_intent};

/// How long compacted history is kept for an upload. Its disk space is not reclaimed meanwhile.
const RETENTION: Duration = Duration::from_secs(60);

/// The maximum number of earlier states that are kept.
const RETAINED_MAX: usize = 64;

/// Above this number of samples, their resolution is halved.
const SAMPLES_MAX: usize = 1 << 15;

/// A log index, and a Unix time in milliseconds by which it was applied.
pub(crate) type Sample = (u64, u64);

/// Tracks the changes that may not be archived yet.
#[derive(Debug, Default)]
pub(crate) struct ArchiveTracker {
    backlog: Mutex<Backlog>,
    /// The Unix time in milliseconds up to which the archive is known to be restorable.
    pub(crate) restorable_until: watch::Sender<u64>,
    /// Requests an upload before the interval has elapsed.
    pub(crate) flush: Notify,
    pub(crate) failures: AtomicU64,
    pub(crate) gaps: AtomicU64,
    pub(crate) uploaded_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Backlog {
    /// The log index and the revision up to which everything is archived.
    archived: (u64, i64),
    samples: VecDeque<Sample>,
    /// Earlier states with unarchived changes that compaction may remove, and since when each is kept.
    retained: VecDeque<(StoreSnapshot, Option<Duration>)>,
}

impl ArchiveTracker {
    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the history that a compaction at `revision` is about to remove, unless it is archived.
    pub(super) fn before_compaction(&self, store: &Store, revision: i64) {
        let archived = self.backlog().archived.1;
        if archived.max(store.compact_revision()) < revision && revision <= store.revision() {
            self.retain(store, RETAINED_MAX);
        }
    }

    /// Keeps a change to users or roles, whose position in history any segment rewrite removes.
    pub(super) fn after_auth_change(&self, store: &Store) {
        self.retain(store, RETAINED_MAX / 2);
    }

    fn retain(&self, store: &Store, count_max: usize) {
        let count = self.backlog().retained.len();
        if count < count_max
            && let Ok(snapshot) = store.snapshot()
        {
            self.backlog().retained.push_back((snapshot, None));
        }
    }

    /// The age of the latest restorable state, if there is one.
    pub(crate) fn lag(&self, unix_time: Duration) -> Option<Duration> {
        let until = *self.restorable_until.borrow();
        (0 < until).then(|| unix_time.saturating_sub(Duration::from_millis(until)))
    }

    /// Records the progress of the uploader.
    pub(crate) fn advance(&self, archived: (u64, i64), restorable_until: u64) {
        let mut backlog = self.backlog();
        backlog.archived = backlog.archived.max(archived);
        self.restorable_until.send_modify(|time| *time = restorable_until.max(*time));
    }

    /// Adds a sample, and releases the history that is archived or too expensive to keep.
    pub(crate) fn tick(&self, now: Duration, sample: Sample, needs_space: bool) {
        let Backlog { archived, samples, retained } = &mut *self.backlog();
        retained.retain_mut(|(snapshot, since)| {
            archived.0 < snapshot.applied().0
                && now < *since.get_or_insert(now) + RETENTION
                && !needs_space
        });
        if samples.back().is_none_or(|last| last.0 < sample.0) {
            samples.push_back(sample);
        }
        samples.drain(..samples.partition_point(|it| it.0 <= archived.0));
        if SAMPLES_MAX < samples.len() {
            *samples = samples.iter().copied().step_by(2).collect();
        }
    }

    /// Returns the retained history and the samples, oldest first.
    pub(crate) fn unarchived(&self) -> (Vec<StoreSnapshot>, Vec<Sample>) {
        let backlog = self.backlog();
        (
            backlog.retained.iter().map(|it| it.0.clone()).collect(),
            backlog.samples.iter().copied().collect(),
        )
    }
}
