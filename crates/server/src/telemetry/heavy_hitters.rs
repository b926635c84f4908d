//! Finds the most frequent names in bounded memory, using the Space-Saving algorithm of Metwally,
//! Agrawal and El Abbadi.
//!
//! When the sketch is full, a new name evicts the entry with the lowest count and inherits that
//! count. Frequent names are therefore retained regardless of how many others occur. Reports
//! exclude inherited counts.

use std::{collections::BTreeMap, mem};

/// The number of tracked names. Any name with over 1% of all requests is guaranteed an entry.
const CAPACITY: usize = 100;

/// The aggregate cost of a set of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) requests: u64,
    pub(crate) request_bytes: u64,
    pub(crate) answer_bytes: u64,
    /// The total latency, up to the end of each response.
    pub(crate) microseconds: u64,
}

impl Load {
    pub(crate) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.request_bytes += other.request_bytes;
        self.answer_bytes += other.answer_bytes;
        self.microseconds += other.microseconds;
    }

    pub(crate) fn times(self, factor: u64) -> Self {
        Self {
            requests: self.requests * factor,
            request_bytes: self.request_bytes * factor,
            answer_bytes: self.answer_bytes * factor,
            microseconds: self.microseconds * factor,
        }
    }
}

/// The counters of one name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hitter {
    pub(crate) by_method: BTreeMap<&'static str, Load>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct HeavyHitters {
    /// The index of each name in `entries` and `counts`.
    slots: BTreeMap<Vec<u8>, usize>,
    entries: Vec<(Vec<u8>, Hitter)>,
    /// The requests of each entry plus the count that it inherited. They are stored together, because
    /// every untracked name searches them.
    counts: Vec<u64>,
}

impl HeavyHitters {
    pub(crate) fn add(&mut self, name: &[u8], method: &'static str, load: Load) {
        let slot = match self.slots.get(name) {
            Some(&slot) => slot,
            None => self.track(name),
        };
        self.counts[slot] += load.requests;
        self.entries[slot].1.by_method.entry(method).or_default().add(load);
    }

    /// Returns the slot for a new name. In a full sketch, it replaces the entry with the lowest count.
    fn track(&mut self, name: &[u8]) -> usize {
        let entry = (name.to_vec(), Hitter::default());
        let least = self.counts.iter().enumerate().min_by_key(|(_, count)| **count);
        let slot = match least {
            Some((slot, _)) if self.entries.len() == CAPACITY => {
                let (evicted, _) = mem::replace(&mut self.entries[slot], entry);
                self.slots.remove(&evicted);
                slot
            }
            _ => {
                self.entries.push(entry);
                self.counts.push(0);
                self.entries.len() - 1
            }
        };
        self.slots.insert(name.to_vec(), slot);
        slot
    }

    /// The tracked names, in ascending order.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&[u8], &Hitter)> {
        self.slots.iter().map(|(name, &slot)| (&**name, &self.entries[slot].1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_hitter_is_found_among_many_clients() {
        let mut sketch = HeavyHitters::default();
        let one = Load { requests: 1, ..Load::default() };
        for number in 0..100_000_u32 {
            sketch.add(&number.to_be_bytes(), "Range", one);
            if number % 20 == 0 {
                sketch.add(b"busy", "Put", one);
            }
        }
        assert_eq!(sketch.all().count(), CAPACITY);
        let (_, busy) = sketch.all().find(|(name, _)| *name == b"busy").unwrap();
        assert!((4_000..=5_000).contains(&busy.by_method["Put"].requests), "{busy:?}");
        let others = sketch.all().filter(|(name, _)| *name != b"busy");
        assert!(others.map(|(_, hitter)| hitter.by_method["Range"].requests).max() < Some(100));
    }
}
