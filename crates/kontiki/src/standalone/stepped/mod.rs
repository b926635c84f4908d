//! A [`Driver`] and its [`Raft`] handle without a runtime, for the simulator.
//!
//! The caller supplies the time, delivers each input, and runs the turns. Requests pass through the
//! handle and its queue, and their results are the ones that an application receives.

mod workers;

use std::{
    fmt,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use kontiki_raft::{Bytes, Input, NodeId, RaftCore, RestoreError, Status, Term, Timestamp};

use crate::{
    Applied, Fault, ProposeError, Raft, StateMachine,
    clock::{BoxFuture, Clock},
    machine::applied_hash::AppliedHash,
    node_logic::{
        ApplierParts, Comparison, LogEvent, Reply, RequestId, SessionPolicy, Start,
        lifecycle::open::{OpenOptions, OpenedNode, StoredNode},
        status::NodeIdentity,
    },
    runtime::{
        driver::{Driver, DriverParts, Resources, WorkerEvent},
        handle_parts::HandleParts,
        queue_budget::QueueBudget,
        request::Deadline,
    },
    transport::{Delivery, Notice},
};

pub use workers::SteppedWorkers;

/// The result of a proposal, which may belong to a client session.
pub type Proposal<R> = BoxFuture<'static, Result<Applied<Reply<R>>, ProposeError>>;

/// A node that runs only when it is called.
pub struct SteppedNode<S: StateMachine> {
    driver: Driver<S>,
    raft: Raft<S>,
    clock: Arc<ManualClock>,
}

impl<S: StateMachine> SteppedNode<S> {
    /// Opens a node whose [recovery](StoredNode::recover) has returned `start`. Also returns the parts
    /// of its applier.
    ///
    /// # Errors
    ///
    /// Fails if the configuration or the recovered state is inconsistent.
    pub fn open(
        stored: StoredNode<S>,
        start: Start,
        options: OpenOptions,
        identity: NodeIdentity,
        now: Timestamp,
    ) -> Result<(Self, ApplierParts<S>), RestoreError> {
        Self::open_with(stored, start, options, identity, now, |handle| handle)
    }

    fn open_with(
        stored: StoredNode<S>,
        start: Start,
        options: OpenOptions,
        identity: NodeIdentity,
        now: Timestamp,
        complete: impl FnOnce(HandleParts<S>) -> HandleParts<S>,
    ) -> Result<(Self, ApplierParts<S>), RestoreError> {
        let queue_budget = Arc::new(QueueBudget::new(options.config.uncommitted_bytes_max));
        let OpenedNode { node, applier } = stored.open(start, options, now)?;
        let clock = Arc::new(ManualClock(AtomicU64::new(now.get())));
        let (driver, handle) = Driver::new(DriverParts {
            node,
            identity,
            clock: Arc::clone(&clock) as _,
            queue_budget,
            meters: None,
        });
        Ok((Self { driver, raft: Raft::new(complete(handle)), clock }, applier))
    }

    /// Like [`open`](Self::open), with the complete handle and the tasks of a typed state machine.
    /// Call it on a tokio runtime.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub fn open_typed(
        stored: StoredNode<S>,
        start: Start,
        options: OpenOptions,
        identity: NodeIdentity,
        now: Timestamp,
    ) -> Result<(Self, ApplierParts<S>), RestoreError> {
        let builder = Raft::builder(identity.id.get(), stored.machine);
        let session_policy =
            stored.sessions.is_some().then(|| SessionPolicy::new(builder.session_limits));
        let stored = StoredNode { machine: builder.machine, ..stored };
        let extension = AssertUnwindSafe(builder.extension);
        let complete = |handle| HandleParts { session_policy, extension, ..handle };
        let (node, applier) = Self::open_with(stored, start, options, identity, now, complete)?;
        (builder.on_start)(&node.raft);
        Ok((node, applier))
    }

    /// Makes the node act like a release without fast failover.
    pub fn disable_fast_failover(&mut self) {
        self.driver.node.control().allow_fast_failover(false);
    }

    /// Returns the application's handle.
    pub fn raft(&self) -> &Raft<S> {
        &self.raft
    }

    /// Proposes a command. With a `term`, the node appends it only as the leader of that term.
    pub fn propose(&self, command: Bytes, term: Option<Term>) -> Proposal<S::Response> {
        self.submit(command, term, None)
    }

    /// Like [`Raft::propose_until`], with a deadline on the node's clock.
    pub fn propose_until(&self, command: Bytes, deadline: Timestamp) -> Proposal<S::Response> {
        self.submit(command, None, Some(Deadline::Node(deadline)))
    }

    fn submit(
        &self,
        command: Bytes,
        term: Option<Term>,
        deadline: Option<Deadline>,
    ) -> Proposal<S::Response> {
        let raft = self.raft.clone();
        Box::pin(async move {
            let Applied { at, response } = raft.propose_with(command, term, deadline).await?;
            Ok(Applied { at, response: Reply::Response(response) })
        })
    }

    /// Proposes an encoded [`SessionCommand`](crate::session::SessionCommand).
    pub fn propose_session(&self, content: Bytes) -> Proposal<S::Response> {
        let raft = self.raft.clone();
        Box::pin(async move { raft.propose_session(content).await })
    }

    /// Passes the requests that the handle has queued to the node, without running a turn.
    pub fn accept_requests(&mut self, now: Timestamp) {
        self.clock.set(now);
        self.driver.accept_requests(now, usize::MAX);
    }

    /// Runs one turn of the driver.
    pub fn turn(&mut self, now: Timestamp, resources: &mut impl Resources<S>) {
        self.clock.set(now);
        self.driver.turn(resources, |_, _| {});
    }

    /// Delivers an input by the path that it takes in a running node.
    pub fn handle(&mut self, now: Timestamp, input: Input) {
        let notice = match input {
            Input::Message { from, message } => {
                return self.driver.on_message(now, Delivery { from, message, _permit: None });
            }
            Input::Purged { upto } => return self.on_worker(now, LogEvent::Purged { upto }),
            Input::StorageSpace { is_full } => {
                return self.on_worker(now, LogEvent::Space { is_full });
            }
            Input::PeerUnreachable { id } => Notice::Unreachable(id),
            Input::NotSent(envelope) => Notice::NotSent(envelope),
            Input::SnapshotReceived { from, meta } => Notice::SnapshotReceived { from, meta },
            Input::SnapshotSent { to, session, sent } => Notice::SnapshotSent { to, session, sent },
            Input::PeerStore { id, store } => Notice::PeerStore { id, store },
            Input::Extension { from, extension } => Notice::Extension { from, extension },
            Input::PeerExited { id } => Notice::Exited(id),
            input => return self.driver.node.handle(now, input),
        };
        self.driver.on_notice(now, notice);
    }

    /// Delivers a peer's state hashes.
    pub fn on_hashes(&mut self, now: Timestamp, from: NodeId, hashes: Vec<AppliedHash>) {
        self.driver.on_notice(now, Notice::Hashes { from, hashes });
    }

    /// Reports that `peer` cannot write the snapshot that was sent to it.
    pub fn on_snapshot_refused(&mut self, now: Timestamp, peer: NodeId) {
        self.driver.on_notice(now, Notice::SnapshotRefused(peer));
    }

    /// Reports that `peer` has this cluster's ID but another history.
    pub fn on_dispute(&mut self, now: Timestamp, peer: NodeId) {
        self.driver.on_notice(now, Notice::Disputed(peer));
    }

    /// Returns [`Status::disputed_peer`](crate::Status::disputed_peer).
    pub fn disputed_peer(&self, now: Timestamp) -> Option<NodeId> {
        self.driver.disputed_peer(now)
    }

    /// Makes the node act as if its settings listed only itself.
    pub fn set_sole_founder(&mut self) {
        self.driver.is_sole_founder = true;
    }

    /// Returns the fault with which the node has stopped.
    pub fn fault(&self) -> Option<&Fault> {
        self.driver.fault.as_ref()
    }

    /// Delivers an event from a worker.
    pub fn on_worker(&mut self, now: Timestamp, event: impl Into<WorkerEvent<S::Response>>) {
        self.driver.on_internal(now, event.into());
    }

    /// Returns the node's current status.
    pub fn status(&self) -> Status<'_> {
        self.driver.node.status()
    }

    /// Returns the core, which the simulator's checks observe.
    pub fn core(&self) -> &RaftCore {
        self.driver.node.core()
    }

    /// Returns the divergence detector.
    pub fn comparison(&self) -> &Comparison {
        self.driver.node.comparison()
    }

    /// Returns whether a caller still waits for this request.
    pub fn is_pending(&self, id: RequestId) -> bool {
        self.driver.node.waiter(id).is_some()
    }

    /// Returns whether the response to this request waits for a required second copy.
    pub fn is_withheld(&self, id: RequestId) -> bool {
        self.driver.node.is_withheld(id)
    }

    /// Returns the time at which the next turn is due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.driver.next_deadline()
    }
}

impl<S: StateMachine> fmt::Debug for SteppedNode<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SteppedNode").field("node", &self.driver.node).finish_non_exhaustive()
    }
}

/// Shows the time of the latest call.
#[derive(Debug)]
struct ManualClock(AtomicU64);

impl ManualClock {
    fn set(&self, now: Timestamp) {
        self.0.store(now.get(), Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp(self.0.load(Ordering::Relaxed))
    }

    fn sleep_until(&self, _: Timestamp) -> BoxFuture<'static, ()> {
        unreachable!("a driver returns its deadline instead of sleeping")
    }
}
