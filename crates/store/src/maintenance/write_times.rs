//! A histogram of flush latencies.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// The upper bound of the first bucket. Each later bound doubles.
const FIRST: Duration = Duration::from_millis(1);

const BUCKETS: usize = 14;

/// A histogram of flush latencies since the store was opened.
#[doc(alias = "latency", alias = "histogram")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteTimes {
    /// The inclusive upper bound and the count of each bucket. Counts are not cumulative.
    pub buckets: Vec<(Duration, u64)>,
    /// The number of flushes that exceeded the largest bound.
    pub longer: u64,
    /// The total duration of all flushes.
    pub total: Duration,
}

/// The histogram's counters.
#[derive(Debug, Default)]
pub(crate) struct WriteTimer {
    counts: [AtomicU64; BUCKETS + 1],
    nanoseconds: AtomicU64,
}

fn bounds() -> impl Iterator<Item = Duration> {
    (0..BUCKETS).map(|bucket| FIRST * (1 << bucket))
}

impl WriteTimer {
    #[expect(clippy::disallowed_methods, reason = "the latency is only reported as a metric")]
    pub(crate) fn now() -> Instant {
        Instant::now()
    }

    /// Records a write that started at `began` and has just completed.
    pub(crate) fn done(&self, began: Instant) {
        self.record(Self::now() - began);
    }

    fn record(&self, took: Duration) {
        let bucket = bounds().position(|bound| took <= bound).unwrap_or(BUCKETS);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let nanoseconds = took.as_nanos().try_into().unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// Adds the counts of an earlier timer.
    pub(crate) fn follow(&self, former: &Self) {
        for (count, former) in self.counts.iter().zip(&former.counts) {
            count.fetch_add(former.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        self.nanoseconds.fetch_add(former.nanoseconds.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> WriteTimes {
        let mut counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        WriteTimes {
            buckets: bounds().zip(counts.by_ref()).collect(),
            longer: counts.next().unwrap_or_default(),
            total: Duration::from_nanos(self.nanoseconds.load(Ordering::Relaxed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_counted_in_its_latency_bucket() {
        let former = WriteTimer::default();
        former.record(Duration::from_micros(1_500));
        let timer = WriteTimer::default();
        timer.follow(&former);
        for millis in [1, 2, 20_000] {
            timer.record(Duration::from_millis(millis));
        }
        let times = timer.read();
        assert_eq!(
            times.buckets[..3].iter().map(|(_, count)| *count).collect::<Vec<_>>(),
            [1, 2, 0]
        );
        assert_eq!(times.buckets[13].0, Duration::from_millis(8_192));
        assert_eq!(times.longer, 1);
        assert_eq!(times.total, Duration::from_micros(20_004_500));
    }
}
