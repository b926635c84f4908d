//! Writes Kubernetes events: new keys that expire with a lease, which many of them share.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kontiki_server::proto::etcdserverpb as pb;
use tokio::{sync::Mutex, task, time};
use tonic::Status;

use super::{
    metrics::{Kind, Metrics},
    pool::Pool,
    txn,
};
use crate::client::Connection;

const PREFIX: &str = "/registry/events/kontiki-bench/";

/// A value of the approximate size of an event.
const VALUE: Bytes = Bytes::from_static(&[b'.'; 600]);

/// The API server reuses a lease for 5% of the TTL, within these limits.
const REUSE_MAX: Duration = Duration::from_secs(60);
const EVENTS_PER_LEASE_MAX: u32 = 1000;

/// The lease that new events are attached to.
struct SharedLease {
    id: i64,
    reusable_until: Instant,
    events: u32,
}

impl SharedLease {
    /// Returns the ID if the lease can take one more event.
    fn reuse(&mut self, now: Instant) -> Option<i64> {
        (now < self.reusable_until && self.events < EVENTS_PER_LEASE_MAX).then(|| {
            self.events += 1;
            self.id
        })
    }
}

struct Writer {
    pool: Rc<Pool>,
    metrics: Rc<Metrics>,
    ttl: Duration,
    /// Distinguishes the keys from those of earlier runs.
    run_id: u32,
    /// Locked during a grant, so that concurrent events wait for the same lease.
    lease: Mutex<Option<SharedLease>>,
}

pub(super) async fn run(pool: Rc<Pool>, metrics: Rc<Metrics>, rate: u32, ttl: Duration) {
    let (run_id, lease) = (fastrand::u32(..), Mutex::new(None));
    let writer = Rc::new(Writer { pool, metrics, ttl, run_id, lease });
    let start = Instant::now();
    for number in 0..usize::MAX {
        let due = start + Duration::from_secs(number as u64) / rate;
        time::sleep_until(due.into()).await;
        task::spawn_local(Rc::clone(&writer).write(number, due));
    }
}

impl Writer {
    async fn write(self: Rc<Self>, number: usize, due: Instant) {
        let key = Bytes::from(format!("{PREFIX}event-{:08x}-{number:09}", self.run_id));
        let outcome = self.pool.call(number, async |mut connection| {
            let lease = self.lease(&mut connection).await?;
            // The comparison fails only if an earlier attempt was applied.
            connection.txn(txn::compare_and_swap(&key, &VALUE, 0, lease)).await
        });
        self.metrics.record(Kind::EventWrite, due, &outcome.await);
    }

    /// Returns a lease that lives for at least the TTL.
    async fn lease(&self, connection: &mut Connection) -> Result<i64, Status> {
        let mut shared = self.lease.lock().await;
        let now = Instant::now();
        if let Some(id) = shared.as_mut().and_then(|lease| lease.reuse(now)) {
            return Ok(id);
        }
        let (reuse, ttl) = lease_times(self.ttl);
        let id = connection.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.id;
        self.metrics.record_success(Kind::LeaseGrant, now);
        *shared = Some(SharedLease { id, reusable_until: now + reuse, events: 1 });
        Ok(id)
    }
}

/// How long a lease is reused, and its TTL in seconds.
fn lease_times(event_ttl: Duration) -> (Duration, i64) {
    let reuse = REUSE_MAX.min(event_ttl / 20);
    let seconds = event_ttl.saturating_add(reuse).as_millis().div_ceil(1000);
    (reuse, i64::try_from(seconds).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlives_the_last_event_that_reuses_it() {
        let seconds = Duration::from_secs;
        assert_eq!(lease_times(seconds(3600)), (seconds(60), 3660));
        assert_eq!(lease_times(seconds(300)), (seconds(15), 315));
        assert_eq!(lease_times(seconds(2)), (Duration::from_millis(100), 3));
    }

    #[test]
    fn reuse_is_limited_by_time_and_by_the_number_of_events() {
        let now = Instant::now();
        let reusable_until = now + Duration::from_secs(1);
        let mut lease = SharedLease { id: 7, reusable_until, events: 1 };
        assert_eq!(lease.reuse(reusable_until), None);
        assert_eq!((0..2000).filter(|_| lease.reuse(now) == Some(7)).count(), 999);
    }
}
