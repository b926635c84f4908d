//! A complete node without I/O: a [`Replica`] and the coordination of its workers.
//!
//! ```text
//!   requests ──►┌──────┐──► jobs for the log, the state machine and the log reader
//!   messages ──►│ Node │──► outgoing messages and snapshots
//!   reports  ──►└──────┘──► one response per request
//! ```
//!
//! Submit all pending inputs, call [`poll`](Node::poll) once, and execute the actions. Report each
//! action's result back to the node.

use std::{fmt, io, sync::Arc, time::Duration};

use kontiki_raft::{
    Apply, Bytes, ChangeSet, Contradiction, EntryId, Envelope, Extension, Health, Index, Input,
    Membership, NodeId, RaftCore, ReadMode, Rejection, Role, Session, SnapshotMeta, SoftState,
    Status, Term, Timestamp, Unavailable,
};

use super::{
    Allowance, AppliedHash, ApplyEvent, ApplyJob, Comparison, Finding, LogEvent, LogJob, ReadFn,
    Reply, SpacePressure, Start, StoredEvent, StoredRead, WatchFn,
    apply::{early::EarlyApply, limit::ApplyLimit, replay::TracedReplay, stall::ApplyStall},
    lifecycle::{
        retention::{PurgeUrgency, Removal, Retention, Storage},
        space::{self, PurgeNeed},
    },
    log::stored_read::ReadFailures,
    observation::{Observation, Observer, report_poll},
    requests::{
        Submission,
        promotions::{Promoted, Promotions},
        sequence_map::SequenceMap,
        session_maintenance::SessionMaintenance,
        surveys::Surveys,
    },
    snapshots::scheduler::{SnapshotOrder, SnapshotScheduler},
};
use crate::{
    Action, Answer, DurableLog, Event, Fault, ReadError, Replica, RequestId, SnapshotError,
    SnapshotTransfer, StateMachine, node_logic::requests::unclaimed::Unclaimed, targets,
};

/// The maximum number of concurrent reads of uncached entries. Each follower needs only a few.
/// Reads beyond the limit are retried later.
const STORED_READS_MAX: usize = 64;

/// The interval between state hash comparisons.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// A survey ends after this time even with a longer election timeout, because its callers time out.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(2);

/// An instruction for the driver, which can execute it immediately. Each worker's jobs must keep
/// their order. Only messages may be dropped. `W` is the reply handle of a request.
///
/// Report job results with [`Node::on_log`], [`on_apply`](Node::on_apply),
/// [`on_stored`](Node::on_stored) and [`on_snapshot`](Node::on_snapshot), and transfer results with
/// [`Event::SnapshotSent`]. No actions follow `Stop`.
#[must_use = "actions do nothing unless the driver executes them"]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every action")]
pub enum NodeAction<S: StateMachine, W> {
    Send(Envelope),
    Log(LogJob),
    Apply(ApplyJob<S>),
    ReadStored(StoredRead),
    SendSnapshot(SnapshotTransfer),
    CancelSnapshot {
        to: NodeId,
        session: Session,
    },
    SettleSnapshots(Index),
    RemoveSnapshots(Index),
    RemoveFallback(Index),
    TellHashes(Vec<AppliedHash>),
    /// Report a peer that lacks support with [`Node::on_extension_unsupported`].
    SendExtension(NodeId, Extension),
    Membership(EntryId, Arc<Membership>),
    SoftState(SoftState),
    Respond {
        id: RequestId,
        waiter: W,
        at: EntryId,
        reply: Reply<S::Response>,
    },
    Answer {
        id: RequestId,
        waiter: W,
        answer: Answer,
    },
    /// The membership change is committed, but promotion timed out. The leader continues it.
    Unfinished {
        id: RequestId,
        waiter: W,
        at: EntryId,
    },
    SnapshotMade {
        waiter: W,
        result: Result<SnapshotMeta, SnapshotError>,
    },
    Health {
        waiter: W,
        health: Health,
    },
    Stop(Fault),
}

/// The timeouts and limits of a [`Node`].
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "only this crate and the simulator use it")]
pub struct NodeSettings {
    /// The request timeout.
    pub request_timeout: Duration,
    /// The leadership transfer timeout.
    pub transfer_timeout: Duration,
    /// The maximum number of reads queued for the state machine.
    pub reads_max: usize,
    /// Whether snapshot storage is available.
    pub can_save: bool,
    /// Bytes of applied log that trigger a snapshot of an in-memory state machine.
    pub snapshot_after_bytes: u64,
}

/// A complete node without I/O. It turns requests and job results into actions.
pub struct Node<S: StateMachine, W> {
    replica: Replica,
    settings: NodeSettings,
    /// The pending requests.
    waiters: SequenceMap<RequestId, Waiter<S, W>>,
    next_request: u64,
    /// Cached responses to entries that may belong to forwarded proposals.
    unclaimed: Unclaimed<Reply<S::Response>>,
    /// Responses that wait for a required second copy of their entries.
    withheld: Vec<(RequestId, EntryId, Reply<S::Response>)>,
    surveys: Surveys<W>,
    promotions: Promotions,
    session_maintenance: SessionMaintenance,
    scheduler: SnapshotScheduler<W>,
    /// `None` if entries are applied only once they are durable here.
    early: Option<EarlyApply>,
    /// Detects divergence from the other members.
    comparison: Comparison,
    /// The time of the next state hash comparison.
    compare_at: Timestamp,
    /// The last index that the state machine has applied.
    applied_index: Index,
    apply_stall: ApplyStall,
    /// `None` if all committed entries are applied.
    apply_limit: Option<ApplyLimit>,
    /// `None` unless the state machine is a database.
    traced_replay: Option<TracedReplay>,
    /// Whether the state machine has skipped entries, so that only a snapshot lets it continue.
    is_state_lost: bool,
    /// Until this index is applied, the state may be older than it was before the restart.
    replay_until: Option<Index>,
    /// The last applied index that the state machine has made durable.
    machine_durable: Index,
    /// The state machine will never need the entries up to this index again.
    abandoned: Index,
    retention: Retention,
    /// Whether the driver has reported a full disk.
    is_disk_full: bool,
    soft_state: SoftState,
    /// Counts the reads queued for the state machine. Each holds a clone.
    queued_reads: Arc<()>,
    /// The number of [`StoredRead`]s in flight.
    stored_reads: usize,
    read_failures: ReadFailures,
    /// The deadline for the leadership transfer during a graceful shutdown.
    stop_at: Option<Timestamp>,
    fault: Option<Fault>,
    /// The replica has received input since the last poll.
    is_poll_due: bool,
    /// The actions that the next poll returns.
    actions: Vec<NodeAction<S, W>>,
    /// A reusable buffer, which is empty between polls.
    replica_actions: Vec<Action>,
    /// Set only by the simulator.
    pub(crate) observer: Option<Observer>,
}

/// The recipient of a request's outcome.
enum Waiter<S, W> {
    Driver(W),
    Read(ReadFn<S>),
    SessionMaintenance,
}

impl<S: StateMachine, W> Node<S, W> {
    /// Creates a node from a replica and the recovered position of its state machine.
    pub fn new(mut replica: Replica, start: Start, settings: NodeSettings, now: Timestamp) -> Self {
        replica.keep_responses();
        replica.withholds_responses = true;
        replica.take_without_space(S::needs_no_space);
        replica.core_mut().take_sessions_without_space(|content| {
            space::session_needs_no_space(content, S::needs_no_space)
        });
        replica.identify_commands(S::is_unique);
        let Start { position, is_in_memory, newest } = start;
        let applied_index = position.applied.index;
        let after_bytes = is_in_memory.then_some(settings.snapshot_after_bytes);
        let mut node = Self {
            settings,
            waiters: SequenceMap::default(),
            next_request: 0,
            unclaimed: Unclaimed::new(),
            withheld: Vec::new(),
            surveys: Surveys::new(),
            promotions: Promotions::default(),
            session_maintenance: SessionMaintenance::default(),
            scheduler: SnapshotScheduler::new(
                settings.can_save && !replica.is_witness(),
                after_bytes,
                newest,
                applied_index,
            ),
            early: None,
            comparison: Comparison::new(replica.id()),
            compare_at: Timestamp(0),
            applied_index,
            apply_stall: ApplyStall::default(),
            apply_limit: None,
            traced_replay: None,
            is_state_lost: false,
            replay_until: Some(replica.status().last.index)
                .filter(|last| applied_index < *last && !replica.is_witness()),
            machine_durable: if is_in_memory { Index::ZERO } else { applied_index },
            abandoned: Index::ZERO,
            retention: Retention::new(is_in_memory),
            is_disk_full: false,
            soft_state: replica.status().soft_state,
            queued_reads: Arc::new(()),
            stored_reads: 0,
            read_failures: ReadFailures::default(),
            stop_at: None,
            fault: None,
            is_poll_due: true,
            actions: Vec::new(),
            replica_actions: Vec::new(),
            observer: None,
            replica,
        };
        node.report_applied(now);
        node
    }

    /// Applies entries before they are durable here, and reports through `log` when they are.
    pub(crate) fn apply_early(&mut self, log: DurableLog) {
        self.replica.core_mut().apply_early(S::needs_durable_log);
        self.early = Some(EarlyApply::new(log));
    }

    /// Applies only the entries below `index`. Call it before the first poll. See
    /// [`Builder::apply_before`](crate::Builder::apply_before).
    pub(crate) fn apply_before(&mut self, index: Index) {
        if self.replica.is_witness() {
            return;
        }
        self.apply_limit = Some(ApplyLimit::new(index, self.applied_index));
        let replay_until = self.replay_until.map(|until| until.min(index.prev()));
        self.replay_until = replay_until.filter(|until| self.applied_index < *until);
    }

    pub(crate) fn apply_limit(&self) -> Option<Index> {
        self.apply_limit.as_ref().map(ApplyLimit::index)
    }

    /// The end of a received snapshot that the [limit](Self::apply_before) excludes.
    pub(crate) fn excluded_snapshot(&self) -> Option<Index> {
        self.apply_limit.as_ref()?.exceeding_snapshot()
    }

    /// Makes the log messages identify an entry that the state machine cannot apply. Call it before
    /// the first poll, and after [`apply_before`](Self::apply_before).
    pub(crate) fn trace_replay(&mut self) {
        let last = self.replay_until.unwrap_or(Index::ZERO);
        self.traced_replay = Some(TracedReplay::new(self.applied_index, last));
    }

    /// Returns the node's current status.
    pub fn status(&self) -> Status<'_> {
        self.replica.status()
    }

    /// Returns the replica, which holds the protocol and request state.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        self.soft_state
    }

    /// Whether entries that were in the log at startup have not been applied yet.
    pub(crate) fn is_replaying(&self) -> bool {
        self.replay_until.is_some()
    }

    /// Returns the divergence detector.
    pub fn comparison(&self) -> &Comparison {
        &self.comparison
    }

    /// Returns the reply handle of a pending request. Closure reads have none.
    pub fn waiter(&self, id: RequestId) -> Option<&W> {
        match self.waiters.get(id)? {
            Waiter::Driver(waiter) => Some(waiter),
            Waiter::Read(_) | Waiter::SessionMaintenance => None,
        }
    }

    /// Returns whether the response to a request waits for a required second copy of its entry.
    pub(crate) fn is_withheld(&self, id: RequestId) -> bool {
        self.withheld.iter().any(|(withheld, ..)| *withheld == id)
    }

    /// Returns the number of pending requests.
    pub fn waiter_count(&self) -> usize {
        self.waiters.len()
    }

    /// Returns whether the node is shutting down and rejects new proposals.
    pub fn is_stopping(&self) -> bool {
        self.stop_at.is_some()
    }

    /// Returns the time at which [`poll`](Self::poll) is next due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let due = self.is_poll_due.then_some(Timestamp(0));
        due.into_iter()
            .chain(self.replica.next_deadline())
            .chain(self.promotions.next_deadline())
            .chain(self.surveys.next_deadline())
            .chain(self.scheduler.retry_at())
            .chain(self.stop_at)
            .min()
    }

    // ------------------------------------------------------------------------ requests

    /// Submits a request. `event` receives the assigned request ID and deadline.
    #[doc(alias = "submit")]
    pub fn ask(
        &mut self,
        now: Timestamp,
        waiter: W,
        event: impl FnOnce(RequestId, Timestamp) -> Event,
    ) -> RequestId {
        self.enter(now, Waiter::Driver(waiter), event)
    }

    /// Submits a command that this node may only append as the leader of `term`.
    pub fn propose_in_term(
        &mut self,
        now: Timestamp,
        waiter: W,
        command: Bytes,
        term: Term,
    ) -> RequestId {
        let deadline = now + self.settings.request_timeout;
        let term = Some(term);
        self.propose(waiter, |id| Submission { id, command, is_session: false, term, deadline })
    }

    /// Submits a command. `submission` receives the assigned request ID.
    #[inline]
    pub(crate) fn propose(
        &mut self,
        waiter: W,
        submission: impl FnOnce(RequestId) -> Submission,
    ) -> RequestId {
        let id = self.register(Waiter::Driver(waiter));
        self.is_poll_due = true;
        self.replica.propose(submission(id));
        id
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.settings.request_timeout
    }

    /// Runs `watch` on the local state after each change, until it returns `true`.
    pub fn watch(&mut self, watch: WatchFn<S>) {
        self.is_poll_due = true;
        self.actions.push(NodeAction::Apply(ApplyJob::Watch(watch)));
    }

    /// Submits a membership change that completes once the new members are promoted and the members
    /// they replace are removed.
    pub fn change_and_wait(
        &mut self,
        now: Timestamp,
        waiter: W,
        change: ChangeSet,
        timeout: Duration,
    ) -> RequestId {
        let deadline = now + timeout;
        let awaited = change.clone();
        let id = self.ask(now, waiter, |id, _| Event::ChangeMembership { id, change, deadline });
        self.promotions.open(id, &awaited, deadline);
        id
    }

    /// Submits a linearizable read.
    pub fn read(&mut self, now: Timestamp, mode: ReadMode, serve: ReadFn<S>) {
        self.enter(now, Waiter::Read(serve), |id, deadline| Event::Read { id, mode, deadline });
    }

    /// Submits a read of the local state, which may be stale.
    pub fn read_stale(&mut self, now: Timestamp, serve: ReadFn<S>) {
        self.is_poll_due = true;
        match self.status().needs_snapshot {
            _ if self.replica.is_witness() => self.read(now, ReadMode::ReadIndex, serve),
            // Only a leader knows how much of the log to replay.
            None if self.is_replaying() && self.scheduler.is_in_memory() => {
                self.read(now, ReadMode::ReadIndex, serve);
            }
            None => self.submit_read(serve),
            // The state machine is incomplete until a snapshot is installed.
            Some(_) => serve(Err(ReadError::Rejected(Rejection::NoState))),
        }
    }

    /// Requests new health reports from all members.
    pub(crate) fn survey(&mut self, now: Timestamp, waiter: W) {
        let request = self.core_mut().request_reports(now);
        self.surveys.open(
            waiter,
            request,
            now + self.replica.election_timeout().min(SURVEY_TIME_MAX),
        );
    }

    /// Requests a snapshot of the current state.
    #[doc(alias = "snapshot")]
    pub fn save(&mut self, waiter: W) {
        self.is_poll_due = true;
        self.scheduler.request(waiter);
    }

    /// Repeats a request that was answered with the snapshot at `missing`, whose file is gone.
    pub(crate) fn save_again(&mut self, waiter: W, missing: Index) {
        self.scheduler.forget(missing);
        self.save(waiter);
    }

    /// Keeps the latest snapshot until the result is dropped. Under load, the log of a persistent
    /// state machine can pass a snapshot while it is written, which would remove it at once.
    pub(crate) fn hold_snapshots(&self) -> Arc<()> {
        self.retention.hold()
    }

    /// From now on, removes each older snapshot as soon as the log no longer continues from it.
    /// Otherwise, it stays until the next snapshot is written.
    pub(crate) fn remove_stale_snapshots(&mut self) {
        self.retention.remove_stale_snapshots();
    }

    /// See [`Raft::abandon_state`](crate::Raft::abandon_state).
    pub(crate) fn abandon_state(&mut self, now: Timestamp, upto: Index) {
        // An entry that was applied early may not be in the durable log yet.
        let upto = upto.min(self.applied_index).min(self.status().durable_index);
        self.abandoned = self.abandoned.max(upto);
        self.report_applied(now);
    }

    /// Whether the state machine stores its state durably.
    pub(crate) fn is_persistent(&self) -> bool {
        !self.scheduler.is_in_memory()
    }

    /// Purges the log up to `upto`, after taking a snapshot if that is necessary. Returns whether
    /// the purge waits for a persistent state machine to flush entries that it has applied.
    pub(crate) fn compact(&mut self, now: Timestamp, upto: Index, urgency: PurgeUrgency) -> bool {
        let purge = self.retention.purge(now, &self.storage(now), upto, urgency);
        self.core_mut().request_purge(purge.upto);
        if purge.needs_snapshot {
            self.scheduler.cover(now, purge.upto);
        }
        purge.awaits_flush
    }

    fn maybe_release_log(&mut self, now: Timestamp) {
        // This runs in every poll, which usually needs no status.
        if self.is_disk_full
            && let Some(upto) = self.retention.release_log(now, &self.storage(now))
        {
            self.replica.core_mut().request_purge(upto);
        }
    }

    /// Collects the facts on which [`Retention`] decides.
    fn storage(&self, now: Timestamp) -> Storage {
        let Status { log_start, durable_index, is_storage_full, progress, .. } = self.status();
        let is_snapshot_awaited = progress.iter().any(|follower| {
            let is_behind =
                follower.match_index < log_start.index || follower.report.needs_snapshot.is_some();
            is_behind && now < follower.acked_at + self.settings.request_timeout
        });
        Storage {
            log_start: log_start.index,
            log_durable: durable_index,
            unneeded: self.replica.core().unneeded_index(),
            applied: self.applied_index,
            flushed: self.machine_durable,
            snapshot: self.scheduler.durable_index(),
            is_witness: self.replica.is_witness(),
            is_state_corrupt: self.replica.core().is_state_corrupt(),
            is_disk_full: self.is_disk_full,
            needs_snapshot_space: is_storage_full || self.scheduler.is_newest_in_the_way(),
            has_snapshot_overflowed: self.scheduler.lacks_space_for(self.applied_index),
            is_installing: self.scheduler.has_unsettled(),
            is_snapshot_awaited,
        }
    }

    /// Gives the driver access to quiescence and throttling, which need no request tracking.
    pub(crate) fn core_mut(&mut self) -> &mut RaftCore {
        self.is_poll_due = true;
        self.replica.core_mut()
    }

    /// Limits the memory that further proposals may take.
    pub(crate) fn set_allowance(&mut self, allowance: Allowance) {
        self.replica.allowance = Some(allowance);
    }

    /// Frees the log cache and unused buffer capacity.
    pub(crate) fn release_memory(&mut self) {
        self.actions.shrink_to_fit();
        self.replica_actions.shrink_to_fit();
        self.waiters.shrink_to_fit();
        self.replica.release_memory();
    }

    /// Starts a graceful shutdown. A leader transfers leadership first, to avoid an election
    /// timeout.
    pub fn shut_down(&mut self, now: Timestamp) {
        if self.stop_at.is_some() {
            return;
        }
        self.core_mut().pause_early_apply(true);
        let others = self.status().membership.data_voters().any(|id| id != self.replica.id());
        let must_transfer = others && self.soft_state.role == Role::Leader;
        if must_transfer {
            self.handle(now, Event::TransferLeadership { to: None });
        }
        let must_wait = must_transfer || self.replica.core().is_apply_ahead();
        self.stop_at = Some(if must_wait { now + self.settings.transfer_timeout } else { now });
    }

    /// Stops the node immediately. Only the first fault is reported.
    pub fn fail(&mut self, fault: Fault) {
        self.is_poll_due = true;
        self.fault.get_or_insert(fault);
    }

    fn enter(
        &mut self,
        now: Timestamp,
        waiter: Waiter<S, W>,
        event: impl FnOnce(RequestId, Timestamp) -> Event,
    ) -> RequestId {
        let id = self.register(waiter);
        self.handle(now, event(id, now + self.settings.request_timeout));
        id
    }

    #[inline]
    fn register(&mut self, waiter: Waiter<S, W>) -> RequestId {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.waiters.insert(id, waiter);
        id
    }

    // ------------------------------------------------------------------------- reports

    /// Handles an event from a peer, the transport or an operator.
    pub fn handle(&mut self, now: Timestamp, mut event: Event) {
        self.is_poll_due = true;
        if let Event::StorageSpace { is_full } = &mut event {
            self.is_disk_full = *is_full;
            *is_full |= self.scheduler.is_log_full();
        }
        if let Some(observer) = &mut self.observer {
            observer(&Observation::Input(&event));
        }
        if let Event::SnapshotReceived { meta, .. } = &event {
            self.scheduler.on_received(meta);
            if let Some(limit) = &mut self.apply_limit {
                limit.on_snapshot_received(meta);
            }
        }
        self.replica.handle(now, event);
    }

    /// Handles evidence that a peer's process has exited.
    pub fn on_peer_exited(&mut self, id: NodeId) {
        self.is_poll_due = true;
        self.replica.on_peer_exited(id);
    }

    /// Handles a peer's extension.
    pub fn on_extension(&mut self, now: Timestamp, from: NodeId, extension: Extension) {
        self.core_mut().step(now, Input::Extension { from, extension });
    }

    /// Handles a peer to which the transport cannot send extensions.
    pub fn on_extension_unsupported(&mut self, now: Timestamp, id: NodeId) {
        self.core_mut().step(now, Input::ExtensionUnsupported { id });
    }

    /// Handles the result of a log job.
    pub fn on_log(&mut self, now: Timestamp, event: LogEvent) {
        if let Some(observer) = &mut self.observer {
            observer(&Observation::Logged(&event));
        }
        match event {
            LogEvent::Persisted { ticket, .. } => {
                self.handle(now, Event::Persisted(ticket));
                self.settle_snapshots();
            }
            LogEvent::Failed { ticket, error } => {
                if let Some(ticket) = ticket {
                    self.handle(now, Event::WriteFailed(ticket));
                }
                // Drop the messages that were queued before the failure (pitfall D4).
                self.actions.retain(|action| !matches!(action, NodeAction::Send(_)));
                self.fail(Fault::Log(error.into()));
            }
            LogEvent::Purged { upto } => self.handle(now, Event::Purged { upto }),
            LogEvent::Space { is_full } => self.handle(now, Event::StorageSpace { is_full }),
            LogEvent::Pressure(pressure) => self.on_pressure(now, pressure),
            LogEvent::Probed => self.core_mut().step(now, Input::DiskProbed),
        }
    }

    fn on_pressure(&mut self, now: Timestamp, pressure: SpacePressure) {
        self.core_mut().set_write_window(pressure.window_bytes);
        let urgency = match pressure.purge {
            PurgeNeed::None => return,
            PurgeNeed::Optional => PurgeUrgency::Optional,
            PurgeNeed::Required => PurgeUrgency::Required,
        };
        self.remove_stale_snapshots();
        // The apply worker reports a persistent state machine's flushes without being asked.
        self.compact(now, self.status().last.index, urgency);
    }

    /// Handles the result of a stored read.
    pub fn on_stored(&mut self, now: Timestamp, event: StoredEvent) {
        self.stored_reads = self.stored_reads.saturating_sub(1);
        match event {
            StoredEvent::Send(envelope) => {
                self.read_failures.on_success(envelope.to);
                // Another leader may have replaced the entries before they were read.
                if self.status().may_send_stored(&envelope.message) {
                    self.core_mut().note_stored_sent(&envelope);
                    self.actions.push(NodeAction::Send(envelope));
                }
            }
            StoredEvent::Unavailable { to, session, why } => {
                self.handle(now, Event::EntriesUnavailable { to, session, why });
                self.maybe_skip_unreadable(now, to, why);
            }
        }
    }

    /// Purges the log if a follower needs entries that stay unreadable, so that it gets a snapshot.
    fn maybe_skip_unreadable(&mut self, now: Timestamp, follower: NodeId, why: Unavailable) {
        let is_unreadable = self.read_failures.on_failure(&self.replica.status(), follower, why);
        // Without snapshots, the purge would only destroy the entries that are still readable.
        if is_unreadable && self.settings.can_save {
            let upto = self.applied_index;
            tracing::warn!(
                target: targets::STORED_READ,
                %follower, %upto,
                "old log entries are unreadable; purging the log and sending a snapshot instead",
            );
            self.compact(now, upto, PurgeUrgency::Overdue);
        }
    }

    /// Handles the result of a state machine job.
    pub fn on_apply(&mut self, now: Timestamp, event: ApplyEvent<S::Response>) {
        match event {
            ApplyEvent::Applied { upto, durable, bytes, responses } => {
                self.scheduler.on_applied(now, upto, bytes);
                self.note_applied(now, upto, durable);
                for (id, at, reply) in responses {
                    if id == RequestId::UNCLAIMED {
                        self.unclaimed.keep(now + self.settings.request_timeout, at, reply);
                    } else {
                        self.respond(id, at, reply);
                    }
                }
            }
            ApplyEvent::Restored { meta, durable } => {
                self.is_state_lost = false;
                self.scheduler.on_restored(&meta);
                self.report_space(now);
                self.note_applied(now, meta.last.index, durable);
            }
            ApplyEvent::Durable(durable) => self.note_applied(now, self.applied_index, durable),
            ApplyEvent::Hashed(hash) => self.on_hashes(self.replica.id(), vec![hash]),
            ApplyEvent::SessionMaintenance(due) => self.session_maintenance.set(due),
            ApplyEvent::SnapshotSize(bytes) => self.scheduler.on_size(bytes),
            ApplyEvent::NotFrozen(error) => self.on_snapshot(now, Err(error)),
            ApplyEvent::StateLost(fault) => self.on_state_lost(fault),
            ApplyEvent::Skipped(requests) => {
                self.is_poll_due = true;
                for id in requests.into_iter().filter(|id| *id != RequestId::UNCLAIMED) {
                    self.answer(id, Answer::Unknown { at: None });
                }
            }
            ApplyEvent::Failed(fault) => {
                if let (Some(replay), Fault::Machine { upto, .. }) = (&self.traced_replay, &fault) {
                    replay.report_suspects(self.applied_index, upto.index);
                }
                self.fail(fault);
            }
        }
    }

    /// Waits for a peer's copy of the state. Only a leader sends one, so the peer must be a voter.
    fn on_state_lost(&mut self, fault: Fault) {
        let id = self.replica.id();
        let has_source = self.status().membership.data_voters().any(|voter| voter != id);
        if !has_source || !self.settings.can_save {
            return self.fail(fault);
        }
        tracing::error!(
            target: targets::APPLY,
            %id, error = crate::with_causes(&fault),
            "the state is unusable; waiting for a snapshot from the leader",
        );
        self.is_state_lost = true;
        self.core_mut().replace_failed_state();
    }

    /// Continues with the current state instead of a requested snapshot, if that is possible.
    pub(crate) fn cancel_snapshot_request(&mut self) {
        if !self.is_state_lost {
            self.core_mut().cancel_snapshot_request();
        }
    }

    /// Handles state hashes from a member.
    pub fn on_hashes(&mut self, from: NodeId, hashes: Vec<AppliedHash>) {
        if !self.replica.is_witness() {
            self.comparison.hear(from, hashes);
        }
    }

    /// Fails a transfer whose snapshot no longer exists. The core retries it with a new snapshot.
    pub(crate) fn on_snapshot_missing(&mut self, now: Timestamp, transfer: &SnapshotTransfer) {
        let SnapshotTransfer { to, session, last, .. } = *transfer;
        self.scheduler.forget(last.index);
        self.handle(now, Event::SnapshotSent { to, session, sent: None });
    }

    /// Handles the result of writing a snapshot.
    pub fn on_snapshot(&mut self, now: Timestamp, result: io::Result<SnapshotMeta>) {
        self.scheduler.on_written(now, result);
        self.maybe_remove_fallback(now);
        self.report_space(now);
        self.report_applied(now);
    }

    /// Treats a log that no snapshot can purge like a full disk.
    fn report_space(&mut self, now: Timestamp) {
        let is_full = self.is_disk_full;
        if self.status().is_storage_full != (is_full || self.scheduler.is_log_full()) {
            self.handle(now, Event::StorageSpace { is_full });
        }
    }

    /// Whether a purge up to `upto` needs a snapshot that does not fit on the disk.
    pub(crate) fn lacks_snapshot_space(&self, upto: Index) -> bool {
        self.machine_durable < upto && self.scheduler.lacks_space_for(upto)
    }

    /// Records that the state machine has applied the log up to `upto`.
    fn note_applied(&mut self, now: Timestamp, upto: Index, durable: Index) {
        self.applied_index = upto;
        // Entries that were truncated since the restart had never been applied.
        self.replay_until.take_if(|until| (*until).min(self.replica.status().last.index) <= upto);
        if std::mem::replace(&mut self.machine_durable, durable) < durable {
            self.retention.on_flushed();
            self.scheduler.on_flushed();
        }
        self.report_applied(now);
        self.settle_snapshots();
    }

    fn maybe_remove_snapshots(&mut self, now: Timestamp) {
        if !self.retention.tracks_snapshots() {
            return;
        }
        self.scheduler.take_received();
        if !self.retention.may_remove(self.scheduler.durable_index()) {
            return; // the usual case, which needs no status
        }
        match self.retention.removal(&self.storage(now)) {
            Some(Removal::Superseded(upto)) => {
                self.scheduler.forget(upto);
                self.actions.push(NodeAction::RemoveSnapshots(upto));
            }
            Some(Removal::Stale(upto)) => self.actions.push(NodeAction::RemoveSnapshots(upto)),
            None => {}
        }
    }

    fn maybe_remove_fallback(&mut self, now: Timestamp) {
        let newest = self.retention.fallback_removal(now, &self.storage(now));
        self.actions.extend(newest.map(NodeAction::RemoveFallback));
    }

    /// Allows the removal of snapshots that a received one has replaced.
    fn settle_snapshots(&mut self) {
        if self.scheduler.has_unsettled() {
            let upto = self.scheduler.settle(self.status().durable_index);
            self.actions.push(NodeAction::SettleSnapshots(upto));
        }
    }

    /// Reports the applied and durable indexes to the replica. Entries that a snapshot covers count
    /// as durable, and so do abandoned ones.
    fn report_applied(&mut self, now: Timestamp) {
        let durable = self.machine_durable.max(self.scheduler.durable_index()).max(self.abandoned);
        self.handle(now, Event::Applied { upto: self.applied_index, durable });
    }

    // ------------------------------------------------------------------------- actions

    /// Appends all pending actions to `actions`.
    pub fn poll(&mut self, now: Timestamp, actions: &mut Vec<NodeAction<S, W>>) {
        self.poll_with(now, &|_| false, actions);
    }

    /// Like [`poll`](Self::poll), but does not retry the requests for which `is_canceled` is true.
    pub(crate) fn poll_with(
        &mut self,
        now: Timestamp,
        is_canceled: &dyn Fn(&W) -> bool,
        actions: &mut Vec<NodeAction<S, W>>,
    ) {
        self.is_poll_due = false;
        if self.replica.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.replica.handle(now, Event::Timeout);
        }
        if let Some(Contradiction { leader, committed, theirs, .. }) = self.replica.contradiction()
        {
            // The state has diverged from the cluster's, so no response may be based on it.
            self.actions.clear();
            self.fail(Fault::Contradicted { leader, committed, theirs });
            return actions.extend(self.fault.take().map(NodeAction::Stop));
        }
        self.maintain_sessions(now);
        self.maybe_release_log(now);
        let mut pending = std::mem::take(&mut self.replica_actions);
        let is_canceled = |id| match self.waiters.get(id) {
            Some(Waiter::Driver(waiter)) => is_canceled(waiter),
            _ => false,
        };
        self.replica.poll_with(now, &is_canceled, &mut pending);
        for action in pending.drain(..) {
            self.take(now, action);
        }
        self.replica_actions = pending;
        self.report_stall(now);
        self.follow_log();
        for (id, at, reply) in std::mem::take(&mut self.withheld) {
            self.respond(id, at, reply);
        }
        self.exchange_reports(now);
        if let Some((at, membership)) = self.replica.take_membership()
            && self.apply_limit().is_none_or(|limit| at.index < limit)
        {
            self.actions.push(NodeAction::Apply(ApplyJob::Membership(at, membership)));
        }
        let lost = self.replica.take_lost().map(LogJob::Lost);
        self.actions.extend(lost.map(NodeAction::Log));
        self.scheduler.maybe_retry(now);
        self.take_orders(now);
        self.maybe_remove_snapshots(now);
        self.settle_promotions(now);
        if !self.replica.has_forwarded() {
            self.unclaimed.clear();
        }
        self.unclaimed.expire(now);
        self.maybe_compare(now);
        self.maybe_stop(now);
        if let Some(observer) = &mut self.observer {
            report_poll(observer, &self.replica.status(), &self.actions);
        }
        if actions.is_empty() {
            std::mem::swap(actions, &mut self.actions);
        }
        actions.append(&mut self.actions);
    }

    fn report_stall(&mut self, now: Timestamp) {
        if self.apply_limit.as_mut().is_some_and(|limit| limit.observe(self.applied_index)) {
            // The node cannot serve, so its peers must not count it as healthy.
            return self.replica.core_mut().set_state_stalled(true);
        }
        // A full disk has its own report, and a restart may be the way to free space.
        let has_work = self.applied_index < self.replica.dispatched_index()
            && !self.is_disk_full
            && !self.is_state_lost
            && !self.replica.is_witness();
        let was_stalled = self.apply_stall.is_stalled();
        let is_stalled = self.apply_stall.observe(now, self.applied_index, has_work);
        // The installation of a large snapshot also takes long, but no entry is at fault.
        if is_stalled
            && !was_stalled
            && !self.scheduler.has_unsettled()
            && let Some(replay) = &self.traced_replay
        {
            replay.report_suspects(self.applied_index, self.replica.dispatched_index());
        }
        self.replica.core_mut().set_state_stalled(is_stalled);
    }

    /// Lets the state machine store what the log now covers.
    fn follow_log(&mut self) {
        let Some(early) = &mut self.early else { return };
        early.publish(self.replica.core());
        if early.take_due_snapshot(self.replica.core()) {
            self.actions.push(NodeAction::Apply(ApplyJob::Freeze));
            let is_stopping = self.is_stopping();
            self.core_mut().pause_early_apply(is_stopping);
        }
    }

    /// Sends the core's health reports and disk probes, and completes the surveys that are due.
    fn exchange_reports(&mut self, now: Timestamp) {
        let core = self.replica.core_mut();
        let extensions = core.take_extensions().into_iter();
        self.actions.extend(extensions.map(|(to, it)| NodeAction::SendExtension(to, it)));
        self.actions.extend(core.take_disk_probe().then_some(NodeAction::Log(LogJob::Probe)));
        let completed = self.surveys.take_completed(now, core).into_iter();
        self.actions
            .extend(completed.map(|(waiter, health)| NodeAction::Health { waiter, health }));
    }

    fn maintain_sessions(&mut self, now: Timestamp) {
        if self.soft_state.role != Role::Leader || self.is_stopping() {
            return;
        }
        for command in self.session_maintenance.take() {
            let id = self.register(Waiter::SessionMaintenance);
            let deadline = now + self.settings.request_timeout;
            self.replica.handle(now, Event::Propose { id, command, is_session: true, deadline });
        }
    }

    /// Translates an action of the replica into one for the driver.
    fn take(&mut self, now: Timestamp, action: Action) {
        self.actions.push(match action {
            Action::Send(envelope) => NodeAction::Send(envelope),
            Action::SendStored { envelope, range, bytes_max, session } => {
                if self.stored_reads == STORED_READS_MAX {
                    let (to, why) = (envelope.to, Unavailable::Retry);
                    return self.handle(now, Event::EntriesUnavailable { to, session, why });
                }
                self.stored_reads += 1;
                NodeAction::ReadStored(StoredRead { envelope, range, bytes_max, session })
            }
            Action::Write(write) => NodeAction::Log(LogJob::Write(write)),
            Action::Purge { upto } => NodeAction::Log(LogJob::Purge(upto)),
            Action::Apply { what, waiters } => return self.dispatch(what, waiters),
            Action::SendSnapshot { to, session, at_least } => {
                return self.scheduler.send(to, session, at_least);
            }
            Action::CancelSnapshot { to, session } => {
                if self.scheduler.cancel(to, session) {
                    return;
                }
                NodeAction::CancelSnapshot { to, session }
            }
            Action::Membership(at, membership) => NodeAction::Membership(at, membership),
            Action::Answer { id, answer } => return self.answer(id, answer),
            Action::SoftState(soft_state) => {
                self.soft_state = soft_state;
                NodeAction::SoftState(soft_state)
            }
        });
    }

    /// Passes committed entries or a snapshot to the state machine.
    #[inline]
    fn dispatch(&mut self, mut what: Apply, mut waiters: Vec<(Index, RequestId)>) {
        if let Some(limit) = &self.apply_limit {
            let Some(admitted) = limit.admit(what) else { return };
            what = admitted;
            waiters.retain(|(index, _)| *index < limit.index());
        }
        let mut submit = |job| self.actions.push(NodeAction::Apply(job));
        match &self.traced_replay {
            Some(replay) => replay.split(what, waiters, submit),
            None => submit(ApplyJob::Apply { what, waiters }),
        }
    }

    /// Translates the snapshot scheduler's pending orders into actions for the driver.
    fn take_orders(&mut self, now: Timestamp) {
        for order in self.scheduler.take_orders() {
            self.actions.push(match order {
                SnapshotOrder::Take => {
                    let core = self.replica.core_mut();
                    if self.early.as_mut().is_some_and(|early| early.defer_snapshot(core)) {
                        NodeAction::Log(LogJob::Expedite(self.replica.dispatched_index()))
                    } else {
                        NodeAction::Apply(ApplyJob::Freeze)
                    }
                }
                SnapshotOrder::Send { to, session, last } => {
                    let term = self.soft_state.term;
                    NodeAction::SendSnapshot(SnapshotTransfer { to, session, term, last })
                }
                SnapshotOrder::NotSent { to, session } => {
                    self.handle(now, Event::SnapshotSent { to, session, sent: None });
                    continue;
                }
                SnapshotOrder::Answer { reply: waiter, result } => {
                    NodeAction::SnapshotMade { waiter, result }
                }
            });
        }
    }

    /// Delivers the state machine's response, unless the request has already timed out.
    #[inline]
    fn respond(&mut self, id: RequestId, at: EntryId, reply: Reply<S::Response>) {
        if !self.replica.try_release(id) {
            return self.withheld.push((id, at, reply));
        }
        match self.waiters.remove(id) {
            Some(Waiter::Driver(waiter)) => {
                self.actions.push(NodeAction::Respond { id, waiter, at, reply });
            }
            Some(Waiter::SessionMaintenance) => self.session_maintenance.on_completed(),
            Some(Waiter::Read(_)) | None => {}
        }
    }

    fn answer(&mut self, id: RequestId, answer: Answer) {
        if let Answer::MembershipChanged { at, membership } = &answer
            && self.promotions.on_committed(id, *at, membership)
        {
            return;
        }
        self.promotions.close(id);
        if let Answer::Unknown { at: Some(at) } = answer
            && let Some(reply) = self.unclaimed.take(at)
        {
            return self.respond(id, at, reply);
        }
        match (self.waiters.remove(id), answer) {
            (None, _) => {}
            (Some(Waiter::SessionMaintenance), _) => self.session_maintenance.on_completed(),
            (Some(Waiter::Driver(waiter)), answer) => {
                self.actions.push(NodeAction::Answer { id, waiter, answer });
            }
            (Some(Waiter::Read(serve)), Answer::ReadReady { .. }) => self.submit_read(serve),
            (Some(Waiter::Read(serve)), Answer::Rejected(why)) => {
                serve(Err(ReadError::Rejected(why)));
            }
            (Some(Waiter::Read(_)), answer) => {
                unreachable!("a read completed with the outcome of a proposal: {answer:?}")
            }
        }
    }

    /// Completes the membership changes whose promotions have finished or timed out.
    fn settle_promotions(&mut self, now: Timestamp) {
        if self.promotions.is_empty() {
            return;
        }
        let newest = self.replica.committed_membership();
        for (id, promoted) in self.promotions.settle(now, newest.as_ref()) {
            let Some(Waiter::Driver(waiter)) = self.waiters.remove(id) else { continue };
            self.actions.push(match promoted {
                Promoted::Done(at, membership) => {
                    let answer = Answer::MembershipChanged { at, membership };
                    NodeAction::Answer { id, waiter, answer }
                }
                Promoted::Unfinished(at) => NodeAction::Unfinished { id, waiter, at },
            });
        }
    }

    /// Queues a read for the state machine, or rejects it if the queue is full.
    fn submit_read(&mut self, serve: ReadFn<S>) {
        let waiting = Arc::strong_count(&self.queued_reads) - 1;
        if self.settings.reads_max <= waiting {
            return serve(Err(ReadError::Rejected(Rejection::Busy)));
        }
        let permit = Arc::clone(&self.queued_reads);
        self.actions.push(NodeAction::Apply(ApplyJob::Read(Box::new(move |machine| {
            serve(machine);
            drop(permit);
        }))));
    }

    /// Runs the state hash comparison if it is due.
    fn maybe_compare(&mut self, now: Timestamp) {
        // A quiescent node has no timer. It hashes its final state, and compares on each report.
        let is_due = match self.replica.is_quiescent() {
            true => self.comparison.rest_at(self.applied_index),
            false => self.compare_at <= now,
        };
        if !is_due || self.replica.is_witness() {
            return;
        }
        self.compare_at = now + COMPARE_INTERVAL;
        let membership = self.replica.status().membership;
        for finding in self.comparison.turn(self.applied_index, membership) {
            match finding {
                Finding::Hash => self.actions.push(NodeAction::Apply(ApplyJob::Hash)),
                Finding::Tell(hashes) => self.actions.push(NodeAction::TellHashes(hashes)),
                Finding::Diverged(at) => self.fail(Fault::Diverged { at }),
            }
        }
    }

    /// Completes a graceful shutdown once another node is the leader or the deadline has passed.
    /// Stepping down is not enough, because the successor may need this node's vote.
    fn maybe_stop(&mut self, now: Timestamp) {
        let is_transferred =
            self.soft_state.leader.is_some_and(|leader| leader != self.replica.id());
        // The state machine can store its final state only once the log has all of it.
        let is_done = is_transferred && !self.replica.core().is_apply_ahead();
        if self.stop_at.is_some_and(|at| at <= now || is_done) {
            self.fault.get_or_insert(Fault::Shutdown);
        }
        self.actions.extend(self.fault.take().map(NodeAction::Stop));
    }
}

impl<S: StateMachine, W> fmt::Debug for Node<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("replica", &self.replica).finish_non_exhaustive()
    }
}

impl<S: StateMachine, W> fmt::Debug for NodeAction<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeAction").finish_non_exhaustive()
    }
}
