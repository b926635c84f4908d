//! The queue in which lease renewals wait to be proposed together.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kontiki_store::RENEWAL_SLACK;
use tokio::sync::{Notify, oneshot};
use tonic::Status;

use crate::state::auth::Guard;

/// The maximum number of renewals in one command.
const BATCH_MAX: usize = 4_096;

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
}

impl Renewals {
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
