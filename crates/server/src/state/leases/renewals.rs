//! The queue in which lease renewals wait to be proposed together, and the timing of its batches.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kontiki_store::RENEWAL_SLACK;
use tokio::sync::{Notify, oneshot, watch};
use tonic::Status;

use crate::{
    environment::Env,
    state::{auth::Guard, proposals::base_latency::BaseLatency},
};

/// The maximum number of renewals in one command.
const BATCH_MAX: usize = 4_096;

/// Batches overlap only if even the fastest recent one took this long. Otherwise the wait is short
/// or caused by load, and more log entries would only add to that load.
const OVERLAP_LATENCY_MIN: Duration = Duration::from_millis(20);

/// The number of overlapping batches that start within the time of one commit.
const BATCHES_PER_COMMIT: u32 = 8;

/// With this many batches in flight, commits have slowed down, and overlapping stops.
const IN_FLIGHT_MAX: usize = 2 * BATCHES_PER_COMMIT as usize;

#[derive(Debug)]
pub(crate) struct Renewal {
    pub(crate) id: i64,
    pub(crate) guard: Guard,
    pub(crate) reply: oneshot::Sender<RenewalResult>,
}

#[derive(Debug)]
pub(crate) enum RenewalResult {
    /// `ttl` is 0 if the lease does not exist.
    Renewed {
        ttl: i64,
        revision: i64,
    },
    /// The guard no longer holds.
    Stale,
    Failed(Status),
}

impl Renewal {
    pub(crate) fn finish(self, result: RenewalResult) {
        drop(self.reply.send(result)); // the client may have disconnected
    }
}

#[derive(Debug, Default)]
pub(crate) struct Renewals {
    queue: Mutex<VecDeque<Renewal>>,
    queued: Notify,
    /// When the recent successful renewals were proposed, by lease.
    recent: Mutex<BTreeMap<i64, Duration>>,
    batches: Mutex<Batches>,
    /// Whether this member is too slow to apply renewals, and the cluster can do without it.
    is_impaired: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Batches {
    in_flight: usize,
    base_latency: BaseLatency,
    /// How long the last successful batch took.
    last_latency: Duration,
    /// When the first batch after that one was proposed.
    waiting_since: Option<Duration>,
}

impl Renewals {
    fn batches(&self) -> MutexGuard<'_, Batches> {
        self.batches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn on_proposed(&self, now: Duration) {
        let mut batches = self.batches();
        batches.in_flight += 1;
        batches.waiting_since.get_or_insert(now);
    }

    /// Records the end of a batch, and its `latency` if it was applied.
    pub(crate) fn on_completed(&self, latency: Option<Duration>, now: Duration) {
        let mut batches = self.batches();
        batches.in_flight -= 1;
        if let Some(latency) = latency {
            batches.base_latency.record(latency, now);
            batches.last_latency = latency;
            batches.waiting_since = None;
        }
    }

    /// How long after one batch the next may start, or `None` if batches should not overlap.
    pub(crate) fn spacing(&self) -> Option<Duration> {
        let batches = self.batches();
        let latency = batches.base_latency.get()?;
        let overlaps = OVERLAP_LATENCY_MIN <= latency && batches.in_flight < IN_FLIGHT_MAX;
        overlaps.then(|| latency / BATCHES_PER_COMMIT)
    }

    pub(crate) fn set_impaired(&self, is_impaired: bool) {
        self.is_impaired.send_if_modified(|it| mem::replace(it, is_impaired) != is_impaired);
    }

    /// Completes once this member is impaired, and has applied no renewal for `timeout`. That time
    /// counts from the arrival of the caller's renewal, or of an earlier one that is stuck too.
    pub(crate) async fn stalled(
        &self,
        env: &Env,
        arrived_at: Duration,
        timeout: impl Fn() -> Duration,
    ) {
        let mut is_impaired = self.is_impaired.subscribe();
        loop {
            drop(is_impaired.wait_for(|is_impaired| *is_impaired).await);
            let left = self.stall_deadline(arrived_at, timeout()).saturating_sub(env.now());
            if left.is_zero() {
                return;
            }
            env.sleep(left).await;
        }
    }

    fn stall_deadline(&self, arrived_at: Duration, timeout: Duration) -> Duration {
        let batches = self.batches();
        let since = batches.waiting_since.map_or(arrived_at, |since| since.min(arrived_at));
        // A member that is always this slow must still serve clients that have no other endpoint.
        let stalled_at = since + timeout.max(2 * batches.last_latency);
        // Some clients retry without a backoff.
        stalled_at.max(arrived_at + timeout / 4)
    }

    pub(crate) fn push(&self, renewal: Renewal) {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).push_back(renewal);
        self.queued.notify_one();
    }

    /// Waits for at least one renewal.
    pub(crate) async fn next_batch(&self) -> Vec<Renewal> {
        loop {
            {
                let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
                let count = queue.len().min(BATCH_MAX);
                if 0 < count {
                    return queue.drain(..count).collect();
                }
            }
            self.queued.notified().await;
        }
    }

    /// Records that a command proposed at `proposed_at` has renewed these leases.
    pub(crate) fn record(&self, proposed_at: Duration, ids: impl Iterator<Item = i64>) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|_, at| proposed_at < *at + RENEWAL_SLACK);
        recent.extend(ids.map(|id| (id, proposed_at)));
    }

    /// Whether the last renewal also covers one that arrives `now`. See [`RENEWAL_SLACK`].
    pub(crate) fn is_recent(&self, id: i64, now: Duration) -> bool {
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.get(&id).is_some_and(|at| now < *at + RENEWAL_SLACK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn after_batches(latencies: &[u64]) -> Renewals {
        let renewals = Renewals::default();
        for &latency in latencies {
            renewals.on_proposed(Duration::ZERO);
            renewals.on_completed(Some(millis(latency)), millis(latency));
        }
        renewals
    }

    #[test]
    fn batches_overlap_on_a_slow_network_but_not_under_load_or_in_an_outage() {
        assert_eq!(after_batches(&[]).spacing(), None);
        assert_eq!(after_batches(&[2, 80, 90]).spacing(), None);
        let renewals = after_batches(&[80, 56, 90]);
        assert_eq!(renewals.spacing(), Some(millis(7)));
        (0..IN_FLIGHT_MAX).for_each(|_| renewals.on_proposed(Duration::ZERO));
        assert_eq!(renewals.spacing(), None);
    }

    #[test]
    fn a_stall_counts_from_the_first_stuck_batch_and_allows_for_the_usual_latency() {
        let deadline = |renewals: &Renewals, arrived_at| {
            renewals.stall_deadline(millis(arrived_at), millis(2_000)).as_millis()
        };
        let renewals = after_batches(&[5]);
        assert_eq!(deadline(&renewals, 10_000), 12_000);
        renewals.on_proposed(millis(10_000));
        assert_eq!(deadline(&renewals, 11_000), 12_000);
        assert_eq!(deadline(&renewals, 13_000), 13_500);
        renewals.on_completed(Some(millis(3_000)), millis(13_000));
        assert_eq!(deadline(&renewals, 13_000), 19_000);
    }
}
