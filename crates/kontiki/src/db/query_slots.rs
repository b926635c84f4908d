//! Limits the queries that run at once, and lets new ones overtake those that a change has woken.

use std::{sync::Arc, time::Duration};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of queries that run at once on a node. Each needs a thread and a view.
const RUNNING_MAX: usize = 8;

/// How many of them may be reruns of waiting queries.
const RERUNS_MAX: usize = 6;

/// Reruns take turns, so that they use one core. After this long, a slow one lets the next start.
pub(super) const TURN_TIME: Duration = Duration::from_millis(5);

pub(super) struct QuerySlots {
    running: Arc<Semaphore>,
    reruns: Arc<Semaphore>,
    turn: Arc<Semaphore>,
}

/// The right to run a query. It is kept until the query's thread is free again.
pub(super) struct Slot {
    _running: OwnedSemaphorePermit,
    _rerun: Option<OwnedSemaphorePermit>,
    pub(super) turn: Option<OwnedSemaphorePermit>,
}

impl QuerySlots {
    pub(super) fn new() -> Self {
        let [running, reruns, turn] =
            [RUNNING_MAX, RERUNS_MAX, 1].map(|count| Arc::new(Semaphore::new(count)));
        Self { running, reruns, turn }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.running.available_permits() == 0
    }

    pub(super) async fn first_run(&self) -> Slot {
        Slot { _running: acquire(&self.running).await, _rerun: None, turn: None }
    }

    pub(super) async fn rerun(&self, change: &NextChange) -> Slot {
        let _first_in_line = acquire(&change.0).await;
        let turn = Some(acquire(&self.turn).await);
        let rerun = Some(acquire(&self.reruns).await);
        Slot { _running: acquire(&self.running).await, _rerun: rerun, turn }
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_owned().await.expect("the semaphore is never closed")
}

/// Wakes the waiting queries one after another. Waking thousands at once would delay every other task.
pub(super) struct Changes(NextChange);

/// The queue of the queries that have seen the same state. It gets one permit when that state changes.
#[derive(Clone)]
pub(super) struct NextChange(Arc<Semaphore>);

impl Changes {
    pub(super) fn new() -> Self {
        Self(NextChange(Arc::new(Semaphore::new(0))))
    }

    pub(super) fn subscribe(&self) -> NextChange {
        self.0.clone()
    }

    pub(super) fn announce(&mut self) {
        if 1 < Arc::strong_count(&self.0.0) {
            *self = Self::new();
        }
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.0.0.add_permits(1);
    }
}
