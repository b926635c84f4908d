//! Finds the latest event of each key in a sequence of events, with bounded memory.
//!
//! Keys are identified by a 128-bit hash with a random secret, so collisions are negligible and
//! clients cannot cause them. If the hashes exceed the memory limit, the sequence is read again for
//! one hash range after another.

use std::{
    cmp::Reverse,
    hash::{BuildHasher as _, RandomState},
    io,
};

/// The memory limit is a fixed share of the data, which bounds the number of passes.
const MEMORY_SHARE: u64 = 96;
const MEMORY_BYTES_MIN: u64 = 48 << 20;

type KeyHash = (u64, u64);

/// The latest event of a key sorts first.
type Entry = (KeyHash, Reverse<usize>);

/// The positions of the events in a sequence that no later event of the same key follows.
#[derive(Clone, Debug, Default)]
pub struct LatestEvents(Vec<u64>);

impl LatestEvents {
    /// Examines a sequence that has about `total_bytes` of keys and values. `scan` must pass the key
    /// of each event to its argument, in the same order each time that it is called.
    ///
    /// # Errors
    ///
    /// Returns the first error from `scan`.
    pub fn find(
        total_bytes: u64,
        scan: impl FnMut(&mut dyn FnMut(&[u8])) -> io::Result<()>,
    ) -> io::Result<Self> {
        Self::find_in_memory(MEMORY_BYTES_MIN.max(total_bytes / MEMORY_SHARE), scan)
    }

    /// Like [`find`](Self::find), but keeps at most `bytes` of hashes.
    pub(super) fn find_in_memory(
        bytes: u64,
        scan: impl FnMut(&mut dyn FnMut(&[u8])) -> io::Result<()>,
    ) -> io::Result<Self> {
        Self::find_within(usize::try_from(bytes).unwrap_or(usize::MAX) / size_of::<Entry>(), scan)
    }

    fn find_within(
        entries_max: usize,
        mut scan: impl FnMut(&mut dyn FnMut(&[u8])) -> io::Result<()>,
    ) -> io::Result<Self> {
        let secrets = (RandomState::new(), RandomState::new());
        let (mut bits, mut entries) = (Vec::new(), Vec::new());
        let mut end = Some(KeyHash::default());
        while let Some(start) = end.take() {
            let mut count = 0;
            scan(&mut |key| {
                let hash = (secrets.0.hash_one(key), secrets.1.hash_one(key));
                if start <= hash && end.is_none_or(|end| hash < end) {
                    entries.push((hash, Reverse(count)));
                }
                count += 1;
                if entries_max <= entries.len() {
                    remove_superseded(&mut entries);
                    let kept = entries_max * 3 / 4;
                    end = entries.get(kept).map(|&(hash, _)| hash).or(end);
                    entries.truncate(kept);
                }
            })?;
            remove_superseded(&mut entries);
            bits.resize(count.div_ceil(64), 0);
            for (_, Reverse(position)) in entries.drain(..) {
                bits[position / 64] |= 1 << (position % 64);
            }
        }
        Ok(Self(bits))
    }

    pub(super) fn insert(&mut self, position: usize) {
        self.0.resize(self.0.len().max(position / 64 + 1), 0);
        self.0[position / 64] |= 1 << (position % 64);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.capacity() * size_of::<u64>()
    }

    /// Returns whether the event at `position`, counted from zero, is the latest of its key.
    #[must_use]
    pub fn contains(&self, position: usize) -> bool {
        self.0.get(position / 64).is_some_and(|bits| bits & (1 << (position % 64)) != 0)
    }
}

fn remove_superseded(entries: &mut Vec<Entry>) {
    entries.sort_unstable();
    entries.dedup_by_key(|(hash, _)| *hash);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_the_memory_limit() {
        let mut rng = fastrand::Rng::with_seed(1);
        let keys: Vec<u8> = (0..500).map(|_| rng.u8(..100)).collect();
        for entries_max in [2, 7, 100, 1_000] {
            let latest = LatestEvents::find_within(entries_max, |each| {
                keys.chunks(1).for_each(each);
                Ok(())
            });
            let latest = latest.unwrap();
            for (at, key) in keys.iter().enumerate() {
                assert_eq!(
                    latest.contains(at),
                    !keys[at + 1..].contains(key),
                    "{entries_max} {at}"
                );
            }
        }
    }
}
