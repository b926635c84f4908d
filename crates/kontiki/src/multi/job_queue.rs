//! Decides which queued job may take a free thread. Real and simulated hosts both use this code.
//!
//! The threads form four sets. Each set serves two pools, and one of them may use only some of its
//! threads. Slow work of one kind therefore cannot delay work of another.

use std::collections::VecDeque;

use super::{Job, Pool, replica::snapshot_slots::SNAPSHOTS_MAX};

/// The threads that each of [`Pool::Restore`], [`Pool::Cleanup`] and [`Pool::Transfer`] may use.
const LIMITED_THREADS: usize = 2;

/// The queued and running jobs of a host.
#[derive(Debug)]
pub struct JobQueue<J = Job> {
    pub(super) sets: [ThreadSet<J>; 4],
}

/// The jobs of one set of threads.
#[derive(Debug)]
pub(super) struct ThreadSet<J> {
    pub(super) name: &'static str,
    /// The number of threads without a job.
    pub(super) free_threads: usize,
    /// The number of further jobs of the limited pool that may start.
    limited_slots: usize,
    jobs: VecDeque<(Pool, J)>,
    limited_jobs: VecDeque<(Pool, J)>,
}

impl Pool {
    /// The position of the pool's threads in [`JobQueue::sets`].
    pub(super) fn set(self) -> usize {
        match self {
            Self::Apply | Self::Slow => 0,
            Self::Snapshot | Self::Restore => 1,
            Self::Open | Self::Cleanup => 2,
            Self::Io | Self::Transfer => 3,
        }
    }

    fn is_limited(self) -> bool {
        matches!(self, Self::Slow | Self::Restore | Self::Cleanup | Self::Transfer)
    }
}

impl<J> JobQueue<J> {
    /// Creates the queue of a host with this [number of threads](crate::groups::HostBuilder::apply_threads).
    #[must_use]
    pub fn new(apply_threads: usize) -> Self {
        Self {
            sets: [
                ThreadSet::new("apply", apply_threads, apply_threads / 2),
                ThreadSet::new("snapshot", SNAPSHOTS_MAX + LIMITED_THREADS, LIMITED_THREADS),
                ThreadSet::new("open", 1 + LIMITED_THREADS, LIMITED_THREADS),
                ThreadSet::new("io", 1 + LIMITED_THREADS, LIMITED_THREADS),
            ],
        }
    }

    /// Queues a job.
    pub fn push(&mut self, pool: Pool, job: J) {
        self.sets[pool.set()].push(pool, job);
    }

    /// Returns a job that may start now. It occupies a thread until [`finish`](Self::finish).
    pub fn start(&mut self) -> Option<(Pool, J)> {
        self.sets.iter_mut().find_map(ThreadSet::start)
    }

    /// Frees the thread of a job that has ended.
    pub fn finish(&mut self, pool: Pool) {
        self.sets[pool.set()].finish(pool);
    }
}

impl<J> ThreadSet<J> {
    fn new(name: &'static str, threads: usize, limited_slots: usize) -> Self {
        let (jobs, limited_jobs) = (VecDeque::new(), VecDeque::new());
        Self { name, free_threads: threads, limited_slots, jobs, limited_jobs }
    }

    pub(super) fn push(&mut self, pool: Pool, job: J) {
        let queue = if pool.is_limited() { &mut self.limited_jobs } else { &mut self.jobs };
        queue.push_back((pool, job));
    }

    pub(super) fn can_start(&self) -> bool {
        0 < self.free_threads && (self.has_limited_job() || !self.jobs.is_empty())
    }

    fn has_limited_job(&self) -> bool {
        0 < self.limited_slots && !self.limited_jobs.is_empty()
    }

    pub(super) fn start(&mut self) -> Option<(Pool, J)> {
        if !self.can_start() {
            return None;
        }
        // The limited pool comes first, because it cannot take all threads.
        let is_limited = self.has_limited_job();
        self.free_threads -= 1;
        self.limited_slots -= usize::from(is_limited);
        if is_limited { self.limited_jobs.pop_front() } else { self.jobs.pop_front() }
    }

    pub(super) fn finish(&mut self, pool: Pool) {
        self.free_threads += 1;
        self.limited_slots += usize::from(pool.is_limited());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saturated_pool_leaves_threads_for_all_others() {
        let slow = [Pool::Slow, Pool::Restore, Pool::Cleanup, Pool::Transfer];
        let mut queue = JobQueue::new(4);
        for pool in slow {
            (0..10).for_each(|job| queue.push(pool, job));
        }
        assert_eq!(std::iter::from_fn(|| queue.start()).count(), 8);
        let others = [Pool::Apply, Pool::Open, Pool::Io].into_iter();
        for pool in others.chain([Pool::Snapshot; SNAPSHOTS_MAX]) {
            queue.push(pool, 0);
            assert_eq!(queue.start(), Some((pool, 0)));
        }
        for pool in slow {
            assert_eq!(queue.start(), None);
            queue.finish(pool);
            assert_eq!(queue.start(), Some((pool, 2)));
        }
    }
}
