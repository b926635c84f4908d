//! Connections with timeouts, retries and failover between endpoints.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio::time;
use tonic::{Code, Status};

use crate::{
    bench::{BACK_OFF, BenchArgs},
    client::{Connection, describe},
};

/// How long an endpoint is skipped after an error. Otherwise each request for a dead server would
/// cost a connection attempt.
const AVOIDANCE: Duration = Duration::from_secs(1);

const BACKOFF_MAX: Duration = Duration::from_millis(500);

pub(super) const TIMED_OUT: &str = "request timed out";

/// A caller names its preferred connection by a slot, which wraps around.
pub(super) struct Pool {
    /// Connection `i` leads to endpoint `i % avoided_until.len()`.
    connections: Vec<Connection>,
    avoided_until: Vec<Cell<Instant>>,
    pub(super) timeout: Duration,
    /// The number of retries for each error.
    retries: RefCell<BTreeMap<String, u64>>,
}

impl Pool {
    pub(super) fn new(args: &BenchArgs, connections: Vec<Connection>) -> Self {
        let avoided_until = vec![Cell::new(Instant::now()); args.endpoints.len()];
        Self { connections, avoided_until, timeout: args.timeout, retries: RefCell::default() }
    }

    /// The first connection from `slot` on whose endpoint has not failed recently, with its slot.
    pub(super) fn pick(&self, slot: usize) -> (usize, Connection) {
        let (now, count) = (Instant::now(), self.connections.len());
        let mut slots = (slot..slot + count).map(|slot| slot % count);
        let usable = slots.find(|slot| self.avoidance(*slot).get() <= now);
        let slot = usable.unwrap_or(slot % count);
        (slot, self.connections[slot].clone())
    }

    /// A slot of the endpoint after that of `slot`, which [`pick`](Self::pick) returned.
    pub(super) fn next_endpoint(&self, slot: usize) -> usize {
        let next = slot + 1;
        if next < self.connections.len() { next } else { next % self.avoided_until.len() }
    }

    fn avoidance(&self, slot: usize) -> &Cell<Instant> {
        &self.avoided_until[slot % self.avoided_until.len()]
    }

    /// Runs an idempotent operation, and retries it on other endpoints after transient errors.
    /// The timeout covers all attempts, so that an overloaded cluster is not sent additional load.
    pub(super) async fn call<T>(
        &self,
        mut slot: usize,
        operation: impl AsyncFn(Connection) -> Result<T, Status>,
    ) -> Result<T, String> {
        let attempts = async {
            let mut backoff = BACK_OFF;
            loop {
                let (used, connection) = self.pick(slot);
                match operation(connection).await {
                    Err(status) if is_transient(&status) => {
                        *self.retries.borrow_mut().entry(describe(&status)).or_default() += 1;
                    }
                    outcome => return outcome.map_err(|status| describe(&status)),
                }
                self.avoidance(used).set(Instant::now() + AVOIDANCE);
                slot = self.next_endpoint(used);
                time::sleep(backoff.mul_f64(0.5 + fastrand::f64())).await;
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
        };
        time::timeout(self.timeout, attempts).await.unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
    }
}

fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Internal | Code::Unknown | Code::Cancelled)
}

/// The number of retries for each error, over several pools.
pub(super) fn retries<'a>(pools: impl Iterator<Item = &'a Pool>) -> BTreeMap<String, u64> {
    let mut total = BTreeMap::new();
    for pool in pools {
        for (error, count) in pool.retries.borrow().iter() {
            *total.entry(error.clone()).or_default() += count;
        }
    }
    total
}
