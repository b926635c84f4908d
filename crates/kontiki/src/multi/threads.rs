//! The threads of a host. Their number does not depend on the number of groups.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    task::{Wake, Waker},
    thread::{self, Thread},
};

use kontiki_log::shared::HostId;

use super::{Executor, Job, JobQueue, Pool, job_queue::ThreadSet};
use crate::{
    clock::Clock,
    runtime::{
        event_loop::{Next, Runnable},
        worker::WorkersBuilder,
    },
};

/// Spawns one of a host's threads.
pub(super) fn spawn(
    workers: &mut WorkersBuilder,
    host: HostId,
    part: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    workers.spawn(format!("kontiki-{}-{part}", host.0), run)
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

/// The threads that run jobs. They finish the queued jobs and exit when this is dropped.
pub(super) struct ThreadPools {
    queues: [Arc<Queue>; 4],
}

struct Queue {
    state: Mutex<State>,
    has_work: Condvar,
}

struct State {
    set: ThreadSet<Job>,
    waiting_threads: usize,
    is_closed: bool,
}

impl ThreadPools {
    pub(super) fn start(
        host: HostId,
        apply_threads: usize,
        workers: &mut WorkersBuilder,
    ) -> io::Result<Self> {
        let pools = Self { queues: JobQueue::new(apply_threads).sets.map(Queue::new) };
        for queue in &pools.queues {
            let ThreadSet { name, free_threads, .. } = queue.lock().set;
            for _ in 0..free_threads {
                let queue = Arc::clone(queue);
                spawn(workers, host, name, move || queue.work())?;
            }
        }
        Ok(pools)
    }
}

impl Executor for ThreadPools {
    fn submit(&mut self, jobs: &mut Vec<(Pool, Job)>) {
        let mut states: [Option<MutexGuard<'_, State>>; 4] = Default::default();
        for (pool, job) in jobs.drain(..) {
            let state = states[pool.set()].get_or_insert_with(|| self.queues[pool.set()].lock());
            state.set.push(pool, job);
        }
        for (queue, state) in self.queues.iter().zip(states) {
            if let Some(state) = state {
                queue.unlock(state);
            }
        }
    }
}

impl Drop for ThreadPools {
    fn drop(&mut self) {
        for queue in &self.queues {
            queue.lock().is_closed = true;
            queue.has_work.notify_all();
        }
    }
}

impl Queue {
    fn new(set: ThreadSet<Job>) -> Arc<Self> {
        let state = Mutex::new(State { set, waiting_threads: 0, is_closed: false });
        Arc::new(Self { state, has_work: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one thread if a job could start. That thread wakes the next.
    fn unlock(&self, state: MutexGuard<'_, State>) {
        let must_wake = state.set.can_start() && 0 < state.waiting_threads;
        drop(state);
        if must_wake {
            self.has_work.notify_one();
        }
    }

    fn work(&self) {
        let mut state = self.lock();
        loop {
            let Some((pool, job)) = state.set.start() else {
                if state.is_closed {
                    return;
                }
                state.waiting_threads += 1;
                state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
                state.waiting_threads -= 1;
                continue;
            };
            self.unlock(state);
            // Jobs report their own panics, except those in the `Drop` of a state machine.
            drop(catch_unwind(AssertUnwindSafe(job)));
            state = self.lock();
            state.set.finish(pool);
        }
    }
}
