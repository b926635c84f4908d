//! The store: one lock, around it reads, applying, and a thread that brings frames to disk.
//!
//! ```text
//!   apply thread ──write lock──► index + tail ◄──read lock── readers, any thread
//!                                       │  ▲                     │
//!                            chunks     ▼  │ forget     records  ▼
//!                       writer thread ──────────► segments ◄─────┘
//! ```
//!
//! [`Store::restore`] exchanges all of it at once for what a snapshot holds: reads that are
//! under way end where they began.
//!
//! Applying touches memory alone: each batch becomes one frame at the end of history, the
//! position in the log with it. A large batch is split into several frames between commands.
//! The writer thread takes what is there every `flush_interval` or
//! `flush_bytes`, writes it and syncs it; until then the replicated log is what keeps it, and
//! [`Store::durable_applied`] says what may be purged there. Checkpoints of the index and
//! compaction run on the same thread in small steps.
//!
//! Lock order: the turn of the flush, checkpoint, compaction, state. No lock is held while
//! waiting for a client, and the state's never during a write to disk.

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
    checkpoint::Checkpointing,
    compaction::Compaction,
    error::{Fatal, OpenError, StoreError},
    files::{Files, STATE_BYTES},
    late::{Pins, Unread},
    leases::{Lease, LeaseCommand, LeaseResponse},
    metadata::MetadataCommand,
    open::Opened,
    read::{FETCHED_BYTES_MAX, Fetched, Selection, readable, readable_in_txn},
    request::{RangeRequest, Request, RequestOp, TxnRequest},
    response::{RangeResponse, Response, ResponseOp, TxnResponse},
    state::State,
    watch::{Publisher, Watchers},
    write_times::{WriteTimer, WriteTimes},
    writer::{self, Flushed, Signal},
};

/// How many keys a read looks at before it lets writers pass: about 50 µs.
pub(crate) const STEP_KEYS: usize = 256;

/// How long a thread that must not wait tries to get the lock: applying a batch seldom takes longer.
const GET_PATIENCE: Duration = Duration::from_micros(200);

/// What may be copied there.
const GET_BYTES_MAX: usize = 64 << 10;

/// How long `apply` waits for room before it looks again whether the store still works.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);

/// How often a read starts again because compaction has overtaken it, before it keeps
/// compaction out. More than one compaction during a read is rare.
const ATTEMPTS: usize = 3;

/// A batch is split after the command that brings its frame to this size.
const FRAME_BYTES: usize = 8 << 20;

/// How many fetched values wait to be put back into memory, at most.
const FETCHED_MAX: usize = 4096;

/// What can be set when a store is opened. The defaults suit a server.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Newest values kept in memory, in bytes.
    pub value_cache_bytes: usize,
    /// Events are written out when they take this many bytes,
    pub flush_bytes: usize,
    /// or when the first of them has waited this long.
    pub flush_interval: Duration,
    /// `apply` waits for the disk when this many bytes are not written out.
    pub pending_bytes_max: usize,
    /// A file of events is sealed when it has this many bytes. At most 1 GiB.
    pub segment_bytes: u64,
    /// The index is written to disk whenever so many bytes of events have been written: a
    /// start reads the last of these checkpoints, and the events after it.
    pub checkpoint_bytes: u64,
    /// Mixed into the checksums of a new store, so that nothing that a client stores can pass
    /// for a record of ours. By default it is left to chance.
    pub secret: u64,
    /// Whether a thread writes events out and compacts. Without it, as a simulator wants it,
    /// nothing happens but in [`Store::flush`] and [`Store::compact_step`].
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

/// A number that nobody can guess.
pub(crate) fn chance() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}

/// etcd's data model on disk.
///
/// Dropping it stops its thread and writes nothing: what is not durable is in the replicated
/// log. [`close`](Self::close) writes everything out first.
#[derive(Debug)]
pub struct Store {
    live: RwLock<Live>,
    /// They outlive a restore.
    watchers: Arc<Watchers>,
}

/// A command of the state machine, of any kind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreCommand {
    /// A request of a client.
    Request(Request),
    /// Something that is done to leases.
    Lease(LeaseCommand),
    /// An update of the metadata table.
    Metadata(MetadataCommand),
    /// A client request with a limit on copied values. See [`Request::encode_bounded`].
    Bounded(Request),
}

impl StoreCommand {
    /// Whether it may store something: see [`Request::needs_space`].
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match self {
            Self::Request(request) | Self::Bounded(request) => request.needs_space(),
            Self::Lease(command) => matches!(command, LeaseCommand::Grant { .. }),
            Self::Metadata(_) => false,
        }
    }
}

/// The answer to a [`StoreCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// To a request.
    Response(Response),
    /// To a request whose answer is large or on disk.
    Unread(Unread),
    /// To what was done to leases.
    Lease(LeaseResponse),
    /// To an update of the metadata table.
    Metadata {
        /// The current revision, which the update did not change.
        revision: i64,
    },
}

/// The end of a file that a crash had torn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// Which file.
    pub path: PathBuf,
    /// Where it ends now.
    pub offset: u64,
    /// How many bytes were cut there.
    pub bytes: u64,
}

/// What a snapshot replaces: the state with its files, and the thread that serves it.
#[derive(Debug)]
struct Live {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// What the threads share.
pub(crate) struct Shared {
    pub(crate) state: RwLock<State>,
    figures: Figures,
    pub(crate) write_timer: WriteTimer,
    pub(crate) files: Files,
    pub(crate) options: StoreOptions,
    /// Held by whoever flushes.
    pub(crate) flushed: Mutex<Flushed>,
    /// The last command that is on disk.
    pub(crate) durable_applied: AtomicU64,
    /// The disk was full when it was written to last.
    pub(crate) is_full: AtomicBool,
    /// Whether `apply` waits when too much is pending.
    is_patient: AtomicBool,
    torn: Option<Torn>,
    pub(crate) checkpointing: Mutex<Checkpointing>,
    pub(crate) compaction: Mutex<Compaction>,
    pub(crate) compacted: Condvar,
    pub(crate) pins: Pins,
    pub(crate) signal: Mutex<Signal>,
    pub(crate) wake: Condvar,
    /// Something was written out.
    pub(crate) room: Condvar,
    /// Values that reads had to fetch, to be put back into memory.
    pub(crate) fetched: Mutex<Vec<Fetched>>,
    /// The error that closed the store.
    pub(crate) fatal: OnceLock<Fatal>,
}

/// What everybody may ask for at any time, without waiting for what is being applied.
#[derive(Debug, Default)]
struct Figures {
    revision: AtomicI64,
    compact_revision: AtomicI64,
    keys: AtomicUsize,
    disk_bytes: AtomicU64,
    live_bytes: AtomicU64,
}

impl Figures {
    fn of(state: &State) -> Self {
        let figures = Self::default();
        figures.note(state);
        figures.note_sizes(state);
        figures
    }

    /// To be called while the state is locked.
    fn note(&self, state: &State) {
        self.revision.store(state.position.revision, Ordering::Release);
        self.compact_revision.store(state.position.compact_revision, Ordering::Release);
        self.keys.store(state.index.live_len(), Ordering::Relaxed);
    }

    fn note_sizes(&self, state: &State) {
        self.disk_bytes.store(state.segments.disk_bytes(), Ordering::Relaxed);
        self.live_bytes.store(state.segments.live_bytes(), Ordering::Relaxed);
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens the store in the directory `path`, or makes an empty one.
    ///
    /// What it holds is a consistent state at [`applied`](Self::applied): commands after that
    /// have to be applied again, from the log.
    ///
    /// # Errors
    ///
    /// [`OpenError`], when it is in use, of an unknown format, damaged or unreadable.
    pub fn open(path: &Path, options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_on(Arc::new(RealDisk), path, options)
    }

    /// As [`open`](Self::open), on any disk.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let found = Files::open(disk, path, options.secret)?;
        let opened = crate::open::recover(found, options)?;
        Self::start(opened)
            .map_err(|error| OpenError::Io { path: path.to_owned(), source: Arc::new(error) })
    }

    /// An empty store that lives and dies with the process. It still writes its files, to
    /// memory, so that everything but the disk is as in a real one.
    ///
    /// # Errors
    ///
    /// When the operating system gives no thread.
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

    /// Puts what was opened in the place of all that was.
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
        // Nobody compacts it any more, so nobody may wait for that.
        old.shared.compaction.lock().give_up();
        old.shared.compacted.notify_all();
        Ok(())
    }

    /// Applies commands that follow each other in the log. `upto` is the index and term of
    /// the last one, or of a later entry that holds no command.
    ///
    /// Waits for the disk only when too much is pending. Each command is atomic. A batch that
    /// writes a lot becomes visible and durable in parts.
    ///
    /// # Errors
    ///
    /// [`Fatal`] when the disk has failed. Refusals are not errors but answers.
    ///
    /// # Panics
    ///
    /// If a command was applied before: the caller has lost its place in the log, and to go on
    /// would corrupt the data.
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

    /// As [`apply`](Self::apply), for commands of all kinds.
    ///
    /// # Errors
    ///
    /// As [`apply`](Self::apply).
    ///
    /// # Panics
    ///
    /// As [`apply`](Self::apply).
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
        })
    }

    /// Whether a command can be applied within some microseconds: nobody holds the store, there is room,
    /// and no file has to be read. So it is with most writes to single keys.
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
            // Not before: a position never stands for half a command.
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

    /// All leases.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        self.shared().state.read().tables.leases().values().copied().collect()
    }

    /// A lease, if it exists.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.shared().state.read().tables.leases().get(&id).copied()
    }

    /// The first key of a lease that is not less than `from`.
    #[must_use]
    pub fn next_lease_key(&self, id: i64, from: Bytes) -> Option<Bytes> {
        self.shared().state.read().leases.keys_from(id, from).next().cloned()
    }

    /// The keys of a lease, sorted.
    #[must_use]
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.shared().state.read().leases.keys_of(id).cloned().collect()
    }

    /// Answers a range from the current state; the caller has seen to it that the state is as
    /// new as the client may ask.
    ///
    /// # Errors
    ///
    /// [`StoreError::Compacted`], [`StoreError::FutureRevision`], or that the disk failed.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.range_within(request, ReadBounds::NONE)
    }

    /// As [`range`](Self::range), for a read that may be large or take long.
    ///
    /// # Errors
    ///
    /// As [`range`](Self::range), and [`StoreError::NeedsRoom`] or [`StoreError::Unwanted`].
    pub fn range_within(
        &self,
        request: &RangeRequest,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.range_page(request, usize::MAX, bounds)
    }

    /// As [`range_within`](Self::range_within), but no more of the range than takes about `page_bytes`
    /// in memory, from its first key on. [`more`](RangeResponse::more) says whether there may be keys
    /// after the last of the page, or of the limit, and they are not counted. For ranges in the order
    /// of the keys; `usize::MAX` is no page but the whole answer.
    ///
    /// # Errors
    ///
    /// As [`range_within`](Self::range_within).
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

    /// As [`range`](Self::range), for one key, if that takes no time: nobody writes for long at this
    /// moment, and the value is in memory and short. For threads that must not wait.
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

    /// Answers a transaction that is [read-only](TxnRequest::is_read_only), all of it at one
    /// revision.
    ///
    /// # Errors
    ///
    /// As [`range`](Self::range).
    ///
    /// # Panics
    ///
    /// If the transaction could write: that has to go through the log.
    pub fn txn_read(&self, txn: &TxnRequest) -> Result<TxnResponse, StoreError> {
        self.txn_read_within(txn, ReadBounds::NONE)
    }

    /// As [`txn_read`](Self::txn_read), for a transaction that may be large or take long.
    ///
    /// # Errors
    ///
    /// As [`range_within`](Self::range_within).
    ///
    /// # Panics
    ///
    /// As [`txn_read`](Self::txn_read).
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

    /// Runs a read until compaction does not get in its way; the last time with the lock held
    /// throughout, so that it cannot.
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

    /// How many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.shared().figures.keys.load(Ordering::Relaxed)
    }

    /// How long it has taken to make durable what was applied, a write at a time.
    #[must_use]
    pub fn write_times(&self) -> WriteTimes {
        self.shared().write_timer.read()
    }

    /// Index and term of the last entry of the log that is applied.
    #[must_use]
    pub fn applied(&self) -> (u64, u64) {
        let position = self.shared().state.read().position;
        (position.applied_index, position.applied_term)
    }

    /// The last entry whose effects survive a power failure. The log may be purged up to here
    /// and no further.
    #[must_use]
    pub fn durable_applied(&self) -> u64 {
        self.shared().durable_applied.load(Ordering::Acquire)
    }

    /// The current revision. An empty store has 1, as in etcd.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.shared().figures.revision.load(Ordering::Acquire)
    }

    /// The first revision that is readable, or -1 if nothing was ever compacted, as in etcd.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.shared().figures.compact_revision.load(Ordering::Acquire)
    }

    /// Bytes of the files, but for checkpoints of the index.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.look_at_sizes();
        STATE_BYTES + shared.figures.disk_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of the events that are kept, on disk or on the way there.
    #[must_use]
    pub fn size_in_use_bytes(&self) -> u64 {
        let shared = self.shared();
        shared.look_at_sizes();
        shared.figures.live_bytes.load(Ordering::Relaxed)
    }

    /// Whether the disk was full when it was written to last. What was applied meanwhile waits
    /// in memory, and is tried again every `flush_interval`.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared().is_full()
    }

    /// Whether the store still works: the error that closed it, if not. The writer thread
    /// meets errors of which no caller hears until it applies something.
    ///
    /// # Errors
    ///
    /// What went wrong, once and for all.
    pub fn check(&self) -> Result<(), Fatal> {
        self.shared().check()
    }

    /// Makes everything that is applied durable. When the disk is full it returns without
    /// having done so, and [`is_full`](Self::is_full) says so.
    ///
    /// # Errors
    ///
    /// [`Fatal`] when the disk has failed.
    pub fn flush(&self) -> Result<(), Fatal> {
        self.shared().flush()
    }

    /// Does a little of the compaction or the checkpoint that is due. Returns whether there was
    /// anything to do. For stores without a thread of their own.
    ///
    /// # Errors
    ///
    /// [`Fatal`] when the disk has failed.
    pub fn compact_step(&self) -> Result<bool, Fatal> {
        self.shared().upkeep_step()
    }

    /// Waits until what the compaction at `revision` made superfluous is removed, for at most
    /// `timeout`. Returns whether it is. Blocks; not for an async task.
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

    /// [Finishes](Self::finish), and closes the files.
    ///
    /// # Errors
    ///
    /// [`Fatal`] when the disk has failed.
    pub fn close(self) -> Result<(), Fatal> {
        self.finish()
    }

    /// Stops the thread and makes everything durable, the index with it, and what tells damage
    /// from a torn end. When the disk is full it returns without having done so. Nothing may be
    /// applied after it.
    ///
    /// # Errors
    ///
    /// [`Fatal`] when the disk has failed.
    pub fn finish(&self) -> Result<(), Fatal> {
        self.live.write().stop();
        let shared = self.shared();
        shared.flush()?;
        shared.checkpoint_now()?;
        let mut flushed = shared.flushed.lock();
        shared.tell(&mut flushed).map_err(|fatal| shared.fail(fatal))
    }

    /// From now on [`apply`](Self::apply) waits for no disk, however much is pending. For a
    /// process that is about to end and must not wait for a full disk to be emptied.
    pub fn wait_no_more(&self) {
        // A restore that is under way takes it over.
        let live = self.live.read();
        live.shared.is_patient.store(false, Ordering::Release);
        live.shared.room.notify_all();
    }

    /// What a crash had torn and the opening has cut, if it has cut anything. It was not
    /// durable, so the log has it.
    #[must_use]
    pub fn torn(&self) -> Option<Torn> {
        self.shared().torn.clone()
    }

    /// Looks at the state while nothing is applied, and none takes its place.
    pub(crate) fn hold_still<T>(&self, look: impl FnOnce(&State) -> T) -> Result<T, Fatal> {
        let live = self.live.read();
        let state = live.shared.read_state()?;
        Ok(look(&state))
    }

    /// As [`hold_still`](Self::hold_still), if that takes no time.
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

    /// The state of the moment. Whoever keeps it reads on from it after a restore.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.live.read().shared)
    }
}

/// Bounds a read.
#[derive(Clone, Copy)]
#[expect(clippy::exhaustive_structs, reason = "callers make it")]
pub struct ReadBounds<'a> {
    /// What the answer may need in memory, in bytes.
    pub bytes_max: usize,
    /// Whether somebody still waits for it. Asked between two steps.
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl ReadBounds<'_> {
    /// None at all.
    pub const NONE: Self = ReadBounds { bytes_max: usize::MAX, is_wanted: &|| true };
}

impl fmt::Debug for ReadBounds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadBounds").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

/// The state for a read in steps: others get the lock between them.
struct Steps<'a> {
    shared: &'a Shared,
    state: RwLockReadGuard<'a, State>,
    /// Nobody gets it, so that compaction cannot overtake the read again.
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

    /// Collects a range. False if compaction has overtaken it.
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

    /// Collects ranges that have to fit into the bounds together. `None` if compaction has overtaken
    /// one of them.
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
                selected.clear(); // from here on it is only added up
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

    /// Takes the lock for reading, unless an error has left the state half changed.
    pub(crate) fn read_state(&self) -> Result<RwLockReadGuard<'_, State>, Fatal> {
        let state = self.state.read();
        // Asked under the lock: whoever fails, fails under it.
        self.check().map(|()| state)
    }

    /// Takes the lock for writing, unless an error has left the state half changed.
    pub(crate) fn write_state(&self) -> Result<RwLockWriteGuard<'_, State>, Fatal> {
        let state = self.state.write();
        self.check().map(|()| state)
    }

    /// Closes the store for good. Returns the error that did, the first one.
    pub(crate) fn fail(&self, fatal: Fatal) -> Fatal {
        self.fatal.get_or_init(|| fatal).clone()
    }

    /// Takes note of an error that a read has met: what it read is damaged.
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

    /// Brings the sizes up to date, unless something long is being applied.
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

    /// Waits until not too much is pending.
    fn make_room(&self) -> Result<(), Fatal> {
        let max = self.options.pending_bytes_max;
        self.check()?;
        if self.state.read().tail.bytes() <= max {
            return Ok(());
        }
        if !self.options.background {
            return self.flush();
        }
        let mut signal = self.signal.lock();
        while self.is_patient.load(Ordering::Acquire) && max < self.state.read().tail.bytes() {
            self.check()?;
            let _timed_out = self.room.wait_for(&mut signal, ROOM_INTERVAL);
        }
        self.check()
    }

    /// Reads ranges of one moment.
    pub(crate) fn read_all(
        &self,
        selections: Vec<Selection<'_>>,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<RangeResponse>, StoreError> {
        let steps = Steps::begin(self, false, bounds)?;
        let selected = steps.select_all(selections)?.ok_or(StoreError::Compacted)?;
        selected.into_iter().map(|selection| self.finish(selection)).collect()
    }

    /// Completes a range, from disk where needed.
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

    /// Ends the frame of a batch, and counts what it holds.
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
