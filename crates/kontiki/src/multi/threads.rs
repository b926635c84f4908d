//! The threads of a host. Their number does not depend on the number of groups.

use std::{
    collections::VecDeque,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    task::{Wake, Waker},
    thread::{self, JoinHandle, Thread},
};

use kontiki_log::shared::HostId;
use tracing::Span;

use super::{Executor, Job, Pool};
use crate::{
    Clock,
    runtime::event_loop::{Next, Runnable},
};

const IO_THREADS: usize = 2;

/// Spawns a thread that can use the current tokio runtime.
pub(super) fn spawn(
    host: HostId,
    part: &str,
    span: &Span,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let (span, runtime) = (span.clone(), tokio::runtime::Handle::current());
    thread::Builder::new().name(format!("kontiki-{}-{part}", host.0)).spawn(move || {
        let _runtime = runtime.enter();
        span.in_scope(run);
    })
}

/// Runs a component on the current thread until it stops.
pub(super) fn run(mut runnable: Box<dyn Runnable + Send>, clock: &dyn Clock) {
    let waker = Waker::from(Arc::new(Unparker(thread::current())));
    loop {
        match runnable.turn(&waker) {
            Next::Again => {}
            Next::Wait(None) => thread::park(),
            Next::Wait(Some(at)) => thread::park_timeout(at - clock.now().min(at)),
            Next::Stop => return,
        }
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The apply and I/O pools. Their threads finish the queued jobs and exit when this is dropped.
pub(super) struct ThreadPools {
    apply: Arc<Queue>,
    io: Arc<Queue>,
}

struct Queue {
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    slow_jobs: VecDeque<Job>,
    /// The number of further threads that may start a slow job.
    slow_slots: usize,
    idle_threads: usize,
    is_closed: bool,
}

impl ThreadPools {
    pub(super) fn start(
        host: HostId,
        apply_threads: usize,
        span: &Span,
        joins: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Self> {
        let pools = Self { apply: Queue::new(apply_threads / 2), io: Queue::new(0) };
        for (part, queue, count) in
            [("apply", &pools.apply, apply_threads), ("io", &pools.io, IO_THREADS)]
        {
            for _ in 0..count {
                let queue = Arc::clone(queue);
                joins.push(spawn(host, part, span, move || queue.work())?);
            }
        }
        Ok(pools)
    }
}

impl Executor for ThreadPools {
    fn submit(&mut self, jobs: &mut Vec<(Pool, Job)>) {
        let (mut apply, mut io) = (self.apply.lock(), self.io.lock());
        for (pool, job) in jobs.drain(..) {
            match pool {
                Pool::Apply => apply.jobs.push_back(job),
                Pool::Slow => apply.slow_jobs.push_back(job),
                Pool::Io => io.jobs.push_back(job),
            }
        }
        self.io.unlock(io);
        self.apply.unlock(apply);
    }
}

impl Drop for ThreadPools {
    fn drop(&mut self) {
        for queue in [&self.apply, &self.io] {
            queue.lock().is_closed = true;
            queue.has_work.notify_all();
        }
    }
}

impl Queue {
    fn new(slow_slots: usize) -> Arc<Self> {
        let state = Mutex::new(State { slow_slots, ..State::default() });
        Arc::new(Self { state, has_work: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one thread if a job could start. That thread wakes the next.
    fn unlock(&self, state: MutexGuard<'_, State>) {
        let has_work =
            !state.jobs.is_empty() || (0 < state.slow_slots && !state.slow_jobs.is_empty());
        let must_wake = has_work && 0 < state.idle_threads;
        drop(state);
        if must_wake {
            self.has_work.notify_one();
        }
    }

    fn work(&self) {
        let mut state = self.lock();
        loop {
            // Slow jobs come first, because their share of the threads is already limited.
            let is_slow = 0 < state.slow_slots && !state.slow_jobs.is_empty();
            let job = if is_slow { state.slow_jobs.pop_front() } else { state.jobs.pop_front() };
            let Some(job) = job else {
                if state.is_closed {
                    return;
                }
                state.idle_threads += 1;
                state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
                state.idle_threads -= 1;
                continue;
            };
            state.slow_slots -= usize::from(is_slow);
            self.unlock(state);
            // Jobs report their own panics, except those in the `Drop` of a state machine.
            drop(catch_unwind(AssertUnwindSafe(job)));
            state = self.lock();
            state.slow_slots += usize::from(is_slow);
        }
    }
}
