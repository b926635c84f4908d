//! Automatic compaction, following etcd's `--auto-compaction-mode` and
//! `--auto-compaction-retention`.
//!
//! Only the leader compacts, but every member samples the revision over time, so a new leader
//! continues the schedule.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use kontiki::{Role, clock::Timestamp};
use tokio::time;

use crate::{AutoCompaction, api::kv, state::service::Service};

const HOUR: Duration = Duration::from_secs(60 * 60);

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The number of revision samples per compaction interval.
const SAMPLES: u32 = 10;

/// When to compact, and to which revision.
#[derive(Debug)]
struct Schedule {
    policy: AutoCompaction,
    /// Timestamped revisions, oldest first.
    samples: VecDeque<(Timestamp, i64)>,
    /// The earliest time of the next compaction.
    due: Option<Timestamp>,
}

impl Schedule {
    fn new(policy: AutoCompaction) -> Self {
        Self { policy, samples: VecDeque::new(), due: None }
    }

    /// The time between two compactions.
    fn interval(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(retention) => retention.min(HOUR),
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// The time between two polls.
    fn poll_interval(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(_) => {
                (self.interval() / SAMPLES).max(Duration::from_millis(100))
            }
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Samples the current revision. Returns the target revision if a compaction is due and would
    /// advance past `compacted`.
    fn poll(&mut self, now: Timestamp, newest: i64, compacted: i64) -> Option<i64> {
        let keep_after = match self.policy {
            AutoCompaction::Periodic(retention) => {
                self.samples.push_back((now, newest));
                let is_old = |sample: &(Timestamp, i64)| sample.0 + retention <= now;
                while self.samples.get(1).is_some_and(is_old) {
                    self.samples.pop_front();
                }
                self.samples.front().copied().filter(is_old)?.1
            }
            AutoCompaction::Revision(count) => {
                newest.saturating_sub(i64::try_from(count.get()).unwrap_or(i64::MAX))
            }
        };
        if keep_after <= compacted.max(0) || self.due.is_some_and(|due| now < due) {
            return None;
        }
        self.due = Some(now + self.interval());
        Some(keep_after)
    }
}

/// Runs automatic compaction until the server stops.
pub(crate) async fn run(service: Arc<Service>, policy: AutoCompaction) {
    let mut schedule = Schedule::new(policy);
    let mut ticks = time::interval(schedule.poll_interval());
    loop {
        ticks.tick().await;
        let Ok(status) = service.raft.status().await else { continue };
        let (newest, compacted) = (service.store.revision(), service.store.compact_revision());
        let Some(revision) = schedule.poll(status.now, newest, compacted) else { continue };
        if status.soft_state.role != Role::Leader {
            continue;
        }
        match kv::compact_to(&service, revision).await {
            Ok(()) => tracing::info!(revision, "auto-compaction completed"),
            Err(failure) => {
                let error = failure.0.message();
                tracing::warn!(revision, error, "auto-compaction failed");
                schedule.due = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns the minute and target of each compaction, given one new revision per minute.
    fn compactions(policy: AutoCompaction, minutes: u32) -> Vec<(u32, i64)> {
        let (mut schedule, mut compacted) = (Schedule::new(policy), -1);
        let every = u32::try_from(schedule.poll_interval().as_secs() / 60).unwrap().max(1);
        let mut done = Vec::new();
        for minute in (0..minutes).step_by(every as usize) {
            let now = Timestamp(0) + MINUTE * minute;
            if let Some(revision) = schedule.poll(now, i64::from(minute) + 1, compacted) {
                compacted = revision;
                done.push((minute, revision));
            }
        }
        done
    }

    #[test]
    fn periodic_compaction_retains_the_configured_duration() {
        let half_an_hour = AutoCompaction::Periodic(MINUTE * 30);
        assert_eq!(compactions(half_an_hour, 100), [(30, 1), (60, 31), (90, 61)]);
        // With a retention over one hour, compaction runs hourly.
        let two_hours = AutoCompaction::Periodic(MINUTE * 120);
        assert_eq!(compactions(two_hours, 250), [(120, 1), (180, 61), (240, 121)]);
    }

    #[test]
    fn revision_compaction_retains_the_configured_count() {
        let ten = AutoCompaction::Revision(NonZeroU64::new(10).unwrap());
        assert_eq!(compactions(ten, 22), [(10, 1), (15, 6), (20, 11)]);
    }

    #[test]
    fn a_compacted_revision_is_not_compacted_again() {
        let mut schedule = Schedule::new(AutoCompaction::Revision(NonZeroU64::MIN));
        assert_eq!(schedule.poll(Timestamp(0), 1, -1), None, "an empty store");
        assert_eq!(schedule.poll(Timestamp(0), 9, 8), None);
        assert_eq!(schedule.poll(Timestamp(0), 10, 8), Some(9));
    }
}
