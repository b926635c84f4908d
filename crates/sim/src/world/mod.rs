//! The simulation's event loop: one queue, one seed and virtual time.
//!
//! Every node runs the production driver, [`Raft`](kontiki::Raft) handle and
//! [`Log`](kontiki_log::Log) on a simulated disk, and messages go through the real codec. Work that a thread does in production
//! (writing the log, applying entries, reading old entries) is an event with a seeded delay. Thread
//! interleavings thus become reproducible event orders.
//!
//! The [`InvariantChecker`] runs after every event. The first violation ends the run.

pub(crate) mod application;
pub(crate) mod batches;
pub(crate) mod clients;
mod congestion;
pub(crate) mod connections;
mod exits;
mod faults;
#[cfg(feature = "store")]
pub(crate) mod kv;
pub(crate) mod machine;
mod members;
pub(crate) mod network;
#[cfg(not(feature = "store"))]
mod no_store;
pub(crate) mod node;
#[cfg(feature = "server")]
mod rebuild;
pub(crate) mod runtime;
pub(crate) mod versions;
pub(crate) mod what;
mod witnesses;

use std::{cell::RefCell, collections::BTreeSet, path::Path, rc::Rc, sync::Arc, time::Duration};

use kontiki_disk::sim::{Habits, SimDisk};
use kontiki_log::LogOptions;
use kontiki_raft::{Bytes, Config, Index, Membership, NodeId, Timestamp};
#[cfg(feature = "store")]
use kontiki_store::StoreOptions;

#[cfg(feature = "store")]
use crate::world::clients::{leases::Holder, locks::Locker, watchers::Watchers};
use crate::{
    check::{
        invariants::{InvariantChecker, Violation},
        linear::{self, NotLinearizable},
        model::ReferenceModel,
        requests::{Request, Requests},
    },
    kernel::{Dice, EventQueue, Stream, nanos},
    report::trace::{Failure, Note, Recorder},
    world::{
        application::Application,
        machine::MachineKind,
        network::{Network, NetworkSettings},
        node::{Counts, Node, NodeEvent, NodeStatus, Saved},
        runtime::backups::CompletedBackup,
        versions::Versions,
    },
};
#[cfg(not(feature = "store"))]
use no_store::{self as kv, StoreOptions};

/// The parameters of a simulation run.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Determines every random decision.
    pub seed: u64,
    /// The initial number of voters, from 1 to 7.
    pub nodes: u64,
    /// The network's latency and fault rates.
    pub network: NetworkSettings,
    /// The minimum and maximum sync latency.
    pub sync: (Duration, Duration),
    /// The rate of stalled writes, per million. A stalled write takes up to 100 times as long.
    pub stalls: u64,
    /// Optional file system behaviors.
    pub disk: Habits,
    /// The rate of log reads that take several seconds, per million.
    pub slow_reads: u64,
    /// The minimum and maximum time to apply a batch.
    pub apply: (Duration, Duration),
    /// The type of state machine.
    pub machine: MachineKind,
    /// The maximum clock drift, in parts per million.
    pub clock_drift: u64,
    /// The maximum delay of a timer.
    pub timer_lateness: Duration,
    /// The timeout for client requests.
    pub request_timeout: Duration,
    /// The applied bytes between automatic snapshots. Zero disables them.
    pub snapshot_bytes: u64,
    /// Like `snapshot_bytes`, but counted in commands.
    pub snapshot_commands: u64,
    /// The minimum and maximum time to write a snapshot.
    pub snapshot_time: (Duration, Duration),
    /// The size of a snapshot chunk.
    pub chunk_bytes: u64,
    /// The rate of snapshot chunks corrupted in transit, per million.
    pub chunk_damage: u64,
    /// The rate at which undelivered messages are reported to their sender, per million.
    pub given_back: u64,
    /// Whether the nodes have different election priorities.
    pub has_priorities: bool,
    /// Whether transports report the store IDs of their peers.
    pub has_stores: bool,
    /// The node configuration. The simulator sets each node's identity and seed.
    pub config: Config,
    /// The log options.
    pub log: LogOptions,
    /// The store options, used with [`MachineKind::Store`].
    pub store: StoreOptions,
    /// The minimum and maximum delay before a store flushes.
    pub store_flush: (Duration, Duration),
    /// Whether the nodes start on an older version and undergo a rolling upgrade.
    pub has_versions: bool,
    /// The number of clients that watch keys. Requires [`MachineKind::Store`].
    pub watchers: u64,
    /// The number of clients that hold leases. Requires [`MachineKind::Store`].
    pub lease_holders: u64,
    /// The number of clients that acquire locks. Requires [`MachineKind::Store`].
    pub lockers: u64,
    /// The size of a store's event buffer for slow watchers.
    pub watch_bytes_max: usize,
}

impl Setup {
    /// Creates a fault-free setup with the reliable lab network, a fast disk and default settings.
    #[must_use]
    pub fn new(seed: u64, nodes: u64) -> Self {
        let log =
            LogOptions { segment_bytes: SEGMENT_BYTES, spares: 1, seed, ..LogOptions::default() };
        Self {
            seed,
            nodes,
            network: NetworkSettings::reliable(),
            sync: (Duration::from_micros(50), Duration::from_micros(500)),
            stalls: 0,
            disk: Habits::default(),
            slow_reads: 0,
            apply: (Duration::from_micros(5), Duration::from_micros(50)),
            machine: MachineKind::Memory,
            clock_drift: 0,
            timer_lateness: Duration::ZERO,
            request_timeout: Duration::from_secs(5),
            snapshot_bytes: 0,
            snapshot_commands: 0,
            snapshot_time: (Duration::from_micros(100), Duration::from_millis(100)),
            chunk_bytes: 16 * 1024,
            chunk_damage: 0,
            given_back: 0,
            has_priorities: false,
            has_stores: false,
            config: Config::new(NodeId(1), 0),
            log,
            store: StoreOptions { segment_bytes: SEGMENT_BYTES, secret: seed, ..<_>::default() },
            store_flush: (Duration::from_millis(1), Duration::from_millis(100)),
            has_versions: false,
            watchers: 0,
            lease_holders: 0,
            lockers: 0,
            watch_bytes_max: 64 << 20,
        }
    }
}

pub(crate) const CLUSTER_ID: u64 = 0x6b6f_6e74_696b_6921;

/// Small, so that a log has many segments and a restart is cheap.
const SEGMENT_BYTES: u64 = 64 * 1024;

/// A simulated cluster with its network and disks.
#[derive(Debug)]
#[doc(alias = "Simulator")]
pub struct World {
    /// Runs on the nodes instead of the built-in state machine.
    pub(crate) application: Option<Rc<dyn Application>>,
    pub(crate) setup: Setup,
    /// The cluster ID, which only a restore changes.
    pub(crate) cluster: u64,
    /// The backups that were completed.
    pub(crate) backups: Vec<CompletedBackup>,
    /// See [`kontiki::Builder::strict_log_limit`].
    pub(crate) has_strict_log_limit: bool,
    /// Whether peers receive exit evidence, and some commands are declared unique.
    pub(crate) has_failover: bool,
    /// See [`kontiki::Builder::require_two_copies`].
    pub(crate) requires_two_copies: bool,
    /// Whether slow leaders transfer their leadership, as those of the server do.
    pub(crate) yields_when_slow: bool,
    /// See [`kontiki::Builder::apply_early`].
    pub(crate) applies_early: bool,
    pub(crate) dice: Dice,
    /// The virtual time, in nanoseconds since the start of the run.
    pub(crate) now: u64,
    events: EventQueue<(NodeId, NodeEvent)>,
    pub(crate) network: Network,
    pub(crate) nodes: Vec<Node>,
    pub(crate) invariants: InvariantChecker,
    pub(crate) model: ReferenceModel,
    pub(crate) requests: Requests,
    pub(crate) recorder: Rc<RefCell<Recorder>>,
    /// The number of messages sent, which also numbers them.
    pub(crate) messages: u64,
    time_limit: Option<Duration>,
    /// The request number of each committed command, in log order.
    pub(crate) committed_commands: Vec<u64>,
    /// The capacity of every disk, unless a fault has reduced it.
    pub(crate) disk_capacity: u64,
    pub(crate) stored_reads: u64,
    pub(crate) slow_reads: u64,
    /// Messages rejected because a link's queue was full.
    pub(crate) refused_messages: u64,
    pub(crate) purges: u64,
    pub(crate) refused: u64,
    pub(crate) leases: u64,
    pub(crate) full_disks: u64,
    pub(crate) snapshots: SnapshotCounts,
    pub(crate) given_back: u64,
    pub(crate) store_flushes: u64,
    pub(crate) store_audits: u64,
    pub(crate) damaged_stores: u64,
    /// State machines that had to be resynchronized from a peer.
    pub(crate) lost_states: u64,
    /// The number of starts that found a recycled segment with old contents.
    pub(crate) recycled_restarts: u64,
    pub(crate) versions: Versions,
    #[cfg(feature = "store")]
    pub(crate) watchers: Watchers,
    #[cfg(feature = "store")]
    pub(crate) holders: Vec<Holder>,
    #[cfg(feature = "store")]
    pub(crate) lockers: Vec<Locker>,
    /// When each entry was committed, from index 1 on.
    pub(crate) commit_times: Vec<u64>,
    pub(crate) expired_leases: u64,
}

/// Snapshot statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SnapshotCounts {
    pub(crate) made: u64,
    pub(crate) sent: u64,
    pub(crate) broken: u64,
    pub(crate) resumed: u64,
    pub(crate) damaged: u64,
    pub(crate) rotten: u64,
    pub(crate) installed: u64,
}

impl World {
    /// Creates a cluster with all nodes stopped.
    #[must_use]
    pub fn new(setup: Setup) -> Self {
        let genesis = genesis(setup.nodes);
        Self::with_genesis(setup, &genesis)
    }

    pub(crate) fn with_genesis(setup: Setup, genesis: &Membership) -> Self {
        let dice = Dice::new(setup.seed);
        let mut world = Self {
            application: None,
            cluster: CLUSTER_ID,
            backups: Vec::new(),
            has_strict_log_limit: false,
            has_failover: false,
            requires_two_copies: false,
            yields_when_slow: false,
            applies_early: false,
            dice,
            now: 0,
            events: EventQueue::with_random_ties(dice),
            network: Network::new(setup.network.clone(), dice, queue_bytes_max(&setup.config)),
            nodes: Vec::new(),
            invariants: InvariantChecker::new(Arc::new(genesis.clone())),
            model: ReferenceModel::default(),
            requests: Requests::default(),
            recorder: Rc::default(),
            messages: 0,
            time_limit: None,
            committed_commands: Vec::new(),
            disk_capacity: u64::MAX,
            stored_reads: 0,
            slow_reads: 0,
            refused_messages: 0,
            purges: 0,
            refused: 0,
            leases: 0,
            full_disks: 0,
            snapshots: SnapshotCounts::default(),
            given_back: 0,
            store_flushes: 0,
            store_audits: 0,
            damaged_stores: 0,
            lost_states: 0,
            recycled_restarts: 0,
            versions: Versions::default(),
            #[cfg(feature = "store")]
            watchers: Watchers::new(dice, setup.watchers),
            #[cfg(feature = "store")]
            holders: (1..=setup.lease_holders).map(|number| Holder::new(dice, number)).collect(),
            #[cfg(feature = "store")]
            lockers: (1..=setup.lockers).map(|number| Locker::new(dice, number)).collect(),
            commit_times: Vec::new(),
            expired_leases: 0,
            setup,
        };
        #[cfg(feature = "store")]
        if world.setup.machine == MachineKind::Store {
            world.model.keep_history();
        }
        for _ in 0..world.setup.nodes {
            let id = world.add_node();
            world.nodes[place(id)].genesis = Some(genesis.clone());
        }
        world
    }

    /// Adds a node with an empty disk, for the next member.
    pub(crate) fn add_node(&mut self) -> NodeId {
        let id = NodeId(u64::try_from(self.nodes.len()).unwrap_or(u64::MAX) + 1);
        let disk = SimDisk::with_seed(self.dice.roll(Stream::Crash, !id.get(), 0));
        disk.set_habits(self.setup.disk);
        disk.set_capacity(self.disk_capacity);
        disk.make_dirs(&data_dir(id)); // as an operator or the server does before the log is opened
        self.nodes.push(Node {
            disk: Arc::new(disk),
            saved: Saved::default(),
            kv_durable: Index::ZERO,
            kv_is_corrupt: false,
            kv_is_lost: false,
            abandoned: Index::ZERO,
            store_rollbacks: 0,
            has_diverged: false,
            backup: None,
            process: None,
            genesis: None,
            has_had_peers: false,
            is_apply_held: false,
            stalled_until: 0,
            sync_stalled_until: 0,
            syncs: 0,
            extra_sync_time: 0,
            is_dead: false,
            incarnations: 0,
            held: None,
            suspended_at: None,
            resumed: Duration::ZERO,
            counts: Counts::default(),
            sync_count: 0,
            apply_count: 0,
            other_count: 0,
        });
        self.invariants.add(id);
        self.network.add(id);
        id
    }

    /// Sets the event recorder. The caller can keep a reference to read the events after a panic.
    pub fn set_recorder(&mut self, recorder: Rc<RefCell<Recorder>>) {
        self.recorder = recorder;
    }

    /// Sets the virtual time after which the run fails.
    pub fn set_time_limit(&mut self, limit: Duration) {
        self.time_limit = Some(limit);
    }

    /// Returns all node IDs in ascending order.
    pub fn node_ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=u64::try_from(self.nodes.len()).unwrap_or_default()).map(NodeId)
    }

    /// Returns the virtual time since the start of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    /// Returns a hash of all events so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.recorder.borrow().digest()
    }

    /// Returns the number of events and actions so far.
    #[must_use]
    pub fn event_count(&self) -> u64 {
        self.recorder.borrow().count()
    }

    /// Returns the traffic that a node has sent.
    #[must_use]
    pub fn counts(&self, id: NodeId) -> Counts {
        self.nodes[place(id)].counts
    }

    /// Returns the traffic that all nodes have sent.
    #[must_use]
    pub fn total_counts(&self) -> Counts {
        self.nodes.iter().fold(Counts::default(), |sum, node| Counts {
            messages: sum.messages + node.counts.messages,
            bytes: sum.bytes + node.counts.bytes,
        })
    }

    /// Returns the number of times a leader was elected.
    #[must_use]
    pub fn leader_changes(&self) -> u64 {
        self.invariants.leader_changes
    }

    /// Returns the number of log truncations.
    #[must_use]
    pub fn truncations(&self) -> u64 {
        self.invariants.truncations
    }

    /// Returns the number of in-flight log records lost in crashes.
    #[must_use]
    pub fn lost_records(&self) -> u64 {
        self.invariants.torn_records
    }

    /// Returns the highest committed index.
    #[must_use]
    pub fn committed_index(&self) -> Index {
        self.invariants.committed_index()
    }

    /// Returns the request number of the nth committed command, counting from 1 and skipping no-op
    /// entries.
    #[must_use]
    pub fn committed_command(&self, number: u64) -> Option<u64> {
        let at = usize::try_from(number.checked_sub(1)?).ok()?;
        self.committed_commands.get(at).copied()
    }

    /// Returns the last entry that is durable on a node's disk.
    #[must_use]
    pub fn durable_last(&self, id: NodeId) -> kontiki_raft::EntryId {
        self.invariants.durable_last(id)
    }

    /// Looks up a request by its number.
    #[must_use]
    pub fn request(&self, number: u64) -> Option<&Request> {
        self.requests.get(number)
    }

    /// Checks that the client history of every register is linearizable.
    ///
    /// # Errors
    ///
    /// Returns the first register that fails the check.
    pub fn check_linearizable(&self) -> Result<(), Box<NotLinearizable<u64, Bytes>>> {
        // Keys with appends are not registers. The reference model checks them.
        let appended: BTreeSet<u64> =
            self.requests.all().iter().filter_map(Request::appends_to).collect();
        let operations = self.requests.all().iter().filter_map(Request::operation);
        let history: Vec<_> = operations.filter(|op| !appended.contains(&op.key)).collect();
        linear::check(&history)
    }

    /// Returns all requests, indexed by request number.
    #[must_use]
    pub fn all_requests(&self) -> &[Request] {
        self.requests.all()
    }

    /// Returns a node's status, or `None` if the node is down.
    #[must_use]
    pub fn status(&self, id: NodeId) -> Option<NodeStatus> {
        let process = self.nodes[place(id)].process.as_ref()?;
        let status = process.node.status();
        Some(NodeStatus {
            role: status.soft_state.role,
            term: status.soft_state.term,
            leader: status.soft_state.leader,
            commit: status.commit_index,
            applied: if self.is_witness(id) { status.applied_index } else { process.applied() },
            commands: self.invariants.commands_at(process.applied()),
            last: status.last,
        })
    }

    /// Returns `true` if the node's process is running or paused.
    #[must_use]
    pub fn is_up(&self, id: NodeId) -> bool {
        self.nodes[place(id)].process.is_some()
    }

    /// Returns `true` if the node's process is paused.
    #[must_use]
    pub fn is_paused(&self, id: NodeId) -> bool {
        self.nodes[place(id)].held.is_some()
    }

    /// Returns the size in bytes of a node's log entries, excluding those scheduled for purging.
    #[must_use]
    pub fn state_bytes(&self, id: NodeId) -> usize {
        let asked = self.nodes[place(id)].process.as_ref().map_or(Index::ZERO, |p| p.purge_asked);
        self.invariants.bytes_after(id, asked)
    }

    /// Returns the size in bytes of a node's latest snapshot.
    #[must_use]
    pub fn snapshot_bytes(&self, id: NodeId) -> u64 {
        let process = self.nodes[place(id)].process.as_ref();
        process.and_then(|process| process.snapshots.newest()).map_or(0, |info| info.bytes)
    }

    /// Returns a node's disk.
    #[must_use]
    pub fn disk(&self, id: NodeId) -> &Arc<SimDisk> {
        &self.nodes[place(id)].disk
    }

    // ------------------------------------------------------------------------- running

    /// Processes the next event. Returns `false` if no events are pending.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn step(&mut self) -> Result<bool, Failure> {
        self.step_until(u64::MAX)
    }

    /// Processes the next event. Returns `false` if none is due by `end`.
    fn step_until(&mut self, end: u64) -> Result<bool, Failure> {
        let Some((at, (to, what))) = self.events.pop(Timestamp(end)) else { return Ok(false) };
        self.advance_to(self.now.max(at.get()));
        self.dispatch(to, what).map_err(|broken| self.failure(broken))?;
        self.poll_application()?;
        Ok(true)
    }

    fn advance_to(&mut self, now: u64) {
        self.now = now;
        self.recorder.borrow_mut().at(Duration::from_nanos(now));
        if let Some(application) = &self.application {
            application.set_time(now);
        }
    }

    pub(crate) fn poll_application(&mut self) -> Result<(), Failure> {
        self.application.clone().map_or(Ok(()), |application| application.poll(self))
    }

    /// Advances virtual time by `time`, processing all events that become due.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated or the time limit is exceeded.
    pub fn run_for(&mut self, time: Duration) -> Result<(), Failure> {
        let end = self.now + nanos(time);
        while self.step_until(end)? {}
        self.advance_to(end);
        match self.time_limit {
            Some(limit) if limit < self.now() => {
                Err(self
                    .failure(format!("the run exceeded its time limit of {} s", limit.as_secs())))
            }
            _ => Ok(()),
        }
    }

    /// Runs until the condition holds or `time` has passed, checking after every event. Returns
    /// whether the condition holds.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated or the time limit is exceeded.
    pub fn run_until(
        &mut self,
        time: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let end = self.now + nanos(time);
        loop {
            if condition(self) {
                return Ok(true);
            }
            if !self.step_until(end)? {
                self.run_for(Duration::from_nanos(end - self.now))?;
                return Ok(condition(self));
            }
        }
    }

    /// Creates a failure at the current time, with the most recent events.
    #[must_use]
    pub fn failure(&self, what: impl Into<String>) -> Failure {
        let events = self.recorder.borrow().lines();
        Failure { what: what.into(), at: self.now(), events }
    }

    pub(crate) fn schedule(&mut self, at: u64, to: NodeId, what: NodeEvent) {
        self.events.schedule(Timestamp(at), (to, what));
    }

    pub(crate) fn note(&self, note: Note) {
        self.recorder.borrow_mut().note(note);
    }

    // ----------------------------------------------------------------------------- disks

    /// Simulates a power loss on a copy of each disk and verifies that all acknowledged and
    /// committed entries survive.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk would lose such an entry.
    pub fn audit_disks(&mut self) -> Result<(), Failure> {
        self.audit().map_err(|broken| self.failure(broken))
    }

    /// Adds the contents of all disks to the run's digest.
    pub fn digest_disks(&mut self) {
        let mut recorder = self.recorder.borrow_mut();
        for node in &self.nodes {
            for path in node.disk.files() {
                recorder.bytes(path.to_string_lossy().as_bytes());
                recorder.bytes(&node.disk.content(&path));
            }
        }
    }
}

/// The queue size of one transport lane: two flow control windows and a few messages.
pub(crate) fn queue_bytes_max(config: &Config) -> u64 {
    const QUEUE_BYTES_MIN: u64 = 16 * 1024;
    2 * u64::try_from(config.inflight_bytes_max).unwrap_or(u64::MAX / 2).max(QUEUE_BYTES_MIN)
}

/// The initial membership of a cluster of this size.
fn genesis(nodes: u64) -> Membership {
    Membership::of_voters((1..=nodes).map(|id| (NodeId(id), NodeId(id).to_string())))
}

/// The directory of a node's log on its disk.
pub(crate) fn data_dir(id: NodeId) -> std::path::PathBuf {
    Path::new("/data").join(id.to_string())
}

pub(crate) fn place(id: NodeId) -> usize {
    usize::try_from(id.get().saturating_sub(1)).unwrap_or(usize::MAX)
}

/// The result of a check that may find a violation.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

pub(crate) fn encode(message: &kontiki_raft::Message) -> Bytes {
    let mut bytes = Vec::with_capacity(128);
    kontiki::codec::encode(message, &mut bytes);
    bytes.into()
}
