//! The production environment: tokio and the operating system.

use std::{
    num::NonZero,
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use kontiki::{Clock as _, MonotonicClock, Timestamp};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::{runtime::Handle, task, time};

use super::{BoxFuture, Completion, Env, Environment};

#[derive(Debug)]
pub(crate) struct System {
    clock: MonotonicClock,
    runtime: Handle,
}

impl System {
    /// An environment on the current tokio runtime.
    pub(crate) fn current() -> Env {
        Arc::new(Self { clock: MonotonicClock::new(), runtime: Handle::current() })
    }
}

impl Environment for System {
    fn now(&self) -> Duration {
        self.clock.now() - Timestamp(0)
    }

    fn unix_time(&self) -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(time::sleep(duration))
    }

    fn yield_now(&self) -> BoxFuture<'static, ()> {
        Box::pin(task::yield_now())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() -> Completion + Send>) {
        self.runtime.spawn_blocking(move || work()());
    }

    fn parallelism(&self) -> usize {
        thread::available_parallelism().map_or(1, NonZero::get)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        SystemRandom::new().fill(bytes).expect("the operating system provides randomness");
    }
}
