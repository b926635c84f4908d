//! Small integer IDs for large values, and a fast hash map for keys made of such IDs.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hash, Hasher},
    ops::Index,
};

pub(crate) type Id = u32;

pub(crate) type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;

/// A multiplicative hasher. The keys are trusted, and lookups dominate the search time.
#[derive(Debug, Default)]
pub(crate) struct FastHasher(u64);

impl Hasher for FastHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u64(byte.into()));
    }

    fn write_u32(&mut self, value: u32) {
        self.write_u64(value.into());
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Stores one value per key.
#[derive(Debug)]
pub(crate) struct Interner<K, V> {
    ids: FastMap<K, Id>,
    values: Vec<V>,
}

impl<K: Eq + Hash, V> Interner<K, V> {
    pub(crate) fn new() -> Self {
        Self { ids: FastMap::default(), values: Vec::new() }
    }

    pub(crate) fn intern(&mut self, key: K, value: impl FnOnce() -> V) -> Id {
        *self.ids.entry(key).or_insert_with(|| {
            self.values.push(value());
            Id::try_from(self.values.len() - 1).expect("memory runs out before IDs do")
        })
    }
}

impl<K, V> Index<Id> for Interner<K, V> {
    type Output = V;

    fn index(&self, id: Id) -> &V {
        &self.values[id as usize]
    }
}
