//! The thread pools of a simulated host, with the scheduling policy of the production pools.

use std::collections::VecDeque;

use kontiki::{
    Timestamp,
    host_parts::{Job, Pool},
};

use crate::kernel::{Thread, ThreadPool};

const IO_THREADS: usize = 2;

pub(super) struct Pools {
    apply_threads: ThreadPool,
    io_threads: ThreadPool,
    /// The number of further threads that may start a slow job.
    slow_slots: usize,
    apply: VecDeque<Job>,
    slow: VecDeque<Job>,
    io: VecDeque<Job>,
}

impl Pools {
    pub(super) fn new(apply_threads: usize) -> Self {
        Self {
            apply_threads: ThreadPool::new(apply_threads),
            io_threads: ThreadPool::new(IO_THREADS),
            slow_slots: apply_threads / 2,
            apply: VecDeque::new(),
            slow: VecDeque::new(),
            io: VecDeque::new(),
        }
    }

    pub(super) fn push(&mut self, pool: Pool, job: Job) {
        match pool {
            Pool::Apply => self.apply.push_back(job),
            Pool::Slow => self.slow.push_back(job),
            _ => self.io.push_back(job),
        }
    }

    /// Assigns a queued job to an idle thread.
    pub(super) fn start(&mut self, now: Timestamp) -> Option<(Pool, Thread, Job)> {
        if !self.io.is_empty()
            && let Some(thread) = self.io_threads.acquire(now)
        {
            return Some((Pool::Io, thread, self.io.pop_front()?));
        }
        let (pool, queue) = match 0 < self.slow_slots && !self.slow.is_empty() {
            true => (Pool::Slow, &mut self.slow),
            false => (Pool::Apply, &mut self.apply),
        };
        if queue.is_empty() {
            return None;
        }
        let thread = self.apply_threads.acquire(now)?;
        self.slow_slots -= usize::from(pool == Pool::Slow);
        Some((pool, thread, queue.pop_front()?))
    }

    pub(super) fn finish(&mut self, pool: Pool, thread: Thread) {
        self.slow_slots += usize::from(pool == Pool::Slow);
        match pool {
            Pool::Apply | Pool::Slow => self.apply_threads.release(thread),
            _ => self.io_threads.release(thread),
        }
    }
}
