//! Simulated hosts, and the interface that scripts and random runs use to control them.

mod event_loop;
mod limits;
mod links;
mod work;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    fmt,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Host, LogOptions, StartError,
    clock::Timestamp,
    groups::{GroupId, HostBuilder},
    unstable::{Assembled, HostLane, JobQueue},
    with_causes,
};

pub use self::links::Links;
use self::{event_loop::Event, work::Work};
use super::{
    Coverage, Ledger,
    batches::ProcessTime,
    checker::SharedChecker,
    environment::{Actor, Environment, address_of},
};
use crate::{
    Dice, Draws, Failure, Recorder, SimDisk, Stream,
    kernel::{Channel, Clock as Drift, EventId, EventQueue, MeteredDisk, Tasks, lock},
};

/// The number of recent events that a failure reports.
const EVENTS_KEPT: usize = 60;

/// The least time until a peer has evidence of an exit.
const EXIT_DELAY: Duration = Duration::from_millis(20);

/// The size of the shared log's segments.
pub(super) const SEGMENT_BYTES: u64 = 64 << 10;

/// The size limit of the append requests in random runs.
pub(super) const APPEND_BYTES: usize = 32 << 10;

/// The handles of the running hosts, as clients see them.
pub(super) type Handles = Rc<RefCell<BTreeMap<u64, Host>>>;

struct Machine {
    disk: SimDisk,
    /// The work that waits for the disk. Each request is a flow of its own.
    disk_queue: Channel<u64, Work>,
    disk_requests: u64,
    /// The work of blocked state machines.
    blocked: Vec<Work>,
    apply_threads: usize,
    clock_drift_ppm: i32,
    starts: u64,
    running: Option<Running>,
    paused_until: Timestamp,
    stalled_until: Timestamp,
}

/// A host's process.
struct Running {
    parts: Assembled,
    pools: JobQueue,
    drift: Drift,
    /// The dedicated threads that are in a turn, and whether they have been woken during it.
    busy: BTreeMap<Actor, bool>,
}

/// Simulated hosts with IDs from 1. Their groups run [`Ledger`]s, whose safety is checked throughout.
pub struct Hosts {
    /// The network's current behavior.
    pub links: Links,
    /// Whether leaders and tombstones are checked after every turn. This is slow with many groups.
    pub observes_replicas: bool,
    /// Whether a process ends as soon as its disk returns an I/O error.
    pub exits_on_errors: bool,
    /// Whether the peers of a killed process get evidence of its exit, as they do over TCP.
    pub reports_exits: bool,
    pub(super) environment: Environment,
    pub(super) checker: SharedChecker,
    pub(super) handles: Handles,
    /// The maximum time that a job occupies its thread before it runs.
    pub(super) job_delay: Duration,
    /// Receives the events of the traced group.
    pub(super) recorder: Option<Recorder>,
    /// The bound of each host's commands and entries.
    memory_bytes_max: usize,
    queue_bytes: usize,
    configure: Box<dyn Fn(HostBuilder) -> HostBuilder>,
    machines: BTreeMap<u64, Machine>,
    tasks: Tasks<()>,
    events: EventQueue<Event>,
    /// Each actor's next turn in `events`.
    turns: BTreeMap<Actor, EventId>,
    /// When the last frame on each lane arrives.
    arrivals: BTreeMap<(u64, u64, HostLane), Timestamp>,
    sent_bytes: u64,
    draws: Draws,
    history: VecDeque<String>,
}

impl Hosts {
    /// Creates `count` stopped hosts with empty disks. `configure` is applied on every start.
    pub fn new(
        seed: u64,
        count: u64,
        configure: impl Fn(HostBuilder) -> HostBuilder + 'static,
    ) -> Self {
        let machine = |host| Machine {
            disk: SimDisk::with_seed(seed ^ host),
            disk_queue: Channel::default(),
            disk_requests: 0,
            blocked: Vec::new(),
            apply_threads: 4,
            clock_drift_ppm: 0,
            starts: 0,
            running: None,
            paused_until: Timestamp(0),
            stalled_until: Timestamp(0),
        };
        Self {
            links: Links::default(),
            observes_replicas: true,
            exits_on_errors: true,
            reports_exits: false,
            environment: Environment::new(),
            checker: SharedChecker::default(),
            handles: Handles::default(),
            job_delay: Duration::from_micros(200),
            recorder: None,
            memory_bytes_max: usize::MAX,
            queue_bytes: 1 << 24,
            configure: Box::new(configure),
            machines: (1..=count).map(|host| (host, machine(host))).collect(),
            tasks: Tasks::default(),
            events: EventQueue::default(),
            turns: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            sent_bytes: 0,
            draws: Draws::new(Dice::new(seed), Stream::Delay, 0),
            history: VecDeque::new(),
        }
    }

    /// Returns the virtual time.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.environment.now().0)
    }

    /// Returns the IDs of all hosts.
    pub fn ids(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    /// Returns the handle of a host that is running.
    pub fn host(&self, host: u64) -> Option<Host> {
        self.handles.borrow().get(&host).cloned()
    }

    /// Returns a host's disk. Its data directory is `data`.
    pub fn disk(&self, host: u64) -> SimDisk {
        self.machines[&host].disk.clone()
    }

    /// Returns the size of all frames sent so far.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Returns how often each kind of event has occurred.
    pub fn coverage(&self) -> Coverage {
        lock(&self.checker).coverage.clone()
    }

    /// Adds an event to the coverage and to the history that a failure reports.
    pub(super) fn note(&mut self, event: &'static str, detail: impl fmt::Display) {
        let (text, mut checker) = (format!("{event}: {detail}"), lock(&self.checker));
        checker.count(event);
        checker.replicas.trace.annotate(&text);
        if EVENTS_KEPT <= self.history.len() {
            self.history.pop_front();
        }
        self.history.push_back(format!("{:.6} s: {text}", self.now().as_secs_f64()));
    }

    /// Enables the checks that only random runs satisfy. Call this before starting any host.
    pub(super) fn check_strictly(&mut self, memory_budget: usize, command_bytes: usize) {
        self.memory_bytes_max = 2 * memory_budget + 2 * (APPEND_BYTES + command_bytes);
        lock(&self.checker).is_strict = true;
    }

    pub(super) fn flush_trace(&mut self) {
        let now = self.now();
        if let Some(recorder) = &mut self.recorder {
            lock(&self.checker).replicas.trace.flush(now, &self.links.cut, recorder);
        }
    }

    pub(super) fn failure(&self, what: String) -> Failure {
        Failure { what, at: self.now(), events: self.history.iter().cloned().collect() }
    }

    /// Starts a host that is down. A failure other than an injected disk fault fails the run.
    pub fn start(&mut self, host: u64) {
        let Err(error) = self.try_start(host) else { return };
        let (what, disk) = (with_causes(&error), self.disk(host));
        let is_injected = disk.has_failed()
            || disk.is_halted()
            || what.contains("no space")
            || what.contains("storage space");
        lock(&self.checker).require(is_injected, || format!("host {host} cannot start: {what}"));
        self.crash(host);
    }

    /// Starts a host that is down.
    ///
    /// # Errors
    ///
    /// Returns the error of the host's start.
    pub fn try_start(&mut self, host: u64) -> Result<(), StartError> {
        let (seed, count) = (self.draws.bits(), self.machines.len() as u64);
        let (started, meter) = (self.environment.now().0, self.environment.meter.clone());
        let disk = self.machine(host).disk.clone();
        if disk.files().iter().any(|path| disk.content(path) != disk.written_content(path)) {
            lock(&self.checker).count("starts with a recycled segment");
        }
        let machine = self.machine(host);
        machine.starts += 1;
        let (process, threads) = ((host, machine.starts), machine.apply_threads);
        let disk = Arc::new(MeteredDisk(disk, meter.clone()));
        let rate = 1_000_000_u64.saturating_add_signed(machine.clock_drift_ppm.into()).max(1);
        let drift = Drift { started, offset: 0, rate, jumped: 0 };
        let time = ProcessTime { drift, paused_until: machine.paused_until };
        lock(&self.checker).times.insert(host, time);
        // Later hosts are known only to those that they contact.
        let peers =
            (1..=count.min(3)).chain((3 < host).then_some(host)).map(|id| (id, address_of(id)));
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, seed, ..LogOptions::default() };
        let builder = Host::builder(host).data_dir("data").peers(peers).log_options(options);
        let builder = Ledger::register(builder.apply_threads(threads), host, &self.checker, &meter);
        let builder = (self.configure)(builder.disk(disk).clock(self.environment.clock(drift)));
        let network = self.environment.network(host, self.queue_bytes);
        let parts = builder.assemble(seed, network, self.environment.executor(process))?;
        self.handles.borrow_mut().insert(host, parts.host.clone());
        let (pools, busy) = (JobQueue::new(threads), BTreeMap::new());
        self.machine(host).running = Some(Running { parts, pools, drift, busy });
        lock(&self.environment.connections).disconnected.retain(|(_, to)| *to != host);
        for actor in [Actor::Engine, Actor::Log, Actor::Preallocator] {
            self.schedule_turn(actor(process), self.environment.now());
        }
        Ok(())
    }

    /// Replaces the settings of later starts.
    pub fn reconfigure(&mut self, configure: impl Fn(HostBuilder) -> HostBuilder + 'static) {
        self.configure = Box::new(configure);
    }

    /// Cuts a host's power. Unsynced writes may be lost or torn, and its peers are not notified.
    pub fn crash(&mut self, host: u64) {
        self.disk(host).crash(self.draws.bits());
        self.end_process(host, true);
    }

    /// Kills a host's process, which closes its connections and loses no data.
    pub fn kill(&mut self, host: u64) {
        self.disk(host).kill();
        self.end_process(host, false);
        let links = self.machines.keys().map(|&from| (from, host));
        lock(&self.environment.connections).disconnected.extend(links);
        for to in self.ids() {
            if self.reports_exits && !self.links.cut.contains(&(host, to)) {
                let at = self.after(EXIT_DELAY + self.links.jitter) + EXIT_DELAY;
                self.events.schedule(at, Event::Exited { host, to });
            }
        }
    }

    /// Gives host `to` evidence that the process of `host` has exited, which may be false.
    pub fn report_exit(&self, to: u64, host: u64) {
        if let Some(running) = &self.machines[&to].running {
            running.parts.frames.peer_exited(host.into());
        }
    }

    /// Replaces the disk of a host that is down with an empty one.
    pub fn wipe(&mut self, host: u64) {
        self.set_disk(host, SimDisk::new());
    }

    /// Replaces the disk of a host that is down.
    pub fn set_disk(&mut self, host: u64, disk: SimDisk) {
        self.machine(host).disk = disk;
    }

    fn end_process(&mut self, host: u64, has_lost_power: bool) {
        lock(&self.checker).replicas.on_process_end(host, has_lost_power);
        // The event queue may still hold jobs of the process.
        lock(&self.checker).frozen_on(host).reset();
        let machine = self.machine(host);
        (machine.running, machine.paused_until) = (None, Timestamp(0));
        machine.disk_queue.clear();
        machine.blocked.clear();
        self.handles.borrow_mut().remove(&host);
        let mut connections = lock(&self.environment.connections);
        connections.links.range_mut((host, 0)..=(host, u64::MAX)).for_each(|(_, it)| it.clear());
    }

    /// Declares that `group` is about to be recovered or restored with the first `count` commands of
    /// `source`, which may be the same group. Any other loss still counts as divergence.
    pub fn expect_history(&mut self, group: u64, source: u64, count: usize) {
        lock(&self.checker).branch(GroupId(group), GroupId(source), count);
    }

    /// Freezes a host's whole process.
    pub fn pause(&mut self, host: u64, duration: Duration) {
        let until = self.environment.now() + duration;
        self.machine(host).paused_until = until;
        // A shorter pause does not reschedule the turns that wait for an earlier one.
        let extend = |time: &mut ProcessTime| time.paused_until = time.paused_until.max(until);
        lock(&self.checker).times.entry(host).and_modify(extend);
    }

    /// Makes a host's log hang.
    pub fn stall(&mut self, host: u64, duration: Duration) {
        self.machine(host).stalled_until = self.environment.now() + duration;
    }

    fn machine(&mut self, host: u64) -> &mut Machine {
        self.machines.get_mut(&host).expect("the host exists")
    }

    /// Runs a client in the background.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.spawn((), Box::pin(task));
    }

    /// Runs the simulation until `future` completes.
    ///
    /// # Errors
    ///
    /// Fails if a property is violated, or if the future takes more than a virtual minute.
    pub fn block_on<T: 'static>(
        &mut self,
        future: impl Future<Output = T> + 'static,
    ) -> Result<T, Failure> {
        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.spawn(async move { slot.set(Some(future.await)) });
        let until = self.environment.now() + Duration::from_secs(60);
        while self.step(until)? {
            if let Some(result) = result.take() {
                return Ok(result);
            }
        }
        Err(self.failure("a request did not complete within a minute".to_owned()))
    }

    /// Runs the simulation for a virtual duration.
    ///
    /// # Errors
    ///
    /// Returns the first violated property.
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Failure> {
        let until = self.environment.now() + duration;
        while self.step(until)? {}
        self.environment.advance_to(until);
        Ok(())
    }
}

/// Submitted jobs may refer to the environment, which would keep them alive in turn.
impl Drop for Hosts {
    fn drop(&mut self) {
        self.handles.borrow_mut().clear();
        self.tasks.clear();
        self.machines.clear();
        self.events = EventQueue::default();
        drop(std::mem::take(&mut *lock(&self.environment.submitted)));
    }
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosts").field("now", &self.now()).finish_non_exhaustive()
    }
}
