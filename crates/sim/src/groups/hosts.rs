//! The event loop that runs simulated hosts and their clients on one thread.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    pin::Pin,
    rc::Rc,
    task::{Context, Waker},
    time::Duration,
};

use kontiki::{
    Clock, Fault, GroupError, Host, HostBuilder, HostId, LogOptions, Role, StartError, Timestamp,
    host_parts::{Assembled, HostLane, Job, Next, Pool},
    with_causes,
};

use super::{
    Coverage, Ledger,
    environment::{Actor, Effect, Environment, Process, address_of, lock},
    ledger::SharedChecker,
};
use crate::{Dice, Draws, Failure, SimDisk, Stream};

/// The number of recent events that a failure reports.
const EVENTS_KEPT: usize = 60;

/// The handles of the running hosts, as clients see them.
pub(super) type Handles = Rc<RefCell<BTreeMap<u64, Host>>>;

/// The behavior of the network.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Links {
    /// The pairs of sender and receiver whose frames are dropped.
    pub cut: BTreeSet<(u64, u64)>,
    /// The percentage of frames that are dropped.
    pub loss_percent: u64,
    /// The percentage of frames that are also delivered again, up to three seconds later.
    pub duplicate_percent: u64,
    /// If set, every frame is delivered again after this delay.
    pub replays_after: Option<Duration>,
    /// The maximum additional delay of a frame. Frames on one lane keep their order.
    pub jitter: Duration,
}

enum Event {
    Turn(Actor),
    Timer(Waker),
    Deliver { from: u64, to: u64, frame: Vec<u8> },
    Job(Process, Job),
}

struct Machine {
    disk: SimDisk,
    starts: u64,
    process: Option<Assembled>,
    paused_until: Timestamp,
    stalled_until: Timestamp,
}

/// Simulated hosts with IDs from 1. Their groups run [`Ledger`]s, whose safety is checked throughout.
pub struct Hosts {
    /// The network's current behavior.
    pub links: Links,
    /// Whether leaders and tombstones are checked after every turn. This is slow with many groups.
    pub observes_replicas: bool,
    /// Whether a process ends as soon as its disk returns an I/O error.
    pub exits_on_errors: bool,
    pub(super) environment: Environment,
    pub(super) checker: SharedChecker,
    pub(super) handles: Handles,
    /// The maximum time that a job waits for a thread.
    pub(super) job_delay: Duration,
    pub(super) queue_bytes: usize,
    configure: Box<dyn Fn(HostBuilder) -> HostBuilder>,
    machines: BTreeMap<u64, Machine>,
    tasks: BTreeMap<u64, Pin<Box<dyn Future<Output = ()>>>>,
    events: BTreeMap<(Timestamp, u64), Event>,
    /// The key of each actor's next turn in `events`.
    turns: BTreeMap<Actor, (Timestamp, u64)>,
    /// When the last frame on each lane arrives.
    arrivals: BTreeMap<(u64, u64, HostLane), Timestamp>,
    serial: u64,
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
            starts: 0,
            process: None,
            paused_until: Timestamp(0),
            stalled_until: Timestamp(0),
        };
        Self {
            links: Links::default(),
            observes_replicas: true,
            exits_on_errors: true,
            environment: Environment::default(),
            checker: SharedChecker::default(),
            handles: Handles::default(),
            job_delay: Duration::from_micros(200),
            queue_bytes: 1 << 24,
            configure: Box::new(configure),
            machines: (1..=count).map(|host| (host, machine(host))).collect(),
            tasks: BTreeMap::new(),
            events: BTreeMap::new(),
            turns: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            serial: 0,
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
    pub(super) fn note(&mut self, event: &'static str, detail: impl fmt::Debug) {
        lock(&self.checker).count(event);
        if EVENTS_KEPT <= self.history.len() {
            self.history.pop_front();
        }
        self.history.push_back(format!("{:.6} s: {event}: {detail:?}", self.now().as_secs_f64()));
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
        let machine = self.machine(host);
        machine.starts += 1;
        let (process, disk) = ((host, machine.starts), std::sync::Arc::new(machine.disk.clone()));
        // Later hosts are known only to those that they contact.
        let peers =
            (1..=count.min(3)).chain((3 < host).then_some(host)).map(|id| (id, address_of(id)));
        let options = LogOptions { segment_bytes: 64 << 10, seed, ..LogOptions::default() };
        let builder = Host::builder(host).data_dir("data").peers(peers).log_options(options);
        let builder = Ledger::register(builder, host, &self.checker);
        let builder = (self.configure)(builder.disk(disk).clock(self.environment.clone()));
        let network = self.environment.network(host, self.queue_bytes);
        let assembled = builder.assemble(seed, network, self.environment.executor(process))?;
        self.handles.borrow_mut().insert(host, assembled.host.clone());
        self.machine(host).process = Some(assembled);
        self.environment.disconnected().retain(|(_, to)| *to != host);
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
        self.end_process(host);
    }

    /// Kills a host's process, which closes its connections and loses no data.
    pub fn kill(&mut self, host: u64) {
        self.disk(host).kill();
        self.end_process(host);
        self.environment.disconnected().extend(self.machines.keys().map(|&from| (from, host)));
    }

    /// Replaces the disk of a host that is down with an empty one.
    pub fn wipe(&mut self, host: u64) {
        self.set_disk(host, SimDisk::new());
    }

    /// Replaces the disk of a host that is down.
    pub fn set_disk(&mut self, host: u64, disk: SimDisk) {
        self.machine(host).disk = disk;
    }

    fn end_process(&mut self, host: u64) {
        let machine = self.machine(host);
        (machine.process, machine.paused_until) = (None, Timestamp(0));
        self.handles.borrow_mut().remove(&host);
    }

    /// Freezes a host's whole process.
    pub fn pause(&mut self, host: u64, duration: Duration) {
        self.machine(host).paused_until = self.environment.now() + duration;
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
        self.serial += 1;
        self.tasks.insert(self.serial, Box::pin(task));
        self.schedule_turn(Actor::Task(self.serial), self.environment.now());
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

    /// Runs the next event. Returns `false` if there is none before `until`.
    fn step(&mut self, until: Timestamp) -> Result<bool, Failure> {
        self.environment.take_effects().into_iter().for_each(|effect| self.on_effect(effect));
        let violation = lock(&self.checker).violation.clone();
        violation.map_or(Ok(()), |what| Err(self.failure(what)))?;
        let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= until) else {
            return Ok(false);
        };
        self.environment.advance_to(next.key().0);
        match next.remove() {
            Event::Turn(actor) => self.turn(actor),
            Event::Timer(waker) => waker.wake(),
            Event::Deliver { from, to, frame } => {
                if let Some(process) = &self.machines[&to].process {
                    process.frames.deliver(HostId(from), frame.into(), None);
                }
            }
            Event::Job(process, job) => match self.resumes_at(process) {
                Some(at) if self.environment.now() < at => {
                    _ = self.schedule(at, Event::Job(process, job));
                }
                Some(_) => {
                    job();
                    self.check_disk(process.0);
                }
                None => {}
            },
        }
        Ok(true)
    }

    /// Returns when a process can run, or `None` if it has ended.
    fn resumes_at(&self, (host, start): Process) -> Option<Timestamp> {
        let machine = &self.machines[&host];
        (machine.starts == start && machine.process.is_some()).then_some(machine.paused_until)
    }

    fn turn(&mut self, actor: Actor) {
        self.turns.remove(&actor);
        let (now, waker) = (self.environment.now(), self.environment.waker(actor));
        let process = match actor {
            Actor::Task(id) => {
                let cx = &mut Context::from_waker(&waker);
                if self.tasks.get_mut(&id).is_some_and(|task| task.as_mut().poll(cx).is_ready()) {
                    self.tasks.remove(&id);
                }
                return;
            }
            Actor::Engine(process) | Actor::Log(process) | Actor::Preallocator(process) => process,
        };
        let Some(mut resumes_at) = self.resumes_at(process) else { return };
        let machine = self.machine(process.0);
        if matches!(actor, Actor::Log(_)) {
            resumes_at = resumes_at.max(machine.stalled_until);
        }
        let Some(parts) = machine.process.as_mut().filter(|_| resumes_at <= now) else {
            return self.schedule_turn(actor, resumes_at);
        };
        let next = match actor {
            Actor::Engine(_) => parts.engine.turn(&waker),
            Actor::Log(_) => parts.log.turn(&waker),
            Actor::Preallocator(_) | Actor::Task(_) => parts.preallocator.turn(&waker),
        };
        match next {
            Next::Again => waker.wake(),
            Next::Wait(Some(at)) => {
                self.schedule_turn(actor, at.max(now + Duration::from_micros(1)));
            }
            Next::Wait(None) | Next::Stop => {}
        }
        if matches!(actor, Actor::Engine(_)) {
            self.observe(process.0);
        }
        self.check_disk(process.0);
    }

    /// Ends a process whose disk has lost power or returned an I/O error.
    fn check_disk(&mut self, host: u64) {
        let disk = self.disk(host);
        if disk.is_halted() || (disk.has_failed() && self.exits_on_errors) {
            self.note("disk failures", host);
            if disk.is_halted() || self.draws.percent(50) {
                self.crash(host);
            } else {
                self.kill(host);
            }
        }
    }

    /// Checks a host's replicas after a turn of its engine.
    fn observe(&mut self, id: u64) {
        let Some(host) = self.host(id).filter(|_| self.observes_replicas) else { return };
        for group in host.groups() {
            let mut checker = lock(&self.checker);
            match host.group::<Ledger>(group) {
                Ok(raft) => {
                    let (node, state) = (raft.identity().id, *raft.watch().borrow());
                    checker.on_running(id, group, node);
                    if state.role == Role::Leader {
                        checker.on_leader(group, state.term, node);
                    }
                }
                Err(GroupError::Stopped { fault: Fault::Shutdown | Fault::Log(_), .. }) => {}
                Err(GroupError::Stopped { fault: Fault::Panicked { .. }, .. })
                    if checker.expects_panics => {}
                Err(error @ (GroupError::Stopped { .. } | GroupError::Open { .. })) => {
                    let is_full = error.to_string().contains("space");
                    checker.require(is_full, || format!("host {id}: {error}"));
                }
                Err(_) => {}
            }
        }
    }

    fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Wake(actor) => {
                let micros = if matches!(actor, Actor::Log(_)) { 100..=3_000 } else { 1..=100 };
                let delay = Duration::from_micros(self.draws.within(micros));
                self.schedule_turn(actor, self.environment.now() + delay);
            }
            Effect::Timer(at, waker) => _ = self.schedule(at, Event::Timer(waker)),
            Effect::Job(process, pool, job) => {
                let at = self.after(self.job_delay * if pool == Pool::Slow { 10 } else { 1 });
                self.schedule(at, Event::Job(process, job));
            }
            Effect::Send { from, to, lane, frame } => {
                self.sent_bytes += frame.len() as u64;
                if self.links.cut.contains(&(from, to))
                    || self.draws.percent(self.links.loss_percent)
                {
                    return;
                }
                let is_duplicated = self.draws.percent(self.links.duplicate_percent);
                let duplicate = is_duplicated.then(|| self.after(Duration::from_secs(3)));
                let replay = self.links.replays_after.map(|delay| self.environment.now() + delay);
                if let Some(at) = duplicate.or(replay) {
                    self.schedule(at, Event::Deliver { from, to, frame: frame.clone() });
                }
                let earliest = self.after(self.links.jitter) + Duration::from_micros(200);
                let last = self.arrivals.entry((from, to, lane)).or_default();
                *last = earliest.max(*last);
                let at = *last;
                self.schedule(at, Event::Deliver { from, to, frame });
            }
        }
    }

    /// Returns a random time within `delay_max` from now. Short delays are more likely.
    fn after(&mut self, delay_max: Duration) -> Timestamp {
        let micros = u64::try_from(delay_max.as_micros()).unwrap_or(u64::MAX).max(1);
        self.environment.now() + Duration::from_micros(self.draws.log_uniform(1..=micros))
    }

    fn schedule(&mut self, at: Timestamp, event: Event) -> (Timestamp, u64) {
        self.serial += 1;
        self.events.insert((at, self.serial), event);
        (at, self.serial)
    }

    /// Schedules an actor's turn, unless it has an earlier one.
    fn schedule_turn(&mut self, actor: Actor, at: Timestamp) {
        if self.turns.get(&actor).is_none_or(|(known, _)| at < *known) {
            let key = self.schedule(at, Event::Turn(actor));
            if let Some(later) = self.turns.insert(actor, key) {
                self.events.remove(&later);
            }
        }
    }
}

/// Wakers and jobs refer to the environment, which would keep them alive in turn.
impl Drop for Hosts {
    fn drop(&mut self) {
        self.handles.borrow_mut().clear();
        self.tasks.clear();
        self.machines.clear();
        self.events.clear();
        while !self.environment.take_effects().is_empty() {}
    }
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosts").field("now", &self.now()).finish_non_exhaustive()
    }
}
