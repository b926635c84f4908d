//! The state machine of a node, and everything that is done to it.
//!
//! The [`Applier`] collects what is committed, hands the state machine as few batches as it can,
//! and reports the responses of a whole batch at once: one wake-up for all of them. Reads by
//! closure run between two batches; so does the freezing of the state for a snapshot.

use std::{collections::VecDeque, fmt, io, ops::RangeInclusive, sync::Arc, time::Duration};

use kontiki_log::{SnapshotSource, Snapshots};
use kontiki_raft::{
    Apply, Bytes, Entry, EntryId, Index, Membership, Payload, Rejection, SnapshotMeta, Term,
};

use super::{AppliedHash, applied_hash::HashWindow};
use crate::{
    Batch, Command, Fault, LogFailure, LogReader, ReadError, RequestId, SessionId, SessionRefusal,
    SessionStep, SessionTable, StateMachine,
    storage::snapshots::{Frozen, Sessions, is_no_space, restore},
};

/// A read by closure. Called with the machine, or with the reason why not.
pub type ReadFn<S> = Box<dyn FnOnce(Result<&S, ReadError>) + Send>;

/// What is asked of the state machine, in order. The bound of the protocol on entries that are not
/// applied yet bounds how many wait.
#[expect(clippy::exhaustive_enums, reason = "only this crate and its simulator have a use for it")]
pub enum ApplyJob<S> {
    /// Apply these entries, or take over the state of this snapshot.
    Apply {
        /// Which.
        what: Apply,
        /// Which of them answer a request of this host, ascending.
        waiters: Vec<(Index, RequestId)>,
    },
    /// Read by closure.
    Read(ReadFn<S>),
    /// The members are these since that entry, which was applied before: a repaired log tells.
    Membership(EntryId, Arc<Membership>),
    /// Freeze the state, to be written to a file: see [`Applier::take_frozen`].
    Freeze,
    /// Say what the state is, though no window ends here.
    Hash,
}

impl<S> fmt::Debug for ApplyJob<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Apply { what, .. } => f.debug_tuple("Apply").field(what).finish(),
            Self::Read(_) => f.write_str("Read"),
            Self::Membership(at, _) => f.debug_tuple("Membership").field(at).finish(),
            Self::Freeze => f.write_str("Freeze"),
            Self::Hash => f.write_str("Hash"),
        }
    }
}

/// What came of the jobs.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a host that overlooks an event must not compile")]
pub enum ApplyEvent<R> {
    /// Entries were applied.
    Applied {
        /// The last of them.
        upto: Index,
        /// What the state machine itself will still know after power loss.
        durable: Index,
        /// What the entries take in the log.
        bytes: u64,
        /// What the state machine said to those who wait.
        responses: Vec<(RequestId, EntryId, Reply<R>)>,
    },
    /// The state is that of a snapshot that was received.
    Restored {
        /// Which.
        meta: SnapshotMeta,
        /// As above.
        durable: Index,
    },
    /// What was made of the log, for a comparison with the other members.
    Hashed(AppliedHash),
    /// The state cannot be frozen.
    NotFrozen(io::Error),
    /// The state machine cannot go on, and does nothing any more.
    Failed(Fault),
}

/// What applying an entry says to the one who proposed it.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a host that overlooks a reply must not compile")]
pub enum Reply<R> {
    /// The state machine has answered, now or when the command came first.
    Response(R),
    /// There is a new session.
    Opened(SessionId),
    /// There is no such session any more.
    Closed,
    /// The command was not applied.
    Refused(SessionRefusal),
}

/// Where a state machine is in the log.
#[derive(Clone, Debug)]
pub struct Position {
    /// The last entry that it has applied. Its term is 0 if that is not known.
    pub applied: EntryId,
    /// The membership in force there. `None` while nothing that this node holds tells: the log was
    /// damaged, and the state machine is past the damage. A snapshot would carry it, so there is
    /// none.
    pub membership: Option<Arc<Membership>>,
    /// False if the state machine lacks what the log no longer has, until a snapshot is restored:
    /// what it holds then was never the state of the cluster.
    pub has_state: bool,
}

/// What an [`Applier`] is made of.
#[derive(Debug)]
pub struct ApplierParts<S: StateMachine> {
    /// The state machine.
    pub machine: S,
    /// Where it is.
    pub position: Position,
    /// For entries that are too old to be handed over.
    pub log: Arc<dyn LogReader>,
    /// `None` if this cluster keeps none.
    pub sessions: Option<Sessions<S::Response>>,
    /// `None` if there is no data directory.
    pub snapshots: Option<Snapshots>,
}

/// A batch ends when its entries pass this many bytes, so that responses do not wait for long.
const BATCH_BYTES: usize = 1 << 20;

/// After so long a snapshot that found the disk full is tried again, and after twice as long each
/// time it is full still …
const SPACE_PAUSE: Duration = Duration::from_secs(1);

/// … up to this.
const SPACE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The state machine, and what feeds it.
pub struct Applier<S: StateMachine> {
    parts: ApplierParts<S>,
    /// Collected, not yet applied.
    entries: Vec<Entry>,
    bytes: usize,
    /// Which of them answer a request of this host, ascending.
    waiters: Vec<(Index, RequestId)>,
    /// What they are told.
    responses: Vec<(RequestId, EntryId, Reply<S::Response>)>,
    window: HashWindow,
    frozen: Option<Frozen<S::Snapshot>>,
    stalled: Option<Stalled>,
    /// What comes after the snapshot that is stalled.
    put_off: VecDeque<ApplyJob<S>>,
    has_failed: bool,
}

/// A snapshot that waits for space. It is held open, for newer ones may come and take its name.
struct Stalled {
    meta: SnapshotMeta,
    source: SnapshotSource,
    pause: Duration,
}

type Events<S> = Vec<ApplyEvent<<S as StateMachine>::Response>>;

impl<S: StateMachine> Applier<S> {
    /// An applier that has done nothing yet.
    #[must_use]
    pub fn new(parts: ApplierParts<S>) -> Self {
        Self::with_window(parts, HashWindow::LENGTH)
    }

    /// As [`new`](Self::new), with windows of so many entries. All members need the same.
    #[must_use]
    pub fn with_window(parts: ApplierParts<S>, length: u64) -> Self {
        let applied = parts.position.applied.index;
        Self {
            window: HashWindow::after(applied, length.max(1), parts.machine.state_hash()),
            parts,
            entries: Vec::new(),
            bytes: 0,
            waiters: Vec::new(),
            responses: Vec::new(),
            frozen: None,
            stalled: None,
            put_off: VecDeque::new(),
            has_failed: false,
        }
    }

    /// The state machine. What was collected and not [flushed](Self::flush) is not in it.
    pub fn machine(&self) -> &S {
        &self.parts.machine
    }

    /// As [`machine`](Self::machine).
    pub fn machine_mut(&mut self) -> &mut S {
        &mut self.parts.machine
    }

    /// The client sessions as of the last entry that was applied.
    pub fn sessions(&self) -> Option<&SessionTable> {
        self.parts.sessions.as_ref().map(|sessions| &sessions.table)
    }

    /// Where the state machine is.
    pub fn position(&self) -> &Position {
        &self.parts.position
    }

    /// Whether the disk of the state machine is full.
    pub fn is_storage_full(&self) -> bool {
        self.stalled.is_some() || self.parts.machine.is_storage_full()
    }

    /// A snapshot found no space, and waits: call [`retry`](Self::retry) after this time. Until
    /// then reads are of the state that was, and all other jobs are put off.
    pub fn retry_after(&self) -> Option<Duration> {
        self.stalled.as_ref().map(|stalled| stalled.pause)
    }

    /// What [`ApplyJob::Freeze`] has frozen.
    pub fn take_frozen(&mut self) -> Option<Frozen<S::Snapshot>> {
        self.frozen.take()
    }

    /// Takes the next job. Entries are collected first, and applied by the [`flush`](Self::flush)
    /// that has to follow when no more jobs wait.
    pub fn step(&mut self, job: ApplyJob<S>, events: &mut Events<S>) {
        if self.has_failed {
            return;
        }
        if self.stalled.is_some() && !matches!(job, ApplyJob::Read(_)) {
            self.put_off.push_back(job);
            return;
        }
        let done = self.carry_out(job, events);
        self.note_end(done, events);
    }

    /// Applies what was collected.
    pub fn flush(&mut self, events: &mut Events<S>) {
        if !self.has_failed {
            let done = self.apply_collected(events);
            self.note_end(done, events);
        }
    }

    /// Tries once more to restore the snapshot that has found no space, then does what was put off.
    pub fn retry(&mut self, events: &mut Events<S>) {
        let Some(mut stalled) = self.stalled.take() else { return };
        stalled.pause = SPACE_PAUSE_MAX.min(stalled.pause * 2);
        let done = self.take_over(stalled, events);
        self.note_end(done, events);
        while self.stalled.is_none()
            && let Some(job) = self.put_off.pop_front()
        {
            self.step(job, events);
        }
    }

    fn note_end(&mut self, done: Result<(), Fault>, events: &mut Events<S>) {
        if let Err(fault) = done {
            self.has_failed = true;
            events.push(ApplyEvent::Failed(fault));
        }
    }

    fn carry_out(&mut self, job: ApplyJob<S>, events: &mut Events<S>) -> Result<(), Fault> {
        match job {
            ApplyJob::Apply { what, waiters } => {
                self.waiters.extend(waiters);
                match what {
                    Apply::Entries(entries) => self.collect(entries, events),
                    Apply::Stored(range) => self.collect_stored(range, events),
                    Apply::Snapshot(meta) => self.restore(meta, events),
                }
            }
            ApplyJob::Read(read) => {
                self.apply_collected(events)?;
                read(if self.parts.position.has_state {
                    Ok(&self.parts.machine)
                } else {
                    Err(ReadError::Rejected(Rejection::NoState))
                });
                Ok(())
            }
            ApplyJob::Membership(at, membership) => {
                self.apply_collected(events)?;
                if self.parts.position.membership.is_none() {
                    self.parts.machine.membership_changed(at, &membership);
                    self.parts.position.membership = Some(membership);
                }
                Ok(())
            }
            ApplyJob::Freeze => {
                self.apply_collected(events)?;
                match self.freeze() {
                    Ok(frozen) => self.frozen = Some(frozen),
                    Err(error) => events.push(ApplyEvent::NotFrozen(error)),
                }
                Ok(())
            }
            ApplyJob::Hash => {
                self.apply_collected(events)?;
                if self.parts.position.has_state {
                    events.push(ApplyEvent::Hashed(self.hash()));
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
        while next <= last {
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
        let bytes = u64::try_from(std::mem::take(&mut self.bytes)).unwrap_or(u64::MAX);
        let Some(last) = entries.last() else { return Ok(()) };
        let upto = last.id.index;
        if let Some(damaged) = entries.iter().find(|entry| !entry.is_intact()) {
            return Err(Fault::DamagedEntry { at: damaged.id });
        }
        let mut rest = &entries[..];
        while let Some(first) = rest.first() {
            let room = self.window.room(first.id.index);
            let (window, after) = rest.split_at(room.min(rest.len()));
            self.apply_window(window)?;
            if window.len() == room {
                events.push(ApplyEvent::Hashed(self.hash()));
                self.begin_window();
            }
            rest = after;
        }
        let durable = self.durable();
        let responses = std::mem::take(&mut self.responses);
        events.push(ApplyEvent::Applied { upto, durable, bytes, responses });
        Ok(())
    }

    /// Applies entries of one window.
    fn apply_window(&mut self, entries: &[Entry]) -> Result<(), Fault> {
        // Commands go to the machine in one batch, up to an entry that is more than that.
        let mut rest = entries;
        while let Some(at) = rest
            .iter()
            .position(|entry| matches!(entry.payload, Payload::Session(_) | Payload::Membership(_)))
        {
            let (before, special) = rest.split_at(at);
            let Some((entry, after)) = special.split_first() else { break };
            self.apply(before)?;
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
        self.apply(rest)?;
        self.window.add(entries);
        Ok(())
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

    /// Has the machine carry out the commands of these entries as one batch.
    fn apply(&mut self, entries: &[Entry]) -> Result<(), Fault> {
        let Some(last) = entries.last() else { return Ok(()) };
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
        responses.reserve(waited);
        let applied = self.apply_batch(&commands, last.id, |command, response| {
            if let Some((_, id)) = waiters.next_if(|(index, _)| *index == command.index) {
                responses.push((id, command, Reply::Response(response)));
            }
        });
        drop(waiters);
        (self.waiters, self.responses) = (all, responses);
        applied
    }

    /// The machine carries out one batch, and `answer` hears what it says to each command.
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

    /// A command of a session is a batch of its own: what the table holds after it must not
    /// depend on how entries are batched, which differs from node to node.
    fn apply_session(&mut self, at: EntryId, content: &Bytes) -> Result<(), Fault> {
        let Some(sessions) = &mut self.parts.sessions else {
            return Err(Fault::SessionsOff { at });
        };
        let reply = match sessions.step(at, content) {
            SessionStep::Fresh { session, sequence, command } => {
                let mut response = None;
                let command = Command { id: at, data: &command };
                self.apply_batch(&[command], at, |_, said| response = Some(said))?;
                let (Some(sessions), Some(response)) = (&mut self.parts.sessions, response) else {
                    return Ok(());
                };
                sessions.record(session, sequence, &response);
                Reply::Response(response)
            }
            step => {
                let reply = match step {
                    SessionStep::Repeated(bytes) => match sessions.response(&bytes) {
                        Some(response) => Reply::Response(response),
                        None => return Err(Fault::ResponseUnreadable { at }),
                    },
                    SessionStep::Opened(session) => Reply::Opened(session),
                    SessionStep::Closed => Reply::Closed,
                    SessionStep::Refused(why) => Reply::Refused(why),
                    SessionStep::Fresh { .. } => unreachable!("it is applied above"),
                };
                self.apply_batch(&[], at, |_, _| {})?;
                reply
            }
        };
        let waited = self.waiters.partition_point(|(index, _)| *index < at.index);
        self.waiters.drain(..waited);
        if self.waiters.first().is_some_and(|(index, _)| *index == at.index) {
            let (_, id) = self.waiters.remove(0);
            self.responses.push((id, at, reply));
        }
        Ok(())
    }

    /// Replaces the whole state by that of a snapshot which the leader has sent.
    fn restore(&mut self, meta: SnapshotMeta, events: &mut Events<S>) -> Result<(), Fault> {
        self.apply_collected(events)?;
        let at = meta.last;
        let source = match &self.parts.snapshots {
            None => Err(io::Error::other("the node has no data directory for snapshots")),
            Some(snapshots) => snapshots.source(at).map_err(io::Error::from),
        };
        let source = source.map_err(|error| Fault::Restore { at, source: Arc::new(error) })?;
        self.take_over(Stalled { meta, source, pause: SPACE_PAUSE }, events)
    }

    /// Without space for the new state the old one is kept until there is some.
    fn take_over(&mut self, stalled: Stalled, events: &mut Events<S>) -> Result<(), Fault> {
        let Stalled { meta, source, pause } = stalled;
        let (at, parts) = (meta.last, &mut self.parts);
        let sessions = parts.sessions.as_mut();
        match restore(&mut parts.machine, sessions, &mut source.reader(), &meta) {
            Ok(()) => {}
            Err(error) if is_no_space(&error) => {
                tracing::warn!(
                    %at, ?pause, %error,
                    "cannot restore snapshot: disk full; will retry"
                );
                self.stalled = Some(Stalled { meta, source, pause });
                return Ok(());
            }
            Err(error) => return Err(Fault::Restore { at, source: Arc::new(error) }),
        }
        let membership = Some(Arc::clone(&meta.membership));
        parts.position = Position { applied: at, membership, has_state: true };
        self.begin_window();
        let durable = self.durable();
        events.push(ApplyEvent::Restored { meta, durable });
        Ok(())
    }

    /// The state as it is between two batches.
    fn freeze(&mut self) -> io::Result<Frozen<S::Snapshot>> {
        let parts = &mut self.parts;
        let Position { applied, membership, .. } = &parts.position;
        if parts.snapshots.is_none() {
            return Err(io::ErrorKind::Unsupported.into());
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
        })
    }

    fn durable(&self) -> Index {
        self.parts.machine.durable_applied().unwrap_or(Index::ZERO)
    }
}

impl<S: StateMachine> fmt::Debug for Applier<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("position", &self.parts.position).finish_non_exhaustive()
    }
}
