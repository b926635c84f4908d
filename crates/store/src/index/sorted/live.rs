//! Counts the keys that exist at a revision, without visiting most of them.
//!
//! Each node knows how many of its keys are live, and when it last changed. Its count is valid for
//! every revision since then. Only the leaves that have changed later are scanned.

use crate::{api::range_end::Bounds, index::key::Key};

use super::{Position, SortedMap};

/// A value that exists at some revisions.
pub(crate) trait Versioned {
    /// The revision of the last change.
    fn revision(&self) -> i64;

    fn is_live_at(&self, revision: i64) -> bool;
}

/// The totals of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The number of values that are live now.
    pub(super) live: usize,
    /// No value has changed after this revision.
    pub(super) revision: i64,
}

/// The result of [`SortedMap::count_live`].
#[derive(Debug)]
pub(crate) struct LiveCount {
    pub(crate) count: usize,
    /// The last key that was counted, unless the count is complete.
    pub(crate) stopped_at: Option<Key>,
}

impl Summary {
    pub(super) fn of_one(value: &impl Versioned) -> Self {
        Self { live: value.is_live_at(i64::MAX).into(), revision: value.revision() }
    }

    pub(super) fn of(values: &[impl Versioned]) -> Self {
        Self::total(values.iter().map(Self::of_one))
    }

    pub(super) fn total(parts: impl Iterator<Item = Self>) -> Self {
        let mut total = Self::default();
        parts.for_each(|part| total.add(part));
        total
    }

    pub(super) fn add(&mut self, part: Self) {
        self.live += part.live;
        self.revision = self.revision.max(part.revision);
    }

    /// Accounts for a part that has changed.
    pub(super) fn replace(&mut self, before: Self, after: Self) {
        self.live -= before.live;
        self.add(after);
    }
}

impl<V: Versioned, const N: usize> SortedMap<V, N> {
    /// Counts the values between two bounds that are live at `revision`. Stops once it has had to
    /// scan more than `scanned_max` of them.
    pub(crate) fn count_live(
        &self,
        bounds: Bounds<'_>,
        revision: i64,
        scanned_max: usize,
    ) -> LiveCount {
        let (mut position, end) = self.positions(bounds).unwrap_or_default();
        let (mut count, mut scanned) = (0, 0);
        while position < end {
            let branch = &self.branches[position.branch];
            let is_whole = (position.leaf, position.at) == (0, 0) && position.branch < end.branch;
            if is_whole && branch.summary.revision <= revision {
                count += branch.summary.live;
                position = Position { branch: position.branch + 1, leaf: 0, at: 0 };
                continue;
            }
            let (leaf, part) = (&branch.leaves[position.leaf], self.part_of_leaf(position, end));
            let Summary { live, revision: changed_at } = leaf.summary();
            position = self.next_leaf(position);
            if changed_at <= revision && (part.len() == leaf.len() || live == leaf.len()) {
                count += live.min(part.len());
                continue;
            }
            let values = leaf.values()[part.clone()].iter();
            count += values.filter(|value| value.is_live_at(revision)).count();
            scanned += part.len();
            if scanned_max < scanned && position < end {
                return LiveCount { count, stopped_at: Some(leaf.key(part.end - 1).to_key()) };
            }
        }
        LiveCount { count, stopped_at: None }
    }
}
