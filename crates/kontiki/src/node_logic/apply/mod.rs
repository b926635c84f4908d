//! Applies committed entries, reads and snapshots to the state machine.
//!
//! The [`Applier`] groups committed entries into as few batches as possible and reports each
//! batch's responses in one event. Closure reads and snapshot captures run between batches. If a
//! snapshot or a database's entry does not fit on the disk, the later jobs wait, except for reads.

pub(super) mod comparison;
pub(super) mod early;
pub(super) mod limit;
pub(super) mod replay;
pub(super) mod stall;

use std::{collections::VecDeque, fmt, io, ops::RangeInclusive, sync::Arc, time::Duration};

use kontiki_log::{RecyclingVeto, SnapshotSource, Snapshots};
use kontiki_raft::{
    Apply, Bytes, Entry, EntryId, Index, Membership, Payload, Rejection, SnapshotMeta, Term,
};

use crate::{
    Batch, Command, Fault, LogFailure, LogReader, ReadError, StateMachine,
    error::ENTRY_PROCEDURE,
    machine::{
        applied_hash::{AppliedHash, HashWindow},
        cancellation::Cancellation,
        session_batch::{BatchOutcome, SessionBatch},
        sessions::{SessionCommand, SessionStep, SessionTable},
        snapshots::{Frozen, Reply, Sessions, is_no_space},
        state_lost::StateLost,
    },
    node_logic::RequestId,
    with_causes,
};

/// A read closure. It receives the state machine, or the error that prevented the read.
pub type ReadFn<S> = Box<dyn FnOnce(Result<&S, ReadError>) + Send>;

/// A closure that inspects the state after each batch, until it returns `true`.
pub type WatchFn<S> = Box<dyn FnMut(&S) -> bool + Send>;

/// A job for the state machine. Jobs run in order, and the protocol's limit on unapplied entries
/// bounds the queue.
#[expect(clippy::exhaustive_enums, reason = "only this crate and the simulator use it")]
pub enum ApplyJob<S> {
    /// Apply entries or restore a snapshot.
    Apply {
        /// The entries or snapshot.
        what: Apply,
        /// The entries that belong to local requests, in index order.
        waiters: Vec<(Index, RequestId)>,
    },
    /// Run a read closure.
    Read(ReadFn<S>),
    /// Run a closure now and after each change.
    Watch(WatchFn<S>),
    /// Report the membership of an already applied entry, recovered by log repair.
    Membership(EntryId, Arc<Membership>),
    /// Capture the state for a snapshot. See [`Applier::take_frozen`].
    Freeze,
    /// Hash the state now, before the end of the current window.
    Hash,
    /// Pass the [description](StateMachine::describe) of this entry to a closure, once the earlier
    /// jobs are done.
    Announce(Index, AnnounceFn),
}

type AnnounceFn = Box<dyn FnOnce(Option<&str>) + Send>;

impl<S> fmt::Debug for ApplyJob<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Apply { what, .. } => f.debug_tuple("Apply").field(what).finish(),
            Self::Read(_) => f.write_str("Read"),
            Self::Watch(_) => f.write_str("Watch"),
            Self::Membership(at, _) => f.debug_tuple("Membership").field(at).finish(),
            Self::Freeze => f.write_str("Freeze"),
            Self::Hash => f.write_str("Hash"),
            Self::Announce(index, _) => f.debug_tuple("Announce").field(index).finish(),
        }
    }
}

/// The result of an [`ApplyJob`].
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every event")]
pub enum ApplyEvent<R> {
    /// Entries were applied.
    Applied {
        /// The last applied index.
        upto: Index,
        /// The last index that the state machine has made durable.
        durable: Index,
        /// The size of the entries in the log.
        bytes: u64,
        /// The responses to local requests.
        responses: Vec<(RequestId, EntryId, Reply<R>)>,
    },
    /// A received snapshot was restored.
    Restored {
        /// The snapshot's metadata.
        meta: SnapshotMeta,
        /// The last index that the state machine has made durable.
        durable: Index,
    },
    /// The state machine has made earlier entries durable, up to this index.
    Durable(Index),
    /// The state was hashed for comparison with other members.
    Hashed(AppliedHash),
    /// The leader must propose these session entries. They replace any earlier ones.
    SessionMaintenance(Vec<Bytes>),
    /// [`StateMachine::snapshot_size_hint`] has changed.
    SnapshotSize(u64),
    /// The state could not be captured for a snapshot.
    NotFrozen(io::Error),
    /// The state is unusable. Entries are skipped until a snapshot has replaced it.
    StateLost(Fault),
    /// The entries of these requests were skipped or applied to a wrong state, so they get no response.
    Skipped(Vec<RequestId>),
    /// The state machine failed and accepts no more jobs.
    Failed(Fault),
}

/// The position of a state machine in the log.
#[derive(Clone, Debug)]
pub struct Position {
    /// The last applied entry. Its term is 0 if unknown.
    pub applied: EntryId,
    /// The membership at that entry. `None` if log corruption before the entry makes it unknown. No
    /// snapshots can be created until it is known.
    pub membership: Option<Arc<Membership>>,
    /// `false` if the state machine is missing purged entries. Its contents are invalid until a
    /// snapshot is restored.
    pub has_state: bool,
}

/// The constructor arguments of an [`Applier`].
#[derive(Debug)]
pub struct ApplierParts<S: StateMachine> {
    /// The state machine.
    pub machine: S,
    /// The state machine's position in the log.
    pub position: Position,
    /// Reads entries that are no longer in memory.
    pub log: Arc<dyn LogReader>,
    /// `None` if client sessions are disabled.
    pub sessions: Option<Sessions<S::Response>>,
    /// `None` if there is no data directory.
    pub snapshots: Option<Snapshots>,
}

/// The size at which a batch ends, which bounds the latency of responses.
const BATCH_BYTES: usize = 1 << 20;

/// The initial delay before a retry on a full disk. It doubles with each failure.
const SPACE_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum delay between those retries.
const SPACE_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Owns the state machine and executes its jobs.
pub struct Applier<S: StateMachine> {
    parts: ApplierParts<S>,
    /// Buffered entries that are not applied yet.
    entries: Vec<Entry>,
    bytes: usize,
    /// The local requests that wait for buffered entries, in index order.
    waiters: VecDeque<(Index, RequestId)>,
    /// The responses to those requests.
    responses: Vec<(RequestId, EntryId, Reply<S::Response>)>,
    /// The requests whose responses the state machine has withheld.
    withheld: Vec<RequestId>,
    window: HashWindow,
    frozen: Option<Frozen<S::Snapshot>>,
    stalled: Option<Stalled>,
    /// The entry that was last reported as not fitting.
    reported_full: Index,
    /// Jobs deferred until the stall ends.
    deferred: VecDeque<ApplyJob<S>>,
    watches: Vec<WatchFn<S>>,
    /// The durable index in the latest event.
    reported_durable: Index,
    /// The snapshot size in the latest event.
    reported_size: u64,
    /// Whether the latest batch left the session table in need of maintenance.
    needs_maintenance: bool,
    has_failed: bool,
    cancellation: Cancellation,
    /// Keeps the log from recycling its segments until the state machine allows that.
    recycling_veto: Option<RecyclingVeto>,
}

/// Work that is waiting for disk space.
struct Stalled {
    work: Postponed,
    backoff: Duration,
}

enum Postponed {
    /// The file stays open, because a newer snapshot may replace it.
    Snapshot(SnapshotMeta, SnapshotSource),
    /// The first entry does not fit.
    Entries(Vec<Entry>),
}

/// Why a batch has ended early. The position shows how much of it is applied.
enum Interruption {
    Failed(Fault),
    NoSpace(io::Error),
}

impl From<Fault> for Interruption {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault)
    }
}

type Events<S> = Vec<ApplyEvent<<S as StateMachine>::Response>>;

impl<S: StateMachine> Applier<S> {
    /// Creates an idle applier.
    #[must_use]
    pub fn new(parts: ApplierParts<S>) -> Self {
        Self::with_window(parts, HashWindow::LENGTH)
    }

    /// Like [`new`](Self::new), with a custom hash window length. All members must use the same
    /// length.
    #[must_use]
    pub fn with_window(parts: ApplierParts<S>, length: u64) -> Self {
        let applied = parts.position.applied.index;
        Self {
            window: HashWindow::after(applied, length.max(1), parts.machine.state_hash()),
            reported_durable: parts.machine.durable_applied().unwrap_or(Index::ZERO),
            reported_size: 0,
            parts,
            entries: Vec::new(),
            bytes: 0,
            waiters: VecDeque::new(),
            responses: Vec::new(),
            withheld: Vec::new(),
            frozen: None,
            stalled: None,
            reported_full: Index::ZERO,
            deferred: VecDeque::new(),
            watches: Vec::new(),
            needs_maintenance: false,
            has_failed: false,
            cancellation: Cancellation::default(),
            recycling_veto: None,
        }
    }

    /// Lifts `veto` as soon as the state machine [allows](StateMachine::allows_log_recycling) that.
    pub(crate) fn with_recycling_veto(mut self, veto: Option<RecyclingVeto>) -> Self {
        self.recycling_veto = veto;
        self.maybe_lift_veto();
        self
    }

    fn maybe_lift_veto(&mut self) {
        let machine = &self.parts.machine;
        if let Some(veto) = self.recycling_veto.take_if(|_| machine.allows_log_recycling()) {
            veto.lift();
        }
    }

    /// Returns the state machine. Buffered entries are not visible until [`flush`](Self::flush).
    pub fn machine(&self) -> &S {
        &self.parts.machine
    }

    /// Returns the state machine mutably. See [`machine`](Self::machine).
    pub fn machine_mut(&mut self) -> &mut S {
        &mut self.parts.machine
    }

    /// Returns the flag that cancels this applier's restore and the snapshots that it has captured.
    pub(crate) fn cancellation(&self) -> &Cancellation {
        &self.cancellation
    }

    /// Returns whether any [`ApplyJob::Watch`] is waiting.
    pub fn has_watches(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Returns the session table as of the last applied entry.
    pub fn sessions(&self) -> Option<&SessionTable> {
        self.parts.sessions.as_ref().map(|sessions| &sessions.table)
    }

    /// Returns the state machine's position in the log.
    pub fn position(&self) -> &Position {
        &self.parts.position
    }

    /// Returns whether the state machine's disk is full.
    pub fn is_storage_full(&self) -> bool {
        self.stalled.is_some() || self.parts.machine.is_storage_full()
    }

    /// Returns the delay before the next [`retry`](Self::retry) if a snapshot or an entry is waiting
    /// for disk space. Until it succeeds, reads use the old state and other jobs are deferred.
    pub fn retry_after(&self) -> Option<Duration> {
        self.stalled.as_ref().map(|stalled| stalled.backoff)
    }

    /// Takes the state captured by [`ApplyJob::Freeze`].
    pub fn take_frozen(&mut self) -> Option<Frozen<S::Snapshot>> {
        self.frozen.take()
    }

    /// Processes one job. Entries are buffered, so call [`flush`](Self::flush) once the job queue
    /// is empty.
    pub fn step(&mut self, job: ApplyJob<S>, events: &mut Events<S>) {
        let has_entries =
            matches!(job, ApplyJob::Apply { what: Apply::Entries(_) | Apply::Stored(_), .. });
        if !self.has_failed && !has_entries {
            let done = self.apply_collected(events);
            self.note_end(done, events);
        }
        if self.has_failed {
            return;
        }
        if self.stalled.is_some() && !matches!(job, ApplyJob::Read(_)) {
            self.deferred.push_back(job);
            return;
        }
        let done = self.carry_out(job, events);
        self.note_end(done, events);
    }

    /// Applies the buffered entries. If there are none, reports what the state machine has made
    /// durable in the background.
    pub fn flush(&mut self, events: &mut Events<S>) {
        if self.has_failed {
            return;
        }
        if self.entries.is_empty() {
            let before = self.reported_durable;
            let durable = self.report_durable();
            return events.extend((before < durable).then_some(ApplyEvent::Durable(durable)));
        }
        let done = self.apply_collected(events);
        self.note_end(done, events);
    }

    /// Retries the work that has failed on a full disk, then runs the deferred jobs.
    pub fn retry(&mut self, events: &mut Events<S>) {
        let Some(Stalled { work, backoff }) = self.stalled.take() else { return };
        let backoff = SPACE_BACKOFF_MAX.min(backoff * 2);
        let done = match work {
            Postponed::Snapshot(meta, source) => self.install(meta, source, backoff, events),
            Postponed::Entries(entries) => self.apply_entries(entries, Some(backoff), events),
        };
        self.note_end(done, events);
        if self.stalled.is_none() {
            // After another stall, the remaining jobs are deferred again in their order.
            for job in std::mem::take(&mut self.deferred) {
                self.step(job, events);
            }
        }
    }

    fn note_end(&mut self, done: Result<(), Fault>, events: &mut Events<S>) {
        match done {
            Ok(()) => self.maybe_lift_veto(),
            Err(fault) => {
                self.has_failed = true;
                events.push(ApplyEvent::Failed(fault));
            }
        }
    }

    /// Gives up the state if a snapshot can repair `fault`, and otherwise returns it.
    fn lose_state(&mut self, fault: Fault, events: &mut Events<S>) -> Result<(), Fault> {
        if !StateLost::is_cause_of(&fault) {
            return Err(fault);
        }
        self.parts.position.has_state = false;
        let waiting = self.waiters.drain(..).map(|(_, id)| id);
        let waiting = waiting.chain(self.withheld.drain(..));
        events.push(ApplyEvent::Skipped(
            waiting.chain(self.responses.drain(..).map(|(id, ..)| id)).collect(),
        ));
        events.push(ApplyEvent::StateLost(fault));
        Ok(())
    }

    fn carry_out(&mut self, job: ApplyJob<S>, events: &mut Events<S>) -> Result<(), Fault> {
        match job {
            ApplyJob::Apply { what: Apply::Entries(_) | Apply::Stored(_), waiters }
                if !self.parts.position.has_state =>
            {
                events.push(ApplyEvent::Skipped(waiters.into_iter().map(|(_, id)| id).collect()));
                Ok(())
            }
            ApplyJob::Apply { what, waiters } => {
                self.waiters.extend(waiters);
                match what {
                    Apply::Entries(entries) => self.collect(entries, events),
                    Apply::Stored(range) => self.collect_stored(range, events),
                    Apply::Snapshot(meta) => self.restore(meta, events),
                }
            }
            ApplyJob::Read(read) => {
                read(if self.parts.position.has_state {
                    Ok(&self.parts.machine)
                } else {
                    Err(ReadError::Rejected(Rejection::NoState))
                });
                Ok(())
            }
            ApplyJob::Watch(mut watch) => {
                // Canceled watches must not accumulate while the state is idle.
                if self.watches.len() == self.watches.capacity() {
                    self.run_watches();
                    self.watches.reserve(self.watches.len());
                }
                if !(self.parts.position.has_state && watch(&self.parts.machine)) {
                    self.watches.push(watch);
                }
                Ok(())
            }
            ApplyJob::Membership(at, membership) => {
                if self.parts.position.membership.is_none() {
                    self.parts.machine.membership_changed(at, &membership);
                    self.parts.position.membership = Some(membership);
                }
                Ok(())
            }
            ApplyJob::Freeze => {
                match self.freeze() {
                    Ok(frozen) => self.frozen = Some(frozen),
                    Err(error) => events.push(ApplyEvent::NotFrozen(error)),
                }
                Ok(())
            }
            ApplyJob::Hash => {
                if self.parts.position.has_state {
                    events.push(ApplyEvent::Hashed(self.hash()));
                }
                Ok(())
            }
            ApplyJob::Announce(index, announce) => {
                // A node without a state skips its entries.
                if self.parts.position.has_state {
                    let entries =
                        self.parts.log.read(index..=index, BATCH_BYTES).unwrap_or_default();
                    announce(entries.first().and_then(describe::<S>).as_deref());
                }
                Ok(())
            }
        }
    }

    fn collect_stored(
        &mut self,
        range: RangeInclusive<Index>,
        events: &mut Events<S>,
    ) -> Result<(), Fault> {
        let (mut next, last) = range.into_inner();
        while next <= last && self.parts.position.has_state {
            if self.stalled.is_some() {
                let what = Apply::Stored(next..=last);
                self.deferred.push_back(ApplyJob::Apply { what, waiters: Vec::new() });
                break;
            }
            let entries = self.parts.log.read(next..=last, BATCH_BYTES);
            let entries = entries.map_err(|error| Fault::Log(error.into()))?;
            let Some(read) = entries.last().map(|entry| entry.id.index) else {
                let error = LogFailure::from("committed entries are missing from the log");
                return Err(Fault::Log(error.into()));
            };
            next = read.next();
            self.collect(entries, events)?;
        }
        Ok(())
    }

    fn collect(&mut self, entries: Vec<Entry>, events: &mut Events<S>) -> Result<(), Fault> {
        self.bytes += entries.iter().map(Entry::byte_len).sum::<usize>();
        if self.entries.is_empty() {
            self.entries = entries;
        } else {
            self.entries.extend(entries);
        }
        if BATCH_BYTES <= self.bytes { self.apply_collected(events) } else { Ok(()) }
    }

    fn apply_collected(&mut self, events: &mut Events<S>) -> Result<(), Fault> {
        let entries = std::mem::take(&mut self.entries);
        self.bytes = 0;
        if let Some(damaged) = entries.iter().find(|entry| !entry.is_intact()) {
            return Err(Fault::DamagedEntry { at: damaged.id });
        }
        self.apply_entries(entries, None, events)
    }

    /// A retry has the `backoff` that follows its failure.
    fn apply_entries(
        &mut self,
        mut entries: Vec<Entry>,
        backoff: Option<Duration>,
        events: &mut Events<S>,
    ) -> Result<(), Fault> {
        self.responses.reserve(self.waiters.len());
        // On a full disk, single entries show which one does not fit, and let the earlier ones complete.
        let mut count_max = if backoff.is_some() { 1 } else { usize::MAX };
        let mut done = 0;
        let mut no_space = None;
        while no_space.is_none()
            && let rest @ [first, ..] = &entries[done..]
        {
            let remaining = self.window.remaining(first.id.index);
            let mut window = &rest[..remaining.min(rest.len()).min(count_max)];
            match self.apply_window(window) {
                Ok(()) => {}
                Err(Interruption::Failed(fault)) => return self.lose_state(fault, events),
                Err(Interruption::NoSpace(error)) => {
                    let applied = self.parts.position.applied.index;
                    let count = window.partition_point(|entry| entry.id.index <= applied);
                    no_space = (window.len() == 1 && count == 0).then_some(error);
                    window = &window[..count];
                    count_max = 1;
                }
            }
            self.window.add(window);
            if window.len() == remaining {
                events.push(ApplyEvent::Hashed(self.hash()));
                self.begin_window();
            }
            done += window.len();
        }
        self.report_applied(&entries[..done], events);
        if let Some(error) = no_space {
            self.report_full(&entries[done], &error);
            let backoff = backoff.filter(|_| done == 0).unwrap_or(SPACE_BACKOFF);
            self.stalled =
                Some(Stalled { work: Postponed::Entries(entries.split_off(done)), backoff });
        }
        Ok(())
    }

    fn report_full(&mut self, entry: &Entry, error: &io::Error) {
        let index = entry.id.index;
        if std::mem::replace(&mut self.reported_full, index) != index {
            // The outer error has the remedy for a node that has stopped.
            let cause = std::error::Error::source(error).map(with_causes);
            tracing::error!(
                %index, command = describe::<S>(entry), cause,
                "this entry has failed or has not finished, because it does not fit on the disk; \
                 free space for the database and its temporary files, and this node continues. If \
                 it fits on no member, see {ENTRY_PROCEDURE}",
            );
        }
    }

    fn report_applied(&mut self, entries: &[Entry], events: &mut Events<S>) {
        let Some(last) = entries.last() else { return };
        let upto = last.id.index;
        let bytes = entries.iter().map(|entry| entry.byte_len() as u64).sum();
        self.report_maintenance(events);
        let size = self.parts.machine.snapshot_size_hint();
        if std::mem::replace(&mut self.reported_size, size) != size {
            events.push(ApplyEvent::SnapshotSize(size));
        }
        let durable = self.report_durable();
        let responses = std::mem::take(&mut self.responses);
        events.push(ApplyEvent::Applied { upto, durable, bytes, responses });
        if !self.withheld.is_empty() {
            events.push(ApplyEvent::Skipped(std::mem::take(&mut self.withheld)));
        }
        self.run_watches();
    }

    fn report_maintenance(&mut self, events: &mut Events<S>) {
        let due = self.parts.sessions.as_ref().map_or_default(|it| it.table.maintenance());
        if std::mem::replace(&mut self.needs_maintenance, !due.is_empty()) || !due.is_empty() {
            events.push(ApplyEvent::SessionMaintenance(due));
        }
    }

    fn run_watches(&mut self) {
        if self.parts.position.has_state {
            self.watches.retain_mut(|watch| !watch(&self.parts.machine));
        }
    }

    /// Applies entries of one window.
    fn apply_window(&mut self, entries: &[Entry]) -> Result<(), Interruption> {
        // Apply commands in one batch, up to the next entry that needs separate handling.
        let is_batched = self.has_persistent_sessions();
        let mut rest = entries;
        while let Some(at) = rest.iter().position(|entry| match entry.payload {
            Payload::Membership(_) => true,
            Payload::Session(_) => !is_batched,
            Payload::Blank | Payload::Command(_) => false,
        }) {
            let (before, special) = rest.split_at(at);
            let Some((entry, after)) = special.split_first() else { break };
            if !before.is_empty() {
                self.apply(before)?;
            }
            match &entry.payload {
                Payload::Session(content) => self.apply_session(entry.id, content)?,
                Payload::Membership(membership) => {
                    self.apply(std::slice::from_ref(entry))?;
                    self.parts.machine.membership_changed(entry.id, membership);
                    self.parts.position.membership = Some(Arc::clone(membership));
                }
                Payload::Blank | Payload::Command(_) => {}
            }
            rest = after;
        }
        self.apply(rest)
    }

    fn hash(&self) -> AppliedHash {
        let ApplierParts { machine, position, .. } = &self.parts;
        self.window.hash(position.applied.index, machine.state_hash())
    }

    fn begin_window(&mut self) {
        let ApplierParts { machine, position, .. } = &self.parts;
        let (applied, length) = (position.applied.index, self.window.length());
        self.window = HashWindow::after(applied, length, machine.state_hash());
    }

    /// Applies the commands in these entries as one batch.
    fn apply(&mut self, entries: &[Entry]) -> Result<(), Interruption> {
        let Some(last) = entries.last() else { return Ok(()) };
        if self.has_persistent_sessions() {
            return self.apply_with_sessions(entries, last.id);
        }
        let commands: Vec<Command<'_>> = entries
            .iter()
            .filter_map(|entry| match &entry.payload {
                Payload::Command(data) => Some(Command { id: entry.id, data }),
                Payload::Blank | Payload::Session(_) | Payload::Membership(_) => None,
            })
            .collect();
        let (mut all, mut responses) =
            (std::mem::take(&mut self.waiters), std::mem::take(&mut self.responses));
        let waited = all.partition_point(|(index, _)| *index <= last.id.index);
        let mut waiters = all.drain(..waited).peekable();
        let applied = self.apply_batch(&commands, last.id, |command, response| {
            if let Some((_, id)) = waiters.next_if(|(index, _)| *index == command.index) {
                responses.push((id, command, Reply::Response(response)));
            }
        });
        drop(waiters);
        (self.waiters, self.responses) = (all, responses);
        Ok(applied?)
    }

    pub(crate) fn has_persistent_sessions(&self) -> bool {
        self.sessions().is_some_and(SessionTable::is_persistent)
    }

    /// Lets a persistent state machine commit the entries and their session rows together.
    fn apply_with_sessions(
        &mut self,
        entries: &[Entry],
        upto: EntryId,
    ) -> Result<(), Interruption> {
        let ApplierParts { machine, sessions: Some(sessions), position, .. } = &mut self.parts
        else {
            return Err(Fault::SessionsOff { at: upto }.into());
        };
        let mut outcome = BatchOutcome { replies: Vec::new(), postponed_after: None, completed: 0 };
        let batch = SessionBatch::new(entries, upto, sessions, &mut outcome, &self.cancellation);
        let mut applied = machine.apply_with_sessions(batch);
        if applied.is_ok() && outcome.completed != entries.len() {
            applied = Err(io::Error::other("`apply_with_sessions` did not run the whole batch"));
        }
        let fault = |source| Fault::Machine { upto, source: Arc::new(source) };
        let result = match (applied, outcome.postponed_after) {
            (Ok(()), _) => {
                position.applied = upto;
                Ok(())
            }
            (Err(error), None) => return Err(fault(error).into()),
            (Err(error), Some(index)) => {
                // The table and the replies include the entries that were rolled back.
                sessions.load(machine).map_err(fault)?;
                outcome.replies.retain(|(at, _)| at.index <= index);
                let last = entries.iter().rfind(|entry| entry.id.index <= index);
                position.applied = last.map_or(position.applied, |entry| entry.id);
                Err(Interruption::NoSpace(error))
            }
        };
        outcome.replies.into_iter().for_each(|(at, reply)| self.reply(at, reply));
        result
    }

    /// Passes `reply` to the local request that waits for entry `at`, if any. `None` is a withheld one.
    #[inline]
    fn reply(&mut self, at: EntryId, reply: Option<Reply<S::Response>>) {
        while self.waiters.pop_front_if(|(index, _)| *index < at.index).is_some() {}
        if let Some((_, id)) = self.waiters.pop_front_if(|(index, _)| *index == at.index) {
            match reply {
                Some(reply) => self.responses.push((id, at, reply)),
                None => self.withheld.push(id),
            }
        }
    }

    /// Applies one batch and passes each command's response to `answer`.
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        upto: EntryId,
        mut answer: impl FnMut(EntryId, S::Response),
    ) -> Result<(), Fault> {
        let mut count = 0;
        let batch = Batch { commands, upto };
        let applied = self.parts.machine.apply_batch(batch, &mut |response| {
            if let Some(command) = commands.get(count) {
                answer(command.id, response);
            }
            count += 1;
        });
        applied.map_err(|source| Fault::Machine { upto, source: Arc::new(source) })?;
        if count != commands.len() {
            let commands = commands.len();
            return Err(Fault::ResponseCount { commands, responses: count });
        }
        self.parts.position.applied = upto;
        Ok(())
    }

    /// Applies a session command as a batch of its own. Batch boundaries differ between nodes, so
    /// the session table must not depend on them.
    fn apply_session(&mut self, at: EntryId, content: &Bytes) -> Result<(), Fault> {
        let Some(sessions) = &mut self.parts.sessions else {
            return Err(Fault::SessionsOff { at });
        };
        let reply = match sessions.table.step(at.index, content) {
            SessionStep::Fresh { session, sequence, command } => {
                let mut response = None;
                let command = Command { id: at, data: &command };
                self.apply_batch(&[command], at, |_, output| response = Some(output))?;
                let (Some(sessions), Some(response)) = (&mut self.parts.sessions, response) else {
                    return Ok(());
                };
                sessions.record(session, sequence, &response);
                Reply::Response(response)
            }
            step => {
                let reply = sessions.reply(step);
                self.apply_batch(&[], at, |_, _| {})?;
                reply
            }
        };
        self.reply(at, Some(reply));
        Ok(())
    }

    /// Replaces the entire state with a snapshot received from the leader.
    fn restore(&mut self, meta: SnapshotMeta, events: &mut Events<S>) -> Result<(), Fault> {
        let at = meta.last;
        let source = match &self.parts.snapshots {
            None => Err(io::Error::other("the node has no data directory for snapshots")),
            Some(snapshots) => snapshots.source(at).map_err(io::Error::from),
        };
        let source = source.map_err(|error| Fault::Restore { at, source: Arc::new(error) })?;
        self.install(meta, source, SPACE_BACKOFF, events)
    }

    /// Installs the snapshot. If the disk is full, the old state is kept until space is available.
    fn install(
        &mut self,
        meta: SnapshotMeta,
        source: SnapshotSource,
        backoff: Duration,
        events: &mut Events<S>,
    ) -> Result<(), Fault> {
        let (at, parts) = (meta.last, &mut self.parts);
        let sessions = parts.sessions.as_mut();
        let open = || source.reader().without_caching();
        match self.cancellation.restore(&mut parts.machine, sessions, open, &meta) {
            Ok(()) => {}
            Err(error) if is_no_space(&error) => {
                tracing::warn!(
                    %at, ?backoff, %error,
                    "cannot restore snapshot: disk full; will retry"
                );
                self.stalled = Some(Stalled { work: Postponed::Snapshot(meta, source), backoff });
                return Ok(());
            }
            Err(error) => {
                self.lose_state(Fault::Restore { at, source: Arc::new(error) }, events)?;
                // Each rejected snapshot would otherwise take its space until one is accepted.
                drop(self.parts.snapshots.as_ref().map(|files| files.remove(at)));
                return Ok(());
            }
        }
        let membership = Some(Arc::clone(&meta.membership));
        parts.position = Position { applied: at, membership, has_state: true };
        self.begin_window();
        self.report_maintenance(events);
        let durable = self.report_durable();
        events.push(ApplyEvent::Restored { meta, durable });
        self.run_watches();
        Ok(())
    }

    /// Captures the state between two batches.
    fn freeze(&mut self) -> io::Result<Frozen<S::Snapshot>> {
        let parts = &mut self.parts;
        let Position { applied, membership, .. } = &parts.position;
        if parts.snapshots.is_none() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if !parts.position.has_state {
            return Err(io::Error::other("the state is unusable until a snapshot replaces it"));
        }
        if applied.term == Term(0) {
            return Err(io::Error::other("the term of the last applied entry is unknown"));
        }
        let Some(membership) = membership.clone() else {
            return Err(io::Error::other(
                "the membership is unknown until the corrupt log is repaired",
            ));
        };
        let sessions = parts.sessions.as_ref().map(|sessions| sessions.table.encode());
        Ok(Frozen {
            meta: SnapshotMeta { last: *applied, membership },
            sessions: sessions.unwrap_or_default(),
            state: parts.machine.snapshot()?,
            cancellation: self.cancellation.clone(),
        })
    }

    /// Returns the durable index for an event.
    fn report_durable(&mut self) -> Index {
        self.reported_durable = self.parts.machine.durable_applied().unwrap_or(Index::ZERO);
        self.reported_durable
    }
}

fn describe<S: StateMachine>(entry: &Entry) -> Option<String> {
    match &entry.payload {
        Payload::Command(command) => S::describe(command),
        Payload::Session(content) => match SessionCommand::decode(content)? {
            SessionCommand::Command { command, .. } => S::describe(&command),
            SessionCommand::Open | SessionCommand::Close { .. } => None,
        },
        Payload::Blank | Payload::Membership(_) => None,
    }
}

impl<S: StateMachine> fmt::Debug for Applier<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("position", &self.parts.position).finish_non_exhaustive()
    }
}
