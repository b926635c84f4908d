//! Compares the map with `BTreeMap`, and checks its invariants after each operation.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds},
};

use fastrand::Rng;

use super::{Entry, Leaf, Run, SortedMap, split_last};
use crate::{api::range_end::Bounds, index::key::Key};

/// Test helpers.
impl<const N: usize> SortedMap<u64, N> {
    fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn insert(&mut self, key: &[u8], value: u64) -> Option<u64> {
        match self.entry(key) {
            Entry::Occupied(there) => Some(std::mem::replace(there, value)),
            Entry::Vacant(vacant) => {
                vacant.insert(value);
                None
            }
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<u64> {
        let mut removed = None;
        let bounds = (Bound::Included(key), Bound::Included(key));
        self.retain_range(bounds, usize::MAX, |_, value| {
            removed = Some(*value);
            false
        });
        removed
    }
}

/// A tiny fanout, which causes frequent splits and merges.
type Small = SortedMap<u64, 4>;
type Model = BTreeMap<Key, u64>;

/// Returns one of a few hundred keys, with or without a common prefix, and inline or on the heap.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let prefix: &[u8] = match rng.u64(..4) {
        0 => b"",
        1 => b"/registry/",
        2 => b"/registry/pods/default/a-pod-of-30",
        _ => b"\0",
    };
    let digits = rng.u64(..80);
    let zeros = rng.usize(..3);
    let digits = if digits == 0 { String::new() } else { digits.to_string() };
    [prefix, digits.as_bytes(), &[0; 2][..zeros]].concat()
}

fn random_bound<'a>(rng: &mut Rng, key: &'a [u8]) -> Bound<&'a [u8]> {
    match rng.u64(..5) {
        0 | 1 => Bound::Included(key),
        2 | 3 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    }
}

impl<V, const N: usize> SortedMap<V, N> {
    fn assert_invariants(&self) {
        let mut len = 0;
        assert_eq!(self.branches.len(), self.branches.separators().len() + 1);
        for (at, branch) in self.branches.iter().enumerate() {
            assert!(0 < branch.len || self.len == 0, "no branch is empty");
            assert!(branch.leaves.len() <= N);
            if let Some(right) = self.branches.get(at + 1) {
                assert!(N / 2 < branch.leaves.len() + right.leaves.len(), "small branches");
            }
            let mut branch_len = 0;
            assert_eq!(branch.leaves.len(), branch.leaves.separators().len() + 1);
            for (at, leaf) in branch.leaves.iter().enumerate() {
                assert!(!leaf.is_empty() || self.len == 0, "no leaf is empty");
                assert_leaf(leaf);
                if let Some(right) = branch.leaves.get(at + 1) {
                    assert!(N / 2 < leaf.len() + right.len(), "small leaves");
                }
                branch_len += leaf.len();
            }
            assert_separated(&branch.leaves, |leaf| leaf.keys());
            assert_eq!(branch.len, branch_len);
            len += branch_len;
        }
        let first = |at: usize| self.branches[at].leaves[0].keys();
        let last = |at: usize| self.branches[at].leaves.last().unwrap().keys();
        for (at, separator) in self.branches.separators().iter().enumerate() {
            assert!(last(at).last() < Some(separator) && Some(separator) <= first(at + 1).first());
        }
        assert_eq!(self.len, len);
    }
}

fn assert_leaf<V, const N: usize>(leaf: &Leaf<V, N>) {
    assert!(leaf.len() <= N && leaf.len() == leaf.values().len());
    assert!(leaf.keys().is_sorted_by(|a, b| a < b));
    assert!(leaf.capacity() <= leaf.len() + 2 * Leaf::<V, N>::STEP, "too much unused capacity");
}

fn assert_separated<T>(run: &Run<T>, keys: impl Fn(&T) -> &[Key]) {
    for (at, separator) in run.separators().iter().enumerate() {
        let (left, right) = (keys(&run[at]), keys(&run[at + 1]));
        assert!(left.last() < Some(separator) && Some(separator) <= right.first());
    }
}

/// Returns the model's entries between two bounds, which may be inverted.
fn expected(model: &Model, bounds: Bounds<'_>) -> Vec<(Key, u64)> {
    let within = model.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, &***key));
    within.map(|(key, value)| (key.clone(), *value)).collect()
}

fn assert_range<const N: usize>(map: &mut SortedMap<u64, N>, model: &Model, bounds: Bounds<'_>) {
    let mut expected = expected(model, bounds);
    let owned = |(key, value): (&Key, &u64)| (key.clone(), *value);
    assert_eq!(map.count(bounds), expected.len());
    assert_eq!(map.range(bounds).map(owned).collect::<Vec<_>>(), expected);
    let owned_mut = |(key, value): (&Key, &mut u64)| (key.clone(), *value);
    assert_eq!(map.range_mut(bounds).map(owned_mut).collect::<Vec<_>>(), expected);
    expected.reverse();
    assert_eq!(map.range(bounds).rev().map(owned).collect::<Vec<_>>(), expected);
    assert_eq!(map.range_mut(bounds).rev().map(owned_mut).collect::<Vec<_>>(), expected);
}

/// Iterates from both ends in random order until the iterator is exhausted.
fn assert_meeting<const N: usize>(
    map: &mut SortedMap<u64, N>,
    model: &Model,
    bounds: Bounds<'_>,
    rng: &mut Rng,
) {
    let expected = expected(model, bounds);
    let turns: Vec<bool> = (0..expected.len() + 2).map(|_| rng.bool()).collect();
    let expected = expected.iter().map(|(key, value)| (key, *value));
    let range = map.range(bounds).map(|(key, value)| (key, *value));
    assert!(take_turns(range, &turns).eq(&take_turns(expected.clone(), &turns)));
    let range = map.range_mut(bounds).map(|(key, value)| (key, *value));
    assert!(take_turns(range, &turns).eq(&take_turns(expected, &turns)));
}

fn take_turns<T>(mut items: impl DoubleEndedIterator<Item = T>, turns: &[bool]) -> Vec<Option<T>> {
    let take = |&is_front| if is_front { items.next() } else { items.next_back() };
    turns.iter().map(take).collect()
}

/// Applies one random operation to both maps.
fn step<const N: usize>(map: &mut SortedMap<u64, N>, model: &mut Model, rng: &mut Rng) {
    let (key, other, value) = (random_key(rng), random_key(rng), rng.u64(..));
    match rng.u64(..100) {
        0..30 => assert_eq!(map.remove(&key), model.remove(&*key)),
        30..45 => {
            let replaced = map.insert(&key, value);
            assert_eq!(replaced, model.insert(Key::from(&*key), value));
        }
        45..80 => match map.entry(&key) {
            Entry::Occupied(found) => {
                let expected = model.get_mut(&*key).unwrap();
                assert_eq!(found, expected);
                (*found, *expected) = (value, value);
            }
            Entry::Vacant(vacant) => {
                assert_eq!(*vacant.insert(value), value);
                assert_eq!(model.insert(Key::from(&*key), value), None);
            }
        },
        80..90 => {
            assert_eq!(map.get(&key), model.get(&*key));
            assert_eq!(map.get_mut(&key), model.get_mut(&*key));
        }
        _ => {
            let bounds = (random_bound(rng, &key), random_bound(rng, &other));
            // Sometimes removes every visited key.
            let (keys_max, kept) = (rng.usize(..40), rng.u64(..4));
            retain(map, model, bounds, keys_max, |value| value % 4 < kept);
        }
    }
}

fn retain<const N: usize>(
    map: &mut SortedMap<u64, N>,
    model: &mut Model,
    bounds: Bounds<'_>,
    keys_max: usize,
    is_kept: impl Fn(u64) -> bool,
) {
    let mut seen = Vec::new();
    let last = map.retain_range(bounds, keys_max, |key, value| {
        seen.push((key.clone(), *value));
        *value = value.wrapping_mul(5).wrapping_add(1);
        is_kept(*value)
    });
    let mut expected = expected(model, bounds);
    expected.truncate(keys_max);
    assert_eq!(seen, expected);
    assert_eq!(last.as_ref(), expected.last().map(|(key, _)| key));
    for (key, value) in expected {
        let value = value.wrapping_mul(5).wrapping_add(1);
        match is_kept(value) {
            true => model.insert(key, value),
            false => model.remove(&key),
        };
    }
}

fn run<const N: usize>(seed: u64, steps: usize) {
    let mut rng = Rng::with_seed(seed);
    let (mut map, mut model) = (SortedMap::<u64, N>::new(), Model::new());
    for _ in 0..steps {
        step(&mut map, &mut model, &mut rng);
        map.assert_invariants();
        assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
        if rng.u64(..4) == 0 {
            let (first, last) = (random_key(&mut rng), random_key(&mut rng));
            let bounds = (random_bound(&mut rng, &first), random_bound(&mut rng, &last));
            assert_range(&mut map, &model, bounds);
            assert_meeting(&mut map, &model, bounds, &mut rng);
        }
    }
    assert!(map.iter().eq(&model), "seed {seed}");
}

#[test]
fn random_operations_match_btree_map() {
    for seed in 0..40 {
        run::<4>(seed, 1500);
        run::<5>(seed, 500);
        run::<8>(seed, 500);
    }
    run::<96>(40, 2000);
}

#[test]
fn ranges_match_the_model_for_all_bounds() {
    let keys: Vec<Vec<u8>> = (0..60u8).map(|key| vec![b'k', key]).collect();
    let items = keys.iter().skip(1).step_by(2).map(|key| (Key::from(&**key), 1));
    let mut map = Small::from_sorted(items.clone());
    let model: Model = items.collect();
    let mut rng = Rng::with_seed(1);
    assert!(2 < map.branches.len(), "a range can lie in one leaf, one branch, several branches");
    let bounds = |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded];
    for first in &keys {
        for last in &keys {
            for first in bounds(&**first) {
                for last in bounds(&**last) {
                    assert_range(&mut map, &model, (first, last));
                    assert_meeting(&mut map, &model, (first, last), &mut rng);
                }
            }
        }
    }
    let nothing = (Bound::Unbounded, Bound::Excluded(&[][..]));
    assert_range(&mut map, &model, nothing);
    assert_range(&mut Small::new(), &Model::new(), (Bound::Unbounded, Bound::Unbounded));
}

#[test]
fn range_mut_modifies_values() {
    let items = (0..100u8).map(|key| (Key::from(&[key][..]), 0));
    let mut map = Small::from_sorted(items);
    let bounds = (Bound::Included(&[10][..]), Bound::Excluded(&[90][..]));
    for (_, value) in map.range_mut(bounds) {
        *value += 1;
    }
    for (_, value) in map.range_mut(bounds).rev() {
        *value += 1;
    }
    *map.get_mut(&[95]).unwrap() = 3;
    let sum = |map: &Small| map.iter().map(|(_, value)| value).sum::<u64>();
    assert_eq!((sum(&map), map.get(&[9]), map.get(&[10])), (163, Some(&0), Some(&2)));
}

#[test]
fn a_map_is_built_from_sorted_items_in_full_leaves() {
    for len in 0..200 {
        let key = |at: u64| Key::from(&at.to_be_bytes()[..]);
        let mut map = SortedMap::<u64, 8>::from_sorted((0..len).map(|at| (key(at), at)));
        map.assert_invariants();
        assert!(map.iter().map(|(_, value)| *value).eq(0..len));
        let leaves: usize = map.branches.iter().map(|branch| branch.leaves.len()).sum();
        assert_eq!(leaves, map.len().div_ceil(split_last(8)).max(1));
        // The map still accepts insertions.
        map.insert(b"", 0);
        map.assert_invariants();
    }
}

#[test]
#[should_panic(expected = "keys must ascend strictly")]
fn sorted_items_must_not_repeat_within_a_leaf() {
    Small::from_sorted([(Key::from(&b"a"[..]), 0), (Key::from(&b"a"[..]), 1)]);
}

#[test]
#[should_panic(expected = "keys must ascend strictly")]
fn sorted_items_must_not_repeat_from_one_leaf_to_the_next() {
    let keys = [b"a", b"b", b"c", b"c"];
    Small::from_sorted(keys.map(|key| (Key::from(&key[..]), 0)));
}

#[test]
fn sequential_inserts_fill_their_leaves() {
    let mut map = Small::new();
    for at in 0..1000u64 {
        map.insert(&at.to_be_bytes(), at);
        map.assert_invariants();
    }
    let leaves: usize = map.branches.iter().map(|branch| branch.leaves.len()).sum();
    assert_eq!((leaves, map.branches.len()), (333, 111));
}

#[test]
fn random_inserts_leave_little_unused_capacity() {
    let mut rng = Rng::with_seed(7);
    let mut map: SortedMap<u64> = SortedMap::new();
    for at in 0..30_000 {
        map.insert(&rng.u64(..).to_be_bytes(), at);
    }
    let leaves = map.branches.iter().flat_map(|branch| &branch.leaves[..]);
    let slots: usize = leaves.map(Leaf::capacity).sum();
    assert!(slots < map.len() + map.len() / 12, "{slots} slots for {} keys", map.len());
}

#[test]
fn resumed_retain_range_visits_each_key_once() {
    let key = |at: u64| Key::from(&at.to_be_bytes()[..]);
    for keys_max in 1..40 {
        let mut map = Small::from_sorted((0..300).map(|at| (key(at), at)));
        let (mut cursor, mut seen) = (None::<Key>, Vec::new());
        loop {
            let start = cursor.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let last = map.retain_range((start, Bound::Unbounded), keys_max, |_, value| {
                seen.push(*value);
                *value % 7 == 0
            });
            map.assert_invariants();
            match last {
                Some(last) => cursor = Some(last),
                None => break,
            }
        }
        assert!(seen.iter().copied().eq(0..300));
        assert!(map.iter().map(|(_, value)| *value).eq((0..300).step_by(7)));
    }
}
