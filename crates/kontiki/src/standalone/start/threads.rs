//! Spawns a node's worker threads.

use super::disks::LogHandles;
use std::{
    io,
    sync::{Arc, mpsc as std_mpsc},
    time::Instant,
};

use kontiki_log::Snapshots;
use metrics::Gauge;
use tokio::sync::mpsc;

use tracing::Span;

use crate::{
    SnapshotWriter, StateMachine,
    clock::MonotonicClock,
    machine::snapshots::{self, Frozen},
    metrics::{log_sync_seconds, log_written_bytes, snapshot_seconds},
    node_logic::{Applier, ApplierParts, StoredRead, status::NodeIdentity},
    runtime::{
        driver::WorkerEvent,
        worker::{CancelOnDrop, WorkersBuilder},
    },
    standalone::{
        apply_thread::{self, ApplyWorker, apply_thread},
        log_thread::{
            self, LogJobs, LogRunner, Space, TimedLog, UPKEEP_BYTES, run_log, run_upkeep,
        },
        running::Threads,
    },
};

/// Spawns threads that report panics to the event loop.
pub(super) struct Spawner<'a, R> {
    identity: NodeIdentity,
    group: Option<&'a str>,
    events: &'a mpsc::UnboundedSender<WorkerEvent<R>>,
    workers: WorkersBuilder,
}

impl<'a, R: Send + 'static> Spawner<'a, R> {
    pub(super) fn new(
        identity: NodeIdentity,
        group: Option<&'a str>,
        span: &Span,
        events: &'a mpsc::UnboundedSender<WorkerEvent<R>>,
    ) -> Self {
        Self { identity, group, events, workers: WorkersBuilder::new(span.clone()) }
    }

    pub(super) fn start<S: StateMachine<Response = R>>(
        mut self,
        parts: ApplierParts<S>,
        log_ends: LogHandles,
        has_reserve: bool,
    ) -> io::Result<Threads<S>> {
        let LogHandles { mut writer, upkeep, lock } = log_ends;
        self.workers.directory().keep(lock);
        if has_reserve {
            writer.adapt_to_disk(false); // before preallocation takes the space of a snapshot
        }
        let (log, jobs) = std_mpsc::channel();

        let events = self.events.clone();
        let space = Arc::new(Space::new(events.clone()));
        let wake_upkeep = match upkeep {
            None => None,
            Some(upkeep) => {
                let (wake, wakes) = std_mpsc::sync_channel(1);
                let space = Arc::clone(&space);
                self.spawn("upkeep", move || run_upkeep(upkeep, &wakes, &space))?;
                Some(wake)
            }
        };
        let syncs = log_sync_seconds(self.identity.id, self.group);
        let of_machine = Arc::clone(&space);
        // A custom log may not know its size, and a series at zero would be false.
        let written_bytes = match writer.written_bytes() {
            Some(_) => log_written_bytes(self.identity.id, self.group),
            None => Gauge::noop(),
        };
        let recycling_veto = writer.recycling_gate().map(|gate| gate.veto());
        let timed = TimedLog { log: writer, syncs, written_bytes };
        let (log_thread, runner) = std_mpsc::channel();
        let directory = self.workers.directory().clone();
        self.spawn(log_thread::PART, move || run_log(&runner, &directory))?;
        let runner = LogRunner::new(timed, jobs, events, space, wake_upkeep, UPKEEP_BYTES)
            .with_reserve(has_reserve.then_some(S::needs_no_space));
        let log = LogJobs::new(runner, log, log_thread);
        let log_reader = Arc::clone(&parts.log);
        let stored = self.serve("reads", move |read: StoredRead| read.run(&*log_reader))?;

        // Snapshot files are written while commands continue to apply.
        let writer = parts.snapshots.clone().map(|files| self.spawn_writer(files)).transpose()?;
        let (apply, thread) = apply_thread(ApplyWorker {
            identity: self.identity,
            applier: Applier::new(parts).with_recycling_veto(recycling_veto),
            events: self.events.clone(),
            space: of_machine,
            writer,
            retry_at: None,
            clock: Arc::new(MonotonicClock::new()),
            inline_limit: apply_thread::InlineLimit::default(),
        });
        self.spawn(apply_thread::PART, move || thread.run())?;
        let cancellation = CancelOnDrop(apply.cancellation.clone());
        Ok(Threads { cancellation, log, apply, stored, workers: self.workers.build() })
    }

    /// Spawns the thread that writes snapshots.
    fn spawn_writer<W: SnapshotWriter>(
        &mut self,
        files: Snapshots,
    ) -> io::Result<std_mpsc::Sender<Frozen<W>>> {
        let seconds = snapshot_seconds(self.identity.id, self.group);
        self.serve("snapshot", move |frozen| {
            let began = Instant::now();
            snapshots::write(&files, frozen).inspect(|_| seconds.record(began.elapsed()))
        })
    }

    /// Spawns a thread that reports the result of each job, until the returned sender is dropped.
    fn serve<J: Send + 'static, T: Into<WorkerEvent<R>>>(
        &mut self,
        part: &'static str,
        run: impl Fn(J) -> T + Send + 'static,
    ) -> io::Result<std_mpsc::Sender<J>> {
        let (sender, jobs) = std_mpsc::channel();
        let events = self.events.clone();
        // A send fails once the node has stopped, and the remaining jobs are then skipped.
        self.spawn(part, move || {
            drop(jobs.iter().try_for_each(|job| events.send(run(job).into())));
        })?;
        Ok(sender)
    }

    fn spawn(&mut self, part: &'static str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let alarm = PanicGuard { part, events: self.events.clone() };
        let name = format!("kontiki-{}-{part}", self.identity.id);
        self.workers.spawn(name, move || {
            let _alarm = alarm;
            run();
        })
    }
}

/// Reports a panic of its thread when dropped.
struct PanicGuard<R> {
    part: &'static str,
    events: mpsc::UnboundedSender<WorkerEvent<R>>,
}

impl<R> Drop for PanicGuard<R> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The node may have stopped already.
            drop(self.events.send(WorkerEvent::Panicked { part: self.part }));
        }
    }
}
