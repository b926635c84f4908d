//! The state that all threads of a store share, and the fatal error that closes it.

use std::{
    fmt,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{StoreOptions, Torn, stats::Stats};
use crate::{
    error::Fatal,
    maintenance::{
        checkpoint::Checkpointing,
        compaction::Compaction,
        log_limit::LogLimit,
        write_times::Meters,
        writer::{Flushed, Signal},
    },
    mvcc::{deferred::Pins, read::Fetched, state::State},
    storage::{files::Files, recovery::Opened},
    watch::RecentBatches,
};

/// The state that readers, the apply thread and the writer thread share.
pub(crate) struct Shared {
    pub(crate) state: RwLock<State>,
    pub(crate) stats: Stats,
    pub(crate) meters: Meters,
    pub(crate) files: Files,
    pub(crate) options: StoreOptions,
    /// Held during a flush.
    pub(crate) flushed: Mutex<Flushed>,
    /// The index of the last durable command.
    pub(crate) durable_applied: AtomicU64,
    /// See [`Store::follow_log`](super::Store::follow_log).
    pub(crate) log_limit: OnceLock<LogLimit>,
    /// The last flush failed because the disk was full.
    pub(crate) is_full: AtomicBool,
    /// Whether checkpoints were removed to free space since the latest one began.
    pub(crate) is_space_wanted: AtomicBool,
    /// Whether backpressure is enabled.
    pub(super) has_backpressure: AtomicBool,
    pub(super) torn: Option<Torn>,
    pub(crate) checkpointing: Mutex<Checkpointing>,
    pub(crate) compaction: Mutex<Compaction>,
    pub(crate) compacted: Condvar,
    pub(crate) pins: Pins,
    pub(crate) signal: Mutex<Signal>,
    pub(crate) wake: Condvar,
    /// Notified after each flush.
    pub(crate) flush_done: Condvar,
    /// Values that were read from disk and wait to be cached.
    pub(crate) fetched: Mutex<Vec<Fetched>>,
    pub(crate) recent_batches: Mutex<RecentBatches>,
    /// The error that closed the store.
    pub(crate) fatal: OnceLock<Fatal>,
    /// Whether the store stays open when a read finds corruption.
    pub(crate) survives_corrupt_reads: AtomicBool,
    /// The first corruption that a read has found without closing the store.
    pub(super) read_corruption: OnceLock<Fatal>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(opened: Opened) -> Self {
        let Opened { files, state, mut flushed, walked, options, torn } = opened;
        if flushed.since_checkpoint == 0 && files.checkpoints().is_ok_and(|it| it.is_empty()) {
            // A restored snapshot has no checkpoint, so recovery would read all of it.
            flushed.since_checkpoint = state.segments.disk_bytes();
        }
        Self {
            files,
            options,
            durable_applied: AtomicU64::new(flushed.position.applied_index),
            flushed: Mutex::new(flushed),
            log_limit: OnceLock::new(),
            is_full: AtomicBool::new(false),
            is_space_wanted: AtomicBool::new(false),
            has_backpressure: AtomicBool::new(true),
            torn,
            pins: Pins::default(),
            checkpointing: Mutex::new(Checkpointing::default()),
            compaction: Mutex::new(Compaction::new(walked)),
            compacted: Condvar::new(),
            signal: Mutex::new(Signal::default()),
            wake: Condvar::new(),
            flush_done: Condvar::new(),
            fetched: Mutex::new(Vec::new()),
            recent_batches: Mutex::default(),
            fatal: OnceLock::new(),
            survives_corrupt_reads: AtomicBool::new(false),
            read_corruption: OnceLock::new(),
            stats: Stats::of(&state),
            meters: Meters::new(),
            state: RwLock::new(state),
        }
    }

    pub(crate) fn check(&self) -> Result<(), Fatal> {
        self.fatal.get().map_or(Ok(()), |fatal| Err(fatal.clone()))
    }

    /// Acquires the read lock. Fails if an error may have left the state partly updated.
    pub(crate) fn read_state(&self) -> Result<RwLockReadGuard<'_, State>, Fatal> {
        let state = self.state.read();
        // Checked under the lock, because a failed update records its error before unlocking.
        self.check().map(|()| state)
    }

    /// Acquires the write lock. Fails if an error may have left the state partly updated.
    pub(crate) fn write_state(&self) -> Result<RwLockWriteGuard<'_, State>, Fatal> {
        let state = self.state.write();
        self.check().map(|()| state)
    }

    /// Marks the store as permanently failed. Returns the first recorded error.
    pub(crate) fn fail(&self, fatal: Fatal) -> Fatal {
        self.fatal.get_or_init(|| fatal).clone()
    }

    /// Records the error of a read, which has left the state unchanged.
    pub(crate) fn fail_read(&self, fatal: Fatal) -> Fatal {
        if matches!(fatal, Fatal::Corrupt { .. })
            && self.survives_corrupt_reads.load(Ordering::Relaxed)
        {
            self.read_corruption.get_or_init(|| fatal.clone());
            return fatal;
        }
        self.fail(fatal)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }
}
