//! Runs blocking jobs on as few of tokio's threads as possible.
//!
//! Tokio starts a thread whenever none is idle. On a busy CPU, a thread that has delivered its result
//! is often not idle yet, so a few sequences of short jobs start a hundred threads. The allocator
//! retains about two pages of a streamed response for each of them, which no budget counts.
//!
//! Here, a thread is available as soon as its work ends, and there are never more workers than there
//! were concurrent jobs. While threads can be created, a job waits only for another job's completion.

use std::{
    collections::VecDeque,
    fmt,
    panic::{self, AssertUnwindSafe},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::runtime::Handle;

use super::Completion;

/// After this long, a worker without a job returns its thread to tokio. Other users of the runtime may
/// need it, and a shutdown waits for it.
const WORKER_LIFETIME: Duration = Duration::from_millis(50);

/// A worker that is never idle queues behind tokio's other jobs after this long, in case threads are
/// scarce. This can start a thread, so it must be rare.
const BUSY_TIME_MAX: Duration = Duration::from_millis(250);

type Job = Box<dyn FnOnce() -> Completion + Send>;

/// A queue of blocking jobs, with a worker for each.
#[derive(Default)]
pub(super) struct BlockingPool {
    state: Mutex<State>,
    submitted: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The jobs that are queued or working.
    jobs: usize,
    /// Never less than `jobs`. Includes the workers that have not started yet.
    workers: usize,
}

impl BlockingPool {
    /// Runs `job` and then its completion. Drops it if `runtime` has shut down and no worker is left.
    pub(super) fn spawn(self: &Arc<Self>, runtime: &Handle, job: Job) {
        let mut state = self.state();
        state.queue.push_back(job);
        state.jobs += 1;
        if state.jobs <= state.workers {
            drop(state);
            return self.submitted.notify_one();
        }
        state.workers += 1;
        drop(state);
        let worker = Worker { pool: Arc::clone(self), is_counted: true };
        runtime.spawn_blocking(move || worker.run());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for BlockingPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingPool").finish_non_exhaustive()
    }
}

struct Worker {
    pool: Arc<BlockingPool>,
    /// Whether [`State::workers`] includes it.
    is_counted: bool,
}

impl Worker {
    fn run(mut self) {
        let started = Instant::now();
        while let Some(job) = self.next_job(started + WORKER_LIFETIME) {
            // As in tokio, a panic affects only its own job.
            let completion = panic::catch_unwind(AssertUnwindSafe(job));
            self.pool.state().jobs -= 1;
            drop(completion.and_then(|complete| panic::catch_unwind(AssertUnwindSafe(complete))));
            if BUSY_TIME_MAX <= started.elapsed() && !self.pool.state().queue.is_empty() {
                return drop(Handle::current().spawn_blocking(move || self.run()));
            }
        }
    }

    fn next_job(&mut self, deadline: Instant) -> Option<Job> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let is_empty = |state: &mut State| state.queue.is_empty();
        let waited = self.pool.submitted.wait_timeout_while(self.pool.state(), timeout, is_empty);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let job = state.queue.pop_front();
        if job.is_none() {
            state.workers -= 1;
            self.is_counted = false;
        }
        job
    }
}

impl Drop for Worker {
    /// A runtime that shuts down drops the workers that have not started. Their jobs must follow.
    fn drop(&mut self) {
        if !self.is_counted {
            return;
        }
        let mut state = self.pool.state();
        state.workers -= 1;
        if state.workers < state.jobs {
            state.jobs -= 1;
            let job = state.queue.pop_back();
            drop(state); // dropping a job can submit another
            drop(job);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::HashSet,
        sync::{Barrier, Weak, mpsc},
        thread::{self, ThreadId},
    };

    use tokio::runtime::{Builder, Runtime};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn runtime(threads_max: usize) -> Runtime {
        Builder::new_current_thread().max_blocking_threads(threads_max).build().unwrap()
    }

    /// A job whose completion reports its thread.
    fn job(done: &mpsc::Sender<ThreadId>, work: impl FnOnce() + Send + 'static) -> Job {
        let done = done.clone();
        Box::new(move || {
            work();
            Box::new(move || done.send(thread::current().id()).unwrap())
        })
    }

    #[test]
    fn a_job_that_follows_a_completion_needs_no_further_thread() {
        let (runtime, pool) = (runtime(512), Arc::<BlockingPool>::default());
        let (done, threads) = mpsc::channel();
        let (resume, resumed) = mpsc::channel::<()>();
        let next = job(&done, || {});
        let first = move || -> Completion {
            Box::new(move || {
                done.send(thread::current().id()).unwrap();
                resumed.recv().unwrap(); // as if it were preempted
            })
        };
        pool.spawn(runtime.handle(), Box::new(first));
        let thread = threads.recv_timeout(TIMEOUT).unwrap();
        pool.spawn(runtime.handle(), next);
        let workers = pool.state().workers;
        resume.send(()).unwrap();
        assert_eq!((workers, threads.recv_timeout(TIMEOUT)), (1, Ok(thread)));
    }

    #[test]
    fn jobs_that_wait_for_each_other_get_their_own_threads() {
        let (runtime, pool) = (runtime(512), Arc::<BlockingPool>::default());
        let (done, threads) = mpsc::channel();
        let mut counts = Vec::new();
        for count in [3, 20, 5] {
            let barrier = Arc::new(Barrier::new(count));
            for _ in 0..count {
                let barrier = Arc::clone(&barrier);
                pool.spawn(runtime.handle(), job(&done, move || _ = barrier.wait()));
            }
            let finished = (0..count).map_while(|_| threads.recv_timeout(TIMEOUT).ok());
            counts.push(finished.collect::<HashSet<_>>().len());
        }
        runtime.shutdown_background();
        assert_eq!(counts, [3, 20, 5]);
    }

    #[test]
    fn workers_return_their_threads_even_after_a_panic() {
        let (runtime, pool) = (runtime(1), Arc::<BlockingPool>::default());
        let (done, threads) = mpsc::channel();
        pool.spawn(runtime.handle(), job(&done, || panic!("a bug")));
        pool.spawn(runtime.handle(), job(&done, || {}));
        let last = job(&done, || {});
        runtime.spawn_blocking(move || done.send(thread::current().id()));
        let finished = (0..2).map_while(|_| threads.recv_timeout(TIMEOUT).ok()).count();
        pool.spawn(runtime.handle(), last);
        let has_restarted = threads.recv_timeout(TIMEOUT).is_ok();
        runtime.shutdown_background();
        assert_eq!((finished, has_restarted, pool.state().jobs), (2, true, 0));
    }

    #[test]
    fn a_worker_that_is_never_idle_shares_its_thread() {
        fn repeat(pool: &Arc<BlockingPool>, runtime: &Handle, is_wanted: Weak<()>) {
            let same = Arc::clone(pool);
            let again = move || {
                if 0 < is_wanted.strong_count() {
                    repeat(&same, &Handle::current(), is_wanted);
                }
            };
            pool.spawn(runtime, Box::new(move || Box::new(again)));
        }

        let (runtime, wanted) = (runtime(1), Arc::new(()));
        repeat(&Arc::default(), runtime.handle(), Arc::downgrade(&wanted));
        let (done, ran) = mpsc::channel();
        runtime.spawn_blocking(move || done.send(()));
        assert_eq!(ran.recv_timeout(TIMEOUT), Ok(()));
    }

    #[test]
    fn a_job_is_dropped_after_a_shutdown() {
        let (stopped, pool) = (runtime(1).handle().clone(), Arc::<BlockingPool>::default());
        let (done, threads) = mpsc::channel();
        pool.spawn(&stopped, job(&done, || {}));
        drop(done);
        assert_eq!(threads.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}
