//! A complete node without I/O: the [`RaftCore`], its pending requests, and the coordination of its
//! workers.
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
//! the state that belongs to it. A request passes through `admission`, `submitting`, `effects`,
//! `outcomes`, `applying` and `callers`.

mod action;
mod admission;
mod applying;
mod callers;
mod comparing;
mod control;
mod effects;
mod outcomes;
mod purging;
mod snapshots;
mod stopping;
mod stored_reads;
mod submitting;

use std::{collections::BTreeSet, fmt, time::Duration};

use kontiki_raft::{
    Body, Contradiction, Effects, Index, Input, NodeId, RaftCore, SoftState, Status, Timestamp,
};

pub use self::action::NodeAction;
pub(crate) use self::control::Control;
use self::{
    applying::Applying, callers::Callers, comparing::Comparing, effects::Deferred,
    purging::Purging, stopping::Stopping, stored_reads::StoredReads, submitting::Submitting,
};
use crate::{
    Fault, StateMachine,
    node_logic::{
        Allowance, LogEvent, Start,
        lifecycle::space,
        observation::{Observation, Observer, report_poll},
        requests::Requests,
        snapshots::scheduler::SnapshotScheduler,
    },
};

/// The timeouts and limits of a [`Node`].
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "only this crate and the simulator use it")]
pub struct NodeSettings {
    /// The request timeout.
    pub request_timeout: Duration,
    /// Whether snapshot storage is available.
    pub can_save: bool,
    /// Bytes of applied log that trigger a snapshot of an in-memory state machine.
    pub snapshot_after_bytes: u64,
}

/// A complete node without I/O. It turns requests and job results into actions.
pub struct Node<S: StateMachine, W> {
    core: RaftCore,
    settings: NodeSettings,
    callers: Callers<S, W>,
    requests: Requests,
    submitting: Submitting,
    applying: Applying,
    purging: Purging,
    stored_reads: StoredReads,
    comparing: Comparing,
    stopping: Stopping,
    scheduler: SnapshotScheduler<W>,
    /// The members whose states are right, while this node's is known to be wrong.
    outvoted_by: Option<BTreeSet<NodeId>>,
    /// The memory left for proposals, if the node shares a budget with others.
    allowance: Option<Allowance>,
    /// The peers whose exit the core learns at the next poll, after their last messages.
    exited: Vec<NodeId>,
    /// The role, term and leader at the last poll.
    soft_state: SoftState,
    /// The last index that was dispatched to the state machine.
    dispatched_index: Index,
    /// The node has received input since the last poll.
    is_poll_due: bool,
    /// The actions that the next poll returns.
    actions: Vec<NodeAction<S, W>>,
    /// A reusable buffer.
    effects: Effects,
    deferred: Deferred,
    /// Set only by the simulator.
    pub(crate) observer: Option<Observer>,
}

impl<S: StateMachine, W> Node<S, W> {
    /// Creates a node from its core and the recovered position of its state machine.
    pub fn new(mut core: RaftCore, start: Start, settings: NodeSettings, now: Timestamp) -> Self {
        let mut options = core.options();
        options.allows_fast_failover = true;
        options.allows_follower_commit = true;
        options.needs_no_space = Some(S::needs_no_space);
        options.session_needs_no_space =
            Some(|content| space::session_needs_no_space(content, S::needs_no_space));
        core.set_options(options);
        let Status { id, soft_state, applied_index: dispatched_index, .. } = core.status();
        let retained_bytes_max = core.config().uncommitted_bytes_max;
        let Start { position, is_in_memory, newest } = start;
        let applied_index = position.applied.index;
        let after_bytes = is_in_memory.then_some(settings.snapshot_after_bytes);
        let can_save = settings.can_save && !core.is_witness();
        let mut node = Self {
            settings,
            callers: Callers::new(),
            requests: Requests::new(retained_bytes_max, dispatched_index, S::is_unique),
            submitting: Submitting::default(),
            applying: Applying::new(&core, applied_index, is_in_memory),
            purging: Purging::new(is_in_memory),
            stored_reads: StoredReads::default(),
            comparing: Comparing::new(id),
            stopping: Stopping::default(),
            scheduler: SnapshotScheduler::new(can_save, after_bytes, newest, applied_index),
            outvoted_by: None,
            allowance: None,
            exited: Vec::new(),
            soft_state,
            dispatched_index,
            is_poll_due: true,
            actions: Vec::new(),
            effects: Effects::default(),
            deferred: Deferred::default(),
            observer: None,
            core,
        };
        node.report_applied(now);
        node
    }

    /// Returns the node's current status.
    pub fn status(&self) -> Status<'_> {
        self.core.status()
    }

    pub(crate) fn core(&self) -> &RaftCore {
        &self.core
    }

    fn id(&self) -> NodeId {
        self.core.config().id
    }

    /// Whether this node was the leader at the last poll.
    fn leads(&self) -> bool {
        self.soft_state.leader == Some(self.id())
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        self.soft_state
    }

    /// Returns the time at which [`poll`](Self::poll) is next due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let due = self.is_poll_due.then_some(Timestamp(0));
        due.into_iter()
            .chain(self.core.next_deadline())
            .chain(self.requests.next_deadline())
            .chain(self.submitting.retry_at().filter(|_| self.soft_state.leader.is_some()))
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
        &mut self.core
    }

    /// Limits the memory that further proposals may take.
    pub(crate) fn set_allowance(&mut self, allowance: Allowance) {
        self.allowance = Some(allowance);
    }

    /// The size of the commands and entries in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.core.memory_bytes() + self.requests.memory_bytes()
    }

    /// Frees the log cache and unused buffer capacity.
    pub(crate) fn release_memory(&mut self) {
        self.actions.shrink_to_fit();
        self.callers.shrink_to_fit();
        self.core.release_memory();
        self.requests.release_retained();
        self.requests.shrink_to_fit();
        self.effects = Effects::default();
        self.deferred = Deferred::default();
    }

    /// Handles an input from a peer, the transport or an operator.
    ///
    /// # Panics
    ///
    /// Panics on a proposal, a read or a membership change. They need a waiter, and have their own
    /// methods.
    pub fn handle(&mut self, now: Timestamp, mut input: Input) {
        self.is_poll_due = true;
        match &mut input {
            Input::Message { message, .. } => {
                let term = self.soft_state.term;
                if matches!(message.body, Body::AppendEntries(_)) && message.term == term {
                    self.requests.on_leader_alive(term);
                }
            }
            Input::Persisted(_) => self.submitting.on_persisted(),
            Input::StorageSpace { is_full } => *is_full = self.note_disk_space(*is_full),
            Input::SnapshotReceived { from, meta } => {
                if self.outvoted_by.as_ref().is_some_and(|majority| !majority.contains(from)) {
                    return self.discard_snapshot(meta);
                }
                self.scheduler.on_received(meta);
                self.check_received_snapshot(meta);
            }
            Input::SnapshotSent { to, sent: Some(last), .. } => {
                self.scheduler.on_delivered(now, *to, last.index);
            }
            Input::PeerExited { id } => return self.exited.push(*id),
            Input::Propose(_) | Input::Read { .. } | Input::ChangeMembership { .. } => {
                panic!("a request needs a waiter: {input:?}")
            }
            _ => {}
        }
        if let Some(observer) = &mut self.observer {
            observer(&Observation::Input(&input));
        }
        self.core.step(now, input);
    }

    /// Handles the result of a log job.
    pub fn on_log(&mut self, now: Timestamp, event: LogEvent) {
        if let Some(observer) = &mut self.observer {
            observer(&Observation::Logged(&event));
        }
        match event {
            LogEvent::Persisted { ticket, .. } => {
                self.handle(now, Input::Persisted(ticket));
                self.settle_snapshots();
            }
            LogEvent::Failed { ticket, error } => {
                if let Some(ticket) = ticket {
                    self.handle(now, Input::WriteFailed(ticket));
                }
                // Drop the messages that were queued before the failure (pitfall D4).
                self.actions.retain(|action| !matches!(action, NodeAction::Send(_)));
                self.fail(Fault::Log(error.into()));
            }
            LogEvent::Purged { upto } => self.handle(now, Input::Purged { upto }),
            LogEvent::Space { is_full } => self.handle(now, Input::StorageSpace { is_full }),
            LogEvent::Pressure(pressure) => self.on_pressure(now, pressure),
            LogEvent::Probed => self.handle(now, Input::DiskProbed),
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
        if self.core.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.core.step(now, Input::Timeout);
        }
        if let Some(Contradiction { leader, committed, theirs, .. }) = self.core.contradiction() {
            // The state has diverged from the cluster's, so no response may be based on it.
            self.actions.clear();
            self.fail(Fault::Contradicted { leader, committed, theirs });
            return actions.extend(self.stopping.take_fault().map(NodeAction::Stop));
        }
        self.maintain_sessions(now);
        self.maybe_release_log(now);
        for id in self.exited.drain(..) {
            self.core.step(now, Input::PeerExited { id });
        }
        self.submit_and_poll(now, is_canceled);
        self.report_rejected_reads(now);
        self.deliver_answers();
        self.report_stall(now);
        self.follow_log();
        self.release_withheld();
        self.send_extensions();
        self.complete_surveys(now);
        self.dispatch_recovered_membership();
        self.record_lost();
        self.scheduler.maybe_retry(now);
        self.take_orders(now);
        self.maybe_remove_snapshots(now);
        self.settle_promotions(now);
        self.expire_unclaimed(now);
        self.maybe_compare(now);
        self.maybe_stop(now);
        if let Some(observer) = &mut self.observer {
            report_poll(observer, &self.core.status(), &self.actions);
        }
        if actions.is_empty() {
            std::mem::swap(actions, &mut self.actions);
        }
        actions.append(&mut self.actions);
    }
}

impl<S: StateMachine, W> fmt::Debug for Node<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("core", &self.core)
            .field("requests", &self.requests)
            .finish_non_exhaustive()
    }
}
