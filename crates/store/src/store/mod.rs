//! The store: its state under one lock, the read and apply paths, and the writer thread.
//!
//! ```text
//!   apply thread ──write lock──► index + tail ◄──read lock── readers, any thread
//!                                       │  ▲                     │
//!                            chunks     ▼  │ release    records  ▼
//!                       writer thread ──────────► segments ◄─────┘
//! ```
//!
//! [`Store::restore`] atomically replaces all of this with the contents of a snapshot. In-flight
//! reads complete on the old state.
//!
//! Applying only modifies memory. Each batch becomes one frame, which also records the log
//! position. A large batch is split into several frames between commands. The writer thread writes
//! and syncs the buffered frames every `flush_interval` or `flush_bytes`. Until then, the Raft log
//! provides durability, and [`Store::durable_applied`] limits how far it may be purged. Index
//! checkpoints and compaction run on the same thread in small steps.
//!
//! The lock order is flush, checkpoint, compaction, state. No lock is held while waiting for a
//! client, and the state lock is never held during a disk write.

mod apply;
mod command;
mod options;
mod read;
mod shared;
mod stats;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

use kontiki_disk::{Disk, MemoryDisk, RealDisk};
use parking_lot::RwLock;

use crate::{
    error::{Fatal, OpenError},
    maintenance::writer,
    mvcc::state::State,
    storage::{files::Files, recovery::Opened},
    watch::Watchers,
};

pub use command::{Outcome, StoreCommand};
pub use options::StoreOptions;
pub(crate) use options::random_u64;
pub use read::ReadBounds;
pub(crate) use read::STEP_KEYS;
pub(crate) use shared::Shared;

/// How long a non-blocking read waits for the lock. Applying a batch rarely takes longer.
const TRY_LOCK_TIMEOUT: Duration = Duration::from_micros(200);

/// How often `apply` checks for a failed store while it waits under backpressure.
const BACKPRESSURE_INTERVAL: Duration = Duration::from_millis(50);

/// A persistent MVCC key-value store that implements etcd's data model.
///
/// Dropping the store stops its background thread without flushing; the unflushed commands can be
/// replayed from the Raft log. Use [`close`](Self::close) to flush first.
#[doc(alias = "mvcc")]
#[derive(Debug)]
pub struct Store {
    live: RwLock<Live>,
    /// The watchers, which survive a restore.
    watchers: Arc<Watchers>,
}

/// A torn write that recovery truncated from the end of a segment.
#[doc(alias = "TornTail", alias = "torn_write")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The path of the segment.
    pub path: PathBuf,
    /// The file length after truncation.
    pub offset: u64,
    /// The number of bytes removed.
    pub bytes: u64,
}

/// The part that a restore replaces: the state, its files and its writer thread.
#[derive(Debug)]
struct Live {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Store {
    /// Opens the store in the directory `path`, or creates an empty one.
    ///
    /// The store recovers to a consistent state at [`applied`](Self::applied). The caller must
    /// reapply later commands from the log.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if the store is locked, corrupt or unreadable, or has an unsupported
    /// format.
    pub fn open(path: &Path, options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_on(Arc::new(RealDisk), path, options)
    }

    /// Like [`open`](Self::open), but uses the given disk.
    ///
    /// # Errors
    ///
    /// Same as [`open`](Self::open).
    pub fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let found = Files::open(disk, path, options.secret)?;
        let opened = crate::storage::recovery::recover(found, options)?;
        Self::start(opened)
            .map_err(|error| OpenError::Io { path: path.to_owned(), source: Arc::new(error) })
    }

    /// Creates an empty, non-persistent store. It writes its files to an in-memory disk and
    /// otherwise behaves like a persistent store.
    ///
    /// # Errors
    ///
    /// Fails if the background thread cannot be spawned.
    pub fn in_memory(options: StoreOptions) -> std::io::Result<Self> {
        let disk = Arc::new(MemoryDisk::volatile());
        Self::open_on(disk, Path::new("/"), options).map_err(|error| match error {
            OpenError::Io { source, .. } => std::io::Error::other(source),
            other => unreachable!("cannot open an empty in-memory store: {other}"),
        })
    }

    fn start(opened: Opened) -> std::io::Result<Self> {
        let watchers = Arc::default();
        Ok(Self { live: RwLock::new(Live::start(opened, &watchers)?), watchers })
    }

    /// Replaces the current state with `opened`.
    pub(crate) fn replace(&self, mut opened: Opened) -> std::io::Result<()> {
        opened.state.index.set_cache_limit(self.shared().state.read().index.cache_limit());
        let new = Live::start(opened, &self.watchers)?;
        let revision = new.shared.state.read().position.revision;
        let mut live = self.live.write();
        let has_backpressure = live.shared.has_backpressure.load(Ordering::Acquire);
        new.shared.has_backpressure.store(has_backpressure, Ordering::Release);
        if let Some(limit) = live.shared.log_limit.get() {
            new.shared.log_limit.get_or_init(|| Arc::clone(limit));
        }
        new.shared.meters.follow(&live.shared.meters);
        let mut old = std::mem::replace(&mut *live, new);
        self.watchers.restored(revision);
        drop(live);
        old.stop();
        // The old state is no longer compacted, so release its waiters.
        old.shared.compaction.lock().abandon();
        old.shared.compacted.notify_all();
        Ok(())
    }

    /// Returns `true` if the last write failed because the disk was full. Unflushed events stay in
    /// memory, and the flush is retried every `flush_interval`.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared().is_full()
    }

    /// Checks whether the store is still usable. Use this to detect a failure of the background
    /// thread without waiting for the next command.
    ///
    /// # Errors
    ///
    /// Returns the fatal error that closed the store.
    pub fn check(&self) -> Result<(), Fatal> {
        self.shared().check()
    }

    /// Keeps the store open when a read finds corruption, so that intact data remains available. The
    /// read still fails. Corruption that a command or a compaction finds always closes the store.
    pub fn survive_corrupt_reads(&self) {
        self.shared().survives_corrupt_reads.store(true, Ordering::Relaxed);
    }

    /// Returns the corruption that has closed the store, or else the first that a read has found.
    #[must_use]
    pub fn corruption(&self) -> Option<Fatal> {
        let shared = self.shared();
        let closed_by = shared.fatal.get().filter(|fatal| matches!(fatal, Fatal::Corrupt { .. }));
        closed_by.or(shared.read_corruption.get()).cloned()
    }

    /// Makes all applied commands durable, as far as [the log allows](Self::follow_log). If the disk is full, returns `Ok` without doing so;
    /// check [`is_full`](Self::is_full).
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed.
    pub fn flush(&self) -> Result<(), Fatal> {
        self.shared().flush()
    }

    /// Performs one step of a pending compaction or checkpoint. Returns `true` if there was work to
    /// do. Use this when [`StoreOptions::background`] is `false`.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed.
    pub fn compact_step(&self) -> Result<bool, Fatal> {
        self.shared().maintenance_step()
    }

    /// Waits until the compaction at `revision` has removed the obsolete data. Returns `false` if
    /// `timeout` elapses first. This method blocks, so do not call it from an async task.
    #[must_use]
    pub fn wait_compacted(&self, revision: i64, timeout: Duration) -> bool {
        let shared = self.shared();
        let mut compaction = shared.compaction.lock();
        let waited = shared.compacted.wait_while_for(
            &mut compaction,
            |compaction| compaction.done() < revision,
            timeout,
        );
        !waited.timed_out()
    }

    /// Calls [`finish`](Self::finish) and closes the files.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed.
    pub fn close(self) -> Result<(), Fatal> {
        self.finish()
    }

    /// Stops the background thread, flushes all events, writes an index checkpoint and records the
    /// durable position. Do not apply commands afterwards.
    ///
    /// If the disk is full, returns `Ok` without persisting the remaining data. Commands that
    /// [the log lacks](Self::follow_log) are not persisted either.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed.
    #[doc(alias = "shutdown")]
    pub fn finish(&self) -> Result<(), Fatal> {
        self.live.write().stop();
        let shared = self.shared();
        shared.flush()?;
        shared.checkpoint_now()?;
        let mut flushed = shared.flushed.lock();
        shared.persist_mark(&mut flushed).map_err(|fatal| shared.fail(fatal))
    }

    /// Disables backpressure, so that [`apply`](Self::apply) no longer waits for flushes. Call this
    /// during shutdown to avoid blocking on a full disk.
    #[doc(alias = "disable_backpressure")]
    pub fn wait_no_more(&self) {
        // A concurrent restore copies the flag to the new state.
        let live = self.live.read();
        live.shared.has_backpressure.store(false, Ordering::Release);
        live.shared.flush_done.notify_all();
    }

    /// Waits briefly before the caller retries an operation that failed on a full disk. Returns
    /// `false` without waiting if the store is [shutting down](Self::wait_no_more) or has no
    /// background thread.
    #[must_use]
    pub fn wait_for_space(&self) -> bool {
        let shared = self.shared();
        shared.remove_checkpoints();
        let may_wait = shared.options.background && shared.has_backpressure.load(Ordering::Acquire);
        if may_wait {
            let _timed_out =
                shared.flush_done.wait_for(&mut shared.signal.lock(), BACKPRESSURE_INTERVAL);
        }
        may_wait
    }

    /// Deletes the index checkpoint, to free disk space for something else, such as the Raft log. No
    /// data is lost, but opening the store takes longer until it has written the next checkpoint.
    /// Blocks on the disk.
    pub fn remove_checkpoints(&self) {
        self.shared().remove_checkpoints();
    }

    /// Returns the torn write that was truncated when the store was opened, if any. That data was
    /// never durable, so the Raft log still contains it.
    #[must_use]
    pub fn torn(&self) -> Option<Torn> {
        self.shared().torn.clone()
    }

    /// Runs `inspect` on the state, excluding applies and restores.
    pub(crate) fn with_state<T>(&self, inspect: impl FnOnce(&State) -> T) -> Result<T, Fatal> {
        let live = self.live.read();
        let state = live.shared.read_state()?;
        Ok(inspect(&state))
    }

    /// Like [`with_state`](Self::with_state), but returns `None` if the lock is contended.
    pub(crate) fn try_with_state<T>(
        &self,
        inspect: impl FnOnce(&State) -> T,
    ) -> Option<Result<T, Fatal>> {
        let live = self.live.try_read()?;
        let state = live.shared.state.try_read_for(TRY_LOCK_TIMEOUT)?;
        Some(live.shared.check().map(|()| inspect(&state)))
    }

    pub(crate) fn watchers(&self) -> &Arc<Watchers> {
        &self.watchers
    }

    /// Returns the current state. After a restore, the holder continues to read the old one.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.live.read().shared)
    }
}

impl Live {
    fn start(mut opened: Opened, watchers: &Arc<Watchers>) -> std::io::Result<Self> {
        opened.state.attach_watchers(watchers);
        let shared = Arc::new(Shared::new(opened));
        let background = shared.options.background;
        let thread = background.then(|| writer::spawn(Arc::clone(&shared))).transpose()?;
        Ok(Self { shared, thread })
    }

    fn stop(&mut self) {
        self.shared.signal.lock().is_stopping = true;
        self.shared.wake.notify_all();
        if let Some(thread) = self.thread.take() {
            let outcome = thread.join();
            assert!(outcome.is_ok(), "the writer thread has panicked");
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.live.get_mut().stop();
        }
    }
}

#[cfg(test)]
mod tests;
