//! Makes commits durable in the background, so that a write waits only for the log.
//!
//! The thread exists only while there are commits to sync, so an idle database has none.

use std::{
    io,
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use kontiki_raft::Index;

use super::{
    DatabaseError, SyncFn,
    error::{catch_engine_panic, corruption},
};
use crate::platform::lock;

/// Bounds the entries that a restart replays, and that the log must keep for it.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Syncer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// Whether only [`sync`](Self::sync) makes commits durable.
    pub(super) is_manual: bool,
}

struct Shared {
    /// Locked during a sync. `None` during an import.
    sync: Mutex<Option<SyncFn>>,
    progress: Mutex<Progress>,
    closed: Condvar,
}

#[derive(Default)]
struct Progress {
    committed: Index,
    durable: Index,
    /// A failed sync may have lost writes, so no later one proves anything.
    failure: Option<Arc<io::Error>>,
    is_running: bool,
    is_closed: bool,
}

impl Syncer {
    pub(super) fn new(sync: SyncFn) -> Self {
        let sync = Mutex::new(Some(sync));
        let shared = Arc::new(Shared { sync, progress: Mutex::default(), closed: Condvar::new() });
        Self { shared, thread: None, is_manual: false }
    }

    pub(super) fn durable(&self) -> Index {
        lock(&self.shared.progress).durable
    }

    /// Records a commit, and schedules its sync. Fails if an earlier sync has failed.
    pub(super) fn on_commit(&mut self, applied: Index) -> io::Result<()> {
        let mut progress = lock(&self.shared.progress);
        progress.check()?;
        progress.committed = applied;
        if !progress.is_running && !self.is_manual {
            let shared = Arc::clone(&self.shared);
            let builder = thread::Builder::new().name("kontiki-db-sync".to_owned());
            // If no thread is available, the next commit tries again.
            self.thread = builder.spawn(move || shared.run()).ok();
            progress.is_running = self.thread.is_some();
        }
        Ok(())
    }

    /// Makes all commits durable now. The last one has reached `applied`.
    pub(super) fn sync(&self, applied: Index) -> io::Result<()> {
        lock(&self.shared.progress).committed = applied;
        self.shared.sync()
    }

    /// Waits for a running sync, and returns the failure of any sync.
    pub(super) fn failure(&self) -> Option<io::Error> {
        let _idle = lock(&self.shared.sync);
        lock(&self.shared.progress).check().err()
    }

    /// Forgets a failed sync, because an import has rewritten all data.
    pub(super) fn clear_failure(&self) {
        lock(&self.shared.progress).failure = None;
    }

    /// Waits for a running sync, and replaces the function for the later ones.
    pub(super) fn replace(&self, sync: Option<SyncFn>) {
        *lock(&self.shared.sync) = sync;
    }
}

impl Shared {
    fn run(&self) {
        let mut progress = lock(&self.progress);
        loop {
            let waited = self.closed.wait_timeout_while(progress, INTERVAL, |it| !it.is_closed);
            progress = waited.unwrap_or_else(PoisonError::into_inner).0;
            let is_synced = progress.durable == progress.committed;
            if progress.is_closed || is_synced || progress.failure.is_some() {
                progress.is_running = false;
                return;
            }
            drop(progress);
            drop(self.sync()); // the next commit reports a failure
            progress = lock(&self.progress);
        }
    }

    fn sync(&self) -> io::Result<()> {
        let mut sync = lock(&self.sync);
        let Some(sync) = sync.as_mut() else { return Ok(()) };
        let committed = {
            let progress = lock(&self.progress);
            progress.check()?;
            progress.committed
        };
        let result = catch_engine_panic(sync);
        let mut progress = lock(&self.progress);
        match result {
            Ok(()) => progress.durable = committed,
            Err(error) => progress.failure = Some(Arc::new(error)),
        }
        progress.check()
    }
}

impl Progress {
    fn check(&self) -> io::Result<()> {
        let Some(error) = &self.failure else { return Ok(()) };
        Err(match corruption(error) {
            Some(evidence) => DatabaseError::CorruptFile(evidence.to_owned()).into(),
            None => io::Error::new(error.kind(), Arc::clone(error)),
        })
    }
}

/// Unsynced commits are safe to lose, because the log still has their entries.
impl Drop for Syncer {
    fn drop(&mut self) {
        lock(&self.shared.progress).is_closed = true;
        self.shared.closed.notify_one();
        drop(self.thread.take().map(JoinHandle::join));
        // A thread that is just exiting must not keep the database open.
        self.replace(None);
    }
}
