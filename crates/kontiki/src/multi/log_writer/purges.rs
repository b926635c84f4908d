//! Follows up on the purges that the log's size limit requires.
//!
//! A replica whose state machine is blocked or slow cannot purge. Its further entries are held in
//! the queue, so that it falls behind instead of filling the log.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_log::shared::{GroupId, PendingPurge};
use kontiki_raft::Index;

use super::LogReport;
use crate::node_logic::PurgeUrgency;

/// A purge is overdue after this many reminders, even if the group's entries are not held.
const OVERDUE_REMINDERS: u32 = 10;

/// Whether the log holds back the entries of a group until it has purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::multi) enum Hold {
    None,
    /// The replica drops the leader's commands, which would occupy the shared memory budget.
    Brief,
    /// The replica also behaves as on a full disk.
    Lasting,
}

#[derive(Default)]
pub(super) struct Purges {
    held: BTreeSet<GroupId>,
    /// The held groups whose snapshot does not fit on the disk.
    oversized: BTreeSet<GroupId>,
    is_disk_full: bool,
    /// The purges that were pending at the last interval, and the number of their reminders.
    reminders: BTreeMap<(GroupId, Index), u32>,
}

impl Purges {
    pub(super) fn is_held(&self, group: GroupId) -> bool {
        self.held.contains(&group)
    }

    /// Whether even the group's urgent entries wait. They do not if they may free needed space.
    pub(super) fn holds_urgent(&self, group: GroupId) -> bool {
        self.is_held(group) && !self.oversized.contains(&group) && !self.is_disk_full
    }

    pub(super) fn on_oversized(&mut self, group: GroupId) {
        self.oversized.extend(self.held.get(&group));
    }

    /// Updates the held groups, and returns whether any was released. If `is_due`, reminds the groups
    /// whose purges have been pending for a whole interval.
    pub(super) fn update(
        &mut self,
        pending: &[PendingPurge],
        (is_due, is_disk_full): (bool, bool),
        reports: &mut Vec<LogReport>,
    ) -> bool {
        let held = pending.iter().filter(|it| it.is_held).map(|it| it.group).collect();
        let before = std::mem::replace(&mut self.held, held);
        self.oversized.retain(|group| self.held.contains(group));
        let has_filled = !std::mem::replace(&mut self.is_disk_full, is_disk_full) && is_disk_full;
        let is_released = !before.is_subset(&self.held) || (has_filled && !self.held.is_empty());
        reports.extend(before.difference(&self.held).map(|&it| LogReport::Held(it, Hold::None)));
        reports.extend(self.held.difference(&before).map(|&it| LogReport::Held(it, Hold::Brief)));
        if is_due {
            self.remind(pending, reports);
        }
        is_released
    }

    fn remind(&mut self, pending: &[PendingPurge], reports: &mut Vec<LogReport>) {
        let before = std::mem::take(&mut self.reminders);
        for &PendingPurge { group, upto, is_held, .. } in pending {
            let count = before.get(&(group, upto)).map_or(0, |count| count.saturating_add(1));
            self.reminders.insert((group, upto), count);
            if count == 0 {
                continue;
            }
            let is_overdue = is_held || OVERDUE_REMINDERS <= count;
            let urgency = if is_overdue { PurgeUrgency::Overdue } else { PurgeUrgency::Required };
            reports.push(LogReport::Compact(group, upto, urgency));
            if is_held {
                reports.push(LogReport::Held(group, Hold::Lasting));
            }
        }
    }
}
