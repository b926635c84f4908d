//! Accumulates and formats benchmark results.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use serde_json::json;

use super::{BenchArgs, timeline::Timeline, work::Done};

/// Latencies are recorded in microseconds, up to an hour, with three significant digits.
const LATENCY_US_MAX: u64 = 3_600_000_000;

/// The statistics of one run.
#[derive(Clone)]
pub(super) struct Tally {
    measured_from: Instant,
    total: Option<u64>,
    /// The number of successful operations, including those of the warm-up.
    done: u64,
    conflicts: u64,
    errors: BTreeMap<String, u64>,
    latencies: Histogram<u64>,
    timeline: Timeline,
    /// When the last operation succeeded.
    last_success: Instant,
    longest_gap: Duration,
    /// The duration of the measurement.
    measured_for: Duration,
    cpu_at_start: Option<Duration>,
    cpu_used: Option<Duration>,
}

impl Tally {
    pub(super) fn new(measured_from: Instant, total: Option<u64>) -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3);
        Self {
            measured_from,
            total,
            done: 0,
            conflicts: 0,
            errors: BTreeMap::new(),
            latencies: latencies.expect("the histogram bounds are valid"),
            timeline: Timeline::default(),
            last_success: measured_from,
            longest_gap: Duration::ZERO,
            measured_for: Duration::ZERO,
            cpu_at_start: None,
            cpu_used: None,
        }
    }

    /// The most frequent error, if no operation has succeeded since the warm-up.
    pub(super) fn why_nothing_succeeded(&self) -> Option<&str> {
        let error = self.errors.iter().max_by_key(|(_, count)| **count);
        let error = error.map_or("none ended within --duration", |(error, _)| error.as_str());
        (self.measured() == 0).then_some(error)
    }

    /// Records an operation. Returns `true` when the requested number of operations is reached.
    pub(super) fn add(
        &mut self,
        started: Instant,
        ended: Instant,
        outcome: Result<Done, String>,
    ) -> bool {
        if outcome.is_ok() {
            self.done += 1;
        }
        let is_complete = self.total.is_some_and(|total| total <= self.latencies.len());
        if ended < self.measured_from || is_complete {
            return false;
        }
        if self.cpu_at_start.is_none() {
            self.cpu_at_start = cpu_of_this_thread();
        }
        match outcome {
            Ok(done) => {
                let micros = u64::try_from((ended - started).as_micros()).unwrap_or(u64::MAX);
                self.latencies.saturating_record(micros.max(1));
                self.timeline.add(ended - self.measured_from, micros);
                self.conflicts += u64::from(done == Done::AfterConflict);
                self.longest_gap = self.longest_gap.max(ended - self.last_success);
                self.last_success = ended;
            }
            Err(error) => *self.errors.entry(error).or_default() += 1,
        }
        self.total.is_some_and(|total| total <= self.latencies.len())
    }

    /// Ends the measurement.
    pub(super) fn finish(&mut self, now: Instant) {
        self.measured_for = now.saturating_duration_since(self.measured_from);
        self.longest_gap = self.longest_gap.max(now.saturating_duration_since(self.last_success));
        self.cpu_used = match (self.cpu_at_start, cpu_of_this_thread()) {
            (Some(start), Some(end)) => end.checked_sub(start),
            _ => None,
        };
    }

    pub(super) const fn done(&self) -> u64 {
        self.done
    }

    pub(super) fn measured(&self) -> u64 {
        self.latencies.len()
    }

    pub(super) const fn longest_gap(&self) -> Duration {
        self.longest_gap
    }

    pub(super) const fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// The duration of the measurement.
    pub(super) fn seconds(&self) -> f64 {
        self.measured_for.as_secs_f64()
    }

    /// The latency at `quantile`, in microseconds.
    pub(super) fn at(&self, quantile: f64) -> u64 {
        self.latencies.value_at_quantile(quantile).min(self.latencies.max())
    }

    pub(super) fn rate(&self) -> f64 {
        as_f64(self.latencies.len()) / self.measured_for.as_secs_f64().max(1e-9)
    }

    /// The client's CPU time per operation, in microseconds.
    pub(super) fn cpu_us(&self) -> Option<f64> {
        let operations = as_f64(self.latencies.len().max(1));
        self.cpu_used.map(|used| used.as_secs_f64() * 1e6 / operations)
    }

    /// Formats the results as text.
    pub(super) fn text(&self, args: &BenchArgs) -> String {
        let mut text = String::new();
        let mut line = |name: &str, value: String| {
            writeln!(text, "{name:<12} {value}").expect("writing to a String cannot fail");
        };
        line(
            args.work.name(),
            format!(
                "{} clients on {} connections, {}-byte keys, {}-byte values, {} keys",
                args.clients, args.conns, args.key_size, args.val_size, args.keys
            ),
        );
        let seconds = self.measured_for.as_secs_f64();
        line("operations", format!("{} in {seconds:.2} s", self.latencies.len()));
        line("rate", format!("{:.0} /s", self.rate()));
        let at = |quantile: f64| millis(self.latencies.value_at_quantile(quantile));
        line(
            "latency",
            format!(
                "mean {}  p50 {}  p90 {}  p99 {}  p99.9 {}  max {} ms",
                format_args!("{:.2}", self.latencies.mean() / 1000.0),
                at(0.5),
                at(0.9),
                at(0.99),
                at(0.999),
                millis(self.latencies.max())
            ),
        );
        line(
            "longest gap",
            format!("{} ms without a successful operation", self.longest_gap.as_millis()),
        );
        if let Some(cpu) = self.cpu_us() {
            line("client CPU", format!("{cpu:.1} µs per operation"));
        }
        if 0 < self.conflicts {
            line(
                "conflicts",
                format!("{} transactions conflicted with a concurrent write", self.conflicts),
            );
        }
        for (error, count) in &self.errors {
            line("failed", format!("{count} × {error}"));
        }
        text
    }

    /// Formats the results as one line of JSON.
    pub(super) fn json(&self, args: &BenchArgs) -> String {
        let mut value = json!({
            "work": args.work.name(),
            "endpoints": args.endpoints,
            "clients": args.clients,
            "conns": args.conns,
            "key_bytes": args.key_size,
            "value_bytes": args.val_size,
            "keys": args.keys,
            "serializable": args.serializable,
            "client_cpu_us": self.cpu_us(),
            "conflicts": self.conflicts,
        });
        if let (Some(value), Some(figures)) =
            (value.as_object_mut(), self.json_fields().as_object_mut())
        {
            value.append(figures);
        }
        format!("{value}\n")
    }

    /// The JSON fields that all measurements share.
    fn json_fields(&self) -> serde_json::Value {
        let at = |quantile: f64| self.latencies.value_at_quantile(quantile);
        json!({
            "seconds": self.measured_for.as_secs_f64(),
            "operations": self.latencies.len(),
            "rate": self.rate(),
            "latency_us": {
                "mean": self.latencies.mean(),
                "p50": at(0.5),
                "p90": at(0.9),
                "p99": at(0.99),
                "p999": at(0.999),
                "max": self.latencies.max(),
            },
            "longest_gap_ms": u64::try_from(self.longest_gap.as_millis()).unwrap_or(u64::MAX),
            "errors": self.errors,
        })
    }
}

/// Formats concurrent measurements as a table, with one row each.
pub(super) fn table<'a>(rows: impl Iterator<Item = (&'static str, &'a Tally)>) -> String {
    let heads = ["", "count", "/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "failed"];
    let mut text = String::new();
    let mut row = |[name, rest @ ..]: [&str; 8]| {
        write!(text, "{name:<12}").expect("writing to a String cannot fail");
        let cells = rest.iter().map(|cell| format!("{cell:>10}"));
        writeln!(text, "{}", cells.collect::<String>()).expect("writing to a String cannot fail");
    };
    row(heads);
    let mut errors = BTreeMap::new();
    for (name, tally) in rows {
        let at = |quantile: f64| millis(tally.latencies.value_at_quantile(quantile));
        let (count, rate) = (tally.latencies.len().to_string(), format!("{:.1}", tally.rate()));
        let (max, failed) = (millis(tally.latencies.max()), tally.errors.values().sum::<u64>());
        let failed = failed.to_string();
        row([name, &count, &rate, &at(0.5), &at(0.99), &at(0.999), &max, &failed]);
        errors.extend(tally.errors.iter().map(|(error, count)| ((name, error), count)));
    }
    for ((name, error), count) in errors {
        writeln!(text, "{name}: {count} × {error}").expect("writing to a String cannot fail");
    }
    text
}

/// The same rows as a JSON object.
pub(super) fn json_of_all<'a>(
    rows: impl Iterator<Item = (&'static str, &'a Tally)>,
) -> serde_json::Value {
    let rows: serde_json::Map<String, serde_json::Value> =
        rows.map(|(name, tally)| (name.replace(' ', "_"), tally.json_fields())).collect();
    rows.into()
}

pub(super) fn millis(micros: u64) -> String {
    format!("{:.2}", as_f64(micros) / 1000.0)
}

/// Exact up to 2^32. Larger counts and latencies do not need full precision.
pub(super) fn as_f64(number: u64) -> f64 {
    u32::try_from(number).map_or_else(
        |_| f64::from(u32::try_from(number >> 32).unwrap_or(u32::MAX)) * 4_294_967_296.0,
        f64::from,
    )
}

/// The benchmark is single-threaded, so this is its total CPU time. Returns `None` without Linux's
/// procfs.
fn cpu_of_this_thread() -> Option<Duration> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Tally {
        /// Simulates ten sequential operations per second.
        pub(in super::super) fn of_latencies(micros: impl Iterator<Item = u64>) -> Self {
            let start = Instant::now();
            let mut tally = Self::new(start, None);
            let mut ended = start;
            for micros in micros {
                ended += Duration::from_millis(100);
                tally.add(ended - Duration::from_micros(micros), ended, Ok(Done::Plainly));
            }
            tally.finish(ended);
            tally
        }
    }

    #[test]
    fn only_operations_that_end_after_the_warm_up_are_measured() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut tally = Tally::new(at(100), Some(3));
        assert!(!tally.add(at(0), at(99), Ok(Done::Plainly)));
        assert!(!tally.add(at(99), at(101), Ok(Done::Plainly)));
        assert!(!tally.add(at(101), at(103), Ok(Done::AfterConflict)));
        assert!(!tally.add(at(103), at(110), Err("no".to_owned())));
        assert!(tally.add(at(150), at(160), Ok(Done::Plainly)));
        tally.finish(at(200));
        assert_eq!((tally.done(), tally.measured(), tally.conflicts), (4, 3, 1));
        assert_eq!(tally.errors.get("no"), Some(&1));
        assert_eq!(tally.longest_gap, Duration::from_millis(57));
        assert_eq!(tally.measured_for, Duration::from_millis(100));
        assert_eq!(tally.latencies.max() / 100, 100);
        assert!((tally.rate() - 30.0).abs() < 1e-6);
    }
}
