//! A pool with a fixed number of threads, each of which runs one job at a time.

use std::time::Duration;

use kontiki_raft::Timestamp;

/// Tracks when each thread is free. The caller runs the jobs.
#[derive(Clone, Debug)]
pub(crate) struct ThreadPool {
    free_at: Vec<Timestamp>,
}

impl ThreadPool {
    /// Creates a pool with `count` idle threads, but at least one.
    pub(crate) fn new(count: usize) -> Self {
        Self { free_at: vec![Timestamp(0); count.max(1)] }
    }

    /// Queues a job of a known duration behind all earlier jobs. Returns when it completes.
    pub(crate) fn schedule(&mut self, now: Timestamp, duration: Duration) -> Timestamp {
        let Some(free_at) = self.free_at.iter_mut().min() else { return now + duration };
        *free_at = now.max(*free_at) + duration;
        *free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_the_first_free_thread() {
        let mut pool = ThreadPool::new(2);
        let ends = [10, 4, 3, 5].map(|it| pool.schedule(Timestamp(1), Duration::from_nanos(it)).0);
        assert_eq!(ends, [11, 5, 8, 13]);
    }
}
