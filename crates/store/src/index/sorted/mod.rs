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
//! [keys] share their prefix and are contiguous, so a search touches few cache lines.
//!
//! Values change only through closures, so that each node can keep its count of [live] ones.
//!
//! Invariants, which the tests check after each operation:
//!
//! - A child's keys are at least the preceding separator, and less than the following one.
//! - No leaf or branch is empty, unless the map is.
//! - Two adjacent leaves of a branch hold more than `N / 2` keys, and two adjacent branches more
//!   than `N / 2` leaves.

mod bulk;
mod keys;
mod leaf;
mod live;
mod range;
mod run;
mod size;
#[cfg(test)]
mod tests;

use std::ops::{Bound, ControlFlow, Range};

use crate::{
    api::range_end::Bounds,
    index::key::{Key, Probe},
};

use self::{
    keys::PACKED_KEY_BYTES_MAX,
    leaf::Leaf,
    live::Summary,
    run::{Node, Run},
};

pub(crate) use keys::KeyRef;
pub(crate) use live::{LiveCount, Versioned};
pub(crate) use size::Size;

/// The maximum number of keys per leaf, and of leaves per branch. With a million keys, halving it
/// makes insertion slightly faster and lookups slightly slower, and doubling it makes insertion
/// much slower.
const FANOUT: usize = 96;

/// An ordered map from [`Key`] to `V`.
#[derive(Debug)]
pub(crate) struct SortedMap<V, const N: usize = FANOUT> {
    branches: Run<Branch<V, N>>,
    len: usize,
    /// The total memory of the branches.
    bytes: Size,
}

/// A sequence of leaves.
#[derive(Debug)]
struct Branch<V, const N: usize> {
    leaves: Run<Leaf<V, N>>,
    /// The total number of keys in the leaves.
    len: usize,
    summary: Summary,
    /// The memory of the leaves, including their keys and values.
    bytes: Size,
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
    Occupied(Occupied<'a, V, N>),
    Vacant(Vacant<'a, V, N>),
}

/// A key that is in the map.
#[derive(Debug)]
pub(crate) struct Occupied<'a, V, const N: usize = FANOUT> {
    map: &'a mut SortedMap<V, N>,
    position: Position,
}

/// The insertion point of a key that is not in the map.
#[derive(Debug)]
pub(crate) struct Vacant<'a, V, const N: usize = FANOUT> {
    map: &'a mut SortedMap<V, N>,
    key: &'a [u8],
    position: Position,
}

impl<V: Versioned, const N: usize> Occupied<'_, V, N> {
    pub(crate) fn update<T>(self, change: impl FnOnce(&mut V) -> T) -> T {
        let Position { branch, leaf, at } = self.position;
        let branch = &mut self.map.branches[branch];
        branch.update_leaf(leaf, |leaf| leaf.update(at, |_, value| change(value)))
    }
}

impl<V: Versioned, const N: usize> Vacant<'_, V, N> {
    pub(crate) fn insert(self, value: V) {
        self.map.insert_at(self.position, self.key, value);
    }
}

impl<V: Versioned, const N: usize> SortedMap<V, N> {
    pub(crate) fn new() -> Self {
        const { assert!(4 <= N, "both halves of a split node need a child") };
        const { assert!(N * PACKED_KEY_BYTES_MAX < 1 << 16, "offsets in a leaf have 16 bits") };
        let branch = Branch::new(Run::new(Leaf::new()));
        Self { bytes: branch.bytes, branches: Run::new(branch), len: 0 }
    }

    /// Bulk-loads a map from strictly ascending keys. Leaves keep some free capacity, so that the
    /// next insertions do not each split one.
    pub(crate) fn from_sorted(items: impl IntoIterator<Item = (Key, V)>) -> Self {
        let mut map = Self::new();
        let mut items = items.into_iter().fuse();
        let mut next = Vec::with_capacity(split_last(N));
        loop {
            next.extend(items.by_ref().take(split_last(N) - next.len()));
            let len = match next.len() {
                0 => break,
                len if len < split_last(N) => len,
                _ => Leaf::<V, N>::densest_len(&next),
            };
            map.push_leaf(Leaf::from_sorted(next.drain(..len), len));
        }
        map.branches.iter_mut().for_each(Branch::recount);
        map.bytes = map.bytes_of(0..map.branches.len());
        map
    }

    /// Appends a leaf. The caller must recount the branches.
    fn push_leaf(&mut self, leaf: Leaf<V, N>) {
        self.len += leaf.len();
        let leaves = &mut self.branches.last_mut().leaves;
        let last = leaves.last_mut();
        if last.is_empty() {
            *last = leaf;
            return;
        }
        let separator = separator(last, &leaf);
        if leaves.len() < split_last(N) {
            leaves.push(separator, leaf);
        } else {
            leaves.shrink();
            self.branches.push(separator, Branch::new(Run::new(leaf)));
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let probe = Probe::new(key);
        let branch = &self.branches[self.branches.find(&probe)];
        let leaf = &branch.leaves[branch.leaves.find(&probe)];
        leaf.search(&probe).ok().map(|at| &leaf.values()[at])
    }

    /// Finds a key's value or its insertion point, in one search.
    pub(crate) fn entry<'a>(&'a mut self, key: &'a [u8]) -> Entry<'a, V, N> {
        match self.search(&Probe::new(key)) {
            Ok(position) => Entry::Occupied(Occupied { map: self, position }),
            Err(position) => Entry::Vacant(Vacant { map: self, key, position }),
        }
    }

    /// Changes the value of a key, if it has one.
    pub(crate) fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&mut V) -> T) -> Option<T> {
        let position = self.search(&Probe::new(key)).ok()?;
        Some(Occupied { map: self, position }.update(change))
    }

    /// Changes the values of a range in order, until `change` breaks.
    pub(crate) fn update_range<T>(
        &mut self,
        bounds: Bounds<'_>,
        mut change: impl FnMut(KeyRef<'_>, &mut V) -> ControlFlow<T>,
    ) -> ControlFlow<T> {
        let (mut position, end) = self.positions(bounds).unwrap_or_default();
        while position < end {
            let mut part = self.part_of_leaf(position, end);
            self.branches[position.branch].update_leaf(position.leaf, |leaf| {
                part.try_for_each(|at| leaf.update(at, &mut change))
            })?;
            position = self.next_leaf(position);
        }
        ControlFlow::Continue(())
    }

    /// Passes the first `keys_max` entries of a range to `keep`, which may modify the values, and
    /// removes those that it rejects. Returns the last key visited, after which the next call
    /// should resume.
    pub(crate) fn retain_range(
        &mut self,
        bounds: Bounds<'_>,
        keys_max: usize,
        mut keep: impl FnMut(KeyRef<'_>, &mut V) -> bool,
    ) -> Option<Key> {
        let (start, end) = self.positions(bounds)?;
        let (mut position, mut keys_left, mut last) = (start, keys_max, None);
        let len_before = self.len;
        // Small nodes are merged afterwards, so that positions stay valid during the loop.
        while position < end && 0 < keys_left {
            let part = self.part_of_leaf(position, end);
            let seen = part.start..part.end.min(part.start.saturating_add(keys_left));
            keys_left -= seen.len();
            self.len -= self.branches[position.branch].update_leaf(position.leaf, |leaf| {
                last = seen.clone().last().map(|at| leaf.key(at).to_key()).or(last.take());
                let len = leaf.len();
                leaf.retain(seen, &mut keep);
                len - leaf.len()
            });
            position = self.next_leaf(position);
        }
        if self.len < len_before {
            self.merge_small(start.branch..self.branches.len().min(position.branch + 1));
        }
        last
    }

    /// Restores the invariants and the totals of branches that have lost keys.
    fn merge_small(&mut self, touched: Range<usize>) {
        for branch in &mut self.branches[touched.clone()] {
            let len = branch.leaves.len();
            branch.leaves.merge_small(0..len);
            branch.recount();
        }
        self.branches.merge_small(touched);
        self.bytes = self.bytes_of(0..self.branches.len());
    }

    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The memory of the keys, values and nodes, excluding what the values point to.
    pub(crate) fn size(&self) -> Size {
        let branches = self.branches.len() * (size_of::<Branch<V, N>>() + size_of::<Key>());
        self.bytes + branches.into()
    }

    fn bytes_of(&self, branches: Range<usize>) -> Size {
        self.branches[branches].iter().map(|branch| branch.bytes).sum()
    }

    /// Returns the indexes in the leaf of `position` that are before `end`.
    fn part_of_leaf(&self, position: Position, end: Position) -> Range<usize> {
        let is_end = (position.branch, position.leaf) == (end.branch, end.leaf);
        let len = self.branches[position.branch].leaves[position.leaf].len();
        position.at..if is_end { end.at } else { len }
    }

    /// Returns the start of the leaf after that of `position`, which may be past the last branch.
    fn next_leaf(&self, position: Position) -> Position {
        if position.leaf + 1 < self.branches[position.branch].leaves.len() {
            Position { leaf: position.leaf + 1, at: 0, ..position }
        } else {
            Position { branch: position.branch + 1, leaf: 0, at: 0 }
        }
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

    fn insert_at(&mut self, position: Position, key: &[u8], value: V) {
        let position = self.split_if_full(position, key);
        let branch = &mut self.branches[position.branch];
        let (before, after) = branch.update_leaf(position.leaf, |leaf| {
            let before = leaf.size();
            leaf.insert(position.at, key, value);
            (before, leaf.size())
        });
        branch.len += 1;
        branch.bytes = branch.bytes + after - before;
        self.len += 1;
        self.bytes = self.bytes + after - before;
    }

    /// Splits the leaf at `position` if it is full, and returns the resulting insertion point for
    /// `key`.
    fn split_if_full(&mut self, mut position: Position, key: &[u8]) -> Position {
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
            self.split_branch(position.branch, half);
            if half <= position.leaf {
                position = Position {
                    branch: position.branch + 1,
                    leaf: position.leaf - half,
                    ..position
                };
            }
        }
        let branch = &mut self.branches[position.branch];
        let bytes_of = |leaves: &Run<Leaf<V, N>>, count: usize| {
            let halves = leaves[position.leaf..][..count].iter();
            halves.map(Leaf::size).sum::<Size>() + leaves.heap_bytes().into()
        };
        let before = bytes_of(&branch.leaves, 1);
        let left = &mut branch.leaves[position.leaf];
        let right = left.split_off(half);
        let separator = separator(left, &right);
        // At the split point, only the separator determines which leaf gets the key.
        let is_right = *separator <= *key;
        branch.leaves.insert_after(position.leaf, separator, right);
        let after = bytes_of(&branch.leaves, 2);
        branch.bytes = branch.bytes + after - before;
        self.bytes = self.bytes + after - before;
        match is_right {
            true => Position { leaf: position.leaf + 1, at: position.at - half, ..position },
            false => position,
        }
    }

    /// Moves the leaves of a branch from index `half` on into a new one.
    fn split_branch(&mut self, at: usize, half: usize) {
        let left = &mut self.branches[at];
        self.bytes = self.bytes - left.bytes;
        let (separator, leaves) = left.leaves.split_off(half);
        left.leaves.shrink();
        left.recount();
        self.branches.insert_after(at, separator, Branch::new(leaves));
        self.bytes = self.bytes + self.bytes_of(at..at + 2);
    }
}

/// Returns the split point and fill level for a node that is expected to grow only at its end.
const fn split_last(fanout: usize) -> usize {
    fanout * 7 / 8
}

/// Returns the shortest key that is greater than all of `left` and at most the first of `right`.
fn separator<V: Versioned, const N: usize>(left: &Leaf<V, N>, right: &Leaf<V, N>) -> Key {
    let (left, right) = (left.key(left.len() - 1).to_key(), right.key(0).to_key());
    assert!(left < right, "keys must ascend strictly: {left:?}, {right:?}");
    let common = left.iter().zip(&*right).take_while(|(left, right)| left == right).count();
    right[..=common].into()
}

impl<V: Versioned, const N: usize> Branch<V, N> {
    fn new(leaves: Run<Leaf<V, N>>) -> Self {
        let mut branch =
            Self { leaves, len: 0, summary: Summary::default(), bytes: Size::default() };
        branch.recount();
        branch
    }

    /// Computes the totals from the leaves.
    fn recount(&mut self) {
        let leaves = self.leaves.iter();
        self.len = leaves.clone().map(Leaf::len).sum();
        self.summary = Summary::total(leaves.clone().map(Leaf::summary));
        self.bytes = leaves.map(Leaf::size).sum::<Size>() + self.leaves.heap_bytes().into();
    }

    /// Changes a leaf and updates the summary. The caller accounts for added and removed keys.
    fn update_leaf<T>(&mut self, at: usize, change: impl FnOnce(&mut Leaf<V, N>) -> T) -> T {
        let leaf = &mut self.leaves[at];
        let before = leaf.summary();
        let result = change(leaf);
        self.summary.replace(before, leaf.summary());
        result
    }
}

impl<V: Versioned, const N: usize> Node for Branch<V, N> {
    fn is_small_with(&self, right: &Self) -> bool {
        self.len == 0 || right.len == 0 || self.leaves.len() + right.leaves.len() <= N / 2
    }

    fn absorb(&mut self, separator: Key, right: Self) {
        if self.len == 0 {
            *self = right;
        } else if right.len != 0 {
            let seam = self.leaves.len();
            self.leaves.append(separator, right.leaves);
            self.leaves.merge_small(seam..seam + 1);
            self.recount();
        }
    }
}
