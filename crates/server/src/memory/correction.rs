//! The memory that the process uses beyond the count.
//!
//! The allocator retains freed memory for seconds, so a single measurement can be far too high. It
//! may shrink the cache, which does no harm. Only a lasting excess rejects writes and clients.

use std::time::Duration;

/// An excess counts as lasting after one to two of these periods.
const PERIOD: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Correction {
    pub(super) latest: u64,
    /// The smallest excess since the previous period began.
    pub(super) lasting: u64,
    /// The smallest excess in this period.
    smallest: u64,
    period_ends_at: Duration,
}

impl Correction {
    pub(super) fn record(&mut self, bytes: u64, now: Duration) {
        self.latest = bytes;
        self.smallest = self.smallest.min(bytes);
        self.lasting = self.lasting.min(bytes);
        if self.period_ends_at <= now {
            self.lasting = std::mem::replace(&mut self.smallest, bytes);
            self.period_ends_at = now + PERIOD;
        }
    }

    /// Counts the latest excess as lasting, because the allocator has had time to return it.
    pub(super) fn confirm(&mut self) {
        self.lasting = self.latest;
        self.smallest = self.latest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_excess_that_spans_a_period_is_lasting() {
        let mut correction = Correction::default();
        let mut seconds = 0..;
        let lasting = [0, 9, 9, 9, 9, 7, 9, 9, 9, 9, 2, 9].map(|bytes| {
            correction.record(bytes, Duration::from_secs(seconds.next().unwrap()));
            correction.lasting
        });
        assert_eq!(lasting, [0, 0, 0, 0, 0, 0, 0, 0, 7, 7, 2, 2]);
    }

    #[test]
    fn a_confirmed_excess_is_lasting_at_once() {
        let mut correction = Correction::default();
        correction.record(0, Duration::ZERO);
        correction.record(9, Duration::from_secs(1));
        correction.confirm();
        correction.record(9, PERIOD);
        assert_eq!(correction.lasting, 9);
    }
}
