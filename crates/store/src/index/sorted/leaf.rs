//! Leaves, which store sorted keys and their values in parallel arrays.

use std::{ops::Range, slice};

use crate::{
    index::key::{Key, Probe},
    memory::allocated,
};

use super::{
    Size,
    keys::{KeyRef, Keys},
    live::{Summary, Versioned},
    run::Node,
};

/// Up to `N` keys and their values.
///
/// Capacity grows by [`STEP`](Self::STEP) and shrinks when more than two steps are unused. On
/// average, a growing leaf has half a step of unused capacity, and a shrinking leaf one and a half.
#[derive(Debug)]
pub(super) struct Leaf<V, const N: usize> {
    keys: Keys,
    /// One value per key.
    values: Vec<V>,
    summary: Summary,
}

/// The keys and values in a part of a leaf.
#[derive(Debug)]
pub(super) struct Items<'a, V> {
    keys: &'a Keys,
    at: Range<usize>,
    values: slice::Iter<'a, V>,
}

impl<V: Versioned, const N: usize> Leaf<V, N> {
    /// The capacity increment. Larger steps waste memory, and smaller ones reallocate more often.
    pub(super) const STEP: usize = N.div_ceil(24);

    pub(super) fn new() -> Self {
        Self::of(Vec::new(), Vec::new())
    }

    fn of(keys: Vec<Key>, values: Vec<V>) -> Self {
        Self { keys: Keys::new(keys), summary: Summary::of(&values), values }
    }

    /// Creates a leaf from at most `N` strictly ascending items.
    pub(super) fn from_sorted(items: impl Iterator<Item = (Key, V)>, capacity: usize) -> Self {
        let mut columns = (Vec::with_capacity(capacity), Vec::with_capacity(capacity));
        columns.extend(items);
        let (keys, values): (Vec<Key>, Vec<V>) = columns;
        assert!(keys.is_sorted_by(|a, b| a < b), "keys must ascend strictly");
        let mut leaf = Self::of(keys, values);
        leaf.shrink();
        leaf
    }

    /// Returns how many of the leading `items` make the leaf with the least memory per key.
    ///
    /// With a fixed number, every leaf of equally long keys could just exceed a size class. A restart
    /// would then need up to a quarter more memory than the writes did.
    pub(super) fn densest_len(items: &[(Key, V)]) -> usize {
        // A quarter of the items spans a size class. A few items waste too little to matter.
        let len_min = items.len() - items.len() / 16 * 4;
        let sizes = (1..).zip(Keys::leading_sizes(items)).filter(|(len, _)| len_min <= *len);
        let per_key = |&(len, keys): &(usize, usize)| {
            N * (keys + allocated(len * size_of::<V>()) + size_of::<(Key, Self)>()) / len
        };
        sizes.min_by_key(per_key).map_or(items.len(), |(len, _)| len)
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(super) fn key(&self, at: usize) -> KeyRef<'_> {
        self.keys.get(at)
    }

    pub(super) fn values(&self) -> &[V] {
        &self.values
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    /// The memory of the keys and values, excluding what the values point to.
    pub(super) fn size(&self) -> Size {
        self.keys.size() + allocated(self.values.capacity() * size_of::<V>()).into()
    }

    /// Iterates over the items in an index range.
    pub(super) fn part(&self, part: Range<usize>) -> Items<'_, V> {
        Items { keys: &self.keys, values: self.values[part.clone()].iter(), at: part }
    }

    /// Returns the number of items that fit without reallocating.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.values.capacity()
    }

    /// Returns the index of a key, or its insertion point as the error.
    pub(super) fn search(&self, probe: &Probe<'_>) -> Result<usize, usize> {
        self.keys.search(probe)
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8], value: V) {
        if self.values.len() == self.values.capacity() {
            self.values.reserve_exact(Self::STEP);
        }
        self.summary.add(Summary::of_one(&value));
        self.keys.insert(at, key);
        self.values.insert(at, value);
    }

    /// Changes one value.
    pub(super) fn update<T>(
        &mut self,
        at: usize,
        change: impl FnOnce(KeyRef<'_>, &mut V) -> T,
    ) -> T {
        let value = &mut self.values[at];
        let before = Summary::of_one(value);
        let result = change(self.keys.get(at), value);
        self.summary.replace(before, Summary::of_one(value));
        result
    }

    /// Removes the items in `part` that `keep` rejects.
    pub(super) fn retain(
        &mut self,
        part: Range<usize>,
        keep: &mut impl FnMut(KeyRef<'_>, &mut V) -> bool,
    ) {
        let mut is_kept = [true; N];
        for at in part {
            is_kept[at] = self.update(at, &mut *keep);
        }
        if is_kept.contains(&false) {
            self.keys.rebuild(|keys| retain_marked(keys, &is_kept));
            retain_marked(&mut self.values, &is_kept);
            self.summary = Summary::of(&self.values);
            self.shrink();
        }
    }

    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let right =
            Self::of(self.keys.rebuild(|keys| keys.split_off(at)), self.values.split_off(at));
        self.summary = Summary::of(&self.values);
        self.shrink();
        right
    }

    /// Releases excess capacity. One step is kept, so that the next insertion does not reallocate.
    fn shrink(&mut self) {
        if 2 * Self::STEP < self.values.capacity() - self.len() {
            // An allocator may shrink in place, which releases nothing.
            let mut values = Vec::with_capacity(self.len() + Self::STEP);
            values.append(&mut self.values);
            self.values = values;
        }
    }
}

fn retain_marked<T>(items: &mut Vec<T>, is_kept: &[bool]) {
    let mut is_kept = is_kept.iter();
    items.retain(|_| is_kept.next() == Some(&true));
}

impl<V: Versioned, const N: usize> Node for Leaf<V, N> {
    fn is_small_with(&self, right: &Self) -> bool {
        self.is_empty() || right.is_empty() || self.len() + right.len() <= N / 2
    }

    fn absorb(&mut self, _: Key, mut right: Self) {
        if self.is_empty() {
            *self = right;
        } else if !right.is_empty() {
            self.keys.rebuild(|keys| keys.append(&mut right.keys.into_vec()));
            self.values.reserve_exact(right.values.len());
            self.values.append(&mut right.values);
            self.summary.add(right.summary);
        }
    }
}

impl<'a, V> Iterator for Items<'a, V> {
    type Item = (KeyRef<'a>, &'a V);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some((self.keys.get(self.at.next()?), self.values.next()?))
    }
}

impl<V> DoubleEndedIterator for Items<'_, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        Some((self.keys.get(self.at.next_back()?), self.values.next_back()?))
    }
}

impl<'a, V: Versioned, const N: usize> IntoIterator for &'a Leaf<V, N> {
    type Item = (KeyRef<'a>, &'a V);
    type IntoIter = Items<'a, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.part(0..self.len())
    }
}
