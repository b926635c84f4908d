//! The clocks, network and executor of simulated hosts. They only record requests, and the event
//! loop decides when these take effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kontiki::{
    clock::{BoxFuture, Clock, Timestamp},
    groups::HostId,
    unstable::{Executor, HostLane, Job, Network, Pool},
};

use crate::kernel::{Channel, Clock as Drift, Meter, Timers, Wakeups, lock};

/// The queue of the snapshot lane, which holds the windows of all transfers as in production.
const SNAPSHOT_QUEUE_BYTES: usize = 32 << 20;

/// A host and the number of its start.
pub(super) type Process = (u64, u64);

/// Something that runs in turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Actor {
    Engine(Process),
    Log(Process),
    Preallocator(Process),
    Task(u64),
    /// The link from one host to another.
    Link(u64, u64),
    Disk(u64),
    Timers,
}

/// The connections between all hosts, by sender and receiver.
#[derive(Default)]
pub(super) struct Connections {
    pub(super) links: BTreeMap<(u64, u64), Channel<HostLane, Vec<u8>>>,
    pub(super) disconnected: BTreeSet<(u64, u64)>,
}

/// The state that the event loop shares with everything it runs.
#[derive(Clone)]
pub(super) struct Environment {
    nanos: Arc<AtomicU64>,
    pub(super) timers: Timers,
    pub(super) wakeups: Wakeups<Actor>,
    pub(super) meter: Meter,
    pub(super) connections: Arc<Mutex<Connections>>,
    pub(super) submitted: Arc<Mutex<Vec<(Process, Pool, Job)>>>,
}

impl Environment {
    pub(super) fn new() -> Self {
        let nanos = Arc::default();
        Self {
            timers: Timers::new(Arc::clone(&nanos)),
            nanos,
            wakeups: Wakeups::default(),
            meter: Meter::default(),
            connections: Arc::default(),
            submitted: Arc::default(),
        }
    }

    pub(super) fn now(&self) -> Timestamp {
        self.timers.now()
    }

    pub(super) fn advance_to(&self, at: Timestamp) {
        self.nanos.fetch_max(at.0, Ordering::Relaxed);
    }

    pub(super) fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.timers.sleep_until(self.now() + duration)
    }

    pub(super) fn clock(&self, drift: Drift) -> HostClock {
        HostClock { timers: self.timers.clone(), meter: self.meter.clone(), drift }
    }

    pub(super) fn network(&self, host: u64, queue_bytes: usize) -> Box<dyn Network> {
        Box::new(SimNetwork {
            environment: self.clone(),
            host,
            queue_bytes,
            known: BTreeSet::new(),
        })
    }

    pub(super) fn executor(&self, process: Process) -> Box<dyn Executor> {
        Box::new(SimExecutor(self.clone(), process))
    }
}

/// The clock of one process. Inside a job, it includes the job's computation time so far.
pub(super) struct HostClock {
    timers: Timers,
    meter: Meter,
    drift: Drift,
}

impl fmt::Debug for HostClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostClock").finish_non_exhaustive()
    }
}

impl Clock for HostClock {
    fn now(&self) -> Timestamp {
        self.drift.at((self.timers.now() + self.meter.time()).0)
    }

    fn sleep_until(&self, at: Timestamp) -> BoxFuture<'static, ()> {
        self.timers.sleep_until(Timestamp(self.drift.when(at)))
    }
}

struct SimNetwork {
    environment: Environment,
    host: u64,
    /// The send queue of each control and append lane.
    queue_bytes: usize,
    /// The hosts whose address this one knows.
    known: BTreeSet<u64>,
}

impl Network for SimNetwork {
    fn set_address(&mut self, host: HostId, address: &str) {
        assert_eq!(address, address_of(host.0), "{host} was given another host's address");
        self.known.insert(host.0);
    }

    fn remove(&mut self, host: HostId) {
        self.known.remove(&host.0);
    }

    fn room(&self, HostId(to): HostId, lane: HostLane) -> Option<usize> {
        let (connections, link) = (lock(&self.environment.connections), (self.host, to));
        let limit = match lane {
            HostLane::Control | HostLane::Append => self.queue_bytes,
            HostLane::Snapshot => SNAPSHOT_QUEUE_BYTES,
        };
        let is_connected = self.known.contains(&to) && !connections.disconnected.contains(&link);
        is_connected
            .then(|| connections.links.get(&link).map_or(limit, |it| it.free_bytes(lane, limit)))
    }

    fn send(&mut self, HostId(to): HostId, lane: HostLane, frame: Vec<u8>) {
        let mut connections = lock(&self.environment.connections);
        let link = connections.links.entry((self.host, to)).or_default();
        link.push(self.environment.now(), lane, frame.len(), frame);
        self.environment.wakeups.wake(Actor::Link(self.host, to));
    }
}

pub(super) fn address_of(host: u64) -> String {
    format!("host-{host}:7000")
}

struct SimExecutor(Environment, Process);

impl Executor for SimExecutor {
    fn submit(&mut self, jobs: &mut Vec<(Pool, Job)>) {
        lock(&self.0.submitted).extend(jobs.drain(..).map(|(pool, job)| (self.1, pool, job)));
    }
}
