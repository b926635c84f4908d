//! The event loop: the single task that owns and mutates the [`Node`].
//!
//! Each iteration drains the input queues, polls the node once, and dispatches its actions to the
//! log thread, the apply thread, the transport and callers. A whole batch thus shares one
//! `fdatasync`, one message per follower and one wakeup.
//!
//! The loop never blocks. Blocking work runs on dedicated threads.

mod actions;
mod dispatch;
mod events;

use std::{
    io,
    ops::RangeInclusive,
    sync::{Arc, mpsc::Sender},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use kontiki_log::Snapshots;
use kontiki_raft::{EntryId, Index, SnapshotMeta, SoftState, Timestamp};
use tokio::sync::{mpsc, watch};

use crate::{
    BoxFuture, Clock, Fault, Inbox, KnownStores, Links, NodeIdentity, StateMachine, Status,
    api::handle::{Phase, QueueBudget, Request},
    host::{ApplyEvent, LogEvent, Node, NodeAction, StoredEvent, StoredRead, remove_snapshots},
    metrics::{GAUGE_INTERVAL, NodeMetrics},
    runtime::{apply_thread::ApplyJobs, log_thread::LogJobs},
    transport::InboxReceiver,
};

pub(crate) use actions::Waiter;

/// An event from a worker thread.
pub(crate) enum WorkerEvent<R> {
    Log(LogEvent),
    Stored(StoredEvent),
    /// Includes the completion time.
    Apply(ApplyEvent<R>, Instant),
    Snapshot(io::Result<SnapshotMeta>),
    Panicked {
        part: &'static str,
    },
}

impl<R> From<LogEvent> for WorkerEvent<R> {
    fn from(event: LogEvent) -> Self {
        Self::Log(event)
    }
}

impl<R> From<StoredEvent> for WorkerEvent<R> {
    fn from(event: StoredEvent) -> Self {
        Self::Stored(event)
    }
}

impl<R> From<io::Result<SnapshotMeta>> for WorkerEvent<R> {
    fn from(result: io::Result<SnapshotMeta>) -> Self {
        Self::Snapshot(result)
    }
}

/// Job queues of the worker threads. Dropping them lets the threads drain and exit.
pub(crate) struct Threads<S: StateMachine> {
    pub(crate) log: LogJobs<WorkerEvent<S::Response>>,
    pub(crate) apply: ApplyJobs<S>,
    pub(crate) stored: Sender<StoredRead>,
    pub(crate) joins: Vec<JoinHandle<()>>,
}

/// The input queues.
pub(crate) struct Sources<S: StateMachine> {
    pub(crate) internal: mpsc::UnboundedReceiver<WorkerEvent<S::Response>>,
    pub(crate) outlet: InboxReceiver,
    pub(crate) requests: mpsc::Receiver<Request<S>>,
    /// Kept so that the channels stay open when a thread or the transport has gone.
    pub(crate) _keep: (mpsc::UnboundedSender<WorkerEvent<S::Response>>, Inbox),
}

/// The state of the event loop.
pub(crate) struct EventLoop<S: StateMachine> {
    node: Node<S, Waiter<S>>,
    identity: NodeIdentity,
    clock: Arc<dyn Clock>,
    links: Box<dyn Links>,
    threads: Threads<S>,
    sources: Sources<S>,
    actions: Vec<NodeAction<S, Waiter<S>>>,
    snapshots: Option<Snapshots>,
    known_stores: Arc<KnownStores>,
    /// The committed membership that `known_stores` reflects.
    known_stores_at: Option<EntryId>,
    /// The last log index, including pending writes.
    log_end: Index,
    /// The most recently truncated range.
    last_cut: Option<RangeInclusive<Index>>,
    /// The write of `known_stores` that is in flight.
    stores_write: Option<tokio::task::JoinHandle<()>>,
    room: Arc<QueueBudget>,
    soft_state: watch::Sender<SoftState>,
    /// Updated only while there are subscribers.
    status: watch::Sender<Status>,
    /// Time of the next status update.
    status_at: Timestamp,
    meters: NodeMetrics,
    /// Time of the next gauge update.
    measure_at: Timestamp,
    /// Whether the log was corrupt at the last gauge update.
    is_damaged: bool,
    /// Whether commits were stalled despite a responsive quorum at the last gauge update.
    is_stuck: bool,
    /// Whether members had diverged at the last gauge update.
    has_conflict: bool,
    phase: watch::Sender<Phase>,
    timer: Option<Timer>,
    /// Set when the node has stopped.
    fault: Option<Fault>,
}

/// An armed timer.
struct Timer {
    at: Timestamp,
    sleep: BoxFuture<'static, ()>,
}

/// Constructor arguments of the event loop.
pub(crate) struct LoopParts<S: StateMachine> {
    pub(crate) node: Node<S, Waiter<S>>,
    pub(crate) identity: NodeIdentity,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) links: Box<dyn Links>,
    pub(crate) threads: Threads<S>,
    pub(crate) sources: Sources<S>,
    pub(crate) snapshots: Option<Snapshots>,
    pub(crate) known_stores: Arc<KnownStores>,
    pub(crate) room: Arc<QueueBudget>,
    pub(crate) soft_state: watch::Sender<SoftState>,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) group: Option<Arc<str>>,
    pub(crate) heartbeat_interval: Duration,
}

/// Maximum inputs per queue and iteration, so that no queue starves the others.
const TURN_MAX: usize = 4096;

/// Minimum interval between status updates.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

impl<S: StateMachine> EventLoop<S> {
    pub(crate) fn new(parts: LoopParts<S>) -> Self {
        let LoopParts { node, identity, clock, links, threads, sources, snapshots, .. } = parts;
        let log_end = node.status().last.index;
        let (status, _) = watch::channel(Status::new(identity, clock.now(), node.status()));
        Self {
            node,
            identity,
            clock,
            links,
            threads,
            sources,
            actions: Vec::new(),
            snapshots,
            known_stores: parts.known_stores,
            known_stores_at: None,
            log_end,
            last_cut: None,
            stores_write: None,
            room: parts.room,
            soft_state: parts.soft_state,
            status,
            status_at: Timestamp(0),
            meters: NodeMetrics::new(identity.id, parts.group.as_deref(), parts.heartbeat_interval),
            measure_at: Timestamp(0),
            is_damaged: false,
            is_stuck: false,
            has_conflict: false,
            phase: parts.phase,
            timer: None,
            fault: None,
        }
    }

    /// Runs until the node stops or fails, then releases its resources.
    pub(crate) async fn run(mut self) {
        let _end = ExitGuard(self.phase.clone());
        let fault = loop {
            self.turn();
            if let Some(fault) = self.fault.take() {
                break fault;
            }
            if self.sources.is_empty() {
                self.wait().await;
            } else {
                // Let other tasks send this iteration's messages and enlarge the next batch.
                tokio::task::yield_now().await;
            }
        };
        self.stop(fault).await;
    }

    /// Waits until there is something to do.
    async fn wait(&mut self) {
        self.arm_timer();
        let Sources { internal, outlet, requests, .. } = &mut self.sources;
        let timer = async {
            match &mut self.timer {
                Some(timer) => timer.sleep.as_mut().await,
                None => std::future::pending().await,
            }
        };
        // `recv` is cancel safe.
        tokio::select! {
            biased;
            Some(event) = internal.recv() => self.on_internal(self.clock.now(), event),
            Some(notice) = outlet.notices.recv() => self.on_notice(self.clock.now(), notice),
            Some(message) = outlet.control.recv() => self.on_message(self.clock.now(), message),
            Some(message) = outlet.append.recv() => self.on_message(self.clock.now(), message),
            request = requests.recv() => match request {
                Some(request) => self.on_request(self.clock.now(), request),
                None => self.node.fail(Fault::Shutdown), // every handle was dropped
            },
            () = timer => self.timer = None,
        }
    }

    /// Arms the timer for the next deadline. An earlier timer is kept, because a spurious wakeup is
    /// cheaper than rearming for every message.
    fn arm_timer(&mut self) {
        let status_at = (0 < self.status.receiver_count()).then_some(self.status_at);
        let Some(at) = self.node.next_deadline().into_iter().chain(status_at).min() else {
            self.timer = None;
            return;
        };
        if self.timer.as_ref().is_none_or(|timer| at < timer.at) {
            self.timer = Some(Timer { at, sleep: self.clock.sleep_until(at) });
        }
    }

    /// Handles the queued inputs, polls the node once, and executes its actions.
    fn turn(&mut self) {
        // Count the inputs before reading the clock, so that none is newer than its timestamp.
        // This thread may stall in between. A read would then be checked against an expired lease,
        // and a heartbeat would start leader stickiness earlier than the leader's lease assumes.
        let Sources { internal, outlet, requests, .. } = &self.sources;
        let (internal, notices, requests) = (internal.len(), outlet.notices.len(), requests.len());
        let (control, append) = (outlet.control.len(), outlet.append.len());
        let now = self.clock.now();
        self.meters.on_turn(now);
        self.drain(now, internal, |from| from.internal.try_recv().ok(), Self::on_internal);
        self.drain(now, notices, |from| from.outlet.notices.try_recv().ok(), Self::on_notice);
        self.drain(now, control, |from| from.outlet.control.try_recv().ok(), Self::on_message);
        self.drain(now, append, |from| from.outlet.append.try_recv().ok(), Self::on_message);
        self.drain(now, requests, |from| from.requests.try_recv().ok(), Self::on_request);

        let mut actions = std::mem::take(&mut self.actions);
        self.node.poll(now, &mut actions);
        for action in actions.drain(..) {
            self.execute(now, action);
        }
        self.actions = actions;
        self.maybe_publish(now);
        if self.measure_at <= now {
            self.measure_at = now + GAUGE_INTERVAL;
            self.measure();
        }
    }

    /// Handles up to `count` inputs from one queue without waiting.
    fn drain<T>(
        &mut self,
        now: Timestamp,
        count: usize,
        next: impl Fn(&mut Sources<S>) -> Option<T>,
        take: impl Fn(&mut Self, Timestamp, T),
    ) {
        for _ in 0..count.min(TURN_MAX) {
            let Some(item) = next(&mut self.sources) else { return };
            take(self, now, item);
        }
    }

    /// Publishes the status to subscribers if an update is due.
    fn maybe_publish(&mut self, now: Timestamp) {
        if self.status_at <= now && 0 < self.status.receiver_count() {
            self.status.send_replace(self.status_now());
            self.status_at = now + STATUS_INTERVAL;
        }
    }

    /// Publishes the fault, closes the transport and joins the threads.
    async fn stop(self, fault: Fault) {
        // Publish first: callers look up the fault when their reply channel closes.
        self.phase.send_replace(Phase::Stopping(fault.clone()));
        drop((self.sources, self.node, self.status));
        self.links.close().await;
        if let Some(stores_write) = self.stores_write {
            // A panic was printed, and nothing else depends on it.
            drop(stores_write.await);
        }
        let Threads { log, apply, stored, joins } = self.threads;
        drop((log, apply, stored)); // the threads drain their queues and exit
        let diverged = self.snapshots.filter(|_| matches!(fault, Fault::Diverged { .. }));
        let joined = tokio::task::spawn_blocking(move || {
            for join in joins {
                // A panic has been reported by the thread itself.
                drop(join.join());
            }
            diverged.as_ref().map(remove_snapshots);
        });
        drop(joined.await);
        self.phase.send_replace(Phase::Stopped(fault));
    }
}

/// Publishes a fault if the event loop panics or is cancelled. Dropped before the node, because
/// callers look up the fault when their reply channel closes.
struct ExitGuard(watch::Sender<Phase>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.send_if_modified(|phase| {
            let is_sudden = matches!(phase, Phase::Running);
            if is_sudden && std::thread::panicking() {
                *phase = Phase::Stopped(Fault::Panicked { part: "node loop" });
            } else if is_sudden {
                *phase = Phase::Stopped(Fault::RuntimeEnded);
            }
            is_sudden
        });
    }
}

impl<S: StateMachine> Sources<S> {
    fn is_empty(&self) -> bool {
        self.internal.is_empty()
            && self.outlet.notices.is_empty()
            && self.outlet.control.is_empty()
            && self.outlet.append.is_empty()
            && self.requests.is_empty()
    }
}
