//! A standalone node: a single group with its own threads, log and transport.

use std::{
    sync::{Arc, mpsc::Sender},
    task::{Context, Poll, Waker},
};

use kontiki_log::{Snapshots, shared::GroupId};
use kontiki_raft::{EntryId, Envelope, Extension, Index, Membership, NodeId, Session, Timestamp};
use tokio::{sync::mpsc, task::JoinSet};

use super::{
    apply_thread::ApplyJobs,
    log_thread::{self, LogJobs},
};
use crate::{
    Fault, StateMachine, Status,
    clock::Clock,
    machine::applied_hash::AppliedHash,
    node_logic::{
        ApplyJob, LogJob, StoredRead, discard_diverged,
        lifecycle::{history::Summary, standby::Standby},
        remove_fallback, start_removal,
    },
    runtime::{
        driver::{Driver, Resources, TURN_MAX, Waiter, WorkerEvent},
        event_loop::{self, Next, Runnable},
        handle_parts::Phase,
        scheduler::Scheduler,
        worker::{CancelOnDrop, Workers},
    },
    storage::SnapshotTransfer,
    transport::{Inbox, InboxReceiver, KnownStores, Links, guard::Guard},
};

/// Job queues of the worker threads. Dropping them lets the threads drain and exit.
///
/// If the runtime ends, the order of the fields stops the threads before it waits for them.
pub(crate) struct Threads<S: StateMachine> {
    pub(crate) cancellation: CancelOnDrop,
    pub(crate) log: LogJobs<WorkerEvent<S::Response>>,
    pub(crate) apply: ApplyJobs<S>,
    pub(crate) stored: Sender<StoredRead>,
    pub(crate) workers: Workers,
}

/// The input queues.
pub(crate) struct Sources<S: StateMachine> {
    pub(crate) internal: mpsc::UnboundedReceiver<WorkerEvent<S::Response>>,
    pub(crate) outlet: InboxReceiver,
    /// Kept so that the channels stay open when a thread or the transport has gone.
    pub(crate) _keep: (mpsc::UnboundedSender<WorkerEvent<S::Response>>, Inbox),
}

/// The resources that the node has to itself.
pub(crate) struct Dedicated<S: StateMachine> {
    pub(crate) links: Box<dyn Links>,
    pub(crate) threads: Threads<S>,
    pub(crate) snapshots: Option<Snapshots>,
    /// The snapshot removals in flight.
    pub(crate) removals: JoinSet<()>,
    pub(crate) has_strict_log_limit: bool,
    /// Whether the membership has changed during this turn.
    pub(crate) has_new_members: bool,
}

/// The only group of a standalone node.
pub(crate) struct Standalone<S: StateMachine> {
    driver: Driver<S>,
    /// Dropped before `resources` waits for the threads, which then skip their queued jobs.
    sources: Sources<S>,
    resources: Dedicated<S>,
    known_stores: Arc<KnownStores>,
    guard: Arc<Guard>,
    /// `None` unless this is a data node with seeds.
    standby: Option<Standby>,
    is_lineage_pending: bool,
    /// The committed membership that `known_stores` reflects.
    known_stores_at: Option<EntryId>,
    /// The write of `known_stores` that is in flight.
    stores_write: Option<tokio::task::JoinHandle<()>>,
}

struct StandaloneLoop<'a, S: StateMachine> {
    scheduler: Scheduler<Standalone<S>>,
    clock: &'a dyn Clock,
    stopped: Vec<(GroupId, Standalone<S>)>,
}

impl<S: StateMachine> Runnable for StandaloneLoop<'_, S> {
    fn turn(&mut self, waker: &Waker) -> Next {
        self.scheduler.run_round(self.clock.now(), waker, &mut self.stopped, Standalone::turn);
        if self.stopped.is_empty() { self.scheduler.next() } else { Next::Stop }
    }
}

impl<S: StateMachine> Standalone<S> {
    pub(crate) fn new(
        driver: Driver<S>,
        resources: Dedicated<S>,
        sources: Sources<S>,
        known_stores: Arc<KnownStores>,
        guard: Arc<Guard>,
        standby: Option<Standby>,
    ) -> Self {
        Self {
            driver,
            sources,
            resources,
            known_stores,
            guard,
            standby,
            is_lineage_pending: true,
            known_stores_at: None,
            stores_write: None,
        }
    }

    /// Runs until the node stops or fails, then releases its resources.
    pub(crate) async fn run(self, clock: Arc<dyn Clock>) {
        let (scheduler, stopped) = (Scheduler::default(), Vec::new());
        let mut runnable = StandaloneLoop { scheduler, clock: &*clock, stopped };
        runnable.scheduler.insert(GroupId(0), self);
        event_loop::run(&mut runnable, &*clock).await;
        if let Some((_, group)) = runnable.stopped.pop() {
            group.stop().await;
        }
    }

    fn turn(&mut self, waker: &Waker) -> Next {
        let Self { driver, resources, sources: Sources { internal, outlet, .. }, .. } = self;
        let InboxReceiver { notices, control, append } = outlet;
        let counts = [internal.len(), notices.len(), control.len(), append.len()];
        let now = driver.turn(resources, |driver, now| {
            drain(driver, now, counts[0], || internal.try_recv().ok(), Driver::on_internal);
            drain(driver, now, counts[1], || notices.try_recv().ok(), Driver::on_notice);
            drain(driver, now, counts[2], || control.try_recv().ok(), Driver::on_message);
            drain(driver, now, counts[3], || append.try_recv().ok(), Driver::on_message);
        });
        let measured = driver.measure(now, control.len(), append.len());
        if std::mem::take(&mut resources.has_new_members) || measured.is_some() {
            self.guard.publish(Summary::of(driver.node.core()));
            if let Some(standby) = &mut self.standby {
                self.guard.update(|record| standby.observe(driver.node.core(), record));
            }
        }
        if let Some(status) = measured {
            self.maybe_request_promotion(now);
            self.measure_peers(&status);
            self.update_known_peers(&status);
        }
        self.derive_lineage();
        match self.driver.next(waker) {
            Next::Wait(_) if self.poll_sources(waker) => Next::Again,
            next => next,
        }
    }

    /// Ignores the outcome. If the vacancy remains, a later call tries again.
    fn maybe_request_promotion(&mut self, now: Timestamp) {
        let node = &mut self.driver.node;
        let Some(standby) = self.standby.as_mut().filter(|_| !node.is_stopping()) else { return };
        if let Some(change) = self.guard.update(|record| standby.poll(now, node.core(), record)) {
            node.change_membership(now, Waiter::Detached, change, now + node.request_timeout());
        }
    }

    /// Runs after each turn, so that no purge can come between a commit and its observation.
    fn derive_lineage(&mut self) {
        if self.is_lineage_pending {
            self.is_lineage_pending = self.guard.update(|record| {
                record.observe(self.driver.node.core());
                record.lineage.is_pending()
            });
        }
    }

    /// Registers `waker` with all queues, unless one has an input. Returns whether one had.
    fn poll_sources(&mut self, waker: &Waker) -> bool {
        let Self { driver, sources: Sources { internal, outlet, .. }, .. } = self;
        let cx = &mut Context::from_waker(waker);
        if let Poll::Ready(Some(event)) = internal.poll_recv(cx) {
            driver.on_internal(driver.now(), event);
        } else if let Poll::Ready(Some(notice)) = outlet.notices.poll_recv(cx) {
            driver.on_notice(driver.now(), notice);
        } else if let Poll::Ready(Some(message)) = outlet.control.poll_recv(cx) {
            driver.on_message(driver.now(), message);
        } else if let Poll::Ready(Some(message)) = outlet.append.poll_recv(cx) {
            driver.on_message(driver.now(), message);
        } else {
            return false;
        }
        true
    }

    fn measure_peers(&mut self, status: &Status) {
        if let Some(meters) = &mut self.driver.meters {
            meters.set_peers(status, &self.resources.links.backlogs());
            meters.set_traffic(&self.resources.links.traffic());
        }
    }

    /// Updates the known peers from the membership, once it is committed.
    fn update_known_peers(&mut self, status: &Status) {
        let at = status.membership_at;
        let is_settled = at.index <= status.commit_index && status.damaged.is_none();
        let is_busy = self.stores_write.as_ref().is_some_and(|task| !task.is_finished());
        if !is_settled || is_busy || self.known_stores_at == Some(at) {
            return;
        }
        self.known_stores_at = Some(at);
        let (stores, own) = (Arc::clone(&self.known_stores), status.identity.id);
        let membership = status.membership.clone();
        let follow = self.resources.while_locked(move || stores.follow(own, &membership));
        self.stores_write = Some(tokio::task::spawn_blocking(follow));
    }

    /// Cancels a snapshot or restore, publishes the fault, closes the transport and joins the threads.
    async fn stop(self) {
        self.resources.threads.cancellation.0.cancel();
        let is_persistent = self.driver.node.is_persistent();
        let (fault, phase) = self.driver.stop();
        drop(self.sources);
        let Dedicated { links, threads, snapshots, mut removals, .. } = self.resources;
        if let Fault::Fenced { cause, .. } = fault {
            self.guard.update(|record| record.fence = record.fence.or(Some(cause)));
        }
        links.close().await;
        self.guard.save().await;
        while removals.join_next().await.is_some() {}
        if let Some(stores_write) = self.stores_write {
            // A panic was printed, and nothing else depends on it.
            drop(stores_write.await);
        }
        drop(tokio::task::spawn_blocking(move || self.known_stores.close()).await);
        let Threads { log, apply, stored, workers, .. } = threads;
        let diverged = snapshots.filter(|_| matches!(fault, Fault::Diverged { .. }));
        let diverged = diverged.map(|snapshots| (snapshots, workers.directory.upgrade()));
        drop((log, apply, stored)); // the threads drain their queues and exit
        let cause = fault.clone();
        let joined = tokio::task::spawn_blocking(move || {
            let fault = workers.join(cause);
            if let Some((snapshots, _directory)) = diverged {
                discard_diverged(&snapshots, is_persistent);
            }
            fault
        });
        phase.send_replace(Phase::Stopped(joined.await.unwrap_or(fault)));
    }
}

/// Handles up to `count` inputs from one queue without waiting.
fn drain<S: StateMachine, T>(
    driver: &mut Driver<S>,
    now: Timestamp,
    count: usize,
    next: impl FnMut() -> Option<T>,
    handle: impl Fn(&mut Driver<S>, Timestamp, T),
) {
    std::iter::from_fn(next).take(count.min(TURN_MAX)).for_each(|item| handle(driver, now, item));
}

impl<S: StateMachine> Dedicated<S> {
    fn spawn_removal(&mut self, remove: impl FnOnce(&Snapshots) + Send + 'static) {
        if let Some(files) = self.snapshots.clone() {
            while self.removals.try_join_next().is_some() {}
            self.removals.spawn_blocking(self.while_locked(move || remove(&files)));
        }
    }

    /// Wraps a blocking task that writes to the data directory. It can outlive the runtime.
    fn while_locked<F: FnOnce()>(&self, write: F) -> impl FnOnce() + use<S, F> {
        let directory = self.threads.workers.directory.clone();
        move || {
            if let Some(_directory) = directory.upgrade() {
                write();
            }
        }
    }
}

/// Ignores send errors: a thread that exited reports its own fault.
impl<S: StateMachine> Resources<S> for Dedicated<S> {
    fn send(&mut self, envelope: Envelope) {
        self.links.send(envelope);
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        self.threads.log.submit(job).map_err(|_| Fault::Panicked { part: log_thread::PART })
    }

    fn apply(&mut self, job: ApplyJob<S>) {
        self.threads.apply.submit(job);
    }

    fn read_stored(&mut self, read: StoredRead) {
        drop(self.threads.stored.send(read));
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        self.snapshots.as_ref()
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.links.send_snapshot(transfer);
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        let snapshots = self.snapshots.as_ref().filter(|_| !self.has_strict_log_limit)?;
        Some(snapshots.newest()?.bytes)
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.links.cancel_snapshot(to, session);
    }

    fn settle_snapshots(&mut self, durable: Index) {
        if let Some(files) = &self.snapshots {
            files.settle(durable);
        }
    }

    fn remove_snapshots(&mut self, upto: Index) {
        if let Some(files) = &self.snapshots {
            self.spawn_removal(start_removal(files, upto));
        }
    }

    fn remove_fallback(&mut self, newest: Index) {
        self.spawn_removal(move |files| remove_fallback(files, newest));
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        self.links.tell_hashes(&hashes);
    }

    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        self.links.send_extension(to, &extension)
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        self.has_new_members = true;
        self.links.set_members(&membership);
    }
}
