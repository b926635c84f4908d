//! Finds the most frequent names in bounded memory, using the Space-Saving algorithm of Metwally,
//! Agrawal and El Abbadi.
//!
//! When the sketch is full, a new name evicts the entry with the lowest count and inherits that
//! count. Frequent names are therefore retained regardless of how many others occur. Reports
//! exclude inherited counts.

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
    pub(crate) by_method: Vec<(&'static str, Load)>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct HeavyHitters {
    entries: Vec<(Vec<u8>, Hitter)>,
    /// The checksum of each entry's name, which is faster to search.
    checksums: Vec<u32>,
    /// The requests of each entry plus the count that it inherited.
    counts: Vec<u64>,
    /// No count is below `floor`, and those before `cursor` are above it.
    floor: u64,
    cursor: usize,
}

impl HeavyHitters {
    pub(crate) fn add(&mut self, name: &[u8], method: &'static str, load: Load) {
        let checksum = crc32c::crc32c(name);
        let slot = self.find(name, checksum).unwrap_or_else(|| self.track(name, checksum));
        self.counts[slot] += load.requests;
        let by_method = &mut self.entries[slot].1.by_method;
        match by_method.iter_mut().find(|(known, _)| *known == method) {
            Some((_, total)) => total.add(load),
            None => by_method.push((method, load)),
        }
    }

    fn find(&self, name: &[u8], checksum: u32) -> Option<usize> {
        // Unlike `position`, `contains` is vectorized.
        if !self.checksums.contains(&checksum) {
            return None;
        }
        let mut all = self.checksums.iter().zip(&self.entries);
        all.position(|(known, entry)| *known == checksum && entry.0 == name)
    }

    /// Returns the slot for a new name. In a full sketch, it replaces the entry with the lowest count.
    fn track(&mut self, name: &[u8], checksum: u32) -> usize {
        if self.entries.len() < CAPACITY {
            self.entries.push((name.to_vec(), Hitter::default()));
            self.checksums.push(checksum);
            self.counts.push(0);
            return self.entries.len() - 1;
        }
        let slot = self.least_frequent();
        let (known, hitter) = &mut self.entries[slot];
        *known = name.to_vec();
        hitter.by_method.clear();
        self.checksums[slot] = checksum;
        slot
    }

    /// Returns the first slot with the lowest count. Counts only grow, so each search continues the
    /// previous one.
    fn least_frequent(&mut self) -> usize {
        while self.counts[self.cursor] != self.floor {
            self.cursor += 1;
            if self.cursor == self.counts.len() {
                self.cursor = 0;
                self.floor = *self.counts.iter().min().expect("the sketch is full");
            }
        }
        self.cursor
    }

    /// The tracked names, in no particular order.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&[u8], &Hitter)> {
        self.entries.iter().map(|(name, hitter)| (&**name, hitter))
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
        assert!(
            matches!(busy.by_method[..], [("Put", Load { requests: 4_000..=5_000, .. })]),
            "{busy:?}"
        );
        for (_, other) in sketch.all().filter(|(name, _)| *name != b"busy") {
            assert_eq!(other.by_method, [("Range", one)]);
        }
    }

    #[test]
    fn a_new_name_replaces_the_least_frequent_one() {
        let mut sketch = HeavyHitters::default();
        for number in 0..5_000_u64 {
            let name = (number * number % 499).to_be_bytes();
            sketch.add(&name, "Put", Load { requests: 1 + number % 3, ..Load::default() });
            if sketch.counts.len() == CAPACITY {
                let expected = (0..CAPACITY).min_by_key(|&slot| sketch.counts[slot]);
                assert_eq!(Some(sketch.least_frequent()), expected);
            }
        }
    }
}
