//! Histograms in the Prometheus text format.
//!
//! RPC latencies belong to one server, so they bypass the process-wide recorder of the `metrics`
//! facade, and an exporter crate could not render them.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use super::sample;

/// The upper bounds of the RPC latency buckets, in milliseconds. They match etcd's.
const CALL_BOUNDS_MS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

/// A histogram of RPC latencies.
#[derive(Debug, Default)]
pub(crate) struct CallTimes {
    counts: [AtomicU64; CALL_BOUNDS_MS.len() + 1],
    nanoseconds: AtomicU64,
}

impl CallTimes {
    pub(crate) fn record(&self, took: Duration) {
        // Linear search, because most samples fall into the first bucket.
        let bucket = CALL_BOUNDS_MS.iter().position(|bound| took <= Duration::from_millis(*bound));
        if let Some(count) = self.counts.get(bucket.unwrap_or(CALL_BOUNDS_MS.len())) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let nanoseconds = took.as_nanos().try_into().unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// The count and sum of all samples.
    pub(crate) fn total(&self) -> (u64, Duration) {
        let count = self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        (count, Duration::from_nanos(self.nanoseconds.load(Ordering::Relaxed)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }

    pub(crate) fn write(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        let bounds = CALL_BOUNDS_MS.map(|bound| Duration::from_millis(bound).as_secs_f64());
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let total = Duration::from_nanos(self.nanoseconds.load(Ordering::Relaxed));
        write_histogram(out, name, labels, (&bounds, counts), total.as_secs_f64())
    }
}

/// Writes one series, given its upper bounds, non-cumulative bucket counts (including `+Inf`) and
/// sum.
pub(crate) fn write_histogram(
    out: &mut String,
    name: &str,
    labels: &str,
    (bounds, counts): (&[f64], impl Iterator<Item = u64>),
    sum: f64,
) -> fmt::Result {
    let comma = if labels.is_empty() { "" } else { "," };
    let bounds = bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
    let mut seen = 0;
    for (bound, count) in bounds.zip(counts) {
        seen += count;
        sample(out, &format!("{name}_bucket"), &format!("{labels}{comma}le=\"{bound}\""), seen)?;
    }
    sample(out, &format!("{name}_sum"), labels, sum)?;
    sample(out, &format!("{name}_count"), labels, seen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_are_cumulative() {
        let times = CallTimes::default();
        assert!(times.is_empty());
        for millis in [5, 6, 60_000] {
            times.record(Duration::from_millis(millis));
        }
        assert!(!times.is_empty());
        let mut out = String::new();
        times.write(&mut out, "t", "a=\"b\"").unwrap();
        for line in [
            "t_bucket{a=\"b\",le=\"0.005\"} 1",
            "t_bucket{a=\"b\",le=\"10\"} 2",
            "t_bucket{a=\"b\",le=\"+Inf\"} 3",
            "t_sum{a=\"b\"} 60.011",
            "t_count{a=\"b\"} 3",
        ] {
            assert!(out.lines().any(|shown| shown == line), "{line} is not in\n{out}");
        }
    }
}
