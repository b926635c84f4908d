//! Decides when a leader takes a new snapshot for a follower, although the stored one is recent enough.
//!
//! A snapshot from before a large deletion may never fit on a follower's disk. A transfer that was only
//! interrupted keeps its snapshot, because it can resume only from the same file.

use std::{collections::BTreeSet, time::Duration};

use kontiki_raft::{NodeId, Timestamp};

/// The shortest interval between two replacements. The follower may stay full for hours.
const INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The interval is at least this many times as long as the previous replacement took.
const INTERVAL_FACTOR: u32 = 10;

/// For this long after a delivery, the follower's request may be one that predates it.
const SETTLING_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Refresh {
    /// The followers that have refused the stored snapshot for lack of space, or have received it.
    tried: BTreeSet<NodeId>,
    not_before: Timestamp,
    started_at: Option<Timestamp>,
}

impl Refresh {
    pub(super) fn on_refused(&mut self, follower: NodeId) {
        self.tried.insert(follower);
    }

    pub(super) fn on_delivered(&mut self, now: Timestamp, follower: NodeId) {
        if self.tried.insert(follower) {
            self.not_before = self.not_before.max(now + SETTLING_TIME);
        }
    }

    /// Returns whether to replace the stored snapshot for `follower`, which needs one.
    pub(super) fn try_start(&mut self, now: Timestamp, follower: NodeId) -> bool {
        let is_due = self.tried.contains(&follower) && self.not_before <= now;
        if is_due {
            self.started_at.get_or_insert(now);
        }
        is_due
    }

    /// Records that an attempt to write a snapshot has ended, whether or not it succeeded.
    pub(super) fn on_written(&mut self, now: Timestamp) {
        if let Some(started_at) = self.started_at.take() {
            self.not_before = now + INTERVAL_MIN.max((now - started_at) * INTERVAL_FACTOR);
        }
    }

    /// Records that another snapshot is stored.
    pub(super) fn on_replaced(&mut self) {
        self.tried.clear();
    }
}
