//! A seeded, single-threaded executor on virtual time.

use std::{
    collections::BTreeMap,
    fmt, mem,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use kontiki::clock::Timestamp;
use kontiki_server::simulation::{BoxFuture, Completion, Environment};

use super::draw::Parameters;
use crate::{
    Draws, SimDisk,
    kernel::{Clock, Tasks, ThreadPool, Timers, nanos},
};

pub(super) use crate::kernel::lock;

/// The wall-clock time at which every run starts.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

/// Identifies an RPC within a run.
pub(super) type RpcId = usize;

/// The part of an executor that its tasks use.
#[derive(Clone)]
pub(super) struct Scheduler {
    /// On the world's time.
    timers: Timers,
    clock: Clock,
    parameters: Parameters,
    /// The reads from this disk determine the duration of a blocking job.
    disk: Option<Arc<SimDisk>>,
    /// How many milliseconds the wall clock is ahead. It outlasts the process.
    wall_clock_error: Arc<AtomicI64>,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: Draws,
    spawned: Vec<(Option<RpcId>, BoxFuture<'static, ()>)>,
    /// The RPC that the running task works for. Spawned tasks inherit it.
    rpc: Option<RpcId>,
    threads: ThreadPool,
    /// The durations of the blocking jobs, by the time at which they end.
    jobs: BTreeMap<Duration, Duration>,
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").finish_non_exhaustive()
    }
}

impl Scheduler {
    /// The scheduler's clock deviates from the world's by up to `drift_ppm`.
    pub(super) fn new(
        time: Arc<AtomicU64>,
        mut rng: Draws,
        drift_ppm: u64,
        parameters: Parameters,
    ) -> Self {
        let rate = rng.within(1_000_000 - drift_ppm..=1_000_000 + drift_ppm);
        let timers = Timers::new(time);
        let clock = Clock { started: timers.now().0, offset: 0, rate, jumped: 0 };
        let state = State {
            rng,
            spawned: Vec::new(),
            rpc: None,
            threads: ThreadPool::new(parameters.threads.count),
            jobs: BTreeMap::new(),
        };
        Self {
            timers,
            clock,
            parameters,
            disk: None,
            wall_clock_error: Arc::default(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub(super) fn with_disk(self, disk: Arc<SimDisk>) -> Self {
        Self { disk: Some(disk), ..self }
    }

    pub(super) fn with_wall_clock(self, wall_clock_error: Arc<AtomicI64>) -> Self {
        Self { wall_clock_error, ..self }
    }

    /// The duration of the longest blocking job that ended at or after `time` on this scheduler's
    /// clock, or is still running. It excludes the wait for a thread.
    pub(super) fn longest_job_since(&self, time: Duration) -> Duration {
        lock(&self.state).jobs.range(time..).map(|(_, took)| *took).max().unwrap_or_default()
    }

    /// Runs a job at one instant, and completes it once a thread would have done the same work.
    async fn run_job(self, work: Box<dyn FnOnce() -> Completion + Send>) {
        let submitted_at = self.now();
        self.sleep_up_to(self.parameters.blocking_micros_max).await;
        let reads = || self.disk.as_ref().map_or((0, 0), |disk| disk.reads());
        let (before, complete, after) = (reads(), work(), reads());
        let duration = self.parameters.threads.duration(after.0 - before.0, after.1 - before.1);
        let now = self.now();
        let end = {
            let mut state = lock(&self.state);
            let end =
                Duration::from_nanos(state.threads.schedule(Timestamp(nanos(now)), duration).0);
            let longest = state.jobs.entry(end).or_default();
            *longest = (now - submitted_at + duration).max(*longest);
            end
        };
        if now < end {
            self.sleep(end - now).await;
        }
        complete();
    }

    fn world_time(&self) -> u64 {
        self.timers.now().0
    }

    pub(super) fn current_rpc(&self) -> Option<RpcId> {
        lock(&self.state).rpc
    }

    pub(super) fn spawn_for(&self, rpc: Option<RpcId>, task: BoxFuture<'static, ()>) {
        lock(&self.state).spawned.push((rpc, task));
    }

    /// The world time of the next timer.
    pub(super) fn next_timer(&self) -> Option<u64> {
        self.timers.next().map(|at| at.0)
    }

    /// Occasionally delays the calling task, while the state machine keeps applying entries.
    pub(super) async fn preempt(&self) {
        if lock(&self.state).rng.percent(10) {
            self.sleep_up_to(5_000).await;
        }
    }

    fn sleep_up_to(&self, micros: u64) -> BoxFuture<'static, ()> {
        let micros = lock(&self.state).rng.log_uniform(micros / 100..=micros);
        self.sleep(Duration::from_micros(micros))
    }
}

impl Environment for Scheduler {
    fn now(&self) -> Duration {
        self.clock.time(self.world_time())
    }

    fn unix_time(&self) -> Duration {
        let time =
            START_TIME + Duration::from_nanos(self.world_time()) * self.parameters.wall_clock_speed;
        let error = self.wall_clock_error.load(Ordering::Relaxed);
        let step = Duration::from_millis(error.unsigned_abs());
        if error < 0 { time.saturating_sub(step) } else { time + step }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let deadline = self.clock.when(Timestamp(nanos(self.now().saturating_add(duration))));
        self.timers.sleep_until(Timestamp(deadline))
    }

    fn yield_now(&self) -> BoxFuture<'static, ()> {
        self.sleep_up_to(1_000)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.spawn_for(self.current_rpc(), task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() -> Completion + Send>) {
        self.spawn(Box::pin(self.clone().run_job(work)));
    }

    fn parallelism(&self) -> usize {
        self.parameters.threads.count.min(4)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let rng = &mut lock(&self.state).rng;
        bytes.fill_with(|| rng.bits().to_le_bytes()[0]);
    }
}

/// The tasks of one process. Dropping it drops them all, as a crash does.
pub(super) struct Executor {
    scheduler: Scheduler,
    tasks: Tasks<Option<RpcId>>,
}

impl Executor {
    pub(super) fn new(scheduler: Scheduler) -> Self {
        Self { scheduler, tasks: Tasks::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) fn spawn(&mut self, rpc: Option<RpcId>, future: Pin<Box<dyn Future<Output = ()>>>) {
        self.tasks.spawn(rpc, future);
    }

    /// Polls tasks in random order until none is runnable. Returns whether any was.
    pub(super) fn run(&mut self) -> bool {
        let mut has_run = false;
        while let Some(id) = self.next_runnable() {
            let Some(&rpc) = self.tasks.get(id) else { continue };
            has_run = true;
            lock(&self.scheduler.state).rpc = rpc;
            self.tasks.poll(id);
        }
        has_run
    }

    fn next_runnable(&mut self) -> Option<u64> {
        self.scheduler.timers.fire();
        let mut state = lock(&self.scheduler.state);
        for (rpc, future) in mem::take(&mut state.spawned) {
            self.tasks.spawn(rpc, future);
        }
        self.tasks.runnable.pop_random(&mut state.rng)
    }

    /// Drops all tasks, including those that their destructors spawn.
    pub(super) fn clear(&mut self) {
        self.tasks.clear();
        let take_spawned = || mem::take(&mut lock(&self.scheduler.state).spawned);
        while !take_spawned().is_empty() {}
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.clear();
    }
}
