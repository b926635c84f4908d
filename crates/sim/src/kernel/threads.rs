//! A pool with a fixed number of threads, each of which runs one job at a time.

use std::time::Duration;

use kontiki_raft::Timestamp;

use super::Fifo;

/// Tracks when each thread is free. The caller runs the jobs.
#[derive(Clone, Debug)]
pub(crate) struct ThreadPool {
    threads: Vec<Fifo>,
}

impl ThreadPool {
    /// Creates a pool with `count` idle threads, but at least one.
    pub(crate) fn new(count: usize) -> Self {
        Self { threads: vec![Fifo::default(); count.max(1)] }
    }

    /// Queues a job of a known duration behind all earlier jobs. Returns when it completes.
    pub(crate) fn schedule(&mut self, now: Timestamp, duration: Duration) -> Timestamp {
        let first_free = self.threads.iter_mut().min().expect("a pool has at least one thread");
        first_free.schedule(now, duration)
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
