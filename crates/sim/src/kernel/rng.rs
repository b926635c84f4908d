//! A stateless, keyed random number generator.
//!
//! Every decision is a hash of the seed and a *stable key*, such as "the 17th message from n1 to
//! n3". Removing one fault therefore leaves other decisions unchanged. With a shared sequence, it
//! would change all later ones.

use std::{ops::RangeInclusive, time::Duration};

pub(crate) use kontiki_disk::sim::splitmix;

/// The purpose of a random decision. Different streams are independent of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stream {
    /// The order of simultaneous events.
    Tiebreak,
    /// Whether a message is lost.
    Loss,
    /// Message latency.
    Delay,
    /// Whether a response gets a long delay.
    Reorder,
    /// Whether a message is duplicated.
    Duplicate,
    /// Log sync latency.
    Sync,
    /// State machine apply latency.
    Apply,
    /// The latency of reading old log entries.
    StoredRead,
    /// The latency of log maintenance.
    Housekeeping,
    /// How late a timer fires.
    Timer,
    /// A clock's origin and drift.
    Clock,
    /// The seed passed to a process.
    Process,
    /// Which unsynced data survives a crash.
    Crash,
    /// Whether the state machine persists a checkpoint.
    Checkpoint,
    /// When a peer detects that a process has exited.
    Unreachable,
    /// The parameters of a run, such as sizes, rates and features.
    Shape,
    /// The next step of a scenario.
    Scenario,
    /// The next action of a client.
    Client,
    /// Snapshot latency and chunk corruption.
    Snapshot,
    /// The trial after the faults have ended.
    Bounds,
    /// Loss and delay of state hashes.
    Hashes,
    /// The actions of a watch client.
    Watcher,
    /// The actions of a lease client.
    Lease,
    /// The actions of a lock client.
    Lock,
    /// Task scheduling and randomness in a simulated server.
    Task,
    /// Evidence that a process has exited.
    Exit,
    /// Loss and delay of extensions.
    Extensions,
}

/// The random number generator of one run.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "Rng")]
pub struct Dice {
    seed: u64,
}

impl Dice {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Returns 64 random bits for the key `(stream, who, count)`. The same key always returns the
    /// same bits.
    #[must_use]
    pub fn roll(self, stream: Stream, who: u64, count: u64) -> u64 {
        let tag = stream as u64;
        splitmix(splitmix(splitmix(self.seed ^ splitmix(tag)) ^ who) ^ count)
    }

    /// Returns a random number in `0..bound`.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is zero.
    #[must_use]
    pub fn below(self, bound: u64, stream: Stream, who: u64, count: u64) -> u64 {
        assert!(0 < bound, "the bound must not be zero");
        // The high half of the product has negligible bias and needs no division.
        let wide = u128::from(self.roll(stream, who, count)) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or_default()
    }

    /// Returns a random number in `range`.
    #[must_use]
    pub fn within(self, range: &RangeInclusive<u64>, stream: Stream, who: u64, count: u64) -> u64 {
        let span = range.end().saturating_sub(*range.start()).saturating_add(1);
        range.start() + self.below(span, stream, who, count)
    }

    /// Returns true with a probability of `per_million` in a million.
    #[must_use]
    pub fn chance(self, per_million: u64, stream: Stream, who: u64, count: u64) -> bool {
        0 < per_million && self.below(1_000_000, stream, who, count) < per_million
    }
}

/// One actor's sequence of random numbers, keyed by a counter.
#[doc(alias = "RngStream")]
#[derive(Clone, Debug)]
pub struct Draws {
    dice: Dice,
    stream: Stream,
    who: u64,
    count: u64,
}

impl Draws {
    /// Creates the sequence for actor `who` in `stream`.
    #[doc(hidden)]
    #[must_use]
    pub const fn new(dice: Dice, stream: Stream, who: u64) -> Self {
        Self { dice, stream, who, count: 0 }
    }

    fn next_count(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        let count = self.next_count();
        self.dice.roll(self.stream, self.who, count)
    }

    /// Returns a random number in `0..bound`.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        let count = self.next_count();
        self.dice.below(bound, self.stream, self.who, count)
    }

    /// Returns a random number in `range`.
    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        let count = self.next_count();
        self.dice.within(&range, self.stream, self.who, count)
    }

    /// Returns true with the given probability in percent.
    pub fn percent(&mut self, percent: u64) -> bool {
        let count = self.next_count();
        self.dice.chance(percent * 10_000, self.stream, self.who, count)
    }

    /// Returns a random duration in `range`, in whole milliseconds.
    pub fn millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }

    /// Returns a log-uniformly distributed number, for sizes and rates.
    pub fn log_uniform(&mut self, range: RangeInclusive<u64>) -> u64 {
        let (low, high) = (range.start().max(&1), range.end().max(&1));
        let bits = self.within(u64::from(low.ilog2())..=u64::from(high.ilog2()));
        let floor = 1_u64 << bits;
        self.within(floor..=floor.saturating_mul(2) - 1).clamp(*low, *high)
    }

    /// Returns a random element of a non-empty slice.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        let at = self.below(u64::try_from(items.len()).unwrap_or(u64::MAX));
        &items[usize::try_from(at).unwrap_or_default()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_depends_on_its_key_alone() {
        let dice = Dice::new(7);
        let first = dice.roll(Stream::Loss, 1, 2);
        assert_eq!(first, dice.roll(Stream::Loss, 1, 2));
        assert_ne!(first, dice.roll(Stream::Delay, 1, 2));
        assert_ne!(first, dice.roll(Stream::Loss, 2, 1));
        assert_ne!(first, Dice::new(8).roll(Stream::Loss, 1, 2));
    }

    #[test]
    fn numbers_stay_in_range_and_reach_both_bounds() {
        let mut draws = Draws::new(Dice::new(1), Stream::Scenario, 0);
        let mut seen = [0_u32; 7];
        for _ in 0..7_000 {
            let value = draws.within(3..=9);
            seen[usize::try_from(value - 3).unwrap()] += 1;
        }
        assert!(seen.iter().all(|&count| (800..1_200).contains(&count)), "{seen:?}");
        assert!((0..1_000).map(|_| draws.log_uniform(5..=300)).all(|n| (5..=300).contains(&n)));
    }
}
