//! The interface between the service logic and the outside world.
//!
//! Request handlers and background tasks get time, randomness and concurrency from an
//! [`Environment`], and reach Raft through [`Replication`]. Production uses tokio and
//! [`kontiki::Raft`]. The simulator supplies deterministic implementations, so code that it runs
//! must also use `biased` in every `select!`.

pub(crate) mod allocator;
mod blocking;
mod replication;
mod system;

use std::{fmt, pin::Pin, sync::Arc, time::Duration};

use tokio::sync::oneshot;

pub use replication::{NodeInfo, Replication};
pub(crate) use system::System;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Publishes the result of blocking work and releases what the work held. It must be brief.
pub type Completion = Box<dyn FnOnce() + Send>;

pub(crate) type Env = Arc<dyn Environment>;

/// Time, randomness and task execution for one member.
pub trait Environment: fmt::Debug + Send + Sync {
    /// Monotonic time since an arbitrary origin, including time spent suspended.
    fn now(&self) -> Duration;

    /// Wall-clock time since the Unix epoch.
    fn unix_time(&self) -> Duration;

    /// Returns a future that completes `duration` after this call.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Returns a future that lets other runnable tasks go first.
    fn yield_now(&self) -> BoxFuture<'static, ()>;

    /// Runs a detached task. May be called while another task is being dropped.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Runs blocking work without delaying tasks, and then its completion. The simulator lets the
    /// duration of the work elapse in between.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() -> Completion + Send>);

    /// The number of CPUs available for blocking work.
    fn parallelism(&self) -> usize;

    /// Fills `bytes` with random data that is suitable for keys.
    fn fill_random(&self, bytes: &mut [u8]);

    /// The memory of the process that the kernel cannot discard, or `None` if that is unknown.
    fn unreclaimable_bytes(&self) -> Option<u64> {
        None
    }

    /// Blocks briefly, so that the allocator can return freed memory to the kernel.
    fn wait_for_allocator(&self) {}
}

impl dyn Environment {
    /// Runs `future` for at most `duration`. Returns `None` on timeout.
    pub(crate) async fn timeout<T>(
        &self,
        duration: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep(duration) => None,
        }
    }

    /// Runs blocking work and returns its result, or `None` if the runtime is shutting down.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.run_blocking_with((), work).await
    }

    /// Like [`run_blocking`](Self::run_blocking), but holds `guard` until the work ends, even if the
    /// caller is canceled.
    pub(crate) async fn run_blocking_with<T: Send + 'static>(
        &self,
        guard: impl Send + 'static,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.spawn_blocking(Box::new(move || -> Completion {
            let output = work();
            Box::new(move || {
                drop(guard);
                drop(sender.send(output));
            })
        }));
        result.await.ok()
    }

    pub(crate) fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill_random(&mut bytes);
        bytes
    }
}
