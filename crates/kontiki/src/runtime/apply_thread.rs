//! The apply thread: drives the [`Applier`], which is all that knows the state machine.
//!
//! It takes all that waits, one job after the other, then has it applied. What comes of that goes
//! to the node; a frozen state goes to the thread that writes it to a file.
//!
//! To wake up this thread, and then the node, takes ten times as long as a put. So commands that are
//! [brief](StateMachine::is_brief) are applied by whoever hands them over, if this thread has nothing
//! to do.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use kontiki_raft::{Apply, Payload};
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    NodeIdentity, StateMachine,
    api::handle::applying_for,
    host::{Applier, ApplyEvent, ApplyJob, SpaceSource},
    runtime::{event_loop::Internal, log_thread::Space},
    storage::snapshots::Frozen,
};

/// What the node is told has panicked.
pub(crate) const PART: &str = "apply";

/// A machine on disk is asked whether it is full at least this often.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// More commands than this are left to the thread, however brief they are.
const BRIEF_COMMANDS_MAX: usize = 4;

type Events<S> = UnboundedSender<Internal<<S as StateMachine>::Response>>;

/// The state machine, and who hears what comes of its work.
pub(crate) struct ApplyWorker<S: StateMachine> {
    pub(crate) identity: NodeIdentity,
    pub(crate) applier: Applier<S>,
    pub(crate) events: Events<S>,
    pub(crate) space: Arc<Space<Internal<S::Response>>>,
    /// Where snapshots are written.
    pub(crate) writer: Option<Sender<Frozen<S::Snapshot>>>,
    /// A snapshot that has found no space is tried again then.
    pub(crate) retry_at: Option<Instant>,
}

/// Where the node hands over jobs.
pub(crate) struct ApplyJobs<S: StateMachine> {
    jobs: Sender<ApplyJob<S>>,
    events: Events<S>,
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
    /// Jobs that the thread was given and has not done.
    waiting: AtomicUsize,
}

/// There is nothing more to do: the node has stopped, or must.
struct Stop;

/// The thread, and the way to it.
pub(crate) fn apply_thread<S: StateMachine>(
    worker: ApplyWorker<S>,
) -> (ApplyJobs<S>, ApplyThread<S>) {
    let events = worker.events.clone();
    let shared =
        Arc::new(Shared { worker: Mutex::new(Some(worker)), waiting: AtomicUsize::new(0) });
    let (sender, receiver) = mpsc::channel();
    let thread = ApplyThread { jobs: receiver, shared: Arc::clone(&shared) };
    (ApplyJobs { jobs: sender, events, shared }, thread)
}

impl<S: StateMachine> ApplyJobs<S> {
    /// Does what is brief, and leaves the rest to the thread.
    pub(crate) fn hand_over(&self, job: ApplyJob<S>) {
        // Only the caller adds to them. When there are none, there are none until this is done.
        if self.shared.waiting.load(Ordering::Acquire) == 0
            && let Ok(mut worker) = self.shared.worker.try_lock()
            && worker.as_ref().is_some_and(|worker| worker.is_brief(&job))
        {
            // The lock goes with it: nobody gets a machine that has panicked.
            let turn = AssertUnwindSafe(move || Some(worker.as_mut()?.turn(Some(job), || None)));
            if catch_unwind(turn).is_err() {
                drop(self.events.send(Internal::Panicked { part: PART }));
            }
            return;
        }
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        drop(self.jobs.send(job)); // a thread that is gone has told why
    }
}

impl<S: StateMachine> ApplyThread<S> {
    /// Runs until there is nobody left to ask, or the state machine has failed.
    pub(crate) fn run(self) {
        let Self { jobs, shared } = &self;
        while let Ok(Some(pause)) =
            shared.worker.lock().map(|it| it.as_ref().map(ApplyWorker::pause))
        {
            let first = match pause {
                None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(pause) => jobs.recv_timeout(pause),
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
        entries.len() <= BRIEF_COMMANDS_MAX
            && entries.iter().all(|entry| match &entry.payload {
                Payload::Command(command) => self.applier.machine().is_brief(command),
                Payload::Blank | Payload::Session(_) | Payload::Membership(_) => false,
            })
    }

    /// Does a job, and those that follow it, until there is none.
    fn turn(
        &mut self,
        first: Option<ApplyJob<S>>,
        mut next: impl FnMut() -> Option<ApplyJob<S>>,
    ) -> Result<(), Stop> {
        let _applying = applying_for(self.identity);
        let mut done = Vec::new();
        let mut job = first;
        while let Some(one) = job {
            self.applier.step(one, &mut done);
            self.tell(&mut done)?;
            job = next();
        }
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.applier.retry(&mut done);
        }
        self.applier.flush(&mut done);
        self.tell(&mut done)?;
        if let Some(pause) = self.applier.retry_after() {
            self.retry_at.get_or_insert_with(|| Instant::now() + pause);
        }
        self.space.set(SpaceSource::Machine, self.applier.is_storage_full());
        Ok(())
    }

    /// How long it can be without work: something else may be due, to try again, or to look at the
    /// disk of the machine, if it has one.
    fn pause(&self) -> Option<Duration> {
        match self.retry_at {
            Some(at) => Some(at.saturating_duration_since(Instant::now())),
            None => self.applier.machine().durable_applied().map(|_| SPACE_INTERVAL),
        }
    }

    fn tell(&mut self, done: &mut Vec<ApplyEvent<S::Response>>) -> Result<(), Stop> {
        if let (Some(frozen), Some(writer)) = (self.applier.take_frozen(), &self.writer) {
            // A writer that is gone has panicked, and has told.
            drop(writer.send(frozen));
        }
        for event in done.drain(..) {
            let has_failed = matches!(event, ApplyEvent::Failed(_));
            self.events.send(Internal::Apply(event, Instant::now())).map_err(|_| Stop)?;
            if has_failed {
                return Err(Stop);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
