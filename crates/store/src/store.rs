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

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use kontiki_disk::{Disk, MemoryDisk, RealDisk};
use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::{
    api::{
        request::{RangeRequest, Request, RequestOp, TxnRequest},
        response::{RangeResponse, Response, ResponseOp, TxnResponse},
    },
    error::{Fatal, OpenError, StoreError},
    leases::{Lease, LeaseCommand, LeaseResponse},
    maintenance::{
        checkpoint::Checkpointing,
        compaction::Compaction,
        write_times::{WriteTimer, WriteTimes},
        writer::{self, Flushed, Signal},
    },
    mvcc::{
        deferred::{Pins, Unread},
        import::ImportCommand,
        metadata::MetadataCommand,
        read::{FETCHED_BYTES_MAX, Fetched, Selection, readable, readable_in_txn},
        state::State,
    },
    storage::{
        files::{Files, STATE_BYTES},
        recovery::Opened,
    },
    watch::{Publisher, Watchers},
};

/// The number of keys that a read visits before it yields the lock to writers: about 50 µs.
pub(crate) const STEP_KEYS: usize = 256;

/// How long a non-blocking read waits for the lock. Applying a batch rarely takes longer.
const GET_PATIENCE: Duration = Duration::from_micros(200);

/// The maximum number of bytes that a non-blocking read copies.
const GET_BYTES_MAX: usize = 64 << 10;

/// How often `apply` checks for a failed store while it waits under backpressure.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);

/// How often a read restarts after a concurrent compaction before it holds the lock throughout.
/// More than one compaction during a read is rare.
const ATTEMPTS: usize = 3;

/// A batch is split after the command that brings its frame to this size.
const FRAME_BYTES: usize = 8 << 20;

/// The maximum number of values read from disk that wait to be cached.
const FETCHED_MAX: usize = 4096;

/// Configuration for a [`Store`]. The defaults are suitable for a server.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of the in-memory cache of latest values, in bytes. Defaults to 256 MiB.
    pub value_cache_bytes: usize,
    /// The number of buffered bytes that triggers a flush. Defaults to 8 MiB.
    pub flush_bytes: usize,
    /// The maximum time that an event is buffered before a flush starts. Defaults to 100 ms.
    pub flush_interval: Duration,
    /// The number of unflushed bytes above which [`Store::apply`] blocks. Defaults to 64 MiB.
    #[doc(alias = "backpressure")]
    pub pending_bytes_max: usize,
    /// The size at which a segment file is sealed, at most 1 GiB. Defaults to 64 MiB.
    pub segment_bytes: u64,
    /// The number of event bytes written between index checkpoints. Recovery loads the latest
    /// checkpoint and replays the events after it. Defaults to 256 MiB.
    pub checkpoint_bytes: u64,
    /// The secret that salts the checksums of a new store, so that client data cannot be mistaken
    /// for a frame. Defaults to a random value.
    pub secret: u64,
    /// Whether a background thread flushes and compacts. Defaults to `true`. If it is `false`, as
    /// in deterministic simulation, the caller must call [`Store::flush`] and
    /// [`Store::compact_step`].
    pub background: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            value_cache_bytes: 256 << 20,
            flush_bytes: 8 << 20,
            flush_interval: Duration::from_millis(100),
            pending_bytes_max: 64 << 20,
            segment_bytes: 64 << 20,
            checkpoint_bytes: 256 << 20,
            secret: chance(),
            background: true,
        }
    }
}

/// Returns an unpredictable number.
pub(crate) fn chance() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}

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

/// Any command that can be applied to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreCommand {
    /// A client request.
    Request(Request),
    /// A lease operation.
    Lease(LeaseCommand),
    /// An update of the metadata table.
    Metadata(MetadataCommand),
    /// A client request with a limit on copied values. See [`Request::encode_bounded`].
    Bounded(Request),
    /// Events with explicit revisions.
    Import(ImportCommand),
}

impl StoreCommand {
    /// Returns `true` if the command counts against the storage quota. See
    /// [`Request::needs_space`].
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match self {
            Self::Request(request) | Self::Bounded(request) => request.needs_space(),
            Self::Lease(command) => matches!(command, LeaseCommand::Grant { .. }),
            Self::Metadata(_) => false,
            Self::Import(command) => !command.events.is_empty(),
        }
    }
}

/// The result of applying a [`StoreCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The response to a request.
    Response(Response),
    /// The response to a request, with its large or on-disk parts deferred.
    Unread(Unread),
    /// The response to a lease operation.
    Lease(LeaseResponse),
    /// The response to a metadata update or an import.
    Metadata {
        /// The current revision. A metadata update does not change it.
        revision: i64,
    },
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

/// The state that readers, the apply thread and the writer thread share.
pub(crate) struct Shared {
    pub(crate) state: RwLock<State>,
    figures: Figures,
    pub(crate) write_timer: WriteTimer,
    pub(crate) files: Files,
    pub(crate) options: StoreOptions,
    /// Held during a flush.
    pub(crate) flushed: Mutex<Flushed>,
    /// The index of the last durable command.
    pub(crate) durable_applied: AtomicU64,
    /// The last flush failed because the disk was full.
    pub(crate) is_full: AtomicBool,
    /// Whether backpressure is enabled.
    is_patient: AtomicBool,
    torn: Option<Torn>,
    pub(crate) checkpointing: Mutex<Checkpointing>,
    pub(crate) compaction: Mutex<Compaction>,
    pub(crate) compacted: Condvar,
    pub(crate) pins: Pins,
    pub(crate) signal: Mutex<Signal>,
    pub(crate) wake: Condvar,
    /// Notified after each flush.
    pub(crate) room: Condvar,
    /// Values that were read from disk and wait to be cached.
    pub(crate) fetched: Mutex<Vec<Fetched>>,
    /// The error that closed the store.
    pub(crate) fatal: OnceLock<Fatal>,
}

/// Statistics that can be read without waiting for the state lock.
#[derive(Debug, Default)]
struct Figures {
    revision: AtomicI64,
    compact_revision: AtomicI64,
    keys: AtomicUsize,
    disk_bytes: AtomicU64,
    live_bytes: AtomicU64,
    unflushed_bytes: AtomicUsize,
    footprint_bytes: AtomicU64,
}

impl Figures {
    fn of(state: &State) -> Self {
        let figures = Self::default();
        figures.note(state);
        figures.note_sizes(state);
        figures
    }

    /// The caller must hold the state lock.
    fn note(&self, state: &State) {
        self.revision.store(state.position.revision, Ordering::Release);
        self.compact_revision.store(state.position.compact_revision, Ordering::Release);
        self.keys.store(state.index.live_len(), Ordering::Relaxed);
        self.note_footprint(state);
    }

    fn note_sizes(&self, state: &State) {
        self.disk_bytes.store(state.segments.disk_bytes(), Ordering::Relaxed);
        self.live_bytes.store(state.segments.live_bytes(), Ordering::Relaxed);
        self.note_footprint(state);
    }

    fn note_footprint(&self, state: &State) {
        let files = STATE_BYTES + self.disk_bytes.load(Ordering::Relaxed);
        self.footprint_bytes.store(files + state.unallocated_bytes(), Ordering::Relaxed);
        self.unflushed_bytes.store(state.tail.bytes(), Ordering::Relaxed);
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("files", &self.files).finish_non_exhaustive()
    }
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
    pub(crate) fn replace(&self, opened: Opened) -> std::io::Result<()> {
        let new = Live::start(opened, &self.watchers)?;
        let revision = new.shared.state.read().position.revision;
        let mut live = self.live.write();
        let is_patient = live.shared.is_patient.load(Ordering::Acquire);
        new.shared.is_patient.store(is_patient, Ordering::Release);
        new.shared.write_timer.follow(&live.shared.write_timer);
        let mut old = std::mem::replace(&mut *live, new);
        self.watchers.restored(revision);
        drop(live);
        old.stop();
        // The old state is no longer compacted, so release its waiters.
        old.shared.compaction.lock().give_up();
        old.shared.compacted.notify_all();
        Ok(())
    }

    /// Applies a batch of `(index, term, request)` tuples in log order. `upto` is the index and
    /// term of the last request, or of a later entry that contains no command.
    ///
    /// Blocks on disk I/O if more than [`StoreOptions::pending_bytes_max`] bytes are unflushed.
    /// Each command is atomic, but a large batch may become visible and durable in several parts.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed. A rejected request produces a [`StoreError`] in
    /// the returned vector instead.
    ///
    /// # Panics
    ///
    /// Panics if a command was already applied, because applying it again would corrupt the data.
    pub fn apply(
        &self,
        batch: &[(u64, u64, Request)],
        upto: (u64, u64),
    ) -> Result<Vec<Result<Response, StoreError>>, Fatal> {
        let outcomes = self.apply_each(batch, upto, |state, _, request| {
            state.apply(request).map(Outcome::Response)
        })?;
        let read = |outcome| match outcome {
            Ok(Outcome::Response(response)) => Ok(Ok(response)),
            Ok(Outcome::Unread(unread)) => {
                unread.read(ReadBounds::NONE).map(Ok).map_err(StoreError::only_fatal)
            }
            Ok(Outcome::Lease(_) | Outcome::Metadata { .. }) => {
                unreachable!("a request changes neither leases nor metadata")
            }
            Err(refusal) => Ok(Err(refusal)),
        };
        outcomes.into_iter().map(read).collect()
    }

    /// Like [`apply`](Self::apply), but accepts any [`StoreCommand`].
    ///
    /// # Errors
    ///
    /// Same as [`apply`](Self::apply).
    ///
    /// # Panics
    ///
    /// Same as [`apply`](Self::apply).
    pub fn apply_commands(
        &self,
        batch: &[(u64, u64, StoreCommand)],
        upto: (u64, u64),
    ) -> Result<Vec<Result<Outcome, StoreError>>, Fatal> {
        self.apply_each(batch, upto, |state, index, command| match command {
            StoreCommand::Request(request) => state.apply(request).map(Outcome::Response),
            StoreCommand::Bounded(request) => {
                state.apply_within(request, state.limits.copied_bytes).map(Outcome::Response)
            }
            StoreCommand::Lease(command) => state.apply_lease(index, command).map(Outcome::Lease),
            StoreCommand::Metadata(command) => {
                state.apply_metadata(command).map(|revision| Outcome::Metadata { revision })
            }
            StoreCommand::Import(command) => {
                state.apply_import(command).map(|revision| Outcome::Metadata { revision })
            }
        })
    }

    /// Returns `true` if the command can be applied within microseconds: the store is not locked,
    /// there is no backpressure, and no disk read is needed. This is true for most single-key
    /// writes.
    #[doc(alias = "non_blocking", alias = "fast_path")]
    #[must_use]
    pub fn is_brief(&self, command: &StoreCommand) -> bool {
        let (StoreCommand::Request(request) | StoreCommand::Bounded(request)) = command else {
            return false;
        };
        let Some(shared) = self.live.try_read().map(|live| Arc::clone(&live.shared)) else {
            return false;
        };
        let has_room = |state: &State| state.tail.bytes() <= shared.options.pending_bytes_max;
        let state = shared.state.try_write();
        state.is_some_and(|state| has_room(&state) && state.is_brief(request))
    }

    fn apply_each<C>(
        &self,
        batch: &[(u64, u64, C)],
        upto: (u64, u64),
        apply: impl Fn(&mut State, u64, &C) -> Result<Outcome, StoreError>,
    ) -> Result<Vec<Result<Outcome, StoreError>>, Fatal> {
        let shared = self.shared();
        let frame_bytes = FRAME_BYTES.min(shared.options.pending_bytes_max) as u64;
        let mut responses = Vec::with_capacity(batch.len());
        let mut state = shared.begin_frame()?;
        for (index, term, command) in batch {
            if frame_bytes < state.tail.frame_bytes() + state.tables.changed_bytes() {
                self.publish_frame(&shared, state);
                state = shared.begin_frame()?;
            }
            state.assert_next(*index);
            responses.push(match apply(&mut state, *index, command) {
                Err(StoreError::Fatal(fatal)) => return Err(shared.fail(fatal)),
                Ok(Outcome::Response(response)) if !state.late.is_empty() => {
                    let parts = std::mem::take(&mut state.late);
                    Ok(Outcome::Unread(Unread::new(response, parts, &shared)))
                }
                outcome => outcome,
            });
            // Only after the command, so that a position never covers a partly applied one.
            state.set_applied(*index, *term);
        }
        state.assert_upto(upto.0);
        state.set_applied(upto.0, upto.1);
        self.publish_frame(&shared, state);
        Ok(responses)
    }

    /// Ends the open frame, unlocks the state, and notifies watchers and the writer thread.
    fn publish_frame(&self, shared: &Shared, mut state: RwLockWriteGuard<'_, State>) {
        state.end_frame();
        state.index.evict();
        let bytes = state.tail.bytes();
        let (revision, news) = (state.position.revision, state.news.take());
        shared.figures.note(&state);
        let publisher = Publisher::of(&self.watchers);
        drop(state);
        publisher.publish(revision, news);
        shared.wake_writer(bytes);
    }

    /// Returns all leases.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        self.shared().state.read().tables.leases().values().copied().collect()
    }

    /// Returns the lease with the given ID, if it exists.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.shared().state.read().tables.leases().get(&id).copied()
    }

    /// Returns the first key attached to the lease that is greater than or equal to `from`.
    #[must_use]
    pub fn next_lease_key(&self, id: i64, from: Bytes) -> Option<Bytes> {
        self.shared().state.read().leases.keys_from(id, from).next().cloned()
    }

    /// Returns the keys attached to the lease, in sorted order.
    #[must_use]
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.shared().state.read().leases.keys_of(id).cloned().collect()
    }

    /// Reads a range from the local state. For a linearizable read, the caller must first ensure
    /// that the store is up to date.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] or [`StoreError::FutureRevision`] if the revision is
    /// unavailable, and [`StoreError::Fatal`] if the disk fails.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.range_within(request, ReadBounds::NONE)
    }

    /// Like [`range`](Self::range), but with a memory limit and cancellation.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`range`](Self::range), [`StoreError::NeedsRoom`] if the limit is
    /// exceeded, and [`StoreError::Unwanted`] if the read is canceled.
    pub fn range_within(
        &self,
        request: &RangeRequest,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.range_page(request, usize::MAX, bounds)
    }

    /// Like [`range_within`](Self::range_within), but returns only the first page of the range,
    /// about `page_bytes` in size. The range must be sorted by key.
    ///
    /// [`more`](RangeResponse::more) indicates that keys may remain after the page or the limit;
    /// those keys are not counted. Pass `usize::MAX` to disable paging.
    ///
    /// # Errors
    ///
    /// Same as [`range_within`](Self::range_within).
    pub fn range_page(
        &self,
        request: &RangeRequest,
        page_bytes: usize,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.attempt(|shared, is_last| {
            let mut steps = Steps::begin(shared, is_last, bounds)?;
            let position = steps.state.position;
            let at = readable(request.revision, &position)?;
            let selection = Selection::new(request, at, position.revision);
            let mut selection = selection.within(bounds);
            if page_bytes != usize::MAX {
                selection = selection.page(page_bytes);
            }
            if !steps.select(&mut selection)? {
                return Ok(None);
            }
            drop(steps);
            if bounds.bytes_max < selection.needed() {
                return Err(StoreError::NeedsRoom { bytes: selection.needed() });
            }
            shared.finish(selection).map(Some)
        })
    }

    /// A non-blocking [`range`](Self::range) for a single key. Returns `None` if the request has a
    /// range end, a writer holds the lock for too long, or the value is large or not in memory.
    #[must_use]
    pub fn try_get(&self, request: &RangeRequest) -> Option<Result<RangeResponse, StoreError>> {
        if !request.range_end.is_empty() {
            return None;
        }
        let shared = Arc::clone(&self.live.try_read()?.shared);
        let state = shared.state.try_read_for(GET_PATIENCE)?;
        if let Err(fatal) = shared.check() {
            return Some(Err(fatal.into()));
        }
        let position = state.position;
        let at = match readable(request.revision, &position) {
            Ok(at) => at,
            Err(refusal) => return Some(Err(refusal)),
        };
        let selection = Selection::new(request, at, position.revision);
        let mut selection =
            selection.within(ReadBounds { bytes_max: GET_BYTES_MAX, ..ReadBounds::NONE });
        if let Err(fatal) = selection.advance(&state, 1) {
            return Some(Err(shared.fail(fatal).into()));
        }
        drop(state);
        let is_at_hand = selection.needed() <= GET_BYTES_MAX && !selection.reads_files();
        is_at_hand.then(|| shared.finish(selection))
    }

    /// Executes a [read-only](TxnRequest::is_read_only) transaction at a single revision.
    ///
    /// # Errors
    ///
    /// Same as [`range`](Self::range).
    ///
    /// # Panics
    ///
    /// Panics if the transaction is not read-only. Writes must go through the log.
    pub fn txn_read(&self, txn: &TxnRequest) -> Result<TxnResponse, StoreError> {
        self.txn_read_within(txn, ReadBounds::NONE)
    }

    /// Like [`txn_read`](Self::txn_read), but with a memory limit and cancellation.
    ///
    /// # Errors
    ///
    /// Same as [`range_within`](Self::range_within).
    ///
    /// # Panics
    ///
    /// Same as [`txn_read`](Self::txn_read).
    pub fn txn_read_within(
        &self,
        txn: &TxnRequest,
        bounds: ReadBounds<'_>,
    ) -> Result<TxnResponse, StoreError> {
        assert!(txn.is_read_only(), "the transaction must be read-only");
        self.attempt(|shared, is_last| {
            let steps = Steps::begin(shared, is_last, bounds)?;
            let position = steps.state.position;
            let plan = shared.note(steps.state.plan(txn))?;
            let mut selections = Vec::new();
            for op in plan.branch(txn) {
                let RequestOp::Range(range) = op else {
                    unreachable!("the transaction is read-only")
                };
                let at = readable_in_txn(range.revision, &position)?;
                selections.push(Selection::new(range, at, position.revision));
            }
            let Some(selections) = steps.select_all(selections)? else { return Ok(None) };
            let ranges = selections.into_iter().map(|selection| shared.finish(selection));
            let responses =
                ranges.map(|range| range.map(ResponseOp::Range)).collect::<Result<_, _>>()?;
            let (revision, succeeded) = (position.revision, plan.succeeded);
            Ok(Some(TxnResponse { revision, succeeded, responses }))
        })
    }

    /// Retries a read that a compaction has invalidated. The last attempt holds the lock
    /// throughout, which excludes compaction.
    fn attempt<T>(
        &self,
        read: impl Fn(&Shared, bool) -> Result<Option<T>, StoreError>,
    ) -> Result<T, StoreError> {
        let shared = self.shared();
        for _ in 0..ATTEMPTS {
            if let Some(response) = read(&shared, false)? {
                return Ok(response);
            }
        }
        Ok(read(&shared, true)?.expect("nothing is compacted while the lock is held"))
    }

    /// Returns the number of live keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.shared().figures.keys.load(Ordering::Relaxed)
    }

    /// Returns a histogram of flush latencies.
    #[must_use]
    pub fn write_times(&self) -> WriteTimes {
        self.shared().write_timer.read()
    }

    /// Returns the index and term of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> (u64, u64) {
        let position = self.shared().state.read().position;
        (position.applied_index, position.applied_term)
    }

    /// Returns the index of the last entry whose effects are durable. The log must not be purged
    /// beyond this index.
    #[must_use]
    pub fn durable_applied(&self) -> u64 {
        self.shared().durable_applied.load(Ordering::Acquire)
    }

    /// Returns the current revision. As in etcd, an empty store is at revision 1.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.shared().figures.revision.load(Ordering::Acquire)
    }

    /// Returns the oldest readable revision. As in etcd, this is -1 if the store was never
    /// compacted.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.shared().figures.compact_revision.load(Ordering::Acquire)
    }

    /// Returns the size of the store's files in bytes, excluding index checkpoints.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.look_at_sizes();
        STATE_BYTES + shared.figures.disk_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the retained events in bytes, including unflushed events.
    #[must_use]
    pub fn size_in_use_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.look_at_sizes();
        shared.figures.live_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the applied frames that are not durable yet. [`apply`](Self::apply)
    /// blocks while this exceeds [`StoreOptions::pending_bytes_max`].
    #[must_use]
    pub fn unflushed_bytes(&self) -> usize {
        self.shared().figures.unflushed_bytes.load(Ordering::Relaxed)
    }

    /// Returns the largest [`size_bytes`](Self::size_bytes) that flushing and then deleting all
    /// keys and leases can result in. Compaction temporarily needs one more segment. Does not block.
    #[must_use]
    pub fn footprint_bytes(&self) -> u64 {
        self.shared().figures.footprint_bytes.load(Ordering::Relaxed)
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

    /// Makes all applied commands durable. If the disk is full, returns `Ok` without doing so;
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
        self.shared().upkeep_step()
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
    /// If the disk is full, returns `Ok` without persisting the remaining data.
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
        shared.tell(&mut flushed).map_err(|fatal| shared.fail(fatal))
    }

    /// Disables backpressure, so that [`apply`](Self::apply) no longer waits for flushes. Call this
    /// during shutdown to avoid blocking on a full disk.
    #[doc(alias = "disable_backpressure")]
    pub fn wait_no_more(&self) {
        // A concurrent restore copies the flag to the new state.
        let live = self.live.read();
        live.shared.is_patient.store(false, Ordering::Release);
        live.shared.room.notify_all();
    }

    /// Waits briefly before the caller retries an operation that failed on a full disk. Returns
    /// `false` without waiting if the store is [shutting down](Self::wait_no_more) or has no
    /// background thread.
    #[must_use]
    pub fn wait_for_space(&self) -> bool {
        let shared = self.shared();
        shared.remove_checkpoints();
        let may_wait = shared.options.background && shared.is_patient.load(Ordering::Acquire);
        if may_wait {
            let _timed_out = shared.room.wait_for(&mut shared.signal.lock(), ROOM_INTERVAL);
        }
        may_wait
    }

    /// Returns the torn write that was truncated when the store was opened, if any. That data was
    /// never durable, so the Raft log still contains it.
    #[must_use]
    pub fn torn(&self) -> Option<Torn> {
        self.shared().torn.clone()
    }

    /// Runs `look` on the state, excluding applies and restores.
    pub(crate) fn hold_still<T>(&self, look: impl FnOnce(&State) -> T) -> Result<T, Fatal> {
        let live = self.live.read();
        let state = live.shared.read_state()?;
        Ok(look(&state))
    }

    /// Like [`hold_still`](Self::hold_still), but returns `None` if the lock is contended.
    pub(crate) fn try_hold_still<T>(
        &self,
        look: impl FnOnce(&State) -> T,
    ) -> Option<Result<T, Fatal>> {
        let live = self.live.try_read()?;
        let state = live.shared.state.try_read_for(GET_PATIENCE)?;
        Some(live.shared.check().map(|()| look(&state)))
    }

    pub(crate) fn watchers(&self) -> &Arc<Watchers> {
        &self.watchers
    }

    /// Returns the current state. After a restore, the holder continues to read the old one.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.live.read().shared)
    }
}

/// The memory limit and cancellation check for a read.
#[derive(Clone, Copy)]
#[expect(clippy::exhaustive_structs, reason = "callers make it")]
pub struct ReadBounds<'a> {
    /// The maximum memory that the response may use, in bytes.
    pub bytes_max: usize,
    /// A callback that returns `false` to cancel the read. It is called between steps of the read.
    #[doc(alias = "cancel")]
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl ReadBounds<'_> {
    /// No memory limit and no cancellation.
    pub const NONE: Self = ReadBounds { bytes_max: usize::MAX, is_wanted: &|| true };
}

impl fmt::Debug for ReadBounds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadBounds").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

/// A read lock on the state that is yielded between the steps of a read.
struct Steps<'a> {
    shared: &'a Shared,
    state: RwLockReadGuard<'a, State>,
    /// The lock is never yielded, so that compaction cannot invalidate the read again.
    keeps_lock: bool,
    bounds: ReadBounds<'a>,
}

impl<'a> Steps<'a> {
    fn begin(
        shared: &'a Shared,
        keeps_lock: bool,
        bounds: ReadBounds<'a>,
    ) -> Result<Self, StoreError> {
        Ok(Self { shared, state: shared.read_state()?, keeps_lock, bounds })
    }

    /// Collects a range. Returns `false` if its revision was compacted in the meantime.
    fn select(&mut self, selection: &mut Selection<'_>) -> Result<bool, StoreError> {
        let step = if self.keeps_lock { usize::MAX } else { STEP_KEYS };
        loop {
            if !selection.is_pinned() && selection.at() < self.state.position.compact_revision {
                return Ok(false);
            }
            let advanced = selection.advance(&self.state, step).map_err(StoreError::from);
            let is_done = self.shared.note(advanced)?;
            if !(self.bounds.is_wanted)() {
                return Err(StoreError::Unwanted);
            }
            if !self.keeps_lock {
                RwLockReadGuard::bump(&mut self.state);
                self.shared.check()?;
            }
            if is_done {
                return Ok(true);
            }
        }
    }

    /// Collects ranges that share one memory limit. Returns `None` if the revision of any range was
    /// compacted in the meantime.
    fn select_all<'s>(
        mut self,
        selections: Vec<Selection<'s>>,
    ) -> Result<Option<Vec<Selection<'s>>>, StoreError>
    where
        'a: 's,
    {
        let (mut selected, mut needed) = (Vec::new(), 0_usize);
        for selection in selections {
            let bytes_max = self.bounds.bytes_max.saturating_sub(needed);
            let mut selection = selection.within(ReadBounds { bytes_max, ..self.bounds });
            if !self.select(&mut selection)? {
                return Ok(None);
            }
            needed = needed.saturating_add(selection.needed());
            if needed <= self.bounds.bytes_max {
                selected.push(selection);
            } else {
                selected.clear(); // only the total size is needed now
            }
        }
        if self.bounds.bytes_max < needed {
            return Err(StoreError::NeedsRoom { bytes: needed });
        }
        Ok(Some(selected))
    }
}

impl Live {
    fn start(mut opened: Opened, watchers: &Arc<Watchers>) -> std::io::Result<Self> {
        opened.state.tell(watchers);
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

impl Shared {
    fn new(opened: Opened) -> Self {
        let Opened { files, state, flushed, walked, options, torn } = opened;
        Self {
            files,
            options,
            durable_applied: AtomicU64::new(flushed.position.applied_index),
            flushed: Mutex::new(flushed),
            is_full: AtomicBool::new(false),
            is_patient: AtomicBool::new(true),
            torn,
            pins: Pins::default(),
            checkpointing: Mutex::new(Checkpointing::default()),
            compaction: Mutex::new(Compaction::new(walked)),
            compacted: Condvar::new(),
            signal: Mutex::new(Signal::default()),
            wake: Condvar::new(),
            room: Condvar::new(),
            fetched: Mutex::new(Vec::new()),
            fatal: OnceLock::new(),
            figures: Figures::of(&state),
            write_timer: WriteTimer::default(),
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

    /// Fails the store if a read has encountered a fatal error.
    fn note<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.map_err(|error| match error {
            StoreError::Fatal(fatal) => self.fail(fatal).into(),
            refusal => refusal,
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    pub(crate) fn note_sizes(&self, state: &State) {
        self.figures.note_sizes(state);
    }

    /// Refreshes the size statistics, unless the lock is contended.
    fn look_at_sizes(&self) {
        if let Some(state) = self.state.try_read_for(GET_PATIENCE) {
            self.figures.note_sizes(&state);
        }
    }

    /// Applies backpressure, then locks the state and opens a frame.
    fn begin_frame(&self) -> Result<RwLockWriteGuard<'_, State>, Fatal> {
        self.make_room()?;
        let mut state = self.write_state()?;
        state.roll_unless_fits(0);
        state.tail.begin();
        Ok(state)
    }

    /// Waits until the unflushed bytes are within the limit.
    fn make_room(&self) -> Result<(), Fatal> {
        let max = self.options.pending_bytes_max;
        self.check()?;
        if self.state.read().tail.bytes() <= max {
            return Ok(());
        }
        if !self.options.background {
            return self.flush();
        }
        // Compaction takes `signal` while it holds the state, so never hold it while reading that.
        while self.is_patient.load(Ordering::Acquire) && max < self.state.read().tail.bytes() {
            self.check()?;
            let _timed_out = self.room.wait_for(&mut self.signal.lock(), ROOM_INTERVAL);
        }
        self.check()
    }

    /// Reads several ranges at the same revision.
    pub(crate) fn read_all(
        &self,
        selections: Vec<Selection<'_>>,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<RangeResponse>, StoreError> {
        let steps = Steps::begin(self, false, bounds)?;
        let selected = steps.select_all(selections)?.ok_or(StoreError::Compacted)?;
        selected.into_iter().map(|selection| self.finish(selection)).collect()
    }

    /// Completes a range, reading uncached values from disk.
    fn finish(&self, selection: Selection<'_>) -> Result<RangeResponse, StoreError> {
        let mut fetched = Vec::new();
        let response = self.note(selection.finish(&mut fetched))?;
        self.keep_fetched(fetched);
        Ok(response)
    }

    fn keep_fetched(&self, values: Vec<Fetched>) {
        if values.is_empty() {
            return;
        }
        let mut fetched = self.fetched.lock();
        let room = FETCHED_MAX - fetched.len();
        let mut bytes: usize = fetched.iter().map(|fetched| fetched.value.len()).sum();
        fetched.extend(values.into_iter().take(room).take_while(|fetched| {
            bytes += fetched.value.len();
            bytes <= FETCHED_BYTES_MAX
        }));
        drop(fetched);
        self.wake_writer(0);
    }
}

impl State {
    fn assert_next(&self, index: u64) {
        let last = self.position.applied_index;
        assert!(last < index, "command {index} is not after applied index {last}");
    }

    fn assert_upto(&self, index: u64) {
        let last = self.position.applied_index;
        assert!(last <= index, "batch ending at {index} contains command {last}");
    }

    /// Seals the open frame, and counts its records as live.
    pub(crate) fn end_frame(&mut self) {
        let (segment, header) = self.tail.segment();
        let trailer = self.tables.take_entries(self.tail.begins_segment());
        let records = self.tail.end(&self.position, self.durable_frame, &trailer);
        if 0 < records {
            self.segments.grow(segment, header, records as u64);
        }
    }

    fn set_applied(&mut self, index: u64, term: u64) {
        self.position.applied_index = index;
        self.position.applied_term = term;
    }
}

#[cfg(test)]
mod tests;
