//! The clock, network, executor and wakers of simulated hosts. They only record what is asked of
//! them, and the event loop in `hosts` decides when it happens.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Poll, Wake, Waker},
};

use kontiki::{
    BoxFuture, Clock, HostId, Timestamp,
    host_parts::{Executor, HostLane, Job, Network, Pool},
};

/// A host and the number of its start.
pub(super) type Process = (u64, u64);

/// Something that runs in turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Actor {
    Engine(Process),
    Log(Process),
    Preallocator(Process),
    Task(u64),
}

/// A request to the event loop.
pub(super) enum Effect {
    Wake(Actor),
    Timer(Timestamp, Waker),
    Send { from: u64, to: u64, lane: HostLane, frame: Vec<u8> },
    Job(Process, Pool, Job),
}

#[derive(Default)]
struct Shared {
    now: AtomicU64,
    effects: Mutex<Vec<Effect>>,
    /// The pairs of sender and receiver without a connection.
    disconnected: Mutex<BTreeSet<(u64, u64)>>,
}

/// The state that the event loop shares with everything it runs. It is also the hosts' clock.
#[derive(Clone, Default)]
pub(super) struct Environment(Arc<Shared>);

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Environment {
    pub(super) fn advance_to(&self, at: Timestamp) {
        self.0.now.fetch_max(at.0, Ordering::Relaxed);
    }

    pub(super) fn take_effects(&self) -> Vec<Effect> {
        std::mem::take(&mut lock(&self.0.effects))
    }

    fn push(&self, effect: Effect) {
        lock(&self.0.effects).push(effect);
    }

    pub(super) fn disconnected(&self) -> MutexGuard<'_, BTreeSet<(u64, u64)>> {
        lock(&self.0.disconnected)
    }

    pub(super) fn waker(&self, actor: Actor) -> Waker {
        Arc::new(ActorWaker(self.clone(), actor)).into()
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

impl std::fmt::Debug for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

impl Clock for Environment {
    fn now(&self) -> Timestamp {
        Timestamp(self.0.now.load(Ordering::Relaxed))
    }

    fn sleep_until(&self, at: Timestamp) -> BoxFuture<'static, ()> {
        let environment = self.clone();
        Box::pin(poll_fn(move |cx| {
            if at <= environment.now() {
                return Poll::Ready(());
            }
            environment.push(Effect::Timer(at, cx.waker().clone()));
            Poll::Pending
        }))
    }
}

struct ActorWaker(Environment, Actor);

impl Wake for ActorWaker {
    fn wake(self: Arc<Self>) {
        self.0.push(Effect::Wake(self.1));
    }
}

struct SimNetwork {
    environment: Environment,
    host: u64,
    queue_bytes: usize,
    /// The hosts whose address this one knows.
    known: BTreeSet<u64>,
}

impl Network for SimNetwork {
    fn set_address(&mut self, host: HostId, address: &str) {
        assert_eq!(address, address_of(host.0), "{host} was given another host's address");
        self.known.insert(host.0);
    }

    fn room(&self, HostId(to): HostId, _: HostLane) -> Option<usize> {
        let is_connected = !self.environment.disconnected().contains(&(self.host, to));
        (is_connected && self.known.contains(&to)).then_some(self.queue_bytes)
    }

    fn send(&mut self, HostId(to): HostId, lane: HostLane, frame: Vec<u8>) {
        self.environment.push(Effect::Send { from: self.host, to, lane, frame });
    }
}

pub(super) fn address_of(host: u64) -> String {
    format!("host-{host}:7000")
}

struct SimExecutor(Environment, Process);

impl Executor for SimExecutor {
    fn submit(&mut self, jobs: &mut Vec<(Pool, Job)>) {
        jobs.drain(..).for_each(|(pool, job)| self.0.push(Effect::Job(self.1, pool, job)));
    }
}
