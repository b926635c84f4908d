//! Spawns a node's worker threads.

use super::disks::LogHandles;
use std::{
    io,
    sync::{Arc, mpsc as std_mpsc},
};

use tokio::sync::mpsc;

use tracing::Span;

use crate::{
    StateMachine,
    clock::MonotonicClock,
    metrics::log_sync_seconds,
    node_logic::{Applier, ApplierParts, status::NodeIdentity},
    runtime::{
        driver::WorkerEvent,
        worker::{CancelOnDrop, WorkersBuilder},
    },
    standalone::{
        apply_thread::{self, ApplyWorker, apply_thread},
        log_thread::{self, LogJobs, LogLoop, Space, run_log, run_stored_reads, run_upkeep},
        running::Threads,
        snapshot_thread::run_snapshots,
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
        let (stored, stored_jobs) = std_mpsc::channel();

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
        let log_loop = LogLoop { log: writer, jobs, events, space, upkeep: wake_upkeep, syncs };
        let (log_thread, runner) = std_mpsc::channel();
        let directory = self.workers.directory().clone();
        self.spawn(log_thread::PART, move || run_log(&runner, &directory))?;
        let runner = log_loop.into_runner().with_reserve(has_reserve.then_some(S::needs_no_space));
        let log = LogJobs::new(runner, log, log_thread);
        let (tell, log_reader) = (self.events.clone(), Arc::clone(&parts.log));
        self.spawn("reads", move || run_stored_reads(&log_reader, &stored_jobs, &tell))?;

        let writer = match parts.snapshots.clone() {
            None => None,
            Some(files) => {
                let (writer, frozen) = std_mpsc::channel();
                let tell = self.events.clone();
                self.spawn("snapshot", move || run_snapshots(&files, &frozen, &tell))?;
                Some(writer)
            }
        };
        let (apply, thread) = apply_thread(ApplyWorker {
            identity: self.identity,
            applier: Applier::new(parts),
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
