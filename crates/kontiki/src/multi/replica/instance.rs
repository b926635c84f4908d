//! A running replica: its driver and its state machine, behind an interface without their type.
//!
//! The state machine moves into a pool job for each batch and returns with the results. A group
//! therefore has one job at a time, and a slow one holds only its own thread.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
    task::Waker,
    time::{Duration, Instant},
};

use kontiki_log::{
    Snapshots,
    shared::{GroupId, GroupReader},
};
use kontiki_raft::{
    Apply, Bytes, ChangeSet, EntryId, Envelope, Extension, Index, Input, Membership, NodeId,
    RaftCore, Session, SoftState, Timestamp,
};
use tokio::sync::watch;
use tracing::Span;

use super::snapshot_slots::{Capture, CaptureStep, SnapshotSlot};
use crate::{
    Fault, StateMachine,
    clock::Clock,
    machine::{
        applied_hash::AppliedHash,
        snapshots::{self, Frozen},
    },
    multi::{Job, Pool, engine},
    node_logic::{
        Allowance, Applier, ApplyEvent, ApplyJob, Control, LogEvent, LogJob, PurgeUrgency,
        StoredRead, discard_diverged, remove_fallback, start_removal, status::NodeIdentity,
    },
    runtime::{
        driver::{Driver, Resources, Waiter, WorkerEvent},
        event_loop::Next,
        handle_parts::{Phase, applying_for},
        mailbox::Mailbox,
        worker::CancelOnDrop,
    },
    standalone::apply_thread,
    storage::SnapshotTransfer,
    transport::Notice,
};

/// A group whose job takes this long uses [`Pool::Slow`] until it applies entries quickly again.
const SLOW_AFTER: Duration = Duration::from_millis(50);

/// The interval between checks of a state machine that reports a full disk.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the engine when it is dropped, which means that nothing uses the replica's data any more.
pub(crate) struct Occupancy {
    pub(crate) group: GroupId,
    pub(in crate::multi) inbox: Mailbox<engine::Input>,
    /// The span of the replica's log events.
    pub(crate) span: Span,
}

impl Drop for Occupancy {
    fn drop(&mut self) {
        self.inbox.push(engine::Input::Released(self.group));
    }
}

/// A replica's storage. The replica counts as open while any clone exists.
#[derive(Clone)]
pub(crate) struct GroupFiles(Arc<Files>);

struct Files {
    snapshots: Snapshots,
    log: Arc<GroupReader>,
    divergence: OnceLock<Divergence>,
    occupancy: Occupancy,
}

/// Describes a replica that has stopped with [`Fault::Diverged`].
struct Divergence {
    is_persistent: bool,
}

/// The snapshots of a diverged replica may contain its state, including one that was being written.
impl Drop for Files {
    fn drop(&mut self) {
        if let Some(divergence) = self.divergence.get() {
            discard_diverged(&self.snapshots, divergence.is_persistent);
        }
    }
}

impl GroupFiles {
    pub(crate) fn new(snapshots: Snapshots, log: Arc<GroupReader>, occupancy: Occupancy) -> Self {
        Self(Arc::new(Files { snapshots, log, divergence: OnceLock::new(), occupancy }))
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    pub(crate) fn span(&self) -> &Span {
        &self.0.occupancy.span
    }

    /// Wraps `work` in a job that keeps the replica open.
    pub(crate) fn job(&self, work: impl FnOnce(&Self) + Send + 'static) -> Job {
        let files = self.clone();
        Box::new(move || files.span().in_scope(|| work(&files)))
    }
}

/// The actions of one turn that need the host's shared resources.
#[derive(Default)]
pub(crate) struct Outputs {
    pub(crate) messages: Vec<Envelope>,
    pub(crate) log: Vec<LogJob>,
    pub(crate) jobs: Vec<(Pool, Job)>,
    pub(crate) transfers: Vec<TransferOrder>,
    pub(crate) hashes: Vec<AppliedHash>,
    pub(crate) extensions: Vec<(NodeId, Extension)>,
    pub(crate) membership: Option<Arc<Membership>>,
    pub(super) needs_snapshot_slot: bool,
}

pub(crate) enum TransferOrder {
    Send(SnapshotTransfer),
    Cancel(NodeId, Session),
}

/// A [`TypedInstance`] of any state machine.
pub(crate) trait Instance: Send {
    fn core(&self) -> &RaftCore;
    /// The size of the commands and entries in memory.
    fn memory_bytes(&self) -> usize;
    /// The latest committed membership that was dispatched to the state machine, if known.
    fn committed_membership(&self) -> Option<(EntryId, Arc<Membership>)>;
    fn soft_state(&self) -> SoftState;
    fn has_requests(&self) -> bool;
    fn is_replaying(&self) -> bool;
    /// Whether the state machine is running while local callers are waiting.
    fn is_responding(&self) -> bool;
    fn control(&mut self) -> Control<'_>;
    fn handle(&mut self, now: Timestamp, input: Input);
    /// Proposes a change whose outcome no caller waits for.
    fn change_membership(&mut self, now: Timestamp, change: ChangeSet);
    fn on_log(&mut self, now: Timestamp, event: LogEvent);
    fn on_notice(&mut self, now: Timestamp, notice: Notice);
    fn compact(&mut self, now: Timestamp, upto: Index, urgency: PurgeUrgency);
    /// Whether the state machine is idle, and cannot continue before it has restored a snapshot.
    fn awaits_snapshot(&self) -> bool;
    /// Whether a purge up to `upto` needs a snapshot that does not fit on the disk.
    fn lacks_snapshot_space(&self, upto: Index) -> bool;
    /// When the state machine's current job was submitted, unless it is idle.
    fn busy_since(&self) -> Option<Timestamp>;
    fn needs_no_space(&self) -> fn(&Bytes) -> bool;
    fn fail(&mut self, fault: Fault);
    /// Stops the replica, after transferring its leadership.
    fn shut_down(&mut self);
    fn release_memory(&mut self);
    /// Limits the memory that the proposals of the next poll may take.
    fn set_allowance(&mut self, allowance: Allowance);
    /// Provides the slot that [`Outputs::needs_snapshot_slot`] has requested.
    fn on_snapshot_slot(&mut self, slot: SnapshotSlot);
    /// Handles the queued requests and job results, and polls the node. Returns the time.
    fn poll(&mut self, waker: &Waker, is_log_full: bool, outputs: &mut Outputs) -> Timestamp;
    fn next(&mut self, waker: &Waker) -> Next;
    /// Fails all requests. The returned job drops the state machine.
    fn stop(self: Box<Self>) -> (Fault, watch::Sender<Phase>, Job);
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
    Snapshot(Frozen<S::Snapshot>, SnapshotSlot),
    Machine(Box<Machine<S>>),
}

pub(crate) struct TypedInstance<S: StateMachine> {
    driver: Driver<S>,
    /// `None` while a job has it.
    machine: Option<Box<Machine<S>>>,
    job_submitted_at: Timestamp,
    queue: Vec<ApplyJob<S>>,
    capture: Capture,
    returned: Mailbox<Returned<S>>,
    /// When to run the state machine without a job, to check its free space or its durable index.
    check_at: Option<Timestamp>,
    is_machine_full: bool,
    /// Whether the node was last told that the disk is full.
    is_reported_full: bool,
    cancellation: CancelOnDrop,
    files: GroupFiles,
}

impl<S: StateMachine> TypedInstance<S> {
    pub(crate) fn new(
        driver: Driver<S>,
        applier: Applier<S>,
        files: GroupFiles,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let cancellation = CancelOnDrop(applier.cancellation().clone());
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
            job_submitted_at: Timestamp(0),
            queue: Vec::new(),
            capture: Capture::NOT_DUE,
            returned: Mailbox::default(),
            check_at: None,
            is_machine_full: false,
            is_reported_full: false,
            cancellation,
            files,
        }
    }

    fn on_returned(&mut self, now: Timestamp, item: Returned<S>, jobs: &mut Vec<(Pool, Job)>) {
        match item {
            Returned::Event(event) => self.driver.on_internal(now, event),
            Returned::Snapshot(frozen, slot) => {
                let write = move |files: &GroupFiles| {
                    let _slot = slot;
                    snapshots::write(files.snapshots(), frozen)
                };
                let job = reporting(&self.files, &self.returned, "snapshot", write);
                jobs.push((Pool::Snapshot, job));
            }
            Returned::Machine(machine) => {
                self.is_machine_full = machine.is_full;
                self.check_at = machine.is_full.then(|| now + SPACE_INTERVAL);
                self.machine = Some(machine);
            }
        }
    }

    /// Starts a job if the state machine is idle and has work.
    fn run_machine(&mut self, now: Timestamp, outputs: &mut Outputs) {
        let is_due = self.check_at.take_if(|at| *at <= now).is_some() || !self.queue.is_empty();
        let Some(machine) = &self.machine else {
            return self.capture.on_busy(now, self.job_submitted_at);
        };
        let restores = |job: &_| matches!(job, ApplyJob::Apply { what: Apply::Snapshot(_), .. });
        let has_restore = self.queue.iter().any(restores);
        let slot = match self.capture.on_idle(!has_restore && machine.retry_at.is_none()) {
            CaptureStep::None => None,
            CaptureStep::RequestSlot => {
                outputs.needs_snapshot_slot = true;
                None
            }
            CaptureStep::Capture(slot) => Some(slot),
        };
        let pool = match slot {
            Some(_) => Pool::Snapshot,
            None if has_restore || machine.retry_at.is_some_and(|at| at <= now) => Pool::Restore,
            None if machine.is_slow => Pool::Slow,
            None => Pool::Apply,
        };
        let Some(mut machine) = self.machine.take_if(|_| is_due || slot.is_some()) else { return };
        self.job_submitted_at = now;
        // The queued jobs could block with the slot, so they wait for the capture. Those that the
        // snapshot must include were submitted when the slot was requested.
        let queue = if slot.is_some() { Vec::new() } else { std::mem::take(&mut self.queue) };
        let returned = self.returned.clone();
        let run = move |_: &GroupFiles| {
            if machine.applier.cancellation().is_canceled() {
                return;
            }
            match catch_unwind(AssertUnwindSafe(|| machine.run(queue, slot, &returned))) {
                Ok(last) => returned.extend(last.into_iter().chain([Returned::Machine(machine)])),
                Err(_) => {
                    let part = apply_thread::PART;
                    returned.push(Returned::Event(WorkerEvent::Panicked { part }));
                }
            }
        };
        outputs.jobs.push((pool, self.files.job(run)));
    }
}

impl<S: StateMachine> Machine<S> {
    /// Runs the jobs, and then captures the state if there is a slot. Returns the last results.
    fn run(
        &mut self,
        jobs: Vec<ApplyJob<S>>,
        slot: Option<SnapshotSlot>,
        returned: &Mailbox<Returned<S>>,
    ) -> Vec<Returned<S>> {
        let _applying = applying_for(self.identity);
        let (began, mut events) = (self.clock.now(), Vec::new());
        self.is_slow &= !jobs.iter().any(|job| matches!(job, ApplyJob::Apply { .. }));
        for job in jobs {
            self.applier.step(job, &mut events);
            if !events.is_empty() {
                returned.extend(Self::take_results(&mut events));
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
        let Some(slot) = slot else { return Self::take_results(&mut events) };
        returned.extend(Self::take_results(&mut events));
        self.applier.step(ApplyJob::Freeze, &mut events);
        let mut results = Self::take_results(&mut events);
        results.extend(self.applier.take_frozen().map(|frozen| Returned::Snapshot(frozen, slot)));
        results
    }

    fn take_results(events: &mut Vec<ApplyEvent<S::Response>>) -> Vec<Returned<S>> {
        let event = |event| Returned::Event(WorkerEvent::Apply(event, Instant::now()));
        events.drain(..).map(event).collect()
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
    fn core(&self) -> &RaftCore {
        self.driver.node.core()
    }

    fn memory_bytes(&self) -> usize {
        self.driver.node.memory_bytes()
    }

    fn committed_membership(&self) -> Option<(EntryId, Arc<Membership>)> {
        self.driver.node.committed_membership()
    }

    fn soft_state(&self) -> SoftState {
        self.driver.node.soft_state()
    }

    fn has_requests(&self) -> bool {
        0 < self.driver.node.waiter_count()
    }

    fn is_replaying(&self) -> bool {
        self.driver.node.is_replaying()
    }

    fn is_responding(&self) -> bool {
        self.machine.is_none() && self.has_requests()
    }

    fn control(&mut self) -> Control<'_> {
        self.driver.node.control()
    }

    fn handle(&mut self, now: Timestamp, input: Input) {
        self.driver.node.handle(now, input);
    }

    fn change_membership(&mut self, now: Timestamp, change: ChangeSet) {
        let deadline = now + self.driver.node.request_timeout();
        self.driver.node.change_membership(now, Waiter::Detached, change, deadline);
    }

    fn on_log(&mut self, now: Timestamp, event: LogEvent) {
        self.driver.on_internal(now, WorkerEvent::Log(event));
    }

    fn on_notice(&mut self, now: Timestamp, notice: Notice) {
        self.driver.on_notice(now, notice);
    }

    fn compact(&mut self, now: Timestamp, upto: Index, urgency: PurgeUrgency) {
        if self.driver.node.compact(now, upto, urgency) {
            self.check_at = Some(now); // it may have flushed since its last batch
        }
    }

    fn awaits_snapshot(&self) -> bool {
        let status = self.driver.node.status();
        self.machine.is_some() && status.applied_index < status.log_start.index
    }

    fn lacks_snapshot_space(&self, upto: Index) -> bool {
        self.driver.node.lacks_snapshot_space(upto)
    }

    fn busy_since(&self) -> Option<Timestamp> {
        self.machine.is_none().then_some(self.job_submitted_at)
    }

    fn needs_no_space(&self) -> fn(&Bytes) -> bool {
        S::needs_no_space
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

    fn set_allowance(&mut self, allowance: Allowance) {
        self.driver.node.set_allowance(allowance);
    }

    fn on_snapshot_slot(&mut self, slot: SnapshotSlot) {
        self.capture.on_slot(slot);
    }

    fn poll(&mut self, waker: &Waker, is_log_full: bool, outputs: &mut Outputs) -> Timestamp {
        let items = self.returned.take(waker);
        if !items.is_empty() {
            let now = self.driver.now();
            items.into_iter().for_each(|item| self.on_returned(now, item, &mut outputs.jobs));
        }
        let is_full = is_log_full || self.is_machine_full;
        let is_news = std::mem::replace(&mut self.is_reported_full, is_full) != is_full;
        let Self { driver, queue, capture, returned, files, .. } = self;
        let mut shared = Shared { queue, capture, returned, files, outputs };
        let now = driver.turn(&mut shared, |driver, now| {
            if is_news {
                driver.node.handle(now, Input::StorageSpace { is_full });
            }
        });
        self.driver.measure(now, 0, 0);
        self.run_machine(now, outputs);
        now
    }

    fn next(&mut self, waker: &Waker) -> Next {
        match self.driver.next(waker) {
            Next::Wait(at) => {
                let slot_deadline = self.capture.deadline(self.job_submitted_at);
                Next::Wait([at, self.check_at, slot_deadline].into_iter().flatten().min())
            }
            next => next,
        }
    }

    fn stop(self: Box<Self>) -> (Fault, watch::Sender<Phase>, Job) {
        self.cancellation.0.cancel();
        let Self { driver, machine, queue, returned, files, .. } = *self;
        let is_persistent = driver.node.is_persistent();
        let (fault, phase) = driver.stop();
        if matches!(fault, Fault::Diverged { .. }) {
            files.0.divergence.get_or_init(|| Divergence { is_persistent });
        }
        // A job that is still running drops its results, including the machine.
        let leftovers = (machine, returned.close(), queue);
        (fault, phase, files.job(move |_| drop(leftovers)))
    }
}

/// The resources of a group on a shared host.
struct Shared<'a, S: StateMachine> {
    queue: &'a mut Vec<ApplyJob<S>>,
    capture: &'a mut Capture,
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
        match job {
            ApplyJob::Freeze => *self.capture = Capture::DUE,
            job => self.queue.push(job),
        }
    }

    fn read_stored(&mut self, read: StoredRead) {
        let read = move |files: &GroupFiles| read.run(&*files.0.log);
        self.outputs.jobs.push((Pool::Io, reporting(self.files, self.returned, "reads", read)));
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        Some(self.files.snapshots())
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.outputs.transfers.push(TransferOrder::Send(transfer));
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        Some(self.files.snapshots().newest()?.bytes)
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.outputs.transfers.push(TransferOrder::Cancel(to, session));
    }

    fn settle_snapshots(&mut self, durable: Index) {
        let settle = self.files.job(move |files| files.snapshots().settle(durable));
        self.outputs.jobs.push((Pool::Io, settle));
    }

    fn remove_snapshots(&mut self, upto: Index) {
        let finish = start_removal(self.files.snapshots(), upto);
        let remove = self.files.job(move |files| finish(files.snapshots()));
        self.outputs.jobs.push((Pool::Io, remove));
    }

    fn remove_fallback(&mut self, newest: Index) {
        let remove = self.files.job(move |files| remove_fallback(files.snapshots(), newest));
        self.outputs.jobs.push((Pool::Snapshot, remove));
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        self.outputs.hashes = hashes;
    }

    /// The group reports a lack of support when it dispatches its outputs.
    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        self.outputs.extensions.push((to, extension));
        true
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        self.outputs.membership = Some(membership);
    }
}
