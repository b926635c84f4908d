//! Latency over time: a small histogram for each of a few hundred intervals of a measurement.

use std::time::Duration;

/// The initial length of an interval.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// When this number of intervals is exceeded, adjacent pairs are merged.
const INTERVALS_MAX: usize = 240;

/// The number of buckets per doubling of the latency. A bucket's width is at most an eighth of its
/// lower bound.
const STEPS: u64 = 8;

/// Covers latencies of more than a minute, in microseconds.
const BUCKETS: usize = 27 * 8;

/// The latency histogram of one interval.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Interval {
    buckets: Vec<u32>,
    count: u64,
    max: u64,
}

/// Latencies, grouped by the time at which each operation ended.
#[derive(Clone, Debug)]
pub(super) struct Timeline {
    length: Duration,
    intervals: Vec<Interval>,
}

/// The latencies of one time span, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    /// The midpoint of the span, in seconds.
    pub(super) at: f64,
    pub(super) p50: u64,
    pub(super) p99: u64,
    pub(super) max: u64,
}

impl Default for Timeline {
    fn default() -> Self {
        Self { length: INTERVAL_MIN, intervals: Vec::new() }
    }
}

impl Timeline {
    /// Records an operation that ended `since` after the start and took `micros`.
    pub(super) fn add(&mut self, since: Duration, micros: u64) {
        while INTERVALS_MAX <= self.index(since) {
            self.length *= 2;
            self.intervals = self.merged(2);
        }
        let index = self.index(since);
        if self.intervals.len() <= index {
            self.intervals.resize(index + 1, Interval::new());
        }
        self.intervals[index].add(micros);
    }

    fn index(&self, since: Duration) -> usize {
        usize::try_from(since.as_nanos() / self.length.as_nanos()).unwrap_or(usize::MAX)
    }

    fn merged(&self, count: usize) -> Vec<Interval> {
        let merge = |intervals: &[Interval]| {
            intervals.iter().fold(Interval::new(), |sum, interval| sum.and(interval))
        };
        self.intervals.chunks(count).map(merge).collect()
    }

    /// Returns at most `points_max` points. A span without completed operations is `None`.
    pub(super) fn points(&self, points_max: usize) -> Vec<Option<Point>> {
        let each = self.intervals.len().div_ceil(points_max.max(1)).max(1);
        let length = self.length.as_secs_f64() * f64::from(u32::try_from(each).unwrap_or(u32::MAX));
        let merged = self.merged(each);
        let points = merged.iter().zip(0_u32..).map(|(interval, index)| {
            (0 < interval.count).then(|| Point {
                at: (f64::from(index) + 0.5) * length,
                p50: interval.quantile(50),
                p99: interval.quantile(99),
                max: interval.max,
            })
        });
        points.collect()
    }
}

impl Interval {
    fn new() -> Self {
        Self { buckets: vec![0; BUCKETS], count: 0, max: 0 }
    }

    fn add(&mut self, micros: u64) {
        self.buckets[bucket(micros)] += 1;
        self.count += 1;
        self.max = self.max.max(micros);
    }

    fn and(mut self, other: &Self) -> Self {
        for (sum, count) in self.buckets.iter_mut().zip(&other.buckets) {
            *sum += count;
        }
        self.count += other.count;
        self.max = self.max.max(other.max);
        self
    }

    /// The latency that at least `percent` percent of the operations did not exceed.
    fn quantile(&self, percent: u64) -> u64 {
        let wanted = (self.count * percent).div_ceil(100);
        let mut seen = 0;
        let found = self.buckets.iter().position(|&count| {
            seen += u64::from(count);
            wanted <= seen
        });
        found.map_or(self.max, |index| upper_edge(index).min(self.max))
    }
}

/// Each value up to [`STEPS`] has its own bucket. Each further doubling has [`STEPS`] buckets.
fn bucket(micros: u64) -> usize {
    let doublings = u64::from(micros.max(STEPS).ilog2() - STEPS.ilog2());
    let index = doublings * STEPS + (micros >> doublings);
    usize::try_from(index).unwrap_or(usize::MAX).min(BUCKETS - 1)
}

/// The largest value of a bucket.
fn upper_edge(bucket: usize) -> u64 {
    let index = u64::try_from(bucket).unwrap_or(u64::MAX);
    let doublings = (index / STEPS).saturating_sub(1);
    ((index - doublings * STEPS + 1) << doublings) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_narrow_and_have_the_right_upper_edge() {
        let mut last = 0;
        for micros in (0..10_000).chain([59_999_999, 60_000_000]) {
            let (bucket, edge) = (bucket(micros), upper_edge(bucket(micros)));
            assert!(last <= bucket && micros <= edge && edge <= micros + micros / 8, "{micros}");
            last = bucket;
        }
        assert!(last < BUCKETS - 1);
    }

    #[test]
    fn a_long_measurement_is_downsampled_without_losing_operations() {
        let mut timeline = Timeline::default();
        for second in 0..3_600 {
            // Latency is ten times higher in the second half.
            let micros = if second < 1_800 { 1_000 } else { 10_000 };
            timeline.add(Duration::from_secs(second), micros);
        }
        assert!(timeline.intervals.len() <= INTERVALS_MAX);
        assert_eq!(timeline.intervals.iter().map(|interval| interval.count).sum::<u64>(), 3_600);
        let points: Vec<Point> = timeline.points(10).into_iter().flatten().collect();
        assert!((8..=10).contains(&points.len()), "{points:?}");
        let (first, last) = (points[0], points[points.len() - 1]);
        assert_eq!((first.max, last.max, last.p50), (1_000, 10_000, 10_000));
        assert!((1_000..1_130).contains(&first.p99) || first.p99 == first.max);
        assert!(first.at < 400.0 && 3_000.0 < last.at);
    }

    #[test]
    fn a_stall_leaves_a_gap() {
        let mut timeline = Timeline::default();
        timeline.add(Duration::ZERO, 5);
        timeline.add(INTERVAL_MIN * 3, 7);
        let points = timeline.points(100);
        assert_eq!(
            points.iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, false, false, true]
        );
        assert_eq!(points[3].unwrap().p50, 7);
    }
}
