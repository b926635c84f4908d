//! A running replica: its driver and its state machine, behind an interface without their type.
//!
//! The state machine moves into a pool job for each batch and returns with the results. A group
//! therefore has one job at a time, and a slow one holds only its own thread.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
    time::{Duration, Instant},
};

use kontiki_log::{
    Snapshots,
    shared::{GroupId, GroupReader},
};
use kontiki_raft::{
    Apply, Envelope, Index, Membership, NodeId, RaftCore, Session, SoftState, Timestamp,
};
use tokio::sync::watch;
use tracing::Span;

use super::{Job, Pool, engine::Input};
use crate::{
    AppliedHash, Clock, Event, Fault, NodeIdentity, Replica, SnapshotTransfer, StateMachine,
    api::handle::{Phase, applying_for},
    host::{Applier, ApplyEvent, ApplyJob, LogEvent, LogJob, StoredRead, remove_snapshots},
    runtime::{
        apply_thread,
        driver::{Driver, Resources, WorkerEvent},
        event_loop::Next,
        mailbox::Mailbox,
    },
    storage::snapshots,
    transport::Notice,
};

/// A group whose job takes this long uses [`Pool::Slow`] until it applies entries quickly again.
const SLOW_AFTER: Duration = Duration::from_millis(50);

/// The interval between checks of a state machine that reports a full disk.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the engine when it is dropped, which means that nothing uses the replica's data any more.
pub(super) struct Occupancy {
    pub(super) group: GroupId,
    pub(super) inbox: Mailbox<Input>,
    /// The span of the replica's log events.
    pub(super) span: Span,
}

impl Drop for Occupancy {
    fn drop(&mut self) {
        self.inbox.push(Input::Released(self.group));
    }
}

/// A replica's storage. The replica counts as open while any clone exists.
#[derive(Clone)]
pub(super) struct GroupFiles(Arc<Files>);

struct Files {
    snapshots: Snapshots,
    log: Arc<GroupReader>,
    has_diverged: AtomicBool,
    occupancy: Occupancy,
}

/// The snapshots of a diverged replica may contain its state, including one that was being written.
impl Drop for Files {
    fn drop(&mut self) {
        if *self.has_diverged.get_mut() {
            remove_snapshots(&self.snapshots);
        }
    }
}

impl GroupFiles {
    pub(super) fn new(snapshots: Snapshots, log: Arc<GroupReader>, occupancy: Occupancy) -> Self {
        Self(Arc::new(Files { snapshots, log, has_diverged: AtomicBool::new(false), occupancy }))
    }

    pub(super) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    pub(super) fn span(&self) -> &Span {
        &self.0.occupancy.span
    }

    /// Wraps `work` in a job that keeps the replica open.
    pub(super) fn job(&self, work: impl FnOnce(&Self) + Send + 'static) -> Job {
        let files = self.clone();
        Box::new(move || files.span().in_scope(|| work(&files)))
    }
}

/// The actions of one turn that need the host's shared resources.
#[derive(Default)]
pub(super) struct Outputs {
    pub(super) messages: Vec<Envelope>,
    pub(super) log: Vec<LogJob>,
    pub(super) jobs: Vec<(Pool, Job)>,
    pub(super) transfers: Vec<TransferOrder>,
    pub(super) hashes: Vec<AppliedHash>,
    pub(super) membership: Option<Arc<Membership>>,
}

pub(super) enum TransferOrder {
    Send(SnapshotTransfer),
    Cancel(NodeId, Session),
}

/// A [`TypedInstance`] of any state machine.
pub(super) trait Instance: Send {
    fn replica(&self) -> &Replica;
    fn soft_state(&self) -> SoftState;
    fn has_requests(&self) -> bool;
    /// Whether the state machine is running while local callers are waiting.
    fn is_responding(&self) -> bool;
    fn core_mut(&mut self) -> &mut RaftCore;
    fn handle(&mut self, now: Timestamp, event: Event);
    fn on_log(&mut self, now: Timestamp, event: LogEvent);
    fn on_notice(&mut self, now: Timestamp, notice: Notice);
    fn compact(&mut self, now: Timestamp, upto: Index);
    fn fail(&mut self, fault: Fault);
    /// Stops the replica, after transferring its leadership.
    fn shut_down(&mut self);
    fn release_memory(&mut self);
    /// Handles the queued requests and job results, and polls the node. Returns the time.
    fn poll(&mut self, waker: &Waker, is_log_full: bool, outputs: &mut Outputs) -> Timestamp;
    fn next(&mut self, waker: &Waker) -> Next;
    /// Fails all requests, and adds the job that drops the state machine.
    fn stop(self: Box<Self>, jobs: &mut Vec<(Pool, Job)>) -> (Fault, watch::Sender<Phase>);
}

/// A state machine. The field order keeps the replica open until the machine is dropped.
struct Machine<S: StateMachine> {
    applier: Applier<S>,
    identity: NodeIdentity,
    clock: Arc<dyn Clock>,
    /// When to retry a snapshot restore that found the disk full.
    retry_at: Option<Timestamp>,
    is_slow: bool,
    is_full: bool,
    _files: GroupFiles,
}

/// A message from a pool job.
enum Returned<S: StateMachine> {
    Event(WorkerEvent<S::Response>),
    Snapshot(snapshots::Frozen<S::Snapshot>),
    Machine(Box<Machine<S>>),
}

pub(super) struct TypedInstance<S: StateMachine> {
    driver: Driver<S>,
    /// `None` while a job has it.
    machine: Option<Box<Machine<S>>>,
    queue: Vec<ApplyJob<S>>,
    returned: Mailbox<Returned<S>>,
    /// When to run the state machine without a job, because its disk is full.
    check_at: Option<Timestamp>,
    is_machine_full: bool,
    /// Whether the node was last told that the disk is full.
    is_reported_full: bool,
    files: GroupFiles,
}

impl<S: StateMachine> TypedInstance<S> {
    pub(super) fn new(
        driver: Driver<S>,
        applier: Applier<S>,
        files: GroupFiles,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let machine = Machine {
            applier,
            identity: driver.identity,
            clock,
            retry_at: None,
            is_slow: false,
            is_full: false,
            _files: files.clone(),
        };
        Self {
            driver,
            machine: Some(Box::new(machine)),
            queue: Vec::new(),
            returned: Mailbox::default(),
            check_at: None,
            is_machine_full: false,
            is_reported_full: false,
            files,
        }
    }

    fn on_returned(&mut self, now: Timestamp, item: Returned<S>, jobs: &mut Vec<(Pool, Job)>) {
        match item {
            Returned::Event(event) => self.driver.on_internal(now, event),
            Returned::Snapshot(frozen) => {
                let write = |files: &GroupFiles| snapshots::write(files.snapshots(), frozen);
                jobs.push((Pool::Slow, reporting(&self.files, &self.returned, "snapshot", write)));
            }
            Returned::Machine(machine) => {
                self.is_machine_full = machine.is_full;
                self.check_at = machine.is_full.then(|| now + SPACE_INTERVAL);
                self.machine = Some(machine);
            }
        }
    }

    /// Starts a job if the state machine is idle and has work.
    fn run_machine(&mut self, now: Timestamp, jobs: &mut Vec<(Pool, Job)>) {
        let is_due = self.check_at.take_if(|at| *at <= now).is_some() || !self.queue.is_empty();
        let Some(mut machine) = self.machine.take_if(|_| is_due) else { return };
        let (queue, returned) = (std::mem::take(&mut self.queue), self.returned.clone());
        let restores = |job: &_| matches!(job, ApplyJob::Apply { what: Apply::Snapshot(_), .. });
        let pool =
            if machine.is_slow || queue.iter().any(restores) { Pool::Slow } else { Pool::Apply };
        let run = move |_: &GroupFiles| match catch_unwind(AssertUnwindSafe(|| {
            machine.run(queue, &returned)
        })) {
            Ok(last) => returned.extend(last.into_iter().chain([Returned::Machine(machine)])),
            Err(_) => {
                let part = apply_thread::PART;
                returned.push(Returned::Event(WorkerEvent::Panicked { part }));
            }
        };
        jobs.push((pool, self.files.job(run)));
    }
}

impl<S: StateMachine> Machine<S> {
    /// Runs the jobs, and returns the results of the last batch.
    fn run(&mut self, jobs: Vec<ApplyJob<S>>, returned: &Mailbox<Returned<S>>) -> Vec<Returned<S>> {
        let _applying = applying_for(self.identity);
        let (began, mut events) = (self.clock.now(), Vec::new());
        self.is_slow &= !jobs.iter().any(|job| matches!(job, ApplyJob::Apply { .. }));
        for job in jobs {
            self.applier.step(job, &mut events);
            let results = self.take_results(&mut events);
            if !results.is_empty() {
                returned.extend(results);
            }
        }
        if self.retry_at.take_if(|at| *at <= began).is_some() {
            self.applier.retry(&mut events);
        }
        self.applier.flush(&mut events);
        let now = self.clock.now();
        self.retry_at = self.retry_at.or(self.applier.retry_after().map(|after| now + after));
        self.is_slow |= began + SLOW_AFTER <= now;
        self.is_full = self.applier.is_storage_full();
        self.take_results(&mut events)
    }

    fn take_results(&mut self, events: &mut Vec<ApplyEvent<S::Response>>) -> Vec<Returned<S>> {
        let event = |event| Returned::Event(WorkerEvent::Apply(event, Instant::now()));
        let frozen = self.applier.take_frozen().map(Returned::Snapshot);
        events.drain(..).map(event).chain(frozen).collect()
    }
}

/// Returns a job that reports the result of `work`, or its panic.
fn reporting<S: StateMachine, T: Into<WorkerEvent<S::Response>>>(
    files: &GroupFiles,
    returned: &Mailbox<Returned<S>>,
    part: &'static str,
    work: impl FnOnce(&GroupFiles) -> T + Send + 'static,
) -> Job {
    let returned = returned.clone();
    files.job(move |files| {
        let result = catch_unwind(AssertUnwindSafe(|| work(files)));
        returned.push(Returned::Event(result.map_or(WorkerEvent::Panicked { part }, T::into)));
    })
}

impl<S: StateMachine> Instance for TypedInstance<S> {
    fn replica(&self) -> &Replica {
        self.driver.node.replica()
    }

    fn soft_state(&self) -> SoftState {
        self.driver.node.soft_state()
    }

    fn has_requests(&self) -> bool {
        0 < self.driver.node.waiter_count()
    }

    fn is_responding(&self) -> bool {
        self.machine.is_none() && self.has_requests()
    }

    fn core_mut(&mut self) -> &mut RaftCore {
        self.driver.node.core_mut()
    }

    fn handle(&mut self, now: Timestamp, event: Event) {
        self.driver.node.handle(now, event);
    }

    fn on_log(&mut self, now: Timestamp, event: LogEvent) {
        self.driver.on_internal(now, WorkerEvent::Log(event));
    }

    fn on_notice(&mut self, now: Timestamp, notice: Notice) {
        self.driver.on_notice(now, notice);
    }

    fn compact(&mut self, now: Timestamp, upto: Index) {
        self.driver.node.compact(now, upto);
    }

    fn fail(&mut self, fault: Fault) {
        self.driver.node.fail(fault);
    }

    fn shut_down(&mut self) {
        let now = self.driver.now();
        self.driver.node.shut_down(now);
    }

    fn release_memory(&mut self) {
        self.driver.release_memory();
    }

    fn poll(&mut self, waker: &Waker, is_log_full: bool, outputs: &mut Outputs) -> Timestamp {
        let items = self.returned.take(waker);
        if !items.is_empty() {
            let now = self.driver.now();
            items.into_iter().for_each(|item| self.on_returned(now, item, &mut outputs.jobs));
        }
        let is_full = is_log_full || self.is_machine_full;
        let is_news = std::mem::replace(&mut self.is_reported_full, is_full) != is_full;
        let Self { driver, queue, returned, files, .. } = self;
        let now = driver.turn(&mut Shared { queue, returned, files, outputs }, |driver, now| {
            if is_news {
                driver.node.handle(now, Event::StorageSpace { is_full });
            }
        });
        self.driver.measure(now, 0, 0);
        self.run_machine(now, &mut outputs.jobs);
        now
    }

    fn next(&mut self, waker: &Waker) -> Next {
        match self.driver.next(waker) {
            Next::Wait(at) => Next::Wait(at.into_iter().chain(self.check_at).min()),
            next => next,
        }
    }

    fn stop(self: Box<Self>, jobs: &mut Vec<(Pool, Job)>) -> (Fault, watch::Sender<Phase>) {
        let Self { driver, machine, queue, returned, files, .. } = *self;
        let (fault, phase) = driver.stop();
        files.0.has_diverged.store(matches!(fault, Fault::Diverged { .. }), Ordering::Relaxed);
        // A job that is still running drops its results, including the machine.
        let leftovers = (machine, returned.close(), queue);
        jobs.push((Pool::Apply, files.job(move |_| drop(leftovers))));
        (fault, phase)
    }
}

/// The resources of a group on a shared host.
struct Shared<'a, S: StateMachine> {
    queue: &'a mut Vec<ApplyJob<S>>,
    returned: &'a Mailbox<Returned<S>>,
    files: &'a GroupFiles,
    outputs: &'a mut Outputs,
}

impl<S: StateMachine> Resources<S> for Shared<'_, S> {
    fn send(&mut self, envelope: Envelope) {
        self.outputs.messages.push(envelope);
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        self.outputs.log.push(job);
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob<S>) {
        self.queue.push(job);
    }

    fn read_stored(&mut self, read: StoredRead) {
        let read = move |files: &GroupFiles| read.run(&*files.0.log);
        self.outputs.jobs.push((Pool::Io, reporting(self.files, self.returned, "reads", read)));
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.outputs.transfers.push(TransferOrder::Send(transfer));
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.outputs.transfers.push(TransferOrder::Cancel(to, session));
    }

    fn settle_snapshots(&mut self, durable: Index) {
        let settle = self.files.job(move |files| files.snapshots().settle(durable));
        self.outputs.jobs.push((Pool::Io, settle));
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        self.outputs.hashes = hashes;
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        self.outputs.membership = Some(membership);
    }
}
