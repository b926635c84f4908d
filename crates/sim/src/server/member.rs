//! One server process: runs its tasks, and passes their Raft requests to the simulated node.

use std::{
    any::Any,
    cell::RefCell,
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    task::Waker,
    time::Duration,
};

use kontiki::{
    Applied, Bytes, EntryId, Index, NodeId, ProposeError, ReadError, Rejection, Status,
    clock::Timestamp,
    health::{Health, NodeIdentity},
    unstable,
};
use kontiki_server::simulation::{Handlers, Machine};

use super::{
    check::{Intent, Model, RpcRecord},
    coverage::Covered,
    executor::{Executor, RpcId, lock},
    replication::{NodeRequest, RaftHandle, ServerMachine},
    resources::Scarcity,
};
use crate::{
    Failure, Outcome, SimDisk, World,
    kernel::{TaskFuture, poll_once},
    workload::envelope::{
        ENVELOPE, ENVELOPE_EXEMPT, ENVELOPE_EXEMPT_WITHOUT_SPACE, ENVELOPE_WITHOUT_SPACE,
    },
    world::node::{Asked, Process},
};

/// How often the threads of an idle member check its store, as in production.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Member {
    id: NodeId,
    disk: Arc<SimDisk>,
    next_idle_check: Duration,
    executor: Executor,
    pub(super) raft: Arc<RaftHandle>,
    /// Requests that the node has not answered, by request number.
    pending: BTreeMap<u64, NodeRequest>,
    /// Calls of [`kontiki::Raft::health`] that wait for reports.
    surveys: Vec<TaskFuture<()>>,
    /// The sizes of the writes that may be uncommitted, by request number.
    unresolved: BTreeMap<u64, u64>,
    /// An upper bound of the write window.
    unresolved_bytes_max: u64,
    /// See [`Scarcity::unknown_until`].
    unknown_until: Duration,
    /// The node's event counter at the last observation.
    observed_events: u64,
    pub(super) handlers: Handlers,
    pub(super) server: ServerMachine,
    pub(super) applied: Index,
    /// Since when the member has been running, ready and able to propose without a read barrier.
    pub(super) responsive_since: Option<Duration>,
    /// When a background task last proposed a command.
    pub(super) background_proposal_at: Duration,
}

fn process(world: &World, id: NodeId) -> &Process {
    world.node(id).process.as_ref().expect("a member ends with its process")
}

pub(super) fn status(world: &World, id: NodeId) -> Status {
    let process = process(world, id);
    let identity = NodeIdentity { id, cluster: world.cluster, store: process.store };
    let mut status = Status::new(identity, process.clock.at(world.now), process.node.status());
    status.health = process.node.core().health();
    status
}

impl Member {
    pub(super) fn start(world: &World, id: NodeId, scarcity: Option<Scarcity>) -> Self {
        let machine = process(world, id).machine().application.as_deref();
        let server =
            machine.and_then(|machine| (machine as &dyn Any).downcast_ref::<ServerMachine>());
        let server = server.expect("the simulation has created the state machine").clone();
        let status = status(world, id);
        let raft = Arc::new(RaftHandle {
            scheduler: server.scheduler.clone(),
            soft_state: tokio::sync::watch::Sender::new(status.soft_state),
            inbox: Mutex::default(),
        });
        Self {
            id,
            disk: Arc::clone(world.disk(id)),
            next_idle_check: world.now() + IDLE_INTERVAL,
            executor: Executor::new(server.scheduler.clone()),
            handlers: server.machine.serve(raft.clone(), &status),
            raft,
            pending: BTreeMap::new(),
            surveys: Vec::new(),
            unresolved: BTreeMap::new(),
            unresolved_bytes_max: scarcity.map_or(u64::MAX, |it| it.disk_bytes / 16),
            unknown_until: scarcity.map_or(Duration::ZERO, |it| it.unknown_until),
            observed_events: 0,
            server,
            applied: status.applied_index,
            responsive_since: None,
            background_proposal_at: Duration::ZERO,
        }
    }

    pub(super) fn describe_disk(&self) -> String {
        let Self { id, disk, server, applied, .. } = self;
        let (used, capacity, store) =
            (disk.used(), disk.capacity(), server.machine.describe_store());
        let mut sizes: BTreeMap<String, usize> = BTreeMap::new();
        for path in disk.files() {
            let kind = path.extension().unwrap_or_default().to_string_lossy().into_owned();
            *sizes.entry(kind).or_default() += disk.content(&path).len();
        }
        format!(
            "{id} has applied {applied} and uses {used} of {capacity} bytes {sizes:?}, with {store}"
        )
    }

    /// Publishes the state of the node to the server and the checkers. Returns false if a real
    /// server would exit, because it has failed or was removed.
    pub(super) fn observe(&mut self, world: &World) -> bool {
        let events = world.node(self.id).other_count;
        if mem::replace(&mut self.observed_events, events) == events {
            return true;
        }
        let process = process(world, self.id);
        self.applied = process.applied();
        let current = process.node.status().soft_state;
        self.raft.soft_state.send_if_modified(|state| mem::replace(state, current) != current);
        let machine = &self.server.machine;
        if self.responsive_since.is_none() && machine.is_ready() {
            self.responsive_since = Some(world.now());
        }
        !world.has_failed(self.id) && !machine.is_removed()
    }

    /// Delivers responses, runs the tasks and submits their requests. Returns whether a task ran.
    pub(super) fn poll(
        &mut self,
        world: &mut World,
        model: &RefCell<Model>,
    ) -> Result<bool, Failure> {
        if world.is_paused(self.id) {
            self.responsive_since = None;
            return Ok(false);
        }
        if self.next_idle_check <= world.now() {
            self.next_idle_check = world.now() + IDLE_INTERVAL;
            world.maybe_flush(self.id).map_err(|broken| world.failure(broken))?;
        }
        let outcome = |number: &u64| Some((*number, world.request(*number)?.outcome.clone()?.1));
        while let Some((number, outcome)) = self.pending.keys().find_map(outcome) {
            if let Outcome::Applied(at) = outcome {
                self.check_copies(world, &mut model.borrow_mut(), at)?;
            }
            self.respond(world, number, outcome);
        }
        self.poll_surveys();
        if !self.executor.run() {
            return Ok(false);
        }
        self.cancel_abandoned(world)?;
        let inbox = mem::take(&mut *lock(&self.raft.inbox));
        for (rpc, mut request) in inbox {
            let number = match request {
                NodeRequest::Status(reply) => {
                    drop(reply.send(status(world, self.id)));
                    continue;
                }
                NodeRequest::Health(reply) => {
                    self.start_survey(world, reply)?;
                    continue;
                }
                NodeRequest::SetStateCorrupt(is_corrupt) => {
                    // Like the server, this ignores a node that has stopped.
                    let raft = process(world, self.id).node.raft();
                    drop(unstable::set_state_corrupt(raft, is_corrupt));
                    world.accept_calls(self.id)?;
                    continue;
                }
                NodeRequest::ReportDurable(upto) => {
                    self.report_durable(world, upto)?;
                    continue;
                }
                NodeRequest::AbandonState(upto) => {
                    self.abandon_state(world, upto)?;
                    continue;
                }
                NodeRequest::RequestSnapshot => {
                    self.request_snapshot(world)?;
                    continue;
                }
                NodeRequest::Propose { ref command, timeout, ref mut reply } => {
                    if world.now() < self.unknown_until && !Machine::needs_no_space(command) {
                        let caller = mem::replace(reply, tokio::sync::oneshot::channel().0);
                        drop(caller.send(Err(ProposeError::Unknown { at: None })));
                    }
                    // An RPC starts the task that proposes barriers, but is not their author.
                    let rpc = rpc.filter(|_| !Machine::is_barrier(command));
                    model.borrow_mut().on_proposal(world.requests.next_number(), rpc, world.now());
                    if let Some(rpc) = rpc {
                        self.limit_submission(world, &model.borrow().rpcs[rpc], command);
                    }
                    self.propose(world, rpc, command, timeout)?
                }
                NodeRequest::Read(mode, _) => world.read_with(self.id, 0, mode)?,
                NodeRequest::Change(ref change, _) => {
                    world.change_membership(self.id, change.clone())?
                }
            };
            self.pending.insert(number, request);
        }
        Ok(true)
    }

    fn start_survey(
        &mut self,
        world: &mut World,
        reply: tokio::sync::oneshot::Sender<Result<Health, ReadError>>,
    ) -> Result<(), Failure> {
        let raft = process(world, self.id).node.raft().clone();
        self.surveys.push(Box::pin(async move { drop(reply.send(raft.health().await)) }));
        self.poll_surveys();
        world.accept_calls(self.id)
    }

    fn poll_surveys(&mut self) {
        self.surveys.retain_mut(|survey| poll_once(survey, Waker::noop()).is_pending());
    }

    fn propose(
        &mut self,
        world: &mut World,
        rpc: Option<RpcId>,
        command: &Bytes,
        timeout: Option<Duration>,
    ) -> Result<u64, Failure> {
        if rpc.is_none() && !Machine::is_barrier(command) && !Machine::is_archive_record(command) {
            self.background_proposal_at = world.now();
        }
        let request = world.requests.next_number();
        lock(&self.server.replies).insert(request, None);
        let needs_space = !Machine::needs_no_space(command);
        if needs_space {
            self.check_write_window(world, request, command)?;
        }
        let envelope = match (needs_space, Machine::allows_single_copy(command)) {
            (true, false) => ENVELOPE,
            (false, false) => ENVELOPE_WITHOUT_SPACE,
            (true, true) => ENVELOPE_EXEMPT,
            (false, true) => ENVELOPE_EXEMPT_WITHOUT_SPACE,
        };
        let now = process(world, self.id).clock.at(world.now);
        world.ask_in_envelope(self.id, envelope, command, |command| match timeout {
            Some(timeout) => Asked::ProposeUntil { command, deadline: now + timeout },
            None => Asked::Propose { command, is_session: false },
        })
    }

    /// Holds the next proposal to the deadline that its client has sent, whatever the server passes
    /// to Raft.
    fn limit_submission(&self, world: &mut World, rpc: &RpcRecord, command: &Bytes) {
        let Some((arrived_at, timeout)) = rpc.deadline else { return };
        // The write that joins a lock's queue and its cleanup outlive the request. Alarms and lease
        // queries change no data.
        if matches!(rpc.intent, Intent::Acquire(_)) || Machine::allows_single_copy(command) {
            return;
        }
        // The clocks of the server and of its node drift independently here.
        let drift = timeout * u32::try_from(3 * world.setup.clock_drift).unwrap_or(0) / 1_000_000;
        let deadline = arrived_at + timeout + drift + Duration::from_micros(1);
        let on_node = process(world, self.id).clock.at(world.now) + deadline;
        let limit = Timestamp(on_node.0.saturating_sub(world.now));
        world.limit_submission(self.id, world.requests.next_number(), limit);
    }

    /// Cancels the proposals whose futures the server has dropped.
    fn cancel_abandoned(&mut self, world: &mut World) -> Result<(), Failure> {
        for (&number, request) in &self.pending {
            if matches!(request, NodeRequest::Propose { reply, .. } if reply.is_closed()) {
                world.cancel_proposal(self.id, number).map_err(|broken| world.failure(broken))?;
            }
        }
        Ok(())
    }

    /// Checks the documented exemptions from two copies, independently of the server's own list.
    fn check_copies(&self, world: &World, model: &mut Model, at: EntryId) -> Result<(), Failure> {
        if !world.requires_two_copies || !model.changes_data(at.index) {
            return Ok(());
        }
        if world.invariants.is_single_copy(at) {
            let id = self.id;
            return Err(world.failure(format!(
                "a write was acknowledged with a single copy: {id} responded to entry {at}"
            )));
        }
        model.coverage.count(Covered::TwoCopies);
        Ok(())
    }

    fn report_durable(&self, world: &mut World, upto: Index) -> Result<(), Failure> {
        drop(process(world, self.id).node.raft().report_durable(upto));
        world.accept_calls(self.id)
    }

    fn abandon_state(&self, world: &mut World, upto: Index) -> Result<(), Failure> {
        self.check_other_copy(world, upto)?;
        world.node_mut(self.id).abandoned = upto;
        drop(unstable::abandon_state(process(world, self.id).node.raft(), upto));
        world.accept_calls(self.id)
    }

    fn request_snapshot(&self, world: &mut World) -> Result<(), Failure> {
        world.invariants.on_snapshot_requested(self.id);
        drop(unstable::request_snapshot(process(world, self.id).node.raft()));
        world.accept_calls(self.id)
    }

    /// A member may give up entries only if the store of another one has applied them.
    fn check_other_copy(&self, world: &World, upto: Index) -> Result<(), Failure> {
        let others = world.node_ids().filter(|&id| id != self.id);
        let mut stores =
            others.filter_map(|id| world.node(id).process.as_ref()?.machine().kv.as_ref());
        if stores.any(|kv| upto <= kv.applied().index) {
            return Ok(());
        }
        Err(world.failure(format!("{} abandoned the only copy of entry {upto}", self.id)))
    }

    /// Guarantee A: no disk can reject an entry that is in a log, so those must be bounded.
    fn check_write_window(
        &mut self,
        world: &mut World,
        request: u64,
        command: &Bytes,
    ) -> Result<(), Failure> {
        self.unresolved.insert(request, command.len() as u64);
        let (id, bytes) = (self.id, self.unresolved.values().sum::<u64>());
        if bytes <= self.unresolved_bytes_max {
            return Ok(());
        }
        Err(world.failure(format!(
            "guarantee A: {id} has {bytes} bytes of writes in flight, more than a sixteenth of its disk"
        )))
    }

    fn respond(&mut self, world: &World, number: u64, outcome: Outcome) {
        let response = lock(&self.server.replies).remove(&number).flatten();
        match outcome {
            // Earlier proposals are committed or lost.
            Outcome::Applied(_) => self.unresolved.retain(|later, _| number < *later),
            Outcome::Rejected(_) | Outcome::Superseded => drop(self.unresolved.remove(&number)),
            _ => {}
        }
        let error = |outcome| match outcome {
            Outcome::Rejected(why) => ProposeError::Rejected(why),
            // The server does not use the position of a failed proposal.
            Outcome::Superseded => ProposeError::Superseded { at: EntryId::ZERO },
            _ => ProposeError::Unknown { at: None },
        };
        match (self.pending.remove(&number), outcome) {
            (Some(NodeRequest::Propose { reply, .. }), Outcome::Applied(at)) => {
                let response = response.expect("an applied command has a reply");
                drop(reply.send(Ok(Applied { at, response })));
            }
            (Some(NodeRequest::Propose { reply, .. }), other) => {
                drop(reply.send(Err(error(other))));
            }
            (Some(NodeRequest::Change(_, reply)), Outcome::Changed(at)) => {
                let committed =
                    world.invariants.snapshot_meta(at.index).expect("the change is committed");
                drop(reply.send(Ok(committed.membership)));
            }
            (Some(NodeRequest::Change(_, reply)), other) => drop(reply.send(Err(error(other)))),
            (Some(NodeRequest::Read(_, reply)), Outcome::Read(_)) => {
                drop(reply.send(Ok(self.applied)));
            }
            (Some(NodeRequest::Read(_, reply)), Outcome::Rejected(why)) => {
                drop(reply.send(Err(ReadError::Rejected(why))));
            }
            // The store failed during the read, so the node is about to stop.
            (Some(NodeRequest::Read(_, reply)), Outcome::Unknown) => {
                drop(reply.send(Err(ReadError::Rejected(Rejection::Stopped))));
            }
            (_, other) => unreachable!("request #{number} cannot end with {other:?}"),
        }
    }
}
