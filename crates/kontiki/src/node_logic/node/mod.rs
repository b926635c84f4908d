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
//!
//! This file routes the inputs and orders the steps of a poll. Each other file has one concern, and
//! the state that belongs to it.

mod action;
mod applying;
mod callers;
mod comparing;
mod control;
mod purging;
mod snapshots;
mod stopping;
mod stored_reads;

use std::{collections::BTreeSet, fmt, time::Duration};

use kontiki_raft::{
    Contradiction, Extension, Input, NodeId, RaftCore, SoftState, Status, Timestamp,
};

pub use self::action::NodeAction;
pub(crate) use self::control::Control;
use self::{
    applying::Applying, callers::Callers, comparing::Comparing, purging::Purging,
    stopping::Stopping, stored_reads::StoredReads,
};
use crate::node_logic::{
    Allowance, LogEvent, LogJob, Start, StoredRead,
    lifecycle::space::{self},
    observation::{Observation, Observer, report_poll},
    snapshots::scheduler::SnapshotScheduler,
};
use crate::{Action, Event, Fault, Replica, StateMachine};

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
    callers: Callers<S, W>,
    applying: Applying,
    purging: Purging,
    stored_reads: StoredReads,
    comparing: Comparing,
    stopping: Stopping,
    scheduler: SnapshotScheduler<W>,
    /// The members whose states are right, while this node's is known to be wrong.
    outvoted_by: Option<BTreeSet<NodeId>>,
    soft_state: SoftState,
    /// The replica has received input since the last poll.
    is_poll_due: bool,
    /// The actions that the next poll returns.
    actions: Vec<NodeAction<S, W>>,
    /// A reusable buffer, which is empty between polls.
    replica_actions: Vec<Action>,
    /// Set only by the simulator.
    pub(crate) observer: Option<Observer>,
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
            callers: Callers::new(),
            applying: Applying::new(&replica, applied_index, is_in_memory),
            purging: Purging::new(is_in_memory),
            outvoted_by: None,
            stored_reads: StoredReads::default(),
            comparing: Comparing::new(replica.id()),
            stopping: Stopping::default(),
            scheduler: SnapshotScheduler::new(
                settings.can_save && !replica.is_witness(),
                after_bytes,
                newest,
                applied_index,
            ),
            soft_state: replica.status().soft_state,
            is_poll_due: true,
            actions: Vec::new(),
            replica_actions: Vec::new(),
            observer: None,
            replica,
        };
        node.report_applied(now);
        node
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

    /// Returns the time at which [`poll`](Self::poll) is next due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let due = self.is_poll_due.then_some(Timestamp(0));
        due.into_iter()
            .chain(self.replica.next_deadline())
            .chain(self.callers.next_deadline())
            .chain(self.scheduler.retry_at())
            .chain(self.stopping.deadline())
            .min()
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.settings.request_timeout
    }

    /// Whether the state machine stores its state durably.
    pub(crate) fn is_persistent(&self) -> bool {
        !self.scheduler.is_in_memory()
    }

    /// Returns the operations on the core that need no request tracking.
    pub(crate) fn control(&mut self) -> Control<'_> {
        Control::new(self.core_mut())
    }

    /// Returns the core for a change that the next poll must see.
    fn core_mut(&mut self) -> &mut RaftCore {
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
        self.callers.shrink_to_fit();
        self.replica.release_memory();
    }

    /// Handles an event from a peer, the transport or an operator.
    pub fn handle(&mut self, now: Timestamp, mut event: Event) {
        self.is_poll_due = true;
        if let Event::SnapshotReceived { from, meta } = &event
            && self.outvoted_by.as_ref().is_some_and(|majority| !majority.contains(from))
        {
            return self.discard_snapshot(meta);
        }
        if let Event::StorageSpace { is_full } = &mut event {
            *is_full = self.note_disk_space(*is_full);
        }
        if let Some(observer) = &mut self.observer {
            observer(&Observation::Input(&event));
        }
        if let Event::SnapshotReceived { meta, .. } = &event {
            self.scheduler.on_received(meta);
            self.check_received_snapshot(meta);
        }
        if let Event::SnapshotSent { to, sent: Some(last), .. } = event {
            self.scheduler.on_delivered(now, to, last.index);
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
            return actions.extend(self.stopping.take_fault().map(NodeAction::Stop));
        }
        self.maintain_sessions(now);
        self.maybe_release_log(now);
        let mut pending = std::mem::take(&mut self.replica_actions);
        let is_canceled = |id| self.callers.waiter(id).is_some_and(is_canceled);
        self.replica.poll_with(now, &is_canceled, &mut pending);
        for action in pending.drain(..) {
            self.take(now, action);
        }
        self.replica_actions = pending;
        self.report_stall(now);
        self.follow_log();
        self.release_withheld();
        self.exchange_reports(now);
        self.dispatch_recovered_membership();
        let lost = self.replica.take_lost().map(LogJob::Lost);
        self.actions.extend(lost.map(NodeAction::Log));
        self.scheduler.maybe_retry(now);
        self.take_orders(now);
        self.maybe_remove_snapshots(now);
        self.settle_promotions(now);
        self.expire_unclaimed(now);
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

    /// Translates an action of the replica into one for the driver.
    fn take(&mut self, now: Timestamp, action: Action) {
        self.actions.push(match action {
            Action::Send(envelope) => NodeAction::Send(envelope),
            Action::SendStored { envelope, range, bytes_max, session } => {
                return self.read_stored(now, StoredRead { envelope, range, bytes_max, session });
            }
            Action::Write(write) => NodeAction::Log(LogJob::Write(write)),
            Action::Purge { upto } => NodeAction::Log(LogJob::Purge(upto)),
            Action::Apply { what, waiters } => return self.dispatch(what, waiters),
            Action::SendSnapshot { to, session, at_least } => {
                return self.send_snapshot(now, to, session, at_least);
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
}

impl<S: StateMachine, W> fmt::Debug for Node<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("replica", &self.replica).finish_non_exhaustive()
    }
}
