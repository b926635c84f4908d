//! Double-ended iteration over the map.

use std::{ops::Bound, slice};

use crate::api::range_end::Bounds;

use super::{Branch, KeyRef, SortedMap, Versioned, leaf::Leaf};

/// Yields the items of `front`, then those of each element of `middle`, then those of `back`. Each
/// end refills itself from `middle`, and finally drains the other end.
#[derive(Debug)]
struct Chain<I, M> {
    front: I,
    middle: M,
    back: I,
}

impl<I, M> Iterator for Chain<I, M>
where
    I: Iterator,
    M: Iterator<Item: IntoIterator<IntoIter = I, Item = I::Item>>,
{
    type Item = I::Item;

    #[inline]
    fn next(&mut self) -> Option<I::Item> {
        loop {
            if let Some(item) = self.front.next() {
                return Some(item);
            }
            match self.middle.next() {
                Some(next) => self.front = next.into_iter(),
                None => return self.back.next(),
            }
        }
    }
}

impl<I, M> DoubleEndedIterator for Chain<I, M>
where
    I: DoubleEndedIterator,
    M: DoubleEndedIterator<Item: IntoIterator<IntoIter = I, Item = I::Item>>,
{
    #[inline]
    fn next_back(&mut self) -> Option<I::Item> {
        loop {
            if let Some(item) = self.back.next_back() {
                return Some(item);
            }
            match self.middle.next_back() {
                Some(next) => self.back = next.into_iter(),
                None => return self.front.next_back(),
            }
        }
    }
}

impl<V: Versioned, const N: usize> SortedMap<V, N> {
    /// Iterates over all items in order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (KeyRef<'_>, &V)> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Iterates over the items between two bounds, or over none if they are inverted. A caller that
    /// releases the map partway through resumes after the last key that it saw.
    pub(crate) fn range<'a>(
        &'a self,
        bounds: Bounds<'_>,
    ) -> impl DoubleEndedIterator<Item = (KeyRef<'a>, &'a V)> + use<'a, V, N> {
        let (start, end) = self.positions(bounds).unwrap_or_default();
        let mut leaves = match &self.branches[start.branch..=end.branch] {
            [first, middle @ .., last] => Chain {
                front: first.leaves[start.leaf..].iter(),
                middle: middle.iter(),
                back: last.leaves[..=end.leaf].iter(),
            },
            only => Chain {
                front: only[0].leaves[start.leaf..=end.leaf].iter(),
                middle: [].iter(),
                back: [].iter(),
            },
        };
        let first = leaves.next().expect("the position refers to an existing leaf");
        let (front, back) = match leaves.next_back() {
            Some(last) => (first.part(start.at..first.len()), last.part(0..end.at)),
            None => (first.part(start.at..end.at), first.part(0..0)),
        };
        Chain { front, middle: leaves, back }
    }
}

impl<'a, V, const N: usize> IntoIterator for &'a Branch<V, N> {
    type Item = &'a Leaf<V, N>;
    type IntoIter = slice::Iter<'a, Leaf<V, N>>;

    fn into_iter(self) -> Self::IntoIter {
        self.leaves.iter()
    }
}
