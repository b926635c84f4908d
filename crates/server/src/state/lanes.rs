//! Schedules blocking work, so that heavy requests do not starve light ones.
//!
//! Work runs in one of two lanes, each with its own threads. Every job in the quick lane is short. A
//! read of unknown size starts there, and restarts in the bulk lane if it exceeds a step limit.
//! Within a lane, connections take turns, regardless of how many jobs each has queued.
//!
//! The comparisons of a read-only transaction are not interrupted, so comparing a very large range
//! can occupy a quick thread for longer.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::{Mutex as Turn, OwnedSemaphorePermit, Semaphore};

use crate::memory::clients::ConnectionId;

/// The maximum number of concurrent jobs in each lane. It exceeds a small machine's core count,
/// because some jobs wait for the disk.
const JOBS_MAX: usize = 8;

/// The step limit of a read in the quick lane. A step visits 256 keys or reads one value from disk.
const QUICK_STEPS_MAX: usize = 64;

/// Work that is not attributed to a connection takes turns under this ID.
pub(crate) const NO_CONNECTION: ConnectionId = ConnectionId::MAX;

/// A class of blocking work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Work whose duration does not depend on the size of the store or of a response.
    Quick,
    /// All other work.
    Bulk,
}

impl Lane {
    /// Wraps a read's cancellation check, so that it also fails at the lane's step limit.
    pub(crate) fn limit(self, is_wanted: &dyn Fn() -> bool) -> impl Fn() -> bool {
        let steps = Cell::new(0);
        move || {
            steps.set(steps.get() + 1);
            (self == Self::Bulk || steps.get() <= QUICK_STEPS_MAX) && is_wanted()
        }
    }
}

/// The right to run one job. Queued jobs do not occupy a thread.
pub(crate) type Slot = OwnedSemaphorePermit;

/// The queues of both lanes.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    quick: Queue,
    bulk: Queue,
}

impl Lanes {
    /// Waits for a slot in `lane`. Cancel safe.
    pub(crate) async fn acquire(&self, lane: Lane, connection: ConnectionId) -> Slot {
        let queue = match lane {
            Lane::Quick => &self.quick,
            Lane::Bulk => &self.bulk,
        };
        // This fails while any job waits for the semaphore, so it is fair.
        if let Ok(slot) = Arc::clone(&queue.slots).try_acquire_owned() {
            return slot;
        }
        // Only one job per connection waits for the semaphore, which is first in, first out.
        let waiter = Waiter::new(queue, connection);
        let _turn = waiter.turn.lock().await;
        Arc::clone(&queue.slots).acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// For each connection with queued jobs: their number, and the lock at which they take turns.
type Waiting = BTreeMap<ConnectionId, (usize, Arc<Turn<()>>)>;

#[derive(Debug)]
struct Queue {
    slots: Arc<Semaphore>,
    waiting: Mutex<Waiting>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(JOBS_MAX)), waiting: Mutex::default() }
    }
}

impl Queue {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts a queued job until it is dropped.
struct Waiter<'a> {
    queue: &'a Queue,
    connection: ConnectionId,
    turn: Arc<Turn<()>>,
}

impl<'a> Waiter<'a> {
    fn new(queue: &'a Queue, connection: ConnectionId) -> Self {
        let mut waiting = queue.waiting();
        let (count, turn) = waiting.entry(connection).or_default();
        *count += 1;
        Self { queue, connection, turn: Arc::clone(turn) }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiting = self.queue.waiting();
        let Some((count, _)) = waiting.get_mut(&self.connection) else { return };
        *count -= 1;
        if *count == 0 {
            waiting.remove(&self.connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::Pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    type Job<'a> = Pin<Box<dyn Future<Output = Slot> + 'a>>;

    fn poll(job: &mut Job<'_>) -> Option<Slot> {
        match job.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(slot) => Some(slot),
            Poll::Pending => None,
        }
    }

    fn job(lanes: &Lanes, lane: Lane, connection: ConnectionId) -> Job<'_> {
        Box::pin(lanes.acquire(lane, connection))
    }

    fn fill(lanes: &Lanes, lane: Lane) -> Vec<Slot> {
        (0..JOBS_MAX).map(|_| poll(&mut job(lanes, lane, 0)).unwrap()).collect()
    }

    #[test]
    fn quick_jobs_run_while_the_bulk_lane_is_full() {
        let lanes = Lanes::default();
        let _running = fill(&lanes, Lane::Bulk);
        assert!(poll(&mut job(&lanes, Lane::Bulk, 1)).is_none());
        assert!(poll(&mut job(&lanes, Lane::Quick, 0)).is_some());
    }

    #[test]
    fn a_job_waits_for_one_queued_job_of_another_connection() {
        let lanes = Lanes::default();
        let mut running = fill(&lanes, Lane::Quick);
        let mut heavy: Vec<_> = (0..100).map(|_| job(&lanes, Lane::Quick, 0)).collect();
        assert!(heavy.iter_mut().all(|job| poll(job).is_none()));
        let mut light = job(&lanes, Lane::Quick, 1);
        assert!(poll(&mut light).is_none());

        running.pop();
        let _first = poll(&mut heavy.remove(0)).unwrap();
        assert!(heavy.iter_mut().all(|job| poll(job).is_none()));
        running.pop();
        assert!(heavy.iter_mut().all(|job| poll(job).is_none()));
        assert!(poll(&mut light).is_some());

        drop(heavy);
        assert!(lanes.quick.waiting().is_empty(), "canceled jobs are still counted");
    }

    #[test]
    fn only_the_quick_lane_has_a_step_limit() {
        let steps = |lane: Lane, is_wanted: bool| {
            let is_wanted = move || is_wanted;
            let limited = lane.limit(&is_wanted);
            (0..1_000).take_while(|_| limited()).count()
        };
        assert_eq!(steps(Lane::Quick, true), QUICK_STEPS_MAX);
        assert_eq!(steps(Lane::Bulk, true), 1_000);
        assert_eq!(steps(Lane::Bulk, false), 0);
    }
}
