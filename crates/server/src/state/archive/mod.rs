//! What every member keeps so that it can take over the continuous backup.

pub(crate) mod clock;
mod dates;
pub(crate) mod encode;
mod health;
mod intents;
mod samples;

use std::{
    collections::VecDeque,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use kontiki_store::{Store, StoreCommand, StoreSnapshot};
use tokio::sync::{Notify, watch};

use crate::environment::Env;
use clock::{ClusterClock, Reading};
use dates::{Position, Span};
use samples::{Entry, Samples};

pub(crate) use dates::Marks;
pub(crate) use health::{Health, Verified};
pub(crate) use intents::{Intent, Intents, Lineage};

/// How long compacted history is kept for an upload. Its disk space is not reclaimed meanwhile.
const RETENTION: Duration = Duration::from_secs(60);

/// The maximum number of earlier states that are kept.
const RETAINED_MAX: usize = 64;

/// Whether a command changes nothing but the records of continuous backup.
pub(crate) fn is_bookkeeping(command: &StoreCommand) -> bool {
    let prefixes = [intents::PREFIX, dates::PREFIX, clock::PREFIX];
    let is_own = |key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix));
    matches!(command, StoreCommand::Metadata(it) if it.changes().iter().all(|(key, _)| is_own(key)))
}

/// Tracks the changes that may not be archived yet.
#[derive(Debug)]
pub(crate) struct ArchiveTracker {
    env: Env,
    backlog: Mutex<Backlog>,
    clock: Mutex<ClusterClock>,
    pub(crate) health: watch::Sender<Health>,
    /// Requests an upload before the interval has elapsed.
    pub(crate) flush: Notify,
    /// An operator has asked for a snapshot.
    pub(crate) wants_snapshot: AtomicBool,
    /// The server is shutting down, so marks must not wait.
    pub(crate) is_stopping: AtomicBool,
    /// Whether this member is extending a timeline.
    pub(crate) is_uploading: AtomicBool,
    /// Whether this member's last test of the destination has failed.
    pub(crate) lacks_access: AtomicBool,
    pub(crate) counts: Counts,
}

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) failures: AtomicU64,
    pub(crate) retention_failures: AtomicU64,
    pub(crate) damaged_objects: AtomicU64,
    pub(crate) gaps: AtomicU64,
    pub(crate) uploaded_bytes: AtomicU64,
}

#[derive(Debug)]
struct Backlog {
    /// The log index and the revision up to which everything is archived.
    archived: (u64, i64),
    samples: Samples,
    /// Earlier states with unarchived changes that compaction may remove, and since when each is kept.
    retained: VecDeque<(StoreSnapshot, Option<Duration>)>,
}

impl ArchiveTracker {
    pub(super) fn new(env: &Env) -> Self {
        let now = Reading::of(env);
        let samples = Samples::new(now.monotonic);
        Self {
            env: Env::clone(env),
            backlog: Mutex::new(Backlog { archived: (0, 0), samples, retained: VecDeque::new() }),
            clock: Mutex::new(ClusterClock::new(now)),
            health: watch::Sender::default(),
            flush: Notify::new(),
            wants_snapshot: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            is_uploading: AtomicBool::new(false),
            lacks_access: AtomicBool::new(false),
            counts: Counts::default(),
        }
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the clock, after it has read this member's wall clock.
    pub(crate) fn clock(&self) -> MutexGuard<'_, ClusterClock> {
        let mut clock = self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        clock.on_reading(Reading::of(&self.env));
        clock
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

    pub(super) fn before_batch(&self, store: &Store, first: Entry) {
        self.backlog().samples.begin(first, Position::of(store), Reading::of(&self.env));
    }

    pub(super) fn after_batch(&self, store: &Store, has_changes: bool) {
        self.backlog().samples.end(Position::of(store), has_changes);
    }

    /// See [`Samples::on_log_end`].
    pub(crate) fn on_log_end(&self, term: u64, last_index: Option<u64>, at: Duration) {
        self.backlog().samples.on_log_end(term, last_index, at);
    }

    /// See [`Samples::on_election`].
    pub(crate) fn on_election(&self, term: u64) {
        self.backlog().samples.on_election(term);
    }

    /// The ages of the newest uploaded point and of the newest verified one, if there are any.
    pub(crate) fn ages(&self) -> (Option<Duration>, Option<Duration>) {
        let now = self.env.now();
        let health = self.health.borrow();
        (health.uploaded.at(now), health.verified_age.at(now))
    }

    /// Records the log index and the revision up to which everything is archived.
    pub(crate) fn advance(&self, archived: (u64, i64)) {
        let mut backlog = self.backlog();
        backlog.archived = backlog.archived.max(archived);
    }

    pub(crate) fn archived_index(&self) -> u64 {
        self.backlog().archived.0
    }

    /// Releases the history that is archived or too expensive to keep.
    pub(crate) fn release(&self, needs_space: bool) {
        let now = self.env.now();
        let Backlog { archived, samples, retained } = &mut *self.backlog();
        retained.retain_mut(|(snapshot, since)| {
            archived.0 < snapshot.applied().0
                && now < *since.get_or_insert(now) + RETENTION
                && !needs_space
        });
        samples.discard(archived.0);
    }

    /// The marks for the changes after `index` that are not archived.
    pub(crate) fn due_marks(&self, index: u64, clock: &ClusterClock) -> Vec<Span> {
        let backlog = self.backlog();
        backlog.samples.summary(index.max(backlog.archived.0), clock)
    }

    /// The retained history, oldest first.
    fn retained(&self) -> Vec<StoreSnapshot> {
        self.backlog().retained.iter().map(|it| it.0.clone()).collect()
    }
}
