//! History that is forgotten by itself, as etcd's `--auto-compaction-mode` and
//! `--auto-compaction-retention` have it.
//!
//! Every server notes which revision there was when, and the one that leads compacts: so a new
//! leader goes on where the former has left off.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use kontiki::{Role, Timestamp};
use tokio::time;

use crate::{AutoCompaction, api::kv, state::service::Service};

const HOUR: Duration = Duration::from_secs(60 * 60);

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The revision is noted so often between two compactions.
const NOTES: u32 = 10;

/// When to compact, and to which revision.
#[derive(Debug)]
struct Plan {
    policy: AutoCompaction,
    /// Revisions and when they were the newest, the oldest first.
    notes: VecDeque<(Timestamp, i64)>,
    /// Not again before.
    due: Option<Timestamp>,
}

impl Plan {
    fn new(policy: AutoCompaction) -> Self {
        Self { policy, notes: VecDeque::new(), due: None }
    }

    /// The time between two compactions.
    fn interval(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(retention) => retention.min(HOUR),
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// The time between two looks.
    fn pause(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(_) => {
                (self.interval() / NOTES).max(Duration::from_millis(100))
            }
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Notes the newest revision. The one to compact to, if it is time and that would forget
    /// something: what is older than `compacted` is forgotten already.
    fn look(&mut self, now: Timestamp, newest: i64, compacted: i64) -> Option<i64> {
        let keep_after = match self.policy {
            AutoCompaction::Periodic(retention) => {
                self.notes.push_back((now, newest));
                let is_old = |note: &(Timestamp, i64)| note.0 + retention <= now;
                while self.notes.get(1).is_some_and(is_old) {
                    self.notes.pop_front();
                }
                self.notes.front().copied().filter(is_old)?.1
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

/// Compacts for as long as the server runs.
pub(crate) async fn run(service: Arc<Service>, policy: AutoCompaction) {
    let mut plan = Plan::new(policy);
    let mut ticks = time::interval(plan.pause());
    loop {
        ticks.tick().await;
        let Ok(status) = service.raft.status().await else { continue };
        let (newest, compacted) = (service.store.revision(), service.store.compact_revision());
        let Some(revision) = plan.look(status.now, newest, compacted) else { continue };
        if status.soft_state.role != Role::Leader {
            continue;
        }
        match kv::compact_to(&service, revision).await {
            Ok(()) => tracing::info!(revision, "the history before this revision is forgotten"),
            Err(failure) => {
                let error = failure.0.message();
                tracing::warn!(revision, error, "the history is not compacted now");
                plan.due = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// What is compacted to, and when, while each minute brings a revision.
    fn compactions(policy: AutoCompaction, minutes: u32) -> Vec<(u32, i64)> {
        let (mut plan, mut compacted) = (Plan::new(policy), -1);
        let every = u32::try_from(plan.pause().as_secs() / 60).unwrap().max(1);
        let mut done = Vec::new();
        for minute in (0..minutes).step_by(every as usize) {
            let now = Timestamp(0) + MINUTE * minute;
            if let Some(revision) = plan.look(now, i64::from(minute) + 1, compacted) {
                compacted = revision;
                done.push((minute, revision));
            }
        }
        done
    }

    #[test]
    fn history_is_kept_for_a_time() {
        let half_an_hour = AutoCompaction::Periodic(MINUTE * 30);
        assert_eq!(compactions(half_an_hour, 100), [(30, 1), (60, 31), (90, 61)]);
        // Of more than an hour each hour is forgotten by itself.
        let two_hours = AutoCompaction::Periodic(MINUTE * 120);
        assert_eq!(compactions(two_hours, 250), [(120, 1), (180, 61), (240, 121)]);
    }

    #[test]
    fn so_many_revisions_are_kept() {
        let ten = AutoCompaction::Revision(NonZeroU64::new(10).unwrap());
        assert_eq!(compactions(ten, 22), [(10, 1), (15, 6), (20, 11)]);
    }

    #[test]
    fn what_is_forgotten_is_not_forgotten_again() {
        let mut plan = Plan::new(AutoCompaction::Revision(NonZeroU64::MIN));
        assert_eq!(plan.look(Timestamp(0), 1, -1), None, "an empty store");
        assert_eq!(plan.look(Timestamp(0), 9, 8), None);
        assert_eq!(plan.look(Timestamp(0), 10, 8), Some(9));
    }
}
