//! The log, maintenance and apply workers of a standalone node, without their threads.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::AtomicU64,
        mpsc::{self, Receiver, Sender},
    },
};

use kontiki_raft::Timestamp;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::ManualClock;
use crate::{
    LogWriter, StateMachine,
    node_logic::{
        Applier, ApplyJob, Frozen, IDLE_AFTER, LogJob, LogNext, UpkeepNext, status::NodeIdentity,
    },
    runtime::driver::WorkerEvent,
    standalone::{
        apply_thread::{ApplyWorker, InlineLimit},
        log_thread::{LogRunner, Space, upkeep_turn},
    },
    storage::Upkeep,
};

/// Workers that run only when they are called. Each call runs what a thread does between two waits.
pub struct SteppedWorkers<S: StateMachine, L> {
    log: LogRunner<WorkerEvent<S::Response>, L>,
    log_jobs: Sender<LogJob>,
    upkeep: Box<dyn Upkeep>,
    upkeep_wakeups: Receiver<()>,
    apply: ApplyWorker<S>,
    clock: Arc<ManualClock>,
    frozen: Receiver<Frozen<S::Snapshot>>,
    events: UnboundedReceiver<WorkerEvent<S::Response>>,
}

impl<S: StateMachine, L: LogWriter> SteppedWorkers<S, L> {
    /// Creates idle workers. The log wakes `upkeep` each time it has written `upkeep_bytes`.
    pub fn new(
        identity: NodeIdentity,
        log: L,
        (upkeep, upkeep_bytes): (Box<dyn Upkeep>, usize),
        applier: Applier<S>,
    ) -> Self {
        let applier = applier.with_recycling_veto(log.recycling_gate().map(|gate| gate.veto()));
        let (sender, events) = unbounded_channel();
        let space = Arc::new(Space::new(sender.clone()));
        let (log_jobs, jobs) = mpsc::channel();
        let (wake, upkeep_wakeups) = mpsc::sync_channel(1);
        let log =
            LogRunner::new(log, jobs, sender.clone(), Arc::clone(&space), Some(wake), upkeep_bytes);
        let (writer, frozen) = mpsc::channel();
        let clock = Arc::new(ManualClock(AtomicU64::new(0)));
        let apply = ApplyWorker {
            identity,
            applier,
            events: sender,
            space,
            writer: Some(writer),
            retry_at: None,
            clock: Arc::clone(&clock) as _,
            inline_limit: InlineLimit::default(),
        };
        Self { log, log_jobs, upkeep, upkeep_wakeups, apply, clock, frozen, events }
    }

    /// Removes the events that the workers have sent to the node.
    pub fn take_events(&mut self) -> Vec<WorkerEvent<S::Response>> {
        std::iter::from_fn(|| self.events.try_recv().ok()).collect()
    }

    /// Queues a job for the log.
    pub fn submit_log(&self, job: LogJob) {
        drop(self.log_jobs.send(job)); // the receiver is a field too
    }

    /// Runs the log worker until it must sync or wait.
    pub fn run_log(&mut self) -> LogNext {
        let mut next = self.log.turn(None);
        while matches!(next, LogNext::Wait | LogNext::Retry)
            && let Ok(job) = self.log.jobs.try_recv()
        {
            next = self.log.turn(Some(job));
        }
        next
    }

    /// Records the end of an idle log, and erases its purged data. Call this while the log worker
    /// waits, and again at the returned time.
    pub fn record_log_end_if_idle(&mut self, now: Timestamp) -> Option<Timestamp> {
        // Few simulations are idle for a minute, so both happen after the same delay.
        let worker = &mut self.log.worker;
        worker
            .record_end_if_idle(now)
            .into_iter()
            .chain(worker.erase_if_idle(now, IDLE_AFTER))
            .min()
    }

    /// Returns whether the log has failed.
    pub fn has_log_failed(&self) -> bool {
        self.log.worker.has_failed()
    }

    /// Returns the underlying log.
    pub fn log(&mut self) -> &mut L {
        self.log.worker.log()
    }

    /// Returns whether the log has requested maintenance since the last call.
    pub fn take_upkeep_wakeup(&self) -> bool {
        self.upkeep_wakeups.try_recv().is_ok()
    }

    /// Runs one step of log maintenance.
    pub fn run_upkeep(&mut self) -> UpkeepNext {
        upkeep_turn(&mut *self.upkeep, &self.apply.space)
    }

    /// Runs one turn of the apply worker. Without jobs, this is the check of an idle worker.
    pub fn run_apply(&mut self, now: Timestamp, jobs: impl IntoIterator<Item = ApplyJob<S>>) {
        self.clock.set(now);
        let mut jobs = jobs.into_iter();
        // A failure is reported as an event.
        _ = self.apply.turn(jobs.next(), || jobs.next());
    }

    /// Reports the state machine's free space, as the worker does before a job that may block.
    pub fn report_space(&self) {
        self.apply.report_space();
    }

    /// Returns when the apply worker retries a restore that found the disk full.
    pub fn retry_at(&self) -> Option<Timestamp> {
        self.apply.retry_at
    }

    /// Removes the state that the apply worker has passed to the snapshot writer.
    pub fn take_frozen(&self) -> Option<Frozen<S::Snapshot>> {
        self.frozen.try_recv().ok()
    }

    /// Returns the owner of the state machine.
    pub fn applier(&self) -> &Applier<S> {
        &self.apply.applier
    }

    /// Returns the owner of the state machine mutably.
    pub fn applier_mut(&mut self) -> &mut Applier<S> {
        &mut self.apply.applier
    }
}

impl<S: StateMachine, L> fmt::Debug for SteppedWorkers<S, L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SteppedWorkers").finish_non_exhaustive()
    }
}
