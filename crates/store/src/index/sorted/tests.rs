//! Compares the map with `BTreeMap`, and checks its invariants after each operation.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow, RangeBounds},
};

use fastrand::Rng;

use super::{Entry, KeyRef, Leaf, Run, Size, SortedMap, Summary, Versioned, split_last};
use crate::{api::range_end::Bounds, index::key::Key};

/// The highest byte is the revision. Bit 0 says whether the value is live since then, and bit 1
/// whether it was before.
impl Versioned for u64 {
    fn revision(&self) -> i64 {
        self.to_be_bytes()[0].into()
    }

    fn is_live_at(&self, revision: i64) -> bool {
        self & if self.revision() <= revision { 1 } else { 2 } != 0
    }
}

/// Test helpers.
impl<const N: usize> SortedMap<u64, N> {
    fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn insert(&mut self, key: &[u8], value: u64) -> Option<u64> {
        match self.entry(key) {
            Entry::Occupied(there) => Some(there.update(|it| std::mem::replace(it, value))),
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

/// Returns one of about a thousand keys, with or without a common prefix. Few are too long to pack.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let prefix: &[u8] = match rng.u64(..41) {
        0..8 => b"",
        8..16 => b"/registry/",
        16..24 => b"/registry/pods/default/a-pod-of-30",
        24..32 => b"/reg\xff\xff\xff",
        32 => &[b'5'; 510],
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

impl<const N: usize> SortedMap<u64, N> {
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
            assert_separated(&branch.leaves);
            assert_summary(branch.summary, Summary::total(branch.leaves.iter().map(Leaf::summary)));
            let leaf_bytes: Size = branch.leaves.iter().map(Leaf::size).sum();
            assert_eq!(branch.bytes, leaf_bytes + branch.leaves.heap_bytes().into());
            assert_eq!(branch.len, branch_len);
            len += branch_len;
        }
        for (at, separator) in self.branches.separators().iter().enumerate() {
            let left = self.branches[at].leaves.last().unwrap();
            assert_between(left, separator, &self.branches[at + 1].leaves[0]);
        }
        assert_eq!((self.len, self.bytes), (len, self.bytes_of(0..self.branches.len())));
    }
}

fn assert_leaf<const N: usize>(leaf: &Leaf<u64, N>) {
    assert!(leaf.len() <= N);
    assert!(leaf.into_iter().map(|(key, _)| key.to_key()).is_sorted_by(|a, b| a < b));
    assert!(leaf.into_iter().all(|(key, _)| key.len() == key.to_key().len()));
    assert!(leaf.capacity() <= leaf.len() + 2 * Leaf::<u64, N>::STEP, "too much unused capacity");
    assert_summary(leaf.summary(), Summary::of(leaf.values()));
}

fn assert_summary(stored: Summary, exact: Summary) {
    assert!(stored.live == exact.live && exact.revision <= stored.revision, "{stored:?} {exact:?}");
}

fn assert_separated<const N: usize>(run: &Run<Leaf<u64, N>>) {
    for (at, separator) in run.separators().iter().enumerate() {
        assert_between(&run[at], separator, &run[at + 1]);
    }
}

fn assert_between<const N: usize>(left: &Leaf<u64, N>, separator: &Key, right: &Leaf<u64, N>) {
    assert!(left.key(left.len() - 1).to_key() < *separator && *separator <= right.key(0).to_key());
}

fn owned((key, value): (KeyRef<'_>, &u64)) -> (Key, u64) {
    (key.to_key(), *value)
}

/// Returns the model's entries between two bounds, which may be inverted.
fn expected(model: &Model, bounds: Bounds<'_>) -> Vec<(Key, u64)> {
    let within = model.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, &***key));
    within.map(|(key, value)| (key.clone(), *value)).collect()
}

fn assert_range<const N: usize>(map: &mut SortedMap<u64, N>, model: &Model, bounds: Bounds<'_>) {
    let mut expected = expected(model, bounds);
    assert_eq!(map.count(bounds), expected.len());
    assert_eq!(map.range(bounds).map(owned).collect::<Vec<_>>(), expected);
    let mut updated = Vec::new();
    let ended = map.update_range(bounds, |key, value| {
        updated.push(owned((key, value)));
        ControlFlow::<()>::Continue(())
    });
    assert!(ended.is_continue() && updated == expected);
    for (revision, scanned_max) in [(0, 0), (200, 3), (250, usize::MAX), (255, 0)] {
        let live = expected.iter().filter(|(_, value)| value.is_live_at(revision)).count();
        assert_eq!(count_in_steps(map, bounds, revision, scanned_max).0, live);
    }
    expected.reverse();
    assert_eq!(map.range(bounds).rev().map(owned).collect::<Vec<_>>(), expected);
}

/// Returns the number of live values, and the number of steps that counting them took.
fn count_in_steps<const N: usize>(
    map: &SortedMap<u64, N>,
    (first, end): Bounds<'_>,
    revision: i64,
    scanned_max: usize,
) -> (usize, usize) {
    let (mut count, mut steps, mut cursor) = (0, 0, None::<Key>);
    loop {
        let first = cursor.as_deref().map_or(first, Bound::Excluded);
        let counted = map.count_live((first, end), revision, scanned_max);
        (count, steps, cursor) = (count + counted.count, steps + 1, counted.stopped_at);
        if cursor.is_none() {
            return (count, steps);
        }
    }
}

/// Iterates from both ends in random order until the iterator is exhausted.
fn assert_meeting<const N: usize>(
    map: &SortedMap<u64, N>,
    model: &Model,
    bounds: Bounds<'_>,
    rng: &mut Rng,
) {
    let expected = expected(model, bounds);
    let turns: Vec<bool> = (0..expected.len() + 2).map(|_| rng.bool()).collect();
    let range = map.range(bounds).map(owned);
    assert_eq!(take_turns(range, &turns), take_turns(expected.into_iter(), &turns));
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
                assert_eq!(found.update(|found| std::mem::replace(found, value)), *expected);
                *expected = value;
            }
            Entry::Vacant(vacant) => {
                vacant.insert(value);
                assert_eq!(model.insert(Key::from(&*key), value), None);
            }
        },
        80..90 => {
            assert_eq!(map.get(&key), model.get(&*key));
            assert_eq!(map.update(&key, |value| *value), model.get(&*key).copied());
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
        seen.push((key.to_key(), *value));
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
            assert_meeting(&map, &model, bounds, &mut rng);
        }
    }
    assert!(map.iter().map(owned).eq(model), "seed {seed}");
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
                    assert_meeting(&map, &model, (first, last), &mut rng);
                }
            }
        }
    }
    let nothing = (Bound::Unbounded, Bound::Excluded(&[][..]));
    assert_range(&mut map, &model, nothing);
    assert_range(&mut Small::new(), &Model::new(), (Bound::Unbounded, Bound::Unbounded));
}

#[test]
fn maps_are_joined_and_thinned_at_any_key() {
    let items = |keys: std::ops::Range<u8>| keys.map(|key| (Key::from(&[key][..]), key.into()));
    let all = (Bound::Unbounded, Bound::Unbounded);
    for split in 0..=60 {
        let mut map = Small::from_sorted(items(0..split));
        map.append(Small::from_sorted(items(split..60)));
        map.assert_invariants();
        let mut model: Model = items(0..60).collect();
        assert_range(&mut map, &model, all);

        let is_kept = |value: u64| value < split.into() && !value.is_multiple_of(7);
        let removed: Vec<_> = items(0..60).filter(|(_, value)| !is_kept(*value)).collect();
        map.retain_near(removed.iter().map(|(key, _)| &**key), |_, value| is_kept(*value));
        map.assert_invariants();
        model.retain(|_, value| is_kept(*value));
        assert_range(&mut map, &model, all);
    }
}

#[test]
fn update_range_modifies_values_until_it_breaks() {
    let items = (0..100u8).map(|key| (Key::from(&[key][..]), 0));
    let mut map = Small::from_sorted(items);
    let bounds = (Bound::Included(&[10][..]), Bound::Excluded(&[90][..]));
    for last in [29, 99] {
        let ended = map.update_range(bounds, |key, value| {
            *value += 1;
            if key.to_key()[0] == last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert_eq!(ended.is_break(), last == 29);
        map.assert_invariants();
    }
    map.update(&[95], |value| *value = 3);
    let sum = |map: &Small| map.iter().map(|(_, value)| value).sum::<u64>();
    assert_eq!((sum(&map), map.get(&[9]), map.get(&[10])), (103, Some(&0), Some(&2)));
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

#[test]
fn a_count_scans_only_leaves_that_changed_after_its_revision() {
    let key = |at: u64| Key::from(&at.to_be_bytes()[..]);
    // Every other key is deleted.
    let mut map = SortedMap::<u64>::from_sorted((0..20_000).map(|at| (key(at), at % 2)));
    let all = (Bound::Unbounded, Bound::Unbounded);
    assert_eq!(count_in_steps(&map, all, 0, 0), (10_000, 1));
    for at in [100, 10_000] {
        map.insert(&key(at), 9 << 56 | 1);
    }
    assert_eq!(count_in_steps(&map, all, 9, 0), (10_002, 1));
    assert_eq!(count_in_steps(&map, all, 8, 0), (10_000, 3));
}

#[test]
fn a_loaded_map_takes_no_more_memory_than_the_one_that_was_written() {
    let bytes = |map: &SortedMap<u64>| map.size().heap + map.size().saved;
    for len in (20..600).step_by(9) {
        let key = |number| format!("{:-<len$}", format!("{number:08}"));
        let loaded = SortedMap::from_sorted((0..3_000).map(|at| (key(at).as_bytes().into(), at)));
        let mut shuffled = Vec::from_iter(0..3_000);
        Rng::with_seed(1).shuffle(&mut shuffled);
        for order in [(0..3_000).collect(), (0..3_000).rev().collect(), shuffled] {
            let mut written = SortedMap::new();
            for number in order {
                written.insert(key(number).as_bytes(), number);
            }
            // Writes resume 2% below the capacity, so that much is noise.
            let percent = 100 * bytes(&loaded) / bytes(&written);
            assert!(percent < 102, "{percent}% with keys of {len} bytes");
        }
    }
}
