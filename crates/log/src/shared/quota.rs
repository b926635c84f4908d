//! Keeps the live data of all groups within the log's size limit.
//!
//! Above half of the limit, the largest groups are asked to purge what no replica needs. Above five
//! eighths, they must purge regardless. A group that does not comply may grow by its share of
//! another eighth, and then its writes are throttled.

use std::{cmp::Reverse, collections::BTreeMap};

use kontiki_raft::Index;

use super::{GroupId, index::LogIndex};
use crate::reserve::PurgeNeed;

/// The groups are ranked again after the live data has grown by this fraction of the limit.
const CHECK_DIVISOR: u64 = 32;

/// Asks a group to purge its log, after taking a snapshot if that is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PurgeRequest {
    /// The group.
    pub group: GroupId,
    /// The last entry to purge. It may be uncommitted.
    pub upto: Index,
    /// Whether the group must also purge the entries that other replicas still need.
    pub is_required: bool,
}

/// A required purge that has not happened yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingPurge {
    /// The group.
    pub group: GroupId,
    /// The committed entry up to which the group must purge.
    pub upto: Index,
    /// Whether the group has used up its allowance, so that its further entries should wait.
    pub is_held: bool,
}

#[derive(Clone, Copy, Debug)]
struct Demand {
    upto: Index,
    /// The size of the group's log when the purge was required.
    bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Quota {
    /// The limit at the last check. It depends on the disk's free space.
    limit: u64,
    /// The current segment and the live data at the last ranking.
    ranked_at: (u32, u64),
    /// The groups that the last ranking asked to purge, and where their logs started.
    asked: BTreeMap<GroupId, Index>,
    demands: BTreeMap<GroupId, Demand>,
}

impl Quota {
    /// Asks the largest groups to purge if the live data exceeds half of `limit`. Garbage may take
    /// the other half. `current` is the number of the segment that is being written.
    pub(super) fn enforce(
        &mut self,
        index: &LogIndex,
        (limit, current): (u64, u32),
        requests: &mut Vec<PurgeRequest>,
    ) {
        let live = index.live_bytes();
        self.limit = limit;
        self.ranked_at.1 = self.ranked_at.1.min(live);
        let is_due = self.ranked_at.0 != current || self.ranked_at.1 + limit / CHECK_DIVISOR < live;
        let need = PurgeNeed::of(live, limit);
        if need == PurgeNeed::None || !is_due {
            return;
        }
        self.ranked_at = (current, live);
        let mut groups: Vec<_> = index.groups().iter().filter(|(_, log)| 0 < log.bytes).collect();
        groups.sort_by_key(|(_, log)| Reverse(log.bytes));
        let (eighth, asked_before) = (limit / 8, std::mem::take(&mut self.asked));
        let (mut rest, mut target) = (live, 3 * eighth);
        for (&group, log) in groups {
            if rest <= target {
                break;
            }
            let start = log.start.at.index;
            let is_required = need == PurgeNeed::Required && 3 * eighth < rest;
            rest -= log.bytes;
            // If a group retains its entries, for example for a new replica, other groups purge
            // instead.
            if asked_before.get(&group) == Some(&start) {
                target = target.saturating_sub(log.bytes).max(eighth);
            }
            self.asked.insert(group, start);
            requests.push(PurgeRequest { group, upto: log.next.prev(), is_required });
            if is_required && start < log.commit() {
                let demand = Demand { upto: log.commit(), bytes: log.bytes };
                self.demands.entry(group).or_insert(demand);
            }
        }
    }

    /// Returns the required purges that have not happened.
    pub(super) fn pending(&mut self, index: &LogIndex) -> Vec<PendingPurge> {
        // A replica with a corrupt log may be unable to take a snapshot until it has received more
        // entries.
        self.demands.retain(|&group, demand| {
            index.get(group).is_some_and(|it| it.start.at.index < demand.upto && !it.is_damaged())
        });
        let allowance = self.limit / 8 / self.demands.len().max(1) as u64;
        let is_over = PurgeNeed::of(index.live_bytes(), self.limit) != PurgeNeed::None;
        let pending = |(&group, demand): (&GroupId, &Demand)| {
            let has_grown = index.get(group).is_some_and(|it| demand.bytes + allowance < it.bytes);
            PendingPurge { group, upto: demand.upto, is_held: is_over && has_grown }
        };
        self.demands.iter().map(pending).collect()
    }

    pub(super) fn cancel(&mut self, group: GroupId) {
        self.demands.remove(&group);
    }
}
