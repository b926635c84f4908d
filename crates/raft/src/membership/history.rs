//! The history of memberships in the log (§6, thesis §4.1).
//!
//! A node uses the latest membership in its log, whether or not it is committed. The membership
//! changes when its entry is appended, and reverts if that entry is truncated. It never waits for
//! the state machine (pitfall B15), and every member's role is derived from it (pitfall M20).
//!
//! ```text
//!   bootstrap or snapshot ≤ log start ──── previous ──── i ──── current, possibly uncommitted
//! ```

use std::{collections::VecDeque, sync::Arc};

use crate::{EntryId, Index, Membership, SnapshotMeta};

/// Never empty, and sorted by index. The first element is the membership at the start of the log.
#[derive(Clone, Debug)]
pub(crate) struct History(VecDeque<(EntryId, Arc<Membership>)>);

impl History {
    /// Creates the history from recovered memberships in ascending order. Returns `None` if empty.
    pub(crate) fn new(recovered: Vec<(EntryId, Arc<Membership>)>) -> Option<Self> {
        (!recovered.is_empty()).then(|| Self(recovered.into()))
    }

    /// Returns the current membership.
    pub(crate) fn current(&self) -> &Arc<Membership> {
        &self.newest().1
    }

    /// Returns the entry that introduced the current membership.
    pub(crate) fn current_at(&self) -> EntryId {
        self.newest().0
    }

    /// Returns the previous membership, unless it was purged.
    pub(crate) fn previous(&self) -> Option<&Arc<Membership>> {
        let nth = self.0.len().checked_sub(2)?;
        self.0.get(nth).map(|(_, membership)| membership)
    }

    /// Returns the membership in effect at `index`, unless it was purged.
    pub(crate) fn at(&self, index: Index) -> Option<(EntryId, Arc<Membership>)> {
        self.0.iter().rev().find(|(id, _)| id.index <= index).cloned()
    }

    fn newest(&self) -> &(EntryId, Arc<Membership>) {
        self.0.back().expect("the membership history is never empty")
    }

    /// Iterates over the memberships in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EntryId, &Arc<Membership>)> {
        self.0.iter().map(|(at, membership)| (*at, membership))
    }

    /// Records an appended membership entry.
    pub(crate) fn push(&mut self, id: EntryId, membership: Arc<Membership>) {
        let last = self.current_at();
        assert!(last.index < id.index, "membership {id} appended out of order after {last}");
        self.0.push_back((id, membership));
    }

    /// Removes the memberships at or after `from`, following a log truncation.
    pub(crate) fn truncate(&mut self, from: Index) {
        while 1 < self.0.len() && from <= self.current_at().index {
            self.0.pop_back();
        }
        assert!(self.current_at().index < from, "cannot truncate the initial membership at {from}");
    }

    /// Removes the memberships that were superseded at or before `upto`.
    pub(crate) fn purge(&mut self, upto: Index) {
        while self.0.get(1).is_some_and(|(id, _)| id.index <= upto) {
            self.0.pop_front();
        }
    }

    /// Replaces the history with a snapshot's membership. All memberships in the discarded log are
    /// dropped, even those with a higher index (pitfall M4).
    pub(crate) fn reset_to(&mut self, snapshot: &SnapshotMeta) {
        self.0.clear();
        self.0.push_back((snapshot.last, Arc::clone(&snapshot.membership)));
    }
}
