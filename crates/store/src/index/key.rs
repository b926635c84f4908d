//! An owned key, which is stored inline if it is short.
//!
//! A tree search compares against several separators in each node. With heap-allocated keys, each
//! comparison is a cache miss, whereas inline keys are contiguous.

use std::{borrow::Borrow, cmp::Ordering, fmt, hint::black_box, ops::Deref};

use crate::memory::allocated;

/// The longest inline key: 32 bytes minus the enum tag and the length.
const INLINE_BYTES: usize = 30;

/// A key, ordered bytewise.
#[derive(Clone)]
pub(crate) struct Key(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_BYTES] },
    Heap(Box<[u8]>),
}

const _: () = assert!(size_of::<Key>() == 32, "a key must stay 32 bytes");

impl From<&[u8]> for Key {
    fn from(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        match (bytes.get_mut(..key.len()), u8::try_from(key.len())) {
            (Some(location), Ok(len)) => {
                location.copy_from_slice(key);
                Self(Repr::Inline { len, bytes })
            }
            _ => Self(Repr::Heap(key.into())),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => bytes.split_at(usize::from(*len)).0,
            Repr::Heap(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.escape_ascii())
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(&**other)
    }
}

/// A search key, preprocessed for fast repeated comparisons.
///
/// A short key is represented as four big-endian integers: its zero-padded bytes, followed by its
/// length to distinguish `a` from `a\0`. Big-endian integers have the same order as their bytes.
#[derive(Debug)]
pub(crate) struct Probe<'a> {
    words: [u64; 4],
    key: &'a [u8],
}

/// Four cache lines.
const BLOCK_KEYS: usize = 8;

/// About as many cache misses as a processor can overlap.
const PREFETCHED_BLOCKS_MAX: usize = 16;

impl Key {
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::Inline { .. } => 0,
            Repr::Heap(bytes) => allocated(bytes.len()),
        }
    }

    fn prefetch(&self) {
        black_box(matches!(self.0, Repr::Inline { .. }));
    }
}

/// The length marker of a key that is too long to be inline. It exceeds every inline length.
const LONG: u8 = u8::MAX;

impl<'a> Probe<'a> {
    pub(crate) fn new(key: &'a [u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        let len = key.len().min(INLINE_BYTES);
        bytes[..len].copy_from_slice(&key[..len]);
        let len = u8::try_from(key.len()).ok().filter(|&len| usize::from(len) <= INLINE_BYTES);
        Self { words: words(&bytes, len.unwrap_or(LONG)), key }
    }

    pub(crate) fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Compares the search key with a key in the map.
    #[inline]
    pub(crate) fn compare(&self, key: &Key) -> Ordering {
        match &key.0 {
            Repr::Inline { len, bytes } => self.words.cmp(&words(bytes, *len)),
            Repr::Heap(bytes) => self.key.cmp(bytes),
        }
    }

    /// A binary search of ascending `keys`.
    ///
    /// A plain binary search stalls on a cache miss at each step. This one first prefetches one key
    /// of each block, and then the keys of one block, so that the misses overlap.
    pub(crate) fn search(&self, keys: &[Key]) -> Result<usize, usize> {
        let (blocks, _) = keys.as_chunks::<BLOCK_KEYS>();
        if blocks.len() <= PREFETCHED_BLOCKS_MAX {
            blocks.iter().for_each(|[.., last]| last.prefetch());
        }
        let start = BLOCK_KEYS * blocks.partition_point(|[.., last]| self.compare(last).is_gt());
        let block = &keys[start..keys.len().min(start + BLOCK_KEYS)];
        block.iter().for_each(Key::prefetch);
        let found = block.binary_search_by(|key| self.compare(key).reverse());
        found.map(|at| start + at).map_err(|at| start + at)
    }
}

#[inline]
fn words(bytes: &[u8; INLINE_BYTES], len: u8) -> [u64; 4] {
    let [
        a0,
        a1,
        a2,
        a3,
        a4,
        a5,
        a6,
        a7, //
        b0,
        b1,
        b2,
        b3,
        b4,
        b5,
        b6,
        b7, //
        c0,
        c1,
        c2,
        c3,
        c4,
        c5,
        c6,
        c7, //
        d0,
        d1,
        d2,
        d3,
        d4,
        d5,
    ] = *bytes;
    [
        u64::from_be_bytes([a0, a1, a2, a3, a4, a5, a6, a7]),
        u64::from_be_bytes([b0, b1, b2, b3, b4, b5, b6, b7]),
        u64::from_be_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
        u64::from_be_bytes([d0, d1, d2, d3, d4, d5, 0, len]),
    ]
}

#[cfg(test)]
mod tests {
    use super::{Key, Probe};

    #[test]
    fn a_search_matches_a_binary_search() {
        for len in 0..=200_u16 {
            let keys: Vec<Key> = (0..len).map(|at| (2 * at + 1).to_be_bytes()[..].into()).collect();
            for wanted in (0..=2 * len).map(u16::to_be_bytes) {
                let expected = keys.binary_search(&wanted[..].into());
                assert_eq!(Probe::new(&wanted).search(&keys), expected, "{len} {wanted:?}");
            }
        }
    }

    #[test]
    fn probe_order_matches_byte_order() {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for len in [0, 1, 7, 8, 9, 15, 16, 17, 23, 24, 25, 29, 30, 31, 32, 33, 60, 255, 256, 300] {
            for fill in [0, 1, b'a', 0xff] {
                let key = vec![fill; len];
                for last in [0, 1, b'b', 0xff] {
                    keys.push([&*key, &[last]].concat());
                }
                keys.push(key);
            }
        }
        for a in &keys {
            for b in &keys {
                assert_eq!(Probe::new(a).compare(&Key::from(&**b)), a.cmp(b), "{a:?} {b:?}");
            }
        }
    }
}
