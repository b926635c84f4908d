//! Lease reads on a leader whose event loop is descheduled right after it reads the clock.

use std::{
    fmt,
    sync::{Arc, Mutex},
    task::{Context, Waker},
    time::Duration,
};

use kontiki::{
    ReadMode,
    clock::{BoxFuture, Clock, MonotonicClock, Timestamp},
    unstable::{Isolation, with_isolation},
};
use tokio::sync::oneshot;

use crate::support::{Cluster, eventually};

/// Far longer than a lease.
const STALL: Duration = Duration::from_secs(60);

/// A clock that can simulate a stall between taking a reading and returning it.
#[derive(Clone, Default)]
struct StallingClock {
    inner: MonotonicClock,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    offset: Duration,
    readings_before_stall: usize,
    after_stall: Option<Box<dyn FnOnce() + Send>>,
}

impl StallingClock {
    fn stall(&self, after_readings: usize, after_stall: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock().unwrap();
        state.readings_before_stall = after_readings;
        state.after_stall = Some(Box::new(after_stall));
    }
}

impl fmt::Debug for StallingClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StallingClock").finish_non_exhaustive()
    }
}

impl Clock for StallingClock {
    fn now(&self) -> Timestamp {
        let mut state = self.state.lock().unwrap();
        let now = self.inner.now() + state.offset;
        if 0 < state.readings_before_stall {
            state.readings_before_stall -= 1;
        } else if let Some(after_stall) = state.after_stall.take() {
            state.offset += STALL;
            after_stall();
        }
        now
    }

    fn sleep_until(&self, at: Timestamp) -> BoxFuture<'static, ()> {
        let offset = Timestamp(0) + self.state.lock().unwrap().offset;
        self.inner.sleep_until(Timestamp(at.get().saturating_sub(offset.get())))
    }
}

#[tokio::test]
async fn a_read_submitted_after_the_lease_expired_is_not_served_from_it() {
    // The event loop reads the clock in several places. Stall it at each of the next few.
    tokio::join!(read_after_stall(0), read_after_stall(1), read_after_stall(2));
}

async fn read_after_stall(readings: usize) {
    let cluster = Cluster::new(3);
    let isolation = Isolation::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let clock = StallingClock::default();
        let builder = cluster.builder(id).lease_reads(500).request_timeout(Duration::from_secs(1));
        let builder = with_isolation(builder.clock(clock.clone()), &isolation);
        nodes.push((builder.start().await.unwrap(), clock));
    }
    let (leader, clock) = eventually("a leader holds a lease", || async {
        for node in &nodes {
            if node.0.status().await.unwrap().lease_until.is_some() {
                return Some(node.clone());
            }
        }
        None
    })
    .await;

    isolation.set(true);
    let (submitted, read) = oneshot::channel();
    clock.stall(readings, move || {
        let mut read = Box::pin(async move { leader.read_barrier_with(ReadMode::Lease).await });
        // The first poll enqueues the request.
        assert!(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(submitted.send(read));
    });
    let result = read.await.unwrap().await;
    assert!(result.is_err(), "a partitioned leader served a read from an expired lease");
}
