//! A resource that serves one job at a time, such as a thread or a connection.

use std::time::Duration;

use kontiki_raft::Timestamp;

use super::nanos;

/// Tracks when a resource is free. Unlike a [`Channel`](super::Channel), it shares its capacity with
/// nothing, so the end of a job is known when the job is queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fifo {
    free_at: Timestamp,
}

impl Fifo {
    /// Returns how long a job that is queued now waits for the earlier ones.
    pub(crate) fn backlog(self, now: Timestamp) -> Duration {
        Duration::from_nanos(self.free_at.0.saturating_sub(now.0))
    }

    /// Queues a job behind all earlier jobs. Returns when it completes.
    pub(crate) fn schedule(&mut self, now: Timestamp, duration: Duration) -> Timestamp {
        self.free_at = Timestamp(self.free_at.max(now).0.saturating_add(nanos(duration)));
        self.free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_earlier_jobs_and_idle_time_is_not_saved_up() {
        let mut fifo = Fifo::default();
        let job = Duration::from_nanos(10);
        assert_eq!(fifo.schedule(Timestamp(5), job), Timestamp(15));
        assert_eq!(fifo.backlog(Timestamp(8)), Duration::from_nanos(7));
        assert_eq!(fifo.schedule(Timestamp(8), job), Timestamp(25));
        assert_eq!(fifo.backlog(Timestamp(100)), Duration::ZERO);
        assert_eq!(fifo.schedule(Timestamp(100), job), Timestamp(110));
    }
}
