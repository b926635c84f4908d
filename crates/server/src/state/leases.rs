//! Lease deadlines and queued renewals.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kontiki::{Clock as _, MonotonicClock, Timestamp};
use kontiki_store::{LeaseExpiry, RENEWAL_SLACK, Store};
use tokio::sync::{Notify, oneshot};
use tonic::Status;

use crate::{state::service::Service, status::Failure};

/// Leases that are renewed with one command.
const RENEWED_MAX: usize = 4_096;

/// When leases end, by the clock of this server.
#[derive(Debug)]
pub(crate) struct LeaseClock {
    pub(crate) clock: MonotonicClock,
    expiry: Mutex<LeaseExpiry>,
}

impl LeaseClock {
    pub(crate) fn new(store: &Store) -> Self {
        let clock = Self { clock: MonotonicClock::new(), expiry: Mutex::default() };
        clock.follow_all(store);
        clock
    }

    /// Commands have changed these leases.
    pub(crate) fn follow(&self, store: &Store, ids: Vec<i64>) {
        if !ids.is_empty() {
            self.with_expiry(|expiry, now| expiry.follow(now, store, ids));
        }
    }

    /// The store holds another state.
    pub(crate) fn follow_all(&self, store: &Store) {
        self.with_expiry(|expiry, now| expiry.follow_all(now, store));
    }

    pub(crate) fn remaining(&self, id: i64) -> Option<Duration> {
        self.with_expiry(|expiry, now| expiry.remaining(now, id))
    }

    pub(crate) fn with_expiry<T>(&self, act: impl FnOnce(&mut LeaseExpiry, Duration) -> T) -> T {
        let now = self.clock.now() - Timestamp(0);
        act(&mut self.expiry.lock().unwrap_or_else(PoisonError::into_inner), now)
    }
}

/// How long a lease lives on, in seconds, and the revision when that was said. 0: there is none.
pub(crate) type Renewed = Result<(i64, i64), Status>;

/// Renewals that wait to go into one command.
#[derive(Debug)]
pub(crate) struct Renewals {
    waiting: Mutex<VecDeque<(i64, oneshot::Sender<Renewed>)>>,
    pub(crate) asked: Notify,
    /// When commands were proposed that have renewed leases, as far as it was lately.
    proposed: Mutex<BTreeMap<i64, Timestamp>>,
    pub(crate) clock: MonotonicClock,
}

impl Renewals {
    pub(crate) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            asked: Notify::new(),
            proposed: Mutex::default(),
            clock: MonotonicClock::new(),
        }
    }

    pub(crate) fn renew(&self, service: &Arc<Service>, id: i64) -> oneshot::Receiver<Renewed> {
        let (tell, renewed) = oneshot::channel();
        if self.proposed().get(&id).is_some_and(|&at| self.is_recent(at)) {
            let service = Arc::clone(service);
            tokio::spawn(async move { drop(tell.send(confirm(&service, id).await)) });
            return renewed;
        }
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).push_back((id, tell));
        self.asked.notify_one();
        renewed
    }

    pub(crate) fn take(&self) -> Vec<(i64, oneshot::Sender<Renewed>)> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let count = waiting.len().min(RENEWED_MAX);
        waiting.drain(..count).collect()
    }

    /// Leases were renewed by a command that was proposed then.
    pub(crate) fn note(&self, at: Timestamp, ids: impl Iterator<Item = i64>) {
        let mut proposed = self.proposed();
        proposed.retain(|_, at| self.is_recent(*at));
        proposed.extend(ids.map(|id| (id, at)));
    }

    pub(crate) fn is_recent(&self, at: Timestamp) -> bool {
        self.clock.now() - at < RENEWAL_SLACK
    }

    pub(crate) fn proposed(&self) -> std::sync::MutexGuard<'_, BTreeMap<i64, Timestamp>> {
        self.proposed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Renews a lease that was renewed a moment ago: it need only be there still.
async fn confirm(service: &Service, id: i64) -> Renewed {
    service.read_barrier().await.map_err(|Failure(status)| status)?;
    let ttl = service.store.lease(id).map_or(0, |lease| lease.ttl);
    Ok((ttl, service.store.revision()))
}
