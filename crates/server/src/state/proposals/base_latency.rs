//! Estimates the latency of an operation without the queueing that load adds.

use std::time::Duration;

/// A sample counts for at least this long.
const PERIOD: Duration = Duration::from_secs(10);

/// The shortest of the recent samples. Only new samples displace old ones.
#[derive(Debug, Default)]
pub(crate) struct BaseLatency {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends_at: Duration,
}

impl BaseLatency {
    pub(crate) fn record(&mut self, sample: Duration, now: Duration) {
        if self.period_ends_at <= now {
            self.previous = self.current.take();
            self.period_ends_at = now + PERIOD;
        }
        self.current = Some(self.current.map_or(sample, |current| current.min(sample)));
    }

    pub(crate) fn get(&self) -> Option<Duration> {
        self.current.into_iter().chain(self.previous).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_falls_at_once_and_rises_after_two_periods() {
        let mut latency = BaseLatency::default();
        assert_eq!(latency.get(), None);
        let estimates = [(0, 50), (1, 2), (9, 70), (10, 60), (19, 80), (20, 90)].map(|(at, ms)| {
            latency.record(Duration::from_millis(ms), Duration::from_secs(at));
            latency.get().unwrap().as_millis()
        });
        assert_eq!(estimates, [50, 2, 2, 2, 2, 60]);
    }
}
