//! The engine: the single owner of a host's groups.
//!
//! Each turn drains the inbox, runs the groups that are ready, and then hands their writes, jobs and
//! frames to the log, the pools and the network, each as one batch.

mod balancing;
mod creation;
mod fencing;
mod health;
mod lifecycle;
mod maintenance;
mod queries;
mod receive;
mod recovery;
mod replacement;
mod restore;
mod stores;
mod subscriptions;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    io::Read,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
};

use kontiki_log::{
    RecyclingGate,
    shared::{GroupId, HostId, HostIdentity, RegistryRecord, ReplicaFiles, SharedOpened},
};
use kontiki_raft::{Bytes, Config, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

pub(super) use self::recovery::Survivor;
use self::{
    balancing::Balancer,
    lifecycle::Entry,
    queries::{Purpose, Queries, Request},
    recovery::Recovery,
    restore::Restored,
};
use super::{
    Executor, GroupError, HostStatus, Network, RecoveryReport,
    api::{
        events::{Subscribers, Subscription},
        handle::Directory,
        machines::{Kind, Opened},
    },
    log_writer::{Admission, LogReport, LogRequest},
    memory::MemoryBudget,
    net::{
        peers::Peers,
        survey::{Findings, Question},
        transfers::{TransferEvent, Transfers},
        wire::{Heartbeat, Load},
    },
    replica::{
        group::{Context, Group, Usage},
        instance::Outputs,
        kind,
        quiescence::{WakeQueue, mix},
        snapshot_slots::SnapshotSlots,
    },
};
use crate::{
    Fault, StartError,
    clock::Clock,
    multi::metrics::HostMetrics,
    node_logic::NodeSettings,
    runtime::{
        driver::ExitGuard,
        event_loop::{Next, Runnable},
        handle_parts::Phase,
        mailbox::Mailbox,
        queue_budget::QueueBudget,
        scheduler::Scheduler,
    },
    with_causes,
};

/// Metrics, addresses and maintenance are handled at every tenth heartbeat.
const SLOW_TICKS: u64 = 10;

/// A snapshot transfer fails after this many election timeouts of silence.
const TRANSFER_TIMEOUTS: u32 = 3;

pub(super) type Reply = oneshot::Sender<Result<(), GroupError>>;
pub(super) type Kinds = BTreeMap<Arc<str>, Arc<dyn Kind>>;

pub(super) enum Input {
    /// The permit holds the frame's share of its connection's capacity.
    Frame(HostId, Bytes, Option<OwnedSemaphorePermit>),
    PeerExited(HostId),
    Command(Command),
    Log(Vec<LogReport>),
    Opened(GroupId, Result<Opened, StartError>),
    Inspected(GroupId, Box<Result<Survivor, StartError>>),
    Restored(Box<Restored>),
    /// Nothing uses the replica's data any more.
    Released(GroupId),
    /// The result of removing the data of a replica with a tombstone.
    Cleaned(GroupId, bool),
    Transfer(TransferEvent),
    SnapshotSlotFreed,
    /// Stops the host.
    Failed(Fault),
}

/// A request from a [`Host`](super::Host).
pub(super) enum Command {
    Create {
        group: GroupId,
        kind: Arc<str>,
        hosts: Vec<HostId>,
        witness: Option<HostId>,
        reply: Reply,
    },
    /// Checks that `host` can take a replica of the group.
    CheckTarget {
        group: GroupId,
        host: HostId,
        is_witness: bool,
        reply: Reply,
    },
    /// Checks that this host's discarded replica was moved to `host`.
    ConfirmDeparture {
        group: GroupId,
        host: HostId,
        reply: Reply,
    },
    /// Waits for a replica to open. A stopped one is restarted if `restarts` is set.
    Open {
        group: GroupId,
        restarts: bool,
        reply: Reply,
    },
    /// Discards the replica of a group whose deletion is committed.
    Discard {
        group: GroupId,
        reply: Reply,
    },
    /// Discards a stopped replica without the agreement of its group.
    Abandon {
        group: GroupId,
        reply: Reply,
    },
    /// Checks that `host` has no replica that a restored group would conflict with.
    CheckVacancy {
        group: GroupId,
        kind: Arc<str>,
        host: HostId,
        reply: Reply,
    },
    Restore {
        group: GroupId,
        kind: Arc<str>,
        hosts: Vec<HostId>,
        backup: Box<dyn Read + Send>,
        reply: Reply,
    },
    /// Makes the replica of `cluster` the only voter of its group. `report` is sent before `reply`.
    Recover {
        group: GroupId,
        cluster: u64,
        hosts: Vec<HostId>,
        report: oneshot::Sender<RecoveryReport>,
        reply: Reply,
    },
    AddPeer(HostId, String),
    /// Stops the host once its leaders have transferred their leadership.
    Shutdown,
    Status(oneshot::Sender<HostStatus>),
    Subscribe(Subscription),
    Survey(Question, oneshot::Sender<Findings>),
}

/// Delivers the frames that a [`Network`] receives.
#[derive(Clone)]
pub struct FrameSink(pub(super) Mailbox<Input>);

impl FrameSink {
    /// Queues a frame for the host, which drops `permit` once it has handled the frame.
    pub fn deliver(&self, from: HostId, frame: Bytes, permit: Option<OwnedSemaphorePermit>) {
        self.0.push(Input::Frame(from, frame, permit));
    }

    /// Reports evidence that a host's process has exited. Deliver its remaining frames first. See
    /// [`Inbox::peer_exited`](crate::transport::Inbox::peer_exited).
    pub fn peer_exited(&self, host: HostId) {
        self.0.push(Input::PeerExited(host));
    }
}

impl fmt::Debug for FrameSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameSink").finish_non_exhaustive()
    }
}

/// The settings and shared handles of an engine.
pub(super) struct Setup {
    pub(super) config: Config,
    pub(super) settings: NodeSettings,
    pub(super) address: Arc<str>,
    pub(super) peers: BTreeMap<HostId, String>,
    pub(super) memory_budget: usize,
    /// Receives the memory usage after each turn.
    pub(super) memory_bytes: Arc<AtomicUsize>,
    pub(super) is_quiescence_enabled: bool,
    pub(super) balances_leaders: bool,
    pub(super) has_group_metrics: bool,
    pub(super) requires_two_copies: bool,
    pub(super) kinds: Arc<Kinds>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) seed: u64,
    pub(super) inbox: Mailbox<Input>,
    pub(super) log: Mailbox<LogRequest>,
    pub(super) recycling_gate: RecyclingGate,
    pub(super) directory: Arc<Directory>,
}

pub(super) struct Engine {
    phase: ExitGuard,
    setup: Setup,
    identity: HostIdentity,
    executor: Box<dyn Executor>,
    files: ReplicaFiles,
    /// The byte limit of all groups' request queues.
    queue_budget: QueueBudget,
    context: Context,
    groups: Scheduler<Group>,
    /// All replicas and tombstones.
    entries: BTreeMap<GroupId, Entry>,
    /// The number of replicas whose data is in use.
    occupied: usize,
    failed_cleanups: Vec<GroupId>,
    /// The groups whose backups are being stored. Each counts as occupied.
    restoring: BTreeSet<GroupId>,
    /// The epoch in which each peer has received the current list of superseded clusters.
    announced: BTreeMap<HostId, u64>,
    /// Includes all replicas that have stopped and are not being discarded.
    stopped: BTreeSet<GroupId>,
    /// The number of stored replicas that have not been loaded since the host started.
    unloaded: usize,
    wakes: WakeQueue,
    queries: Queries,
    balancer: Balancer,
    /// The log's unacknowledged marks, and when they were sent.
    marks: VecDeque<(u64, Timestamp)>,
    next_mark: u64,
    log_bytes: u64,
    /// Until this time, a required purge counts as waiting for a snapshot that does not fit.
    purge_blocked_until: Timestamp,
    metrics: HostMetrics,
    tick_at: Timestamp,
    ticks: u64,
    is_draining: bool,
    /// Set once the host is stopping.
    fault: Option<Fault>,
}

impl Engine {
    pub(super) fn new(
        mut setup: Setup,
        opened: SharedOpened,
        (network, executor): (Box<dyn Network>, Box<dyn Executor>),
        phase: watch::Sender<Phase>,
    ) -> Self {
        let SharedOpened { identity, peers: recorded, groups, files, .. } = opened;
        let mut peers = Peers::new(network, identity.store, setup.random());
        for (&host, address) in setup.peers.iter().filter(|(host, _)| **host != identity.host) {
            peers.configure(host, address);
        }
        recorded.into_iter().for_each(|(host, record)| peers.on_recorded(host, record));
        let context = Context {
            heartbeat_interval: setup.config.heartbeat_interval,
            election_timeout: setup.config.election_timeout,
            is_quiescence_enabled: setup.is_quiescence_enabled,
            memory: MemoryBudget::new(setup.memory_budget),
            is_full: false,
            admission: Admission::default(),
            is_stalled: false,
            peers,
            transfers: Transfers::new(setup.inbox.clone(), setup.random(), setup.memory_budget),
            snapshot_slots: SnapshotSlots::new(setup.inbox.clone()),
            log: Vec::new(),
            outputs: Outputs::default(),
            totals: Usage::default(),
            subscribers: Subscribers::default(),
        };
        let queue_bytes = (setup.memory_budget / 4).max(setup.config.entry_bytes_max);
        let mut engine = Self {
            phase: ExitGuard(phase),
            identity,
            executor,
            files,
            queue_budget: QueueBudget::new(queue_bytes),
            context,
            groups: Scheduler::default(),
            entries: BTreeMap::new(),
            occupied: 0,
            failed_cleanups: Vec::new(),
            restoring: BTreeSet::new(),
            announced: BTreeMap::new(),
            stopped: BTreeSet::new(),
            unloaded: 0,
            wakes: WakeQueue::new(setup.random()),
            queries: Queries::new(setup.random()),
            balancer: Balancer::new(setup.config.election_timeout),
            marks: VecDeque::new(),
            next_mark: 0,
            log_bytes: 0,
            purge_blocked_until: Timestamp(0),
            metrics: HostMetrics::new(identity.host),
            tick_at: setup.clock.now(),
            ticks: 0,
            is_draining: false,
            fault: None,
            setup,
        };
        groups.into_values().for_each(|registration| engine.restore(registration));
        engine
    }

    fn on_input(&mut self, now: Timestamp, input: Input) {
        match input {
            Input::Frame(..) | Input::PeerExited(_) | Input::Command(_) if self.fault.is_some() => {
            }
            Input::Frame(from, frame, _permit) => self.on_frame(now, from, frame),
            Input::PeerExited(host) => {
                self.context.peers.on_exited(host);
                self.report_exits(now);
            }
            Input::Command(command) => self.on_command(now, command),
            Input::Log(reports) => reports.into_iter().for_each(|it| self.on_log(now, it)),
            Input::Opened(group, result) => self.on_opened(group, result),
            Input::Inspected(group, result) => self.on_inspected(group, *result),
            Input::Restored(restored) => self.on_restored(*restored),
            Input::Released(group) => self.on_released(group),
            Input::Cleaned(group, is_done) => self.on_cleaned(group, is_done),
            Input::Transfer(event) => {
                self.context.transfers.on_event(now, event, &mut self.context.peers);
            }
            Input::SnapshotSlotFreed => self.context.snapshot_slots.on_freed(),
            Input::Failed(fault) => self.fail(fault),
        }
    }

    fn on_command(&mut self, now: Timestamp, command: Command) {
        match command {
            Command::Create { group, kind, hosts, witness, reply } => {
                let purpose = Purpose::Found;
                self.begin_creation(now, Request { group, kind, hosts, witness, purpose, reply });
            }
            Command::CheckTarget { group, host, is_witness, reply } => {
                self.check_target(now, group, host, is_witness, reply);
            }
            Command::ConfirmDeparture { group, host, reply } => {
                self.confirm_departure(now, group, host, reply);
            }
            Command::Open { group, restarts, reply } => self.open(group, restarts, reply),
            Command::Discard { group, reply } => self.discard(group, reply),
            Command::Abandon { group, reply } => self.abandon(group, reply),
            Command::CheckVacancy { group, kind, host, reply } => {
                self.check_vacancy(now, group, kind, host, reply);
            }
            Command::Restore { group, kind, hosts, backup, reply } => {
                self.begin_restore((group, kind), &hosts, backup, reply);
            }
            Command::Recover { group, cluster, hosts, report, reply } => {
                self.begin_recovery(now, (group, cluster), Recovery { hosts, report, reply });
            }
            Command::AddPeer(host, address) if host != self.identity.host => {
                self.context.peers.configure(host, &address);
            }
            Command::AddPeer(..) => {}
            Command::Shutdown => {
                self.is_draining = true;
                self.stop_all();
            }
            Command::Status(reply) => drop(reply.send(self.status(now))),
            Command::Subscribe(reply) => self.subscribe(reply),
            Command::Survey(question, reply) => self.begin_survey(now, question, reply),
        }
    }

    fn on_log(&mut self, now: Timestamp, report: LogReport) {
        match report {
            LogReport::Event(group, event) => {
                if let Some(group) = self.schedule(now, group) {
                    group.instance.on_log(now, event);
                }
            }
            LogReport::Compact(group, upto, urgency) => self.on_compact(now, group, upto, urgency),
            LogReport::Held(group, hold) => self.on_held(now, group, hold),
            LogReport::Loaded(group, loaded) => self.on_loaded(group, *loaded),
            LogReport::Recorded(RegistryRecord::Peer(host, record)) => {
                self.context.peers.on_recorded(host, record);
            }
            LogReport::Recorded(
                RegistryRecord::Removed(group) | RegistryRecord::Deleted(group),
            ) => {
                self.clean(group);
            }
            LogReport::Recorded(RegistryRecord::Cleaned(group)) => self.on_gone(group),
            LogReport::Recorded(RegistryRecord::Replica(_)) => {} // reported as `Loaded`
            LogReport::Progress { mark, is_full, admission_limit, usage } => {
                self.context.admission.set_limit(admission_limit);
                while self.marks.pop_front_if(|(sent, _)| *sent <= mark).is_some() {}
                self.log_bytes = usage.segment_bytes;
                match (std::mem::replace(&mut self.context.is_full, is_full), is_full) {
                    (false, true) => tracing::error!(
                        "disk is full; rejecting writes that need space until space is freed"
                    ),
                    (true, false) => tracing::info!("disk space is available again"),
                    _ => {}
                }
            }
            LogReport::Failed(error) => self.fail(Fault::Log(Arc::new(error))),
        }
    }

    /// Returns a running group that is about to get an input.
    fn schedule(&mut self, now: Timestamp, id: GroupId) -> Option<&mut Group> {
        let group = self.groups.schedule(id)?;
        group.refresh(now, &self.context.peers);
        Some(group)
    }

    /// Stops all groups, and then the host.
    fn fail(&mut self, fault: Fault) {
        if self.fault.is_some() {
            return;
        }
        if !matches!(fault, Fault::Shutdown) {
            tracing::error!(error = with_causes(&fault), "stopping the host after a fatal error");
        }
        self.phase.0.send_replace(Phase::Stopping(fault.clone()));
        self.fault = Some(fault);
        self.stop_all();
    }

    fn stop_all(&mut self) {
        // A replica's veto ends when it stops, while the other groups may still write.
        self.setup.recycling_gate.close();
        for group in self.groups.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            self.advance(group);
        }
    }

    /// Runs once per heartbeat interval, regardless of the number of groups.
    fn tick(&mut self, now: Timestamp) {
        let load = self.load_report();
        let Context { heartbeat_interval, election_timeout, peers, transfers, .. } =
            &mut self.context;
        // If this process was paused, the peers' frames may not have been read yet.
        if now < self.tick_at + *heartbeat_interval || self.ticks.is_multiple_of(SLOW_TICKS) {
            peers.expire(now, *election_timeout);
        }
        self.tick_at = now + *heartbeat_interval;
        self.ticks += 1;
        let (stall_timeout, oldest) = (self.setup.config.storage_stall_timeout, self.marks.front());
        let is_stalled = oldest.is_some_and(|(_, sent_at)| *sent_at + stall_timeout <= now);
        let heartbeat = Heartbeat {
            is_stalled,
            accepts_quiescence: self.setup.is_quiescence_enabled,
            address: Arc::clone(&self.setup.address),
            load,
        };
        let is_slow_tick = self.ticks.is_multiple_of(SLOW_TICKS);
        peers.send_heartbeats(&heartbeat, is_slow_tick);
        let timeout = *election_timeout * TRANSFER_TIMEOUTS;
        transfers.tick(now, timeout, peers);
        if !std::mem::replace(&mut self.context.is_stalled, is_stalled) && is_stalled {
            tracing::warn!("the log's disk is stalled; leaders on this host are stepping down");
        }
        self.retry_queries(now);
        if is_slow_tick {
            self.metrics.set(&self.status(now));
            self.maintain();
            self.correct_peer_stores();
            self.balance_leaders(now);
        }
    }

    /// Returns the load that this host's heartbeats report.
    fn load_report(&self) -> Load {
        let is_caught_up = self.unloaded == 0 && self.context.totals.replaying == 0;
        let Usage { running, witnesses, .. } = self.context.totals;
        let can_lead = witnesses == 0 || witnesses < running;
        let is_ready = can_lead && is_caught_up && !self.is_draining && !self.context.is_full;
        Load {
            leaders: self.context.totals.leaders as u64,
            healthy_peers: self.context.peers.healthy().len() as u64,
            accepts_leaders: self.setup.balances_leaders && is_ready,
        }
    }

    fn balance_leaders(&mut self, now: Timestamp) {
        let own = self.load_report();
        let random = || self.setup.random();
        for (id, to) in self.balancer.plan(now, own, &self.context.peers, &self.groups, random) {
            let Some(group) = self.groups.schedule(id) else { continue };
            group.refresh(now, &self.context.peers);
            self.balancer.transfer(now, group, to);
        }
    }

    fn run_groups(&mut self, now: Timestamp, waker: &Waker) {
        let (context, mut stopped) = (&mut self.context, Vec::new());
        self.groups.run_round(now, waker, &mut stopped, |group, waker| {
            group.refresh(now, &context.peers);
            group.turn(waker, context)
        });
        stopped.into_iter().for_each(|(_, group)| self.on_stopped(group));
    }

    /// Hands the results of a turn to the transfers, the log, the pools and the network.
    fn flush(&mut self, now: Timestamp) {
        self.context.transfers.start_queued(now, &self.context.peers);
        for (group, notice) in std::mem::take(&mut self.context.transfers.notices) {
            if let Some(group) = self.schedule(now, group) {
                group.instance.on_notice(now, notice);
            }
        }
        while !self.is_draining
            && let Some((group, slot)) = self.context.snapshot_slots.grant()
        {
            if let Some(group) = self.schedule(now, group) {
                group.instance.on_snapshot_slot(slot);
            }
        }
        self.setup.memory_bytes.store(self.context.memory.used(), Ordering::Relaxed);
        let Context { log, outputs, transfers, peers, .. } = &mut self.context;
        if !log.is_empty() {
            self.next_mark += 1;
            self.marks.push_back((self.next_mark, now));
            self.setup.log.extend(log.drain(..).chain([LogRequest::Mark(self.next_mark)]));
        }
        peers.flush();
        outputs.jobs.append(&mut transfers.jobs);
        if !outputs.jobs.is_empty() {
            self.executor.submit(&mut outputs.jobs);
        }
    }

    fn status(&self, now: Timestamp) -> HostStatus {
        let Context { totals, memory, peers, is_full, transfers, .. } = &self.context;
        // Other groups can still write, but the operator must free space for the affected replica.
        let lacks_snapshot_space = now < self.purge_blocked_until || transfers.lacks_space();
        HostStatus {
            running_groups: totals.running,
            quiescent_groups: totals.quiescent,
            stopped_groups: self.stopped_count(),
            leaders: totals.leaders,
            witnesses: totals.witnesses,
            degraded_groups: totals.degraded,
            single_copy_entries: totals.single_copy_entries,
            memory_bytes: memory.used(),
            log_bytes: self.log_bytes,
            is_storage_full: *is_full || lacks_snapshot_space,
            peers: peers.status(),
        }
    }
}

impl Runnable for Engine {
    fn turn(&mut self, waker: &Waker) -> Next {
        // No input may be newer than its timestamp. See `Driver::turn`.
        let inputs = self.setup.inbox.take(waker);
        let now = self.setup.clock.now();
        inputs.into_iter().for_each(|input| self.on_input(now, input));
        if self.tick_at <= now && self.fault.is_none() {
            self.tick(now);
        }
        self.on_health_changes(now);
        self.wakes.release(now, &mut self.groups, &self.context);
        self.run_groups(now, waker);
        if self.is_draining && self.context.totals.running == 0 {
            self.fail(Fault::Shutdown);
        }
        self.flush(now);
        match self.groups.next() {
            _ if self.fault.is_some() && self.occupied == 0 => Next::Stop,
            Next::Wait(at) => {
                let tick_at = self.fault.is_none().then_some(self.tick_at);
                let (wake_at, flush_at) =
                    (self.wakes.next_deadline(), self.context.peers.next_flush(now));
                Next::Wait([at, tick_at, wake_at, flush_at].into_iter().flatten().min())
            }
            next => next,
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.phase.publish();
        self.setup.log.push(LogRequest::Stop);
        drop(self.setup.inbox.close());
    }
}

impl Setup {
    fn machines(&self, kind: &str) -> Option<Arc<dyn Kind>> {
        self.kinds.get(kind::machines(kind)).cloned()
    }

    fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(self.seed)
    }
}
