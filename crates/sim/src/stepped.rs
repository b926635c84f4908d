//! The production driver and workers of one node, without threads, sockets or a clock.
//!
//! Each simulator owns its schedule: it delivers the inputs, runs the turns, and decides when each
//! [`Output`] takes effect. This module has no stability guarantee.

use std::{
    borrow::Borrow,
    ops::{Deref, DerefMut},
    sync::Arc,
};

use kontiki::{
    Fault, LogWriter, StateMachine,
    state::AppliedHash,
    storage::SnapshotTransfer,
    unstable::{
        Answer, Applier, ApplyJob, LogJob, NodeAction, NodeSettings, Resources, SteppedNode,
        SteppedWorkers, StoredRead, lifecycle::open::OpenOptions,
    },
};
use kontiki_log::{Log, LogReader, Snapshots};
use kontiki_raft::{
    Config, EntryId, Envelope, Extension, Index, Membership, NodeId, Reporting, Session, SoftState,
    Timestamp,
};

/// Returns the options of a standalone node without optional behavior.
#[must_use]
pub fn default_options(settings: NodeSettings, config: Config) -> OpenOptions {
    OpenOptions {
        config,
        settings,
        has_had_peers: false,
        requires_two_copies: false,
        yields_when_slow: false,
        applies_early: false,
        narrows_read_rounds: true,
        reporting: Reporting::Periodic,
        apply_before: None,
        traces_replay: false,
        learner_timeout: None,
    }
}

/// A driver and its workers. Dereferences to the driver, which accepts inputs and requests.
#[derive(Debug)]
#[non_exhaustive]
pub struct SimNode<S: StateMachine, L = Log> {
    driver: SteppedNode<S>,
    /// The owners of the log and the state machine.
    pub workers: SteppedWorkers<S, L>,
    /// Keeps the log within its size limit even while a follower catches up through a snapshot.
    pub has_strict_log_limit: bool,
    reader: LogReader,
    snapshots: Option<Snapshots>,
}

impl<S: StateMachine, L: LogWriter + Borrow<Log>> SimNode<S, L> {
    /// Adds idle workers to an opened driver. The log requests maintenance each time it has written
    /// `upkeep_bytes`.
    pub fn new(
        driver: SteppedNode<S>,
        applier: Applier<S>,
        log: L,
        upkeep_bytes: usize,
        snapshots: Option<Snapshots>,
    ) -> Self {
        let reader = log.borrow().reader();
        let spares = Box::new(log.borrow().spares());
        let workers =
            SteppedWorkers::new(driver.raft().identity(), log, (spares, upkeep_bytes), applier);
        Self { driver, workers, has_strict_log_limit: false, reader, snapshots }
    }

    /// Runs one turn of the driver, and passes each output to `emit`.
    pub fn turn(&mut self, now: Timestamp, emit: &mut dyn FnMut(Output<S>)) {
        let mut emitter = Emitter {
            emit,
            membership_at: None,
            snapshots: self.snapshots.as_ref(),
            has_strict_log_limit: self.has_strict_log_limit,
        };
        self.driver.turn(now, &mut emitter);
    }

    /// Reads entries from the log, and delivers them to the driver.
    pub fn run_read(&mut self, now: Timestamp, read: StoredRead) {
        self.driver.on_worker(now, read.run(&self.reader));
    }

    /// Delivers the workers' events to the driver. Returns whether there were any.
    pub fn deliver_events(&mut self, now: Timestamp) -> bool {
        let events = self.workers.take_events();
        let has_events = !events.is_empty();
        for event in events {
            self.driver.on_worker(now, event);
        }
        has_events
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &S {
        self.workers.applier().machine()
    }
}

impl<S: StateMachine, L> Deref for SimNode<S, L> {
    type Target = SteppedNode<S>;

    fn deref(&self) -> &Self::Target {
        &self.driver
    }
}

impl<S: StateMachine, L> DerefMut for SimNode<S, L> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.driver
    }
}

/// A call to one of the driver's [`Resources`], or a change that the checkers follow.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output<S: StateMachine> {
    /// See [`Resources::send`].
    Send(Envelope),
    /// See [`Resources::log`].
    Log(LogJob),
    /// See [`Resources::apply`].
    Apply(ApplyJob<S>),
    /// See [`Resources::read_stored`].
    ReadStored(StoredRead),
    /// See [`Resources::send_snapshot`].
    SendSnapshot(SnapshotTransfer),
    /// See [`Resources::cancel_snapshot`].
    CancelSnapshot(NodeId, Session),
    /// See [`Resources::settle_snapshots`].
    SettleSnapshots(Index),
    /// See [`Resources::remove_snapshots`].
    RemoveSnapshots(Index),
    /// See [`Resources::remove_fallback`].
    RemoveFallback(Index),
    /// See [`Resources::send_hashes`].
    SendHashes(Vec<AppliedHash>),
    /// See [`Resources::send_extension`].
    SendExtension(NodeId, Extension),
    /// The current membership, and its entry.
    Membership(EntryId, Arc<Membership>),
    /// The role, the term or the leader has changed.
    SoftState(SoftState),
    /// A request has completed. For a membership change, includes the entry of the final
    /// membership, which the handle does not return.
    Completed(Option<EntryId>),
    /// The node has stopped.
    Stop(Fault),
}

/// Turns the calls of one turn into outputs.
struct Emitter<'a, S: StateMachine> {
    emit: &'a mut dyn FnMut(Output<S>),
    /// The entry of the membership that the driver is about to announce.
    membership_at: Option<EntryId>,
    snapshots: Option<&'a Snapshots>,
    has_strict_log_limit: bool,
}

impl<S: StateMachine> Resources<S> for Emitter<'_, S> {
    fn send(&mut self, envelope: Envelope) {
        (self.emit)(Output::Send(envelope));
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        (self.emit)(Output::Log(job));
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob<S>) {
        (self.emit)(Output::Apply(job));
    }

    fn read_stored(&mut self, read: StoredRead) {
        (self.emit)(Output::ReadStored(read));
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        self.snapshots
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        (self.emit)(Output::SendSnapshot(transfer));
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.snapshots?.newest().filter(|_| !self.has_strict_log_limit).map(|info| info.bytes)
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        (self.emit)(Output::CancelSnapshot(to, session));
    }

    fn settle_snapshots(&mut self, durable: Index) {
        (self.emit)(Output::SettleSnapshots(durable));
    }

    fn remove_snapshots(&mut self, upto: Index) {
        (self.emit)(Output::RemoveSnapshots(upto));
    }

    fn remove_fallback(&mut self, newest: Index) {
        (self.emit)(Output::RemoveFallback(newest));
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        (self.emit)(Output::SendHashes(hashes));
    }

    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        (self.emit)(Output::SendExtension(to, extension));
        true
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        let at = self.membership_at.take().expect("an action is observed before it is executed");
        (self.emit)(Output::Membership(at, membership));
    }

    fn observe<W>(&mut self, action: &NodeAction<S, W>) {
        (self.emit)(match action {
            NodeAction::Membership(at, _) => return self.membership_at = Some(*at),
            NodeAction::SoftState(state) => Output::SoftState(*state),
            NodeAction::Answer { answer: Answer::MembershipChanged { at, .. }, .. } => {
                Output::Completed(Some(*at))
            }
            NodeAction::Respond { .. }
            | NodeAction::Answer { .. }
            | NodeAction::Unfinished { .. } => Output::Completed(None),
            NodeAction::Stop(fault) => Output::Stop(fault.clone()),
            _ => return,
        });
    }
}
