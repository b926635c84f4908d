//! An ordered map for keys that are mostly consecutive, and mostly removed in order.
//!
//! Request IDs, deadlines, log indexes and the sequence numbers that a session assigns follow this
//! pattern. Operations then take constant time and touch adjacent memory. Other keys cost a binary
//! search, and an insertion in the middle moves up to half of the entries.

use std::{collections::VecDeque, ops::RangeInclusive};

use kontiki_raft::{Index, Term, Timestamp};

use crate::node_logic::RequestId;

/// Removed entries that are tolerated in addition to one per live entry.
const REMOVED_SLACK: usize = 64;

/// The capacity that an empty map retains.
const IDLE_CAPACITY: usize = 8192;

/// A key of a [`SequenceMap`].
pub(crate) trait Sequenced: Copy + Ord {
    /// A number that usually increases by one from each key to the next. It affects only speed.
    fn number(self) -> u64;
}

impl Sequenced for u64 {
    fn number(self) -> u64 {
        self
    }
}

impl Sequenced for RequestId {
    fn number(self) -> u64 {
        self.0
    }
}

impl Sequenced for (Timestamp, RequestId) {
    fn number(self) -> u64 {
        self.1.0
    }
}

impl Sequenced for (Index, Term) {
    fn number(self) -> u64 {
        self.0.get()
    }
}

#[derive(Debug)]
pub(crate) struct SequenceMap<K, V> {
    /// Sorted by key. A removed entry leaves `None`, except at the front.
    slots: VecDeque<(K, Option<V>)>,
    len: usize,
}

impl<K, V> Default for SequenceMap<K, V> {
    fn default() -> Self {
        Self { slots: VecDeque::new(), len: 0 }
    }
}

impl<K: Sequenced, V> SequenceMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: K) -> Option<&V> {
        self.slots[self.search(key).ok()?].1.as_ref()
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let at = self.search(key).ok()?;
        self.slots[at].1.as_mut()
    }

    pub(crate) fn first(&self) -> Option<(K, &V)> {
        let (key, value) = self.slots.front()?;
        Some((*key, value.as_ref().expect("the first slot is occupied")))
    }

    /// Returns the previous value of the key.
    #[inline]
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.slots.back().is_some_and(|(last, _)| key <= *last) {
            return self.insert_earlier(key, value);
        }
        self.slots.push_back((key, Some(value)));
        self.len += 1;
        None
    }

    #[cold]
    fn insert_earlier(&mut self, key: K, value: V) -> Option<V> {
        match self.search(key) {
            Ok(at) => {
                if let Some(previous) = self.slots[at].1.replace(value) {
                    return Some(previous);
                }
            }
            Err(at) => self.slots.insert(at, (key, Some(value))),
        }
        self.len += 1;
        None
    }

    /// Inserts new keys. Unlike repeated insertions, this moves the later entries only once.
    pub(crate) fn merge(&mut self, entries: impl Iterator<Item = (K, V)>) {
        let mut tail: Vec<_> = entries.map(|(key, value)| (key, Some(value))).collect();
        let Some(lowest) = tail.iter().map(|(key, _)| *key).min() else { return };
        self.len += tail.len();
        let (Ok(start) | Err(start)) = self.search(lowest);
        tail.extend(self.slots.drain(start..).filter(|(_, value)| value.is_some()));
        tail.sort_by_key(|(key, _)| *key);
        assert!(tail.is_sorted_by(|(left, _), (right, _)| left < right), "duplicate key");
        self.slots.extend(tail);
    }

    #[inline]
    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        // Usually no slot is vacant and the oldest key is removed, which needs no cleanup.
        if 1 < self.len
            && self.len == self.slots.len()
            && let Some((_, value)) = self.slots.pop_front_if(|(first, _)| *first == key)
        {
            self.len -= 1;
            return value;
        }
        self.remove_and_compact(key)
    }

    fn remove_and_compact(&mut self, key: K) -> Option<V> {
        let at = self.search(key).ok()?;
        let value = self.slots[at].1.take()?;
        self.len -= 1;
        while self.slots.pop_front_if(|(_, value)| value.is_none()).is_some() {}
        if self.len == 0 {
            self.slots.shrink_to(IDLE_CAPACITY);
        } else if 2 * self.len + REMOVED_SLACK < self.slots.len() {
            self.slots.retain(|(_, value)| value.is_some());
        }
        Some(value)
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.slots.shrink_to_fit();
    }

    pub(crate) fn range(&self, keys: RangeInclusive<K>) -> impl Iterator<Item = (K, &V)> {
        let (Ok(start) | Err(start)) = self.search(*keys.start());
        let slots = self.slots.range(start..).take_while(move |(key, _)| key <= keys.end());
        slots.filter_map(|(key, value)| Some((*key, value.as_ref()?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (K, &mut V)> {
        self.slots.iter_mut().filter_map(|(key, value)| Some((*key, value.as_mut()?)))
    }

    #[inline]
    fn search(&self, key: K) -> Result<usize, usize> {
        let Some((first, _)) = self.slots.front() else { return Err(0) };
        if key < *first {
            return Err(0);
        }
        let guess = usize::try_from(key.number().wrapping_sub(first.number())).unwrap_or(0);
        if self.slots.get(guess).is_some_and(|(found, _)| *found == key) {
            return Ok(guess);
        }
        self.slots.binary_search_by(|(found, _)| found.cmp(&key))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_behaves_like_a_btree_map() {
        for seed in 0..20_u64 {
            let mut state = seed;
            let mut below = |bound: u64| {
                state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
                (state >> 33) % bound
            };
            let (mut map, mut model) = (SequenceMap::default(), BTreeMap::new());
            for step in 0..3_000_u64 {
                let key = RequestId((step / 3).saturating_sub(below(1 + seed * seed)));
                if step % 50 == 0 {
                    let keys = (key.0..key.0 + 4).rev().map(RequestId);
                    let new: Vec<_> = keys
                        .filter(|key| !model.contains_key(key))
                        .map(|key| (key, step))
                        .collect();
                    model.extend(new.clone());
                    map.merge(new.into_iter());
                } else if below(5) < 1 + seed % 3 {
                    assert_eq!(map.insert(key, step), model.insert(key, step));
                } else {
                    assert_eq!(map.remove(key), model.remove(&key));
                }
                let keys = RequestId(key.0.saturating_sub(9))..=RequestId(key.0 + 9);
                assert_eq!(map.get(*keys.start()), model.get(keys.start()));
                assert!(map.range(keys.clone()).eq(model.range(keys).map(|(key, it)| (*key, it))));
                assert_eq!(map.first(), model.first_key_value().map(|(key, it)| (*key, it)));
                assert_eq!(map.len(), model.len());
            }
        }
    }

    #[test]
    fn an_old_entry_does_not_retain_later_removed_ones() {
        let mut map = SequenceMap::default();
        map.insert(RequestId(0), ());
        for id in (1..10_000).map(RequestId) {
            map.insert(id, ());
            map.remove(id);
        }
        assert!(map.slots.len() <= 2 + REMOVED_SLACK);
    }
}
