//! Finds the watcher groups that match a key, without visiting the others.
//!
//! Single keys are in a map. Ranges form an interval tree: they are sorted by their start, and each
//! node stores the highest end in its subtree (its *reach*):
//!
//! ```text
//!                 d..h reaches p
//!             ╱                   ╲
//!      a..c reaches c        f..g reaches p
//!                                  ╲
//!                              m..p reaches p
//! ```
//!
//! New ranges are kept in a short unsorted list, which amortizes the cost of rebuilding the tree.

use std::{collections::BTreeMap, mem, ops::Range};

use bytes::Bytes;

use crate::api::range_end::Span;

/// The list of new ranges never triggers a rebuild below this length.
const RECENT_MIN: usize = 32;

/// The keys of all groups.
#[derive(Debug, Default)]
pub(super) struct Spans {
    single: BTreeMap<Bytes, u64>,
    sorted: Vec<Node>,
    recent: Vec<Interval>,
    /// The number of removed ranges that are still in `sorted`.
    removed: usize,
}

#[derive(Clone, Debug)]
struct Interval {
    first: Bytes,
    /// The exclusive end, or `None` if the range is unbounded.
    end: Option<Bytes>,
    /// `None` if it was removed.
    group: Option<u64>,
}

#[derive(Debug)]
struct Node {
    interval: Interval,
    /// The highest end in this node's subtree.
    reach: Option<Bytes>,
}

impl Interval {
    fn contains(&self, key: &[u8]) -> bool {
        self.first <= key && is_before(key, self.end.as_ref())
    }
}

fn is_before(key: &[u8], end: Option<&Bytes>) -> bool {
    end.is_none_or(|end| key < &end[..])
}

impl Spans {
    /// Adds a group. No other group may have the same `key` and `range_end`.
    pub(super) fn insert(&mut self, key: &Bytes, range_end: &Bytes, group: u64) {
        let first = key.clone();
        let end = match Span::new(key, range_end) {
            Span::One(_) => {
                self.single.insert(first, group);
                return;
            }
            Span::Until(..) => Some(range_end.clone()),
            Span::From(_) => None,
            Span::Empty => return,
        };
        self.recent.push(Interval { first, end, group: Some(group) });
        if RECENT_MIN.max(4 * self.sorted.len().isqrt()) < self.recent.len() {
            self.sort();
        }
    }

    pub(super) fn remove(&mut self, key: &Bytes, range_end: &Bytes, group: u64) {
        if range_end.is_empty() {
            self.single.remove(key);
            return;
        }
        let is_match = |interval: &Interval| interval.group == Some(group);
        if let Some(at) = self.recent.iter().position(is_match) {
            self.recent.swap_remove(at);
            return;
        }
        let from = self.sorted.partition_point(|node| node.interval.first < key);
        let mut rest = self.sorted.iter_mut().skip(from);
        if let Some(node) = rest.find(|node| is_match(&node.interval)) {
            node.interval.group = None;
            self.removed += 1;
        }
        if self.sorted.len() < 2 * self.removed {
            self.sort();
        }
    }

    /// Calls `each` for every group that matches `key`.
    pub(super) fn each(&self, key: &[u8], each: &mut dyn FnMut(u64)) {
        if let Some(&group) = self.single.get(key) {
            each(group);
        }
        let recent = self.recent.iter().filter(|interval| interval.contains(key));
        recent.filter_map(|interval| interval.group).for_each(&mut *each);
        self.descend(0..self.sorted.len(), key, each);
    }

    fn descend(&self, nodes: Range<usize>, key: &[u8], each: &mut dyn FnMut(u64)) {
        let middle = middle(&nodes);
        let Some(node) = self.sorted.get(middle).filter(|_| !nodes.is_empty()) else { return };
        if !is_before(key, node.reach.as_ref()) {
            return;
        }
        self.descend(nodes.start..middle, key, each);
        if node.interval.first <= key {
            if let Some(group) = node.interval.group.filter(|_| node.interval.contains(key)) {
                each(group);
            }
            self.descend(middle + 1..nodes.end, key, each);
        }
    }

    fn sort(&mut self) {
        let sorted = mem::take(&mut self.sorted).into_iter().map(|node| node.interval);
        let mut all: Vec<Interval> = sorted.chain(mem::take(&mut self.recent)).collect();
        all.retain(|interval| interval.group.is_some());
        all.sort_by(|a, b| a.first.cmp(&b.first));
        let node = |interval: Interval| Node { reach: interval.end.clone(), interval };
        self.sorted = all.into_iter().map(node).collect();
        self.removed = 0;
        self.reach(0..self.sorted.len());
    }

    /// Computes the reach of every node in a subtree, and returns that of its root. Returns `None`
    /// for an empty subtree.
    fn reach(&mut self, nodes: Range<usize>) -> Option<Option<Bytes>> {
        if nodes.is_empty() {
            return None;
        }
        let middle = middle(&nodes);
        let below = [self.reach(nodes.start..middle), self.reach(middle + 1..nodes.end)];
        let node = &mut self.sorted[middle];
        for reach in below.into_iter().flatten() {
            let is_farther = match (&reach, &node.reach) {
                (_, None) => false,
                (None, Some(_)) => true,
                (Some(theirs), Some(ours)) => ours < theirs,
            };
            if is_farther {
                node.reach = reach;
            }
        }
        Some(node.reach.clone())
    }
}

fn middle(nodes: &Range<usize>) -> usize {
    nodes.start + nodes.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(spans: &Spans, key: &[u8]) -> Vec<u64> {
        let mut groups = Vec::new();
        spans.each(key, &mut |group| groups.push(group));
        groups.sort_unstable();
        groups
    }

    /// Compares lookups with a linear search, while ranges are added and removed.
    #[test]
    fn lookup_returns_the_ranges_that_contain_the_key() {
        let mut seed = 7_u64;
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
            (seed >> 33) % below
        };
        let name = |number: u64| Bytes::from(format!("{number:03}"));
        let (mut spans, mut all) = (Spans::default(), Vec::new());
        for group in 0..2_000 {
            let first = name(random(900));
            let end = match random(10) {
                0 => Bytes::from_static(b"\0"),
                1..=3 => Bytes::new(),
                _ => name(random(1_000)),
            };
            let is_new = !all.iter().any(|(key, range_end, _)| (key, range_end) == (&first, &end));
            if is_new && Span::new(&first, &end) != Span::Empty {
                spans.insert(&first, &end, group);
                all.push((first, end, group));
            }
            if random(3) == 0 {
                let gone = all.swap_remove(usize::try_from(random(all.len() as u64)).unwrap());
                spans.remove(&gone.0, &gone.1, gone.2);
            }
            let key = name(random(1_000));
            let has_key =
                |(first, end, _): &&(Bytes, Bytes, u64)| Span::new(first, end).contains(&key);
            let mut expected: Vec<u64> = all.iter().filter(has_key).map(|it| it.2).collect();
            expected.sort_unstable();
            assert_eq!(found(&spans, &key), expected, "{key:?}");
        }
        assert!(RECENT_MIN < spans.sorted.len() && !spans.recent.is_empty() && 0 < spans.removed);
    }
}
