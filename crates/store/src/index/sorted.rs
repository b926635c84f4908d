//! A memory-efficient ordered map of keys.
//!
//! ```text
//!   map     │ branch                │ branch       │ …      separators between them
//!   branch  │ leaf │ leaf │ leaf │ …                       separators between them
//!   leaf    │ key key key key … │  │ value value value … │
//! ```
//!
//! The map is a B+ tree with exactly three levels, and a top level of unbounded length. That level
//! changes only when a branch splits, once in thousands of insertions, so shifting its elements is
//! negligible even with a hundred million keys. Leaves and branches hold up to `N` elements. They
//! split when full, and merge with a neighbor when the two together are at most half full.
//!
//! The standard `BTreeMap` allocates eleven slots per node and uses eight on average. A leaf
//! instead grows in small steps (see [`Leaf`]), so it has little unused capacity at any size. Its
//! keys are contiguous, so a search touches few cache lines and a range scan iterates over slices.
//!
//! Invariants, which the tests check after each operation:
//!
//! - A child's keys are at least the preceding separator, and less than the following one.
//! - No leaf or branch is empty, unless the map is.
//! - Two adjacent leaves of a branch hold more than `N / 2` keys, and two adjacent branches more
//!   than `N / 2` leaves.

mod leaf;
mod range;
mod run;
#[cfg(test)]
mod tests;

use std::ops::Bound;

use crate::{
    api::range_end::Bounds,
    index::key::{Key, Probe},
};

use self::{
    leaf::Leaf,
    run::{Node, Run},
};

/// The maximum number of keys per leaf, and of leaves per branch. With a million keys, halving it
/// makes insertion slightly faster and lookups slightly slower, and doubling it makes insertion
/// much slower.
const FANOUT: usize = 96;

/// An ordered map from [`Key`] to `V`.
#[derive(Debug)]
pub(crate) struct SortedMap<V, const N: usize = FANOUT> {
    branches: Run<Branch<V, N>>,
    len: usize,
}

/// A sequence of leaves.
#[derive(Debug)]
struct Branch<V, const N: usize> {
    leaves: Run<Leaf<V, N>>,
    /// The total number of keys in the leaves.
    len: usize,
}

/// A position in the map: before the key at `at`, which may be the end of the leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    branch: usize,
    leaf: usize,
    at: usize,
}

/// The result of [`SortedMap::entry`].
#[derive(Debug)]
pub(crate) enum Entry<'a, V, const N: usize = FANOUT> {
    /// The value of the key.
    Occupied(&'a mut V),
    Vacant(Vacant<'a, V, N>),
}

/// The insertion point of a key that is not in the map.
#[derive(Debug)]
pub(crate) struct Vacant<'a, V, const N: usize = FANOUT> {
    map: &'a mut SortedMap<V, N>,
    key: Key,
    position: Position,
}

impl<'a, V, const N: usize> Vacant<'a, V, N> {
    pub(crate) fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.position, self.key, value)
    }
}

impl<V, const N: usize> SortedMap<V, N> {
    const _SPLITS: () = assert!(4 <= N, "both halves of a split node need a child");

    pub(crate) fn new() -> Self {
        const { Self::_SPLITS };
        Self { branches: Run::new(Branch::new(Leaf::new())), len: 0 }
    }

    /// Bulk-loads a map from strictly ascending keys. Leaves keep some free capacity, so that the
    /// next insertions do not each split one.
    pub(crate) fn from_sorted(items: impl IntoIterator<Item = (Key, V)>) -> Self {
        let mut map = Self::new();
        let mut items = items.into_iter();
        loop {
            let leaf = Leaf::from_sorted(items.by_ref().take(split_last(N)));
            if leaf.is_empty() {
                return map;
            }
            map.push_leaf(leaf);
        }
    }

    /// Appends a leaf.
    fn push_leaf(&mut self, leaf: Leaf<V, N>) {
        self.len += leaf.len();
        let branch = self.branches.last_mut();
        let last = branch.leaves.last_mut();
        if last.is_empty() {
            *branch = Branch::new(leaf);
            return;
        }
        let separator = separator(last, &leaf);
        if branch.leaves.len() < split_last(N) {
            branch.len += leaf.len();
            branch.leaves.push(separator, leaf);
        } else {
            self.branches.push(separator, Branch::new(leaf));
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let probe = Probe::new(key);
        let branch = &self.branches[self.branches.find(&probe)];
        let leaf = &branch.leaves[branch.leaves.find(&probe)];
        leaf.search(&probe).ok().map(|at| &leaf.values()[at])
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        let position = self.search(&Probe::new(key)).ok()?;
        Some(self.value_mut(position))
    }

    /// Finds a key's value or its insertion point, in one search.
    pub(crate) fn entry(&mut self, key: &[u8]) -> Entry<'_, V, N> {
        match self.search(&Probe::new(key)) {
            Ok(position) => Entry::Occupied(self.value_mut(position)),
            Err(position) => Entry::Vacant(Vacant { map: self, key: key.into(), position }),
        }
    }

    /// Passes the first `keys_max` entries of a range to `keep`, which may modify the values, and
    /// removes those that it rejects. Returns the last key visited, after which the next call
    /// should resume.
    pub(crate) fn retain_range(
        &mut self,
        bounds: Bounds<'_>,
        keys_max: usize,
        mut keep: impl FnMut(&Key, &mut V) -> bool,
    ) -> Option<Key> {
        let (start, end) = self.positions(bounds)?;
        let (mut position, mut keys_left, mut last) = (start, keys_max, None);
        // Small nodes are merged afterwards, so that positions stay valid during the loop.
        while position < end && 0 < keys_left {
            let branch = &mut self.branches[position.branch];
            let leaf = &mut branch.leaves[position.leaf];
            let is_end = (position.branch, position.leaf) == (end.branch, end.leaf);
            let leaf_end = if is_end { end.at } else { leaf.len() };
            let seen = position.at..leaf_end.min(position.at.saturating_add(keys_left));
            keys_left -= seen.len();
            last = leaf.keys()[seen.clone()].last().cloned().or(last);
            let removed = leaf.retain(seen, &mut keep);
            branch.len -= removed;
            self.len -= removed;
            position = match position {
                _ if position.leaf + 1 < branch.leaves.len() => {
                    Position { leaf: position.leaf + 1, at: 0, ..position }
                }
                _ => Position { branch: position.branch + 1, leaf: 0, at: 0 },
            };
        }
        let touched = start.branch..self.branches.len().min(position.branch + 1);
        for branch in touched.clone() {
            let leaves = &mut self.branches[branch].leaves;
            leaves.merge_small(0..leaves.len());
        }
        self.branches.merge_small(touched);
        last
    }

    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Counts the keys between two bounds, at little more than the cost of finding the bounds.
    pub(crate) fn count(&self, bounds: Bounds<'_>) -> usize {
        let Some((start, end)) = self.positions(bounds) else { return 0 };
        let in_branch_before = |position: Position| {
            let leaves = &self.branches[position.branch].leaves[..position.leaf];
            leaves.iter().map(Leaf::len).sum::<usize>() + position.at
        };
        let between = self.branches[start.branch..end.branch].iter().map(|branch| branch.len);
        between.sum::<usize>() + in_branch_before(end) - in_branch_before(start)
    }

    /// Returns the positions of two bounds, or `None` if the range is empty or inverted.
    fn positions(&self, (start, end): Bounds<'_>) -> Option<(Position, Position)> {
        let start = match start {
            Bound::Included(key) => {
                self.search(&Probe::new(key)).unwrap_or_else(|position| position)
            }
            Bound::Excluded(key) => self.after(key),
            Bound::Unbounded => Position::default(),
        };
        let end = match end {
            Bound::Included(key) => self.after(key),
            Bound::Excluded(key) => {
                self.search(&Probe::new(key)).unwrap_or_else(|position| position)
            }
            Bound::Unbounded => {
                let branch = self.branches.len() - 1;
                let leaf = self.branches[branch].leaves.len() - 1;
                Position { branch, leaf, at: self.branches[branch].leaves[leaf].len() }
            }
        };
        (start < end).then_some((start, end))
    }

    /// Returns the position after `key`, whether or not it exists.
    fn after(&self, key: &[u8]) -> Position {
        match self.search(&Probe::new(key)) {
            Ok(position) => Position { at: position.at + 1, ..position },
            Err(position) => position,
        }
    }

    /// Returns the position of a key, or its insertion point as the error.
    fn search(&self, probe: &Probe<'_>) -> Result<Position, Position> {
        let branch = self.branches.find(probe);
        let leaves = &self.branches[branch].leaves;
        let leaf = leaves.find(probe);
        match leaves[leaf].search(probe) {
            Ok(at) => Ok(Position { branch, leaf, at }),
            Err(at) => Err(Position { branch, leaf, at }),
        }
    }

    fn value_mut(&mut self, position: Position) -> &mut V {
        &mut self.branches[position.branch].leaves[position.leaf].values_mut()[position.at]
    }

    fn insert_at(&mut self, position: Position, key: Key, value: V) -> &mut V {
        let position = self.split_if_full(position, &key);
        self.len += 1;
        let branch = &mut self.branches[position.branch];
        branch.len += 1;
        branch.leaves[position.leaf].insert(position.at, key, value)
    }

    /// Splits the leaf at `position` if it is full, and returns the resulting insertion point for
    /// `key`.
    fn split_if_full(&mut self, mut position: Position, key: &Key) -> Position {
        let branch = &self.branches[position.branch];
        if branch.leaves[position.leaf].len() < N {
            return position;
        }
        // Sequential insertions at the end never fill the lower half, so split unevenly.
        let is_end = position.branch + 1 == self.branches.len()
            && position.leaf + 1 == branch.leaves.len()
            && position.at == N;
        let half = if is_end { split_last(N) } else { N / 2 };

        if branch.leaves.len() == N {
            let (separator, right) = self.branches[position.branch].split_off(half);
            self.branches.insert_after(position.branch, separator, right);
            if half <= position.leaf {
                position = Position {
                    branch: position.branch + 1,
                    leaf: position.leaf - half,
                    ..position
                };
            }
        }
        let leaves = &mut self.branches[position.branch].leaves;
        let left = &mut leaves[position.leaf];
        let right = left.split_off(half);
        let separator = separator(left, &right);
        // At the split point, only the separator determines which leaf gets the key.
        let is_right = separator <= *key;
        leaves.insert_after(position.leaf, separator, right);
        match is_right {
            true => Position { leaf: position.leaf + 1, at: position.at - half, ..position },
            false => position,
        }
    }
}

/// Returns the split point and fill level for a node that is expected to grow only at its end.
const fn split_last(fanout: usize) -> usize {
    fanout * 7 / 8
}

/// Returns the shortest key that is greater than all of `left` and at most the first of `right`.
fn separator<V, const N: usize>(left: &Leaf<V, N>, right: &Leaf<V, N>) -> Key {
    let (Some(left), Some(right)) = (left.keys().last(), right.keys().first()) else {
        unreachable!("adjacent leaves are never empty");
    };
    assert!(left < right, "keys must ascend strictly: {left:?}, {right:?}");
    let common = left.iter().zip(&**right).take_while(|(left, right)| left == right).count();
    right[..=common].into()
}

impl<V, const N: usize> Branch<V, N> {
    fn new(leaf: Leaf<V, N>) -> Self {
        Self { len: leaf.len(), leaves: Run::new(leaf) }
    }

    fn split_off(&mut self, at: usize) -> (Key, Self) {
        let (separator, leaves) = self.leaves.split_off(at);
        let len = leaves.iter().map(Leaf::len).sum();
        self.len -= len;
        (separator, Self { leaves, len })
    }
}

impl<V, const N: usize> Node for Branch<V, N> {
    fn is_small_with(&self, right: &Self) -> bool {
        self.len == 0 || right.len == 0 || self.leaves.len() + right.leaves.len() <= N / 2
    }

    fn absorb(&mut self, separator: Key, right: Self) {
        if self.len == 0 {
            *self = right;
        } else if right.len != 0 {
            let seam = self.leaves.len();
            self.len += right.len;
            self.leaves.append(separator, right.leaves);
            self.leaves.merge_small(seam..seam + 1);
        }
    }
}
