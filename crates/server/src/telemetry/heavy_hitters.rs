//! Who asks for the most, in little memory: the space-saving sketch of Metwally, Agrawal and El Abbadi.
//!
//! There are so many places and no more. Who has none takes that of the one who asked for the least, and
//! his count with it: so whoever really asks for much is found among the first, however many others there
//! are. What was taken over is not told of.

use std::collections::BTreeMap;

/// Names that are counted at a time. Who asks for more than a hundredth of all has a place for sure.
const PLACES: usize = 100;

/// What somebody has taken, by method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) requests: u64,
    pub(crate) request_bytes: u64,
    pub(crate) answer_bytes: u64,
    /// From the request to the end of the answer.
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

/// What is known of one name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hitter {
    /// Taken over from others.
    floor: u64,
    requests: u64,
    pub(crate) by_method: BTreeMap<&'static str, Load>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct HeavyHitters(BTreeMap<Vec<u8>, Hitter>);

impl HeavyHitters {
    pub(crate) fn add(&mut self, name: &[u8], method: &'static str, load: Load) {
        let hitter = match self.0.get_mut(name) {
            Some(hitter) => hitter,
            None => {
                let floor = if self.0.len() < PLACES { 0 } else { self.make_room() };
                let new = Hitter { floor, ..Hitter::default() };
                self.0.entry(name.to_vec()).or_insert(new)
            }
        };
        hitter.requests += load.requests;
        hitter.by_method.entry(method).or_default().add(load);
    }

    /// Forgets the one with the least, and returns how much that was.
    fn make_room(&mut self) -> u64 {
        let least = self.0.iter().min_by_key(|(_, hitter)| hitter.floor + hitter.requests);
        let least = least.map(|(name, hitter)| (name.clone(), hitter.floor + hitter.requests));
        let Some((name, count)) = least else { return 0 };
        self.0.remove(&name);
        count
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&[u8], &Hitter)> {
        self.0.iter().map(|(name, hitter)| (&**name, hitter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_for_much_is_found_among_many() {
        let mut sketch = HeavyHitters::default();
        let one = Load { requests: 1, ..Load::default() };
        for number in 0..100_000_u32 {
            sketch.add(&number.to_be_bytes(), "Range", one);
            if number % 20 == 0 {
                sketch.add(b"busy", "Put", one);
            }
        }
        assert_eq!(sketch.all().count(), PLACES);
        let (_, busy) = sketch.all().find(|(name, _)| *name == b"busy").unwrap();
        assert!((4_000..=5_000).contains(&busy.by_method["Put"].requests), "{busy:?}");
        let others = sketch.all().filter(|(name, _)| *name != b"busy");
        assert!(others.map(|(_, hitter)| hitter.requests).max() < Some(100));
    }
}
