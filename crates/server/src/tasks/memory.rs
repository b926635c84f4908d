//! Measures the process for the [memory budget](crate::memory), and acts on a shortage.
//!
//! From the mildest to the harshest, it shrinks the cache, closes connections and refuses writes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::sync::Notify;

use crate::{
    memory::{Exhaustion, Limits, MemoryBudget, detection::Available},
    state::service::{Service, event_bytes_max},
};

/// The interval between samples, normally and while memory is tight. Large charges request earlier ones.
const INTERVAL: Duration = Duration::from_millis(200);
const TIGHT_INTERVAL: Duration = Duration::from_millis(20);
const INTERVAL_MIN: Duration = Duration::from_millis(2);

/// How often the limit of the cgroup is read.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);

/// The time for a small excess to end, and for the allocator to return what an eviction has freed.
const GRACE_TIME: Duration = Duration::from_millis(400);

/// The interval between log lines about the clients.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The warning starts and ends at these percentages of the capacity.
const WARNING_PERCENT: u64 = 80;
const RELIEF_PERCENT: u64 = 75;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Normal,
    High,
    Full,
}

impl Level {
    fn next(self, memory: &MemoryBudget) -> Self {
        let percent = if self == Self::Normal { WARNING_PERCENT } else { RELIEF_PERCENT };
        if memory.is_full() {
            Self::Full
        } else if memory.capacity_bytes() / 100 * percent <= memory.data_bytes() {
            Self::High
        } else {
            Self::Normal
        }
    }
}

/// What earlier samples have found.
#[derive(Default)]
struct History {
    /// Since when clients hold too much, or when some were last evicted for that.
    short_since: Option<Duration>,
    /// The excess at that eviction.
    evicted_bytes: u64,
    exhaustion: Exhaustion,
    logged_shortages: u64,
    next_log: Duration,
}

impl History {
    /// Whether to evict clients for an `excess`. One that grows by more than `tolerated` cannot wait.
    fn must_evict(&mut self, excess: u64, tolerated: u64, now: Duration) -> bool {
        self.evicted_bytes = self.evicted_bytes.min(excess);
        self.short_since = self.short_since.or(Some(now)).filter(|_| 0 < excess);
        let has_lasted = self.short_since.is_some_and(|since| since + GRACE_TIME <= now);
        let is_due = has_lasted || self.evicted_bytes + tolerated < excess;
        if is_due {
            self.short_since = Some(now);
            self.evicted_bytes = excess;
        }
        is_due
    }

    fn sample(&mut self, service: &Service) {
        let Service { env, memory, clients, store, signals, .. } = service;
        let now = env.now();
        memory.recount(store);
        if let Some(resident) = memory.measure(env) {
            memory.correct(resident + clients.socket_bytes(), store.cached_bytes() as u64);
        }
        let excess = clients.excess_bytes();
        if self.must_evict(excess, memory.client_bytes_min() / 4, now) {
            clients.evict(excess);
        }
        let verdict = self.exhaustion.judge(&memory.ledger(), now);
        // If a quorum is exhausted, all members refuse writes. Blocking them would leave none that serves.
        let is_outvoted = !signals.is_quorum_exhausted.load(Ordering::Relaxed);
        memory.set_ceiling(verdict.ceiling.filter(|_| is_outvoted));
        let is_exhausted = verdict.is_exhausted;
        if signals.is_exhausted.swap(is_exhausted, Ordering::Relaxed) != is_exhausted {
            signals.announce.notify_one();
            log_charges(
                service,
                if is_exhausted {
                    "the process is at its memory limit; refusing writes. If this lasts, raise the limit or restart this member"
                } else {
                    "the process is below its memory limit again"
                },
            );
        }
        let shortages = clients.shortages() + clients.evictions();
        if self.logged_shortages < shortages && self.next_log <= now {
            self.logged_shortages = shortages;
            self.next_log = now + LOG_INTERVAL;
            log_charges(
                service,
                "memory for clients is short; reduce the load, or raise the limit",
            );
        }
    }
}

/// Samples the budget. Whatever blocks runs beside that, so that it delays no measurement.
pub(super) async fn run(service: Arc<Service>) {
    let Service { env, memory, .. } = &*service;
    let resize = Notify::new();
    let purge = Notify::new();
    let sample = async {
        let mut history = History::default();
        let mut level = Level::Normal;
        loop {
            history.sample(&service);
            if memory.new_cache_bytes().is_some() {
                resize.notify_one();
            }
            if Some(memory.capacity().overrun_bytes()) < memory.ledger().resident {
                purge.notify_one();
            }
            let next = level.next(memory);
            if next != level {
                log(memory, level, next);
                level = next;
            }
            let interval = if memory.is_tight() { TIGHT_INTERVAL } else { INTERVAL };
            if env.timeout(interval, memory.pressure.notified()).await.is_some() {
                env.sleep(INTERVAL_MIN).await;
            }
        }
    };
    let resizes = on_request(&service, &resize, |service| service.memory.fit_cache(&service.store));
    let purges = on_request(&service, &purge, |service| service.env.wait_for_allocator());
    tokio::join!(sample, resizes, purges);
}

async fn on_request(service: &Arc<Service>, request: &Notify, work: fn(&Service)) {
    loop {
        request.notified().await;
        let shared = Arc::clone(service);
        service.env.run_blocking(move || work(&shared)).await;
    }
}

/// Follows the limit of the cgroup, which an in-place resize changes.
pub(super) async fn follow_limit(service: Arc<Service>) {
    loop {
        service.env.sleep(LIMIT_INTERVAL).await;
        let shared = Arc::clone(&service);
        service.env.run_blocking(move || read_limit(&shared)).await;
        service.clients.follow_limits();
    }
}

fn read_limit(Service { memory, store, settings, signals, .. }: &Service) {
    let limits = Limits::new(None, settings.cache_bytes, Available::detect_again());
    if limits.limit_bytes.is_some() && limits != memory.ledger().limits {
        limits.log("the memory limit has changed");
        crate::memory::detection::warn_if_throttled(limits.limit_bytes);
        memory.set_limits(limits, store);
        store.limit_watch_memory(event_bytes_max(memory));
        signals.announce.notify_one();
    }
}

fn log_charges(Service { memory, clients, .. }: &Service, message: &str) {
    let ledger = memory.ledger();
    let [connection_bytes, stream_bytes, request_bytes, message_bytes] =
        clients.charges().map(|(_, bytes)| bytes);
    tracing::warn!(
        limit_bytes = ledger.limits.limit_bytes,
        resident_bytes = ledger.resident,
        data_bytes = ledger.data,
        temporary_bytes = ledger.temporary(),
        connection_bytes,
        stream_bytes,
        request_bytes,
        message_bytes,
        "{message}",
    );
}

fn log(memory: &MemoryBudget, before: Level, now: Level) {
    let data_bytes = memory.data_bytes();
    let capacity_bytes = memory.capacity_bytes();
    match (before, now) {
        (_, Level::Full) => tracing::error!(
            data_bytes,
            capacity_bytes,
            "memory is full; rejecting writes unless a quorum has space. Delete keys and compact, or \
             raise the memory limit",
        ),
        (Level::Full, _) => tracing::warn!(data_bytes, capacity_bytes, "memory is available again"),
        (_, Level::High) => tracing::warn!(
            data_bytes,
            capacity_bytes,
            "memory is {WARNING_PERCENT}% full; delete keys and compact, or raise the memory limit",
        ),
        (_, Level::Normal) => {
            tracing::info!(data_bytes, capacity_bytes, "memory use has decreased");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_evicted_for_an_excess_that_lasts_or_grows() {
        let mut history = History::default();
        let mut evicts =
            |excess, millis| history.must_evict(excess, 4, Duration::from_millis(millis));
        assert!(!evicts(3, 0) && !evicts(0, 300) && !evicts(3, 600));
        assert!(evicts(3, 1_000));
        assert!(evicts(9, 1_010));
        assert!(!evicts(9, 1_020), "the allocator has not returned that memory yet");
        assert!(!evicts(0, 2_000));
    }
}
