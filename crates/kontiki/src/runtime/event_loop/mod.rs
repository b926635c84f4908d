//! The node loop: one task that owns the [`Node`], and the only place from which it changes.
//!
//! Everything that waits is taken in, then the node is polled once and its actions are handed
//! out: to the log thread, the apply thread, the transport, and those who asked. So one
//! `fdatasync`, one message to each follower and one wake-up pay for all that came together.
//!
//! Nothing here blocks. What could waits on a thread of its own, behind a queue.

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
    api::handle::{Phase, Request, Room},
    host::{
        ApplyEvent, LogEvent, LogJob, Node, NodeAction, StoredEvent, StoredRead, remove_snapshots,
    },
    metrics::{GAUGE_INTERVAL, Meters},
    runtime::apply_thread::ApplyJobs,
    transport::Outlet,
};

pub(crate) use actions::Waiter;

/// What the threads of the node tell it.
pub(crate) enum Internal<R> {
    Log(LogEvent),
    Stored(StoredEvent),
    /// With the time when that was done.
    Apply(ApplyEvent<R>, Instant),
    Snapshot(io::Result<SnapshotMeta>),
    Panicked {
        part: &'static str,
    },
}

impl<R> From<LogEvent> for Internal<R> {
    fn from(event: LogEvent) -> Self {
        Self::Log(event)
    }
}

impl<R> From<StoredEvent> for Internal<R> {
    fn from(event: StoredEvent) -> Self {
        Self::Stored(event)
    }
}

impl<R> From<io::Result<SnapshotMeta>> for Internal<R> {
    fn from(result: io::Result<SnapshotMeta>) -> Self {
        Self::Snapshot(result)
    }
}

/// Where the loop sends work. When it is dropped the threads finish what they have and end.
pub(crate) struct Threads<S: StateMachine> {
    pub(crate) log: Sender<LogJob>,
    pub(crate) apply: ApplyJobs<S>,
    pub(crate) stored: Sender<StoredRead>,
    pub(crate) joins: Vec<JoinHandle<()>>,
}

/// Where the loop hears from the world.
pub(crate) struct Sources<S: StateMachine> {
    pub(crate) internal: mpsc::UnboundedReceiver<Internal<S::Response>>,
    pub(crate) outlet: Outlet,
    pub(crate) requests: mpsc::Receiver<Request<S>>,
    /// Kept so that the channels stay open when a thread or the transport has gone.
    pub(crate) _keep: (mpsc::UnboundedSender<Internal<S::Response>>, Inbox),
}

/// The node loop and all that it owns.
pub(crate) struct NodeLoop<S: StateMachine> {
    node: Node<S, Waiter<S>>,
    identity: NodeIdentity,
    clock: Arc<dyn Clock>,
    links: Box<dyn Links>,
    threads: Threads<S>,
    sources: Sources<S>,
    actions: Vec<NodeAction<S, Waiter<S>>>,
    snapshots: Option<Snapshots>,
    known_stores: Arc<KnownStores>,
    /// The entry of the committed membership that they follow.
    known_stores_at: Option<EntryId>,
    /// The end of the log, with all that was handed out to be written.
    log_end: Index,
    /// What was cut from it last.
    last_cut: Option<RangeInclusive<Index>>,
    /// They are being written.
    forgetting: Option<tokio::task::JoinHandle<()>>,
    room: Arc<Room>,
    soft_state: watch::Sender<SoftState>,
    /// Kept up to date while somebody looks.
    status: watch::Sender<Status>,
    /// It is due then.
    status_at: Timestamp,
    meters: Meters,
    /// The gauges are to be set then.
    measure_at: Timestamp,
    /// The log was damaged when the gauges were set.
    is_damaged: bool,
    /// Nothing committed then, though a quorum answered.
    is_stuck: bool,
    /// The members had different states then.
    has_conflict: bool,
    phase: watch::Sender<Phase>,
    timer: Option<Timer>,
    /// The node has stopped.
    fault: Option<Fault>,
}

/// A wait that is under way.
struct Timer {
    at: Timestamp,
    sleep: BoxFuture<'static, ()>,
}

/// What a node loop is made of.
pub(crate) struct LoopParts<S: StateMachine> {
    pub(crate) node: Node<S, Waiter<S>>,
    pub(crate) identity: NodeIdentity,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) links: Box<dyn Links>,
    pub(crate) threads: Threads<S>,
    pub(crate) sources: Sources<S>,
    pub(crate) snapshots: Option<Snapshots>,
    pub(crate) known_stores: Arc<KnownStores>,
    pub(crate) room: Arc<Room>,
    pub(crate) soft_state: watch::Sender<SoftState>,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) group: Option<Arc<str>>,
    pub(crate) heartbeat_interval: Duration,
}

/// Taken from one source in one turn, so that no source waits for long behind another.
const TURN_MAX: usize = 4096;

/// Who watches the status is told of changes this often.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

impl<S: StateMachine> NodeLoop<S> {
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
            forgetting: None,
            room: parts.room,
            soft_state: parts.soft_state,
            status,
            status_at: Timestamp(0),
            meters: Meters::new(identity.id, parts.group.as_deref(), parts.heartbeat_interval),
            measure_at: Timestamp(0),
            is_damaged: false,
            is_stuck: false,
            has_conflict: false,
            phase: parts.phase,
            timer: None,
            fault: None,
        }
    }

    /// Runs until the node is stopped or fails, and then until nothing is left of it.
    pub(crate) async fn run(mut self) {
        let _end = End(self.phase.clone());
        let fault = loop {
            self.turn();
            if let Some(fault) = self.fault.take() {
                break fault;
            }
            if self.sources.is_empty() {
                self.wait().await;
            } else {
                // Whoever else is on this thread goes first: what they have to say makes the
                // next batch larger, and messages of this turn get on their way.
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
        // Dropping the branches that lose loses nothing: `recv` is cancel safe.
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

    /// Sets the timer for the next deadline. A timer that fires too early costs a turn, one
    /// that is set anew for every message costs more; so an earlier one is left alone.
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

    /// Handles all that waits, polls once, and hands the actions out.
    fn turn(&mut self) {
        let now = self.clock.now();
        self.meters.on_turn(now);
        self.take_all(now, |sources| sources.internal.try_recv().ok(), Self::on_internal);
        self.take_all(now, |sources| sources.outlet.notices.try_recv().ok(), Self::on_notice);
        self.take_all(now, |sources| sources.outlet.control.try_recv().ok(), Self::on_message);
        self.take_all(now, |sources| sources.outlet.append.try_recv().ok(), Self::on_message);
        self.take_all(now, |sources| sources.requests.try_recv().ok(), Self::on_request);

        let mut actions = std::mem::take(&mut self.actions);
        self.node.poll(now, &mut actions);
        for action in actions.drain(..) {
            self.carry_out(now, action);
        }
        self.actions = actions;
        self.maybe_publish(now);
        if self.measure_at <= now {
            self.measure_at = now + GAUGE_INTERVAL;
            self.measure();
        }
    }

    /// Takes what is there from one source, without waiting.
    fn take_all<T>(
        &mut self,
        now: Timestamp,
        next: impl Fn(&mut Sources<S>) -> Option<T>,
        take: impl Fn(&mut Self, Timestamp, T),
    ) {
        for _ in 0..TURN_MAX {
            let Some(item) = next(&mut self.sources) else { return };
            take(self, now, item);
        }
    }

    /// Who watches the status is told of it, if not too often.
    fn maybe_publish(&mut self, now: Timestamp) {
        if self.status_at <= now && 0 < self.status.receiver_count() {
            self.status.send_replace(self.status_now());
            self.status_at = now + STATUS_INTERVAL;
        }
    }

    /// Tells everyone, and leaves nothing behind.
    async fn stop(self, fault: Fault) {
        // Before anyone sees that there will be no answer: they will ask why.
        self.phase.send_replace(Phase::Stopping(fault.clone()));
        drop((self.sources, self.node, self.status));
        self.links.close().await;
        if let Some(forgetting) = self.forgetting {
            // A panic was printed, and nothing else depends on it.
            drop(forgetting.await);
        }
        let Threads { log, apply, stored, joins } = self.threads;
        drop((log, apply, stored)); // the threads write and apply what they have, and end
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

/// Says why the node loop has ended, if it did so without a word. Dropped before the node is:
/// whoever then finds that there will be no answer asks for the reason.
struct End(watch::Sender<Phase>);

impl Drop for End {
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
