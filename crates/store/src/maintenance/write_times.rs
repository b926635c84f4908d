//! Histograms of the durations of flushes, compactions and defragmentations.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// The upper bounds of the first bucket, for flushes and for longer work. Each later bound doubles.
const FLUSH_FIRST: Duration = Duration::from_millis(1);
const LONG_FIRST: Duration = Duration::from_millis(100);

const BUCKETS: usize = 14;

/// A histogram of the durations of one kind of operation since the store was opened.
#[doc(alias = "latency", alias = "histogram")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteTimes {
    /// The inclusive upper bound and the count of each bucket. Counts are not cumulative.
    pub buckets: Vec<(Duration, u64)>,
    /// The number of operations that exceeded the largest bound.
    pub longer: u64,
    /// The total duration of all operations.
    pub total: Duration,
}

/// What the store measures about its background work.
#[derive(Debug)]
pub(crate) struct Meters {
    pub(crate) flushes: WriteTimer,
    pub(crate) compactions: WriteTimer,
    pub(crate) defragmentations: WriteTimer,
    /// The versions that compaction has removed.
    pub(crate) compacted_versions: AtomicU64,
}

impl Meters {
    pub(crate) fn new() -> Self {
        Self {
            flushes: WriteTimer::new(FLUSH_FIRST),
            compactions: WriteTimer::new(LONG_FIRST),
            defragmentations: WriteTimer::new(LONG_FIRST),
            compacted_versions: AtomicU64::new(0),
        }
    }

    /// Adds the counts from before the state was replaced.
    pub(crate) fn follow(&self, former: &Self) {
        self.flushes.follow(&former.flushes);
        self.compactions.follow(&former.compactions);
        self.defragmentations.follow(&former.defragmentations);
        let versions = former.compacted_versions.load(Ordering::Relaxed);
        self.compacted_versions.fetch_add(versions, Ordering::Relaxed);
    }
}

/// Times an operation that takes many steps.
#[derive(Debug, Default)]
pub(crate) struct Stopwatch(Option<Instant>);

impl Stopwatch {
    /// Does nothing if it is already running.
    pub(crate) fn start(&mut self) {
        self.0.get_or_insert_with(WriteTimer::now);
    }

    /// Records the duration in `timer`. Does nothing unless it is running.
    pub(crate) fn stop(&mut self, timer: &WriteTimer) {
        if let Some(began) = self.0.take() {
            timer.done(began);
        }
    }
}

/// The counters of a histogram.
#[derive(Debug, Default)]
pub(crate) struct WriteTimer {
    first_bound: Duration,
    counts: [AtomicU64; BUCKETS + 1],
    nanoseconds: AtomicU64,
}

impl WriteTimer {
    fn new(first_bound: Duration) -> Self {
        Self { first_bound, ..Self::default() }
    }

    fn bounds(&self) -> impl Iterator<Item = Duration> {
        (0..BUCKETS).map(|bucket| self.first_bound * (1 << bucket))
    }

    #[expect(clippy::disallowed_methods, reason = "the latency is only reported as a metric")]
    pub(crate) fn now() -> Instant {
        Instant::now()
    }

    /// Records an operation that started at `began` and has just completed.
    pub(crate) fn done(&self, began: Instant) {
        self.record(Self::now() - began);
    }

    fn record(&self, took: Duration) {
        let bucket = self.bounds().position(|bound| took <= bound).unwrap_or(BUCKETS);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let nanoseconds = took.as_nanos().try_into().unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// Adds the counts of an earlier timer.
    fn follow(&self, former: &Self) {
        for (count, former) in self.counts.iter().zip(&former.counts) {
            count.fetch_add(former.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        self.nanoseconds.fetch_add(former.nanoseconds.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> WriteTimes {
        let mut counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        WriteTimes {
            buckets: self.bounds().zip(counts.by_ref()).collect(),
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
        let former = WriteTimer::new(FLUSH_FIRST);
        former.record(Duration::from_micros(1_500));
        let timer = WriteTimer::new(FLUSH_FIRST);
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
