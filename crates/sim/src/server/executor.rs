//! A seeded, single-threaded executor on virtual time.
//!
//! The next task is drawn from the *set* of runnable tasks. The order of wakeups has no effect,
//! which matters because tokio's watch channel wakes its receivers in random order.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use kontiki_server::simulation::{BoxFuture, Completion, Environment};

use super::draw::Parameters;
use crate::{
    Draws,
    world::{network::nanos, node::Clock},
};

/// The wall-clock time at which every run starts.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

/// Identifies an RPC within a run.
pub(super) type RpcId = usize;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The part of an executor that its tasks use.
#[derive(Clone)]
pub(super) struct Scheduler {
    /// The world's time in nanoseconds.
    time: Arc<AtomicU64>,
    clock: Clock,
    parameters: Parameters,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: Draws,
    timers: BTreeMap<u64, Vec<Waker>>,
    spawned: Vec<(Option<RpcId>, BoxFuture<'static, ()>)>,
    /// The RPC that the running task works for. Spawned tasks inherit it.
    rpc: Option<RpcId>,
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
        let clock = Clock { started: time.load(Ordering::Relaxed), offset: 0, rate, jumped: 0 };
        let state = State { rng, timers: BTreeMap::new(), spawned: Vec::new(), rpc: None };
        Self { time, clock, parameters, state: Arc::new(Mutex::new(state)) }
    }

    fn world_time(&self) -> u64 {
        self.time.load(Ordering::Relaxed)
    }

    pub(super) fn current_rpc(&self) -> Option<RpcId> {
        lock(&self.state).rpc
    }

    pub(super) fn spawn_for(&self, rpc: Option<RpcId>, task: BoxFuture<'static, ()>) {
        lock(&self.state).spawned.push((rpc, task));
    }

    /// The world time of the next timer.
    pub(super) fn next_timer(&self) -> Option<u64> {
        lock(&self.state).timers.keys().next().copied()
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
        START_TIME + Duration::from_nanos(self.world_time()) * self.parameters.wall_clock_speed
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let deadline =
            self.clock.when(kontiki::Timestamp(nanos(self.now().saturating_add(duration))));
        let scheduler = self.clone();
        Box::pin(poll_fn(move |context| {
            if deadline <= scheduler.world_time() {
                return Poll::Ready(());
            }
            lock(&scheduler.state)
                .timers
                .entry(deadline)
                .or_default()
                .push(context.waker().clone());
            Poll::Pending
        }))
    }

    fn yield_now(&self) -> BoxFuture<'static, ()> {
        self.sleep_up_to(1_000)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.spawn_for(self.current_rpc(), task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() -> Completion + Send>) {
        let queued = self.sleep_up_to(self.parameters.blocking_micros_max);
        self.spawn(Box::pin(async move {
            queued.await;
            work()();
        }));
    }

    fn parallelism(&self) -> usize {
        4
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let rng = &mut lock(&self.state).rng;
        bytes.fill_with(|| rng.bits().to_le_bytes()[0]);
    }
}

/// The tasks of one process. Dropping it drops them all, as a crash does.
pub(super) struct Executor {
    scheduler: Scheduler,
    tasks: BTreeMap<u64, Task>,
    next_task: u64,
    runnable: Arc<Mutex<BTreeSet<u64>>>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    waker: Waker,
    rpc: Option<RpcId>,
}

struct TaskWaker {
    id: u64,
    runnable: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        lock(&self.runnable).insert(self.id);
    }
}

impl Executor {
    pub(super) fn new(scheduler: Scheduler) -> Self {
        Self { scheduler, tasks: BTreeMap::new(), next_task: 0, runnable: Arc::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) fn spawn(&mut self, rpc: Option<RpcId>, future: Pin<Box<dyn Future<Output = ()>>>) {
        let id = self.next_task;
        self.next_task += 1;
        let waker = Waker::from(Arc::new(TaskWaker { id, runnable: Arc::clone(&self.runnable) }));
        waker.wake_by_ref();
        self.tasks.insert(id, Task { future, waker, rpc });
    }

    /// Polls tasks until none is runnable. Returns whether any was.
    pub(super) fn run(&mut self) -> bool {
        let mut has_run = false;
        while let Some(id) = self.next_runnable() {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            has_run = true;
            lock(&self.scheduler.state).rpc = task.rpc;
            if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                self.tasks.remove(&id);
            }
        }
        has_run
    }

    fn next_runnable(&mut self) -> Option<u64> {
        let mut state = lock(&self.scheduler.state);
        while let Some(timer) = state.timers.first_entry()
            && *timer.key() <= self.scheduler.world_time()
        {
            timer.remove().into_iter().for_each(Waker::wake);
        }
        let spawned = mem::take(&mut state.spawned);
        drop(state);
        for (rpc, future) in spawned {
            self.spawn(rpc, future);
        }
        let mut runnable = lock(&self.runnable);
        if runnable.is_empty() {
            return None;
        }
        let ids: Vec<u64> = runnable.iter().copied().collect();
        runnable.take(lock(&self.scheduler.state).rng.pick(&ids))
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
