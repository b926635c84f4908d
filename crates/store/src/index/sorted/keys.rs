//! The keys of a leaf, which share one copy of their common prefix.
//!
//! ```text
//!   bytes   │ prefix │ rest 0 │ rest 1 │ …               key = prefix + head + rest
//!   slots   │ head 0, end of rest 0 │ head 1, end of rest 1 │ …
//! ```
//!
//! The head holds the five bytes after the prefix, which decide most comparisons. A search therefore
//! touches the slots and few other cache lines, however long the keys are.

use std::{cmp::Ordering, fmt, hint::black_box, mem};

use super::Size;
use crate::{
    index::key::{Key, Probe},
    memory::allocated,
};

/// A leaf with a longer key is not packed, so that an insertion never moves much memory.
pub(super) const PACKED_KEY_BYTES_MAX: usize = 512;

const HEAD_BYTES: usize = 5;
const SLOTS_PER_CACHE_LINE: usize = 8;

/// Ascending keys.
#[derive(Debug)]
pub(super) enum Keys {
    Packed(Packed),
    Separate(Vec<Key>),
}

#[derive(Debug, Default)]
pub(super) struct Packed {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
    prefix_len: usize,
}

/// From the most significant byte: the zero-padded head, its length, and two bytes for the end of
/// the rest. The length distinguishes `a` from `a\0`.
#[derive(Clone, Copy, Debug)]
struct Slot(u64);

/// A key in a leaf. It is assembled only on request.
#[derive(Clone, Copy)]
pub(crate) struct KeyRef<'a> {
    keys: &'a Keys,
    at: usize,
}

impl Slot {
    /// Splits what follows the prefix into a slot whose end is 0, and the rest.
    fn of(suffix: &[u8]) -> (Self, &[u8]) {
        let (head, rest) = suffix.split_at(suffix.len().min(HEAD_BYTES));
        let padded = head.iter().zip((0..8).rev()).map(|(byte, at)| u64::from(*byte) << (8 * at));
        (Self(padded.sum::<u64>() | (head.len() as u64) << 16), rest)
    }

    /// Has the same order as the heads.
    fn order(self) -> u64 {
        self.0 >> 16
    }

    fn head_len(self) -> usize {
        self.0.to_be_bytes()[HEAD_BYTES].into()
    }

    fn end(self) -> usize {
        let [.., high, low] = self.0.to_be_bytes();
        u16::from_be_bytes([high, low]).into()
    }

    /// Moves the end. The limits on the length and the number of keys prevent an overflow.
    fn shifted(self, bytes: usize) -> Self {
        Self(self.0 + bytes as u64)
    }
}

impl Packed {
    fn new(keys: &[Key]) -> Self {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Self::default() };
        let prefix_len = common_len(first, last);
        let rests = keys.iter().map(|key| key.len().saturating_sub(prefix_len + HEAD_BYTES));
        let mut bytes = Vec::with_capacity(allocated(prefix_len + rests.sum::<usize>()));
        bytes.extend_from_slice(&first[..prefix_len]);
        let mut slots =
            Vec::with_capacity(allocated(keys.len() * size_of::<Slot>()) / size_of::<Slot>());
        for key in keys {
            let (slot, rest) = Slot::of(&key[prefix_len..]);
            bytes.extend_from_slice(rest);
            slots.push(slot.shifted(bytes.len()));
        }
        Self { bytes, slots, prefix_len }
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(self.prefix_len, |before| self.slots[before].end())
    }

    fn rest(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.slots[at].end()]
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        // These cache misses overlap, unlike those of the binary search.
        for slot in self.slots.iter().step_by(SLOTS_PER_CACHE_LINE) {
            black_box(slot.0);
        }
        let (start, suffix) = key.split_at(key.len().min(self.prefix_len));
        match start.cmp(self.prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.slots.len()),
            Ordering::Equal => {}
        }
        let (wanted, rest) = Slot::of(suffix);
        let mut low = self.slots.partition_point(|slot| slot.order() < wanted.order());
        let equal = self.slots[low..].iter().take_while(|slot| slot.order() == wanted.order());
        let mut high = low + equal.count();
        while low < high {
            let middle = low.midpoint(high);
            match self.rest(middle).cmp(rest) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Inserts a key that has the prefix.
    fn insert(&mut self, at: usize, key: &[u8]) {
        let (slot, rest) = Slot::of(&key[self.prefix_len..]);
        let (start, len) = (self.start(at), self.bytes.len());
        reserve_class(&mut self.bytes, rest.len());
        self.bytes.resize(len + rest.len(), 0);
        self.bytes.copy_within(start..len, start + rest.len());
        self.bytes[start..start + rest.len()].copy_from_slice(rest);
        reserve_class(&mut self.slots, 1);
        self.slots.insert(at, slot.shifted(start));
        for slot in &mut self.slots[at..] {
            *slot = slot.shifted(rest.len());
        }
    }
}

fn common_len(first: &[u8], last: &[u8]) -> usize {
    first.iter().zip(last).take_while(|(a, b)| a == b).count()
}

/// Makes space for `more` elements, and for as many others as the allocation has space for anyway.
fn reserve_class<T>(vec: &mut Vec<T>, more: usize) {
    if vec.capacity() - vec.len() < more {
        let capacity = allocated((vec.len() + more) * size_of::<T>()) / size_of::<T>();
        vec.reserve_exact(capacity - vec.len());
    }
}

impl Keys {
    pub(super) fn new(mut keys: Vec<Key>) -> Self {
        if keys.iter().all(|key| key.len() <= PACKED_KEY_BYTES_MAX) {
            return Self::Packed(Packed::new(&keys));
        }
        keys.shrink_to_fit();
        Self::Separate(keys)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.slots.len(),
            Self::Separate(keys) => keys.len(),
        }
    }

    pub(super) fn get(&self, at: usize) -> KeyRef<'_> {
        KeyRef { keys: self, at }
    }

    /// Returns the index of a key, or its insertion point as the error.
    pub(super) fn search(&self, probe: &Probe<'_>) -> Result<usize, usize> {
        match self {
            Self::Packed(packed) => packed.search(probe.key()),
            Self::Separate(keys) => probe.search(keys),
        }
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        match self {
            Self::Packed(packed)
                if key.len() <= PACKED_KEY_BYTES_MAX && key.starts_with(packed.prefix()) =>
            {
                packed.insert(at, key);
            }
            _ => self.rebuild(|keys| keys.insert(at, key.into())),
        }
    }

    /// Changes the keys in their unpacked form, and then determines their prefix again.
    pub(super) fn rebuild<T>(&mut self, change: impl FnOnce(&mut Vec<Key>) -> T) -> T {
        let mut keys = mem::replace(self, Self::Separate(Vec::new())).into_vec();
        let result = change(&mut keys);
        *self = Self::new(keys);
        result
    }

    pub(super) fn into_vec(self) -> Vec<Key> {
        match self {
            Self::Packed(_) => {
                let mut scratch = Vec::new();
                (0..self.len()).map(|at| self.get(at).load(&mut scratch).into()).collect()
            }
            Self::Separate(keys) => keys,
        }
    }

    /// Estimates the memory of the first key, of the first two, and so on, without a shared prefix.
    /// It omits the names of keys that are not packed, which take the same memory in any leaf.
    pub(super) fn leading_sizes<V>(items: &[(Key, V)]) -> impl Iterator<Item = usize> {
        let is_packed = items.iter().all(|(key, _)| key.len() <= PACKED_KEY_BYTES_MAX);
        let ends = items.first().zip(items.last());
        let prefix_len = ends.map_or(0, |((first, _), (last, _))| common_len(first, last));
        let mut names = 0;
        (1..).zip(items).map(move |(len, (key, _))| {
            if !is_packed {
                return allocated(len * size_of::<Key>());
            }
            names += key.len().saturating_sub(HEAD_BYTES).max(prefix_len);
            allocated(names) + allocated(len * size_of::<Slot>())
        })
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Packed(Packed { bytes, slots, prefix_len }) => {
                let names = allocated(bytes.capacity());
                let unshared = allocated(bytes.len() + prefix_len * slots.len().saturating_sub(1));
                let heap = names + allocated(slots.capacity() * size_of::<Slot>());
                Size { heap, saved: unshared.saturating_sub(names) }
            }
            Self::Separate(keys) => {
                let names: usize = keys.iter().map(Key::heap_bytes).sum();
                Size::from(names + allocated(keys.capacity() * size_of::<Key>()))
            }
        }
    }
}

impl<'a> KeyRef<'a> {
    pub(crate) fn len(self) -> usize {
        match self.keys {
            Keys::Packed(packed) => {
                packed.prefix_len + packed.slots[self.at].head_len() + packed.rest(self.at).len()
            }
            Keys::Separate(keys) => keys[self.at].len(),
        }
    }

    /// Returns the bytes of the key, and assembles them in `scratch` if necessary.
    #[inline]
    pub(crate) fn load<'b>(self, scratch: &'b mut Vec<u8>) -> &'b [u8]
    where
        'a: 'b,
    {
        match self.keys {
            Keys::Packed(packed) => {
                let slot = packed.slots[self.at];
                scratch.clear();
                scratch.extend_from_slice(packed.prefix());
                // A copy of a fixed size is faster.
                scratch.extend_from_slice(&slot.0.to_be_bytes());
                scratch.truncate(packed.prefix_len + slot.head_len());
                // Most keys end within their head, and even an empty copy costs a call.
                let rest = packed.rest(self.at);
                if !rest.is_empty() {
                    scratch.extend_from_slice(rest);
                }
                scratch
            }
            Keys::Separate(keys) => &keys[self.at],
        }
    }

    pub(crate) fn to_key(self) -> Key {
        self.load(&mut Vec::new()).into()
    }
}

impl fmt::Debug for KeyRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_key().fmt(f)
    }
}
