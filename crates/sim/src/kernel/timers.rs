//! Timers on virtual time.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::{Poll, Waker},
};

use kontiki::clock::BoxFuture;
use kontiki_raft::Timestamp;

use super::lock;

/// A set of timers. Clones share it. Several sets may share one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    nanos: Arc<AtomicU64>,
    wakers: Arc<Mutex<BTreeMap<Timestamp, Vec<Waker>>>>,
}

impl Timers {
    /// Creates an empty set. `nanos` is the virtual time.
    pub(crate) fn new(nanos: Arc<AtomicU64>) -> Self {
        Self { nanos, wakers: Arc::default() }
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(self.nanos.load(Ordering::Relaxed))
    }

    pub(crate) fn sleep_until(&self, at: Timestamp) -> BoxFuture<'static, ()> {
        let timers = self.clone();
        Box::pin(poll_fn(move |context| {
            if at <= timers.now() {
                return Poll::Ready(());
            }
            lock(&timers.wakers).entry(at).or_default().push(context.waker().clone());
            Poll::Pending
        }))
    }

    /// Returns the time of the next timer.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        lock(&self.wakers).keys().next().copied()
    }

    /// Wakes the owners of all timers that are due.
    pub(crate) fn fire(&self) {
        while self.next().is_some_and(|at| at <= self.now()) {
            let due = lock(&self.wakers).pop_first();
            due.into_iter().flat_map(|(_, wakers)| wakers).for_each(Waker::wake);
        }
    }
}
