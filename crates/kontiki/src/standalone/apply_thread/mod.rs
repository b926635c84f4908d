//! The apply thread drives the [`Applier`], which owns the state machine.
//!
//! It drains its queue, applies the batch and sends the results to the event loop. Frozen snapshots
//! go to the snapshot writer thread.
//!
//! Waking this thread and then the event loop takes ten times as long as a put. The caller
//! therefore applies [brief](StateMachine::is_brief) commands inline while this thread is idle.
//! Other commands avoid the wakeups by polling if they arrive in quick succession.

mod inline_limit;
mod polling;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use kontiki_raft::{Apply, Bytes, Payload, Timestamp};
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    StateMachine,
    clock::Clock,
    machine::{cancellation::Cancellation, sessions::SessionCommand, snapshots::Frozen},
    node_logic::{Applier, ApplyEvent, ApplyJob, SpaceSource, status::NodeIdentity},
    runtime::{driver::WorkerEvent, handle_parts::applying_for},
    standalone::log_thread::Space,
};

pub(crate) use inline_limit::InlineLimit;
use polling::{Handoff, Poller};

/// Component name in panic reports.
pub(crate) const PART: &str = "apply";

/// Maximum interval between free space checks of a persistent state machine.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

type Events<S> = UnboundedSender<WorkerEvent<<S as StateMachine>::Response>>;

/// The applier and its output channels.
pub(crate) struct ApplyWorker<S: StateMachine> {
    pub(crate) identity: NodeIdentity,
    pub(crate) applier: Applier<S>,
    pub(crate) events: Events<S>,
    pub(crate) space: Arc<Space<WorkerEvent<S::Response>>>,
    /// Where snapshots are written.
    pub(crate) writer: Option<Sender<Frozen<S::Snapshot>>>,
    /// When to retry a snapshot that failed on a full disk.
    pub(crate) retry_at: Option<Timestamp>,
    /// The clock that the thread's waits follow, which the node's clock need not be.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) inline_limit: InlineLimit,
}

/// The event loop's handle for submitting jobs.
pub(crate) struct ApplyJobs<S: StateMachine> {
    jobs: Sender<ApplyJob<S>>,
    events: Events<S>,
    pub(crate) cancellation: Cancellation,
    shared: Arc<Shared<S>>,
}

/// The apply thread.
pub(crate) struct ApplyThread<S: StateMachine> {
    jobs: Receiver<ApplyJob<S>>,
    shared: Arc<Shared<S>>,
}

struct Shared<S: StateMachine> {
    /// Locked while it works. `None` once the thread has ended.
    worker: Mutex<Option<ApplyWorker<S>>>,
    /// Number of unfinished jobs sent to the thread.
    waiting: AtomicUsize,
    handoff: Handoff,
}

/// The node has stopped or must stop.
pub(super) struct Stop;

/// Creates the apply thread's state and its job handle.
pub(crate) fn apply_thread<S: StateMachine>(
    worker: ApplyWorker<S>,
) -> (ApplyJobs<S>, ApplyThread<S>) {
    let events = worker.events.clone();
    let cancellation = worker.applier.cancellation().clone();
    let shared = Arc::new(Shared {
        worker: Mutex::new(Some(worker)),
        waiting: AtomicUsize::new(0),
        handoff: Handoff::default(),
    });
    let (sender, receiver) = mpsc::channel();
    let thread = ApplyThread { jobs: receiver, shared: Arc::clone(&shared) };
    (ApplyJobs { jobs: sender, events, cancellation, shared }, thread)
}

impl<S: StateMachine> ApplyJobs<S> {
    /// Runs a brief job inline, or queues the job for the thread.
    pub(crate) fn submit(&self, job: ApplyJob<S>) {
        // Only the caller adds jobs, so an empty queue stays empty during this call.
        if self.shared.waiting.load(Ordering::Acquire) == 0
            && let Ok(mut worker) = self.shared.worker.try_lock()
            && worker.as_ref().is_some_and(|worker| worker.is_brief(&job))
        {
            // Moving the guard into the closure poisons the lock if the state machine panics.
            let turn = AssertUnwindSafe(move || Some(worker.as_mut()?.turn(Some(job), || None)));
            if catch_unwind(turn).is_err() {
                drop(self.events.send(WorkerEvent::Panicked { part: PART }));
            }
            return;
        }
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        let is_awaited = !matches!(&job, ApplyJob::Apply { waiters, .. } if waiters.is_empty());
        let send = || drop(self.jobs.send(job)); // a thread that exited has reported its fault
        if is_awaited {
            let is_done = || self.shared.waiting.load(Ordering::Acquire) == 0;
            self.shared.handoff.send_awaited(send, is_done);
        } else {
            send();
        }
    }
}

impl<S: StateMachine> ApplyThread<S> {
    /// Runs until the channel closes or the state machine fails.
    pub(crate) fn run(self) {
        let Self { jobs, shared } = &self;
        let mut poller = Poller::on_this_thread(&shared.handoff);
        while let Ok(Some(idle_timeout)) =
            shared.worker.lock().map(|it| it.as_ref().map(ApplyWorker::idle_timeout))
        {
            let first = match (poller.poll(jobs), idle_timeout) {
                (Some(job), _) => Ok(job),
                (None, None) => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                (None, Some(idle_timeout)) => jobs.recv_timeout(idle_timeout),
            };
            let first = match first {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let Ok(mut worker) = shared.worker.lock() else { return };
            let Some(worker) = worker.as_mut() else { return };
            let mut taken = usize::from(first.is_some());
            let turn = worker.turn(first, || {
                let next = jobs.try_recv().ok();
                taken += usize::from(next.is_some());
                next
            });
            shared.waiting.fetch_sub(taken, Ordering::Release);
            poller.on_turn(Instant::now(), taken);
            if turn.is_err() {
                return;
            }
        }
    }
}

/// The state machine is dropped here, also after a panic, and never with the node's [`ApplyJobs`]: its
/// `Drop` may block, which is not allowed on an async thread.
impl<S: StateMachine> Drop for ApplyThread<S> {
    fn drop(&mut self) {
        let worker = self.shared.worker.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(worker);
    }
}

impl<S: StateMachine> ApplyWorker<S> {
    fn is_brief(&self, job: &ApplyJob<S>) -> bool {
        let ApplyJob::Apply { what: Apply::Entries(entries), .. } = job else { return false };
        self.inline_limit.allows(entries)
            && !self.applier.has_watches()
            && entries.iter().all(|entry| match &entry.payload {
                Payload::Command(command) => self.applier.machine().is_brief(command),
                Payload::Session(content) => self.is_brief_in_session(content),
                Payload::Blank | Payload::Membership(_) => false,
            })
    }

    fn is_brief_in_session(&self, content: &Bytes) -> bool {
        let Some(SessionCommand::Command { command, .. }) = SessionCommand::decode(content) else {
            return false;
        };
        // The hint does not cover the work of storing the session's rows.
        self.applier.machine().is_brief(&command) && !self.applier.has_persistent_sessions()
    }

    /// Runs a job and all jobs queued behind it.
    pub(super) fn turn(
        &mut self,
        first: Option<ApplyJob<S>>,
        mut next: impl FnMut() -> Option<ApplyJob<S>>,
    ) -> Result<(), Stop> {
        let _applying = applying_for(self.identity);
        let mut done = Vec::new();
        let mut job = first;
        let (began, mut commands) = (self.clock.now(), 0);
        while let Some(one) = job {
            if let ApplyJob::Apply { what: Apply::Entries(entries), .. } = &one {
                commands += entries.len();
            }
            // Under load the queue never drains, and on a full disk the job may block.
            self.report_space();
            self.applier.step(one, &mut done);
            self.send_events(&mut done)?;
            job = next();
        }
        if self.retry_at.take_if(|at| *at <= self.clock.now()).is_some() {
            self.applier.retry(&mut done);
        }
        self.applier.flush(&mut done);
        self.inline_limit.record(commands, self.clock.now() - began);
        self.send_events(&mut done)?;
        if let Some(idle_timeout) = self.applier.retry_after() {
            self.retry_at.get_or_insert_with(|| self.clock.now() + idle_timeout);
        }
        self.report_space();
        Ok(())
    }

    pub(super) fn report_space(&self) {
        self.space.set(SpaceSource::Machine, self.applier.is_storage_full());
    }

    /// Time until the next retry or free space check, if any.
    fn idle_timeout(&self) -> Option<Duration> {
        match self.retry_at {
            Some(at) => Some(at - self.clock.now()),
            None => self.applier.machine().durable_applied().map(|_| SPACE_INTERVAL),
        }
    }

    fn send_events(&mut self, done: &mut Vec<ApplyEvent<S::Response>>) -> Result<(), Stop> {
        if let (Some(frozen), Some(writer)) = (self.applier.take_frozen(), &self.writer) {
            // The writer only exits early by panicking, which it reports.
            drop(writer.send(frozen));
        }
        for event in done.drain(..) {
            let has_failed = matches!(event, ApplyEvent::Failed(_));
            self.events.send(WorkerEvent::Apply(event, Instant::now())).map_err(|_| Stop)?;
            if has_failed {
                return Err(Stop);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
