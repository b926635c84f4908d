//! Connections with timeouts, retries and failover between endpoints.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio::time;
use tonic::Status;

use crate::{
    bench::{BACK_OFF, BenchArgs},
    client::{
        Connection, describe,
        retry::{Failover, Transient, classify, retry},
    },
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
        slot: usize,
        operation: impl AsyncFn(Connection) -> Result<T, Status>,
    ) -> Result<T, String> {
        let mut attempts = Attempts { pool: self, slot, backoff: BACK_OFF };
        match time::timeout(self.timeout, retry(&mut attempts, None, operation)).await {
            Ok(outcome) => outcome.map_err(|status| describe(&status)),
            Err(_) => Err(TIMED_OUT.to_owned()),
        }
    }
}

/// The attempts of one operation.
struct Attempts<'a> {
    pool: &'a Pool,
    slot: usize,
    backoff: Duration,
}

impl Failover for Attempts<'_> {
    fn connection(&mut self) -> Connection {
        let (slot, connection) = self.pool.pick(self.slot);
        self.slot = slot;
        connection
    }

    async fn fail_over(&mut self, status: &Status) -> Result<(), Status> {
        // The pool never logs in again, and the report must count an overload as an error.
        if classify(status) != Some(Transient::Unavailable) {
            return Err(status.clone());
        }
        *self.pool.retries.borrow_mut().entry(describe(status)).or_default() += 1;
        self.pool.avoidance(self.slot).set(Instant::now() + AVOIDANCE);
        self.slot = self.pool.next_endpoint(self.slot);
        time::sleep(self.backoff.mul_f64(0.5 + fastrand::f64())).await;
        self.backoff = BACKOFF_MAX.min(self.backoff * 2);
        Ok(())
    }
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
