//! Reduces the result lines of several rounds to medians and ranges.

use serde_json::Value;

use crate::cluster::failures;

/// The results of one workload: Kontiki first, then the baseline.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) sides: [Summary; 2],
}

impl Row {
    pub(super) fn has_throughput(&self) -> bool {
        self.sides[0].median.is_finite()
    }

    /// Formats the ratio of the median throughputs.
    pub(super) fn ratio(&self) -> String {
        ratio(self.sides[0].median, self.sides[1].median)
    }
}

pub(super) fn ratio(numerator: f64, denominator: f64) -> String {
    let ratio = numerator / denominator;
    if ratio.is_finite() { format!("{ratio:.2}×") } else { "n/a".into() }
}

/// Describes one round by its throughput, or by all of its measurements if it has none.
pub(super) fn progress(round: &Value) -> String {
    if throughput(round).is_finite() {
        return format!("{}/s", grouped(throughput(round)));
    }
    let fields = round.as_object().into_iter().flatten();
    let numbers = fields.filter_map(|(name, value)| Some(format!("{name}={:.0}", value.as_f64()?)));
    numbers.collect::<Vec<_>>().join(" ")
}

/// The results of one workload on one system. An operation of a watch workload is an event.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Summary {
    /// Operations per second.
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    /// p50, p99 and p99.9.
    pub(super) latency_ms: [f64; 3],
    /// The CPU time of all servers per operation.
    pub(super) cpu_us: f64,
    /// The sum over all rounds.
    pub(super) failures: u64,
    /// The highest share of the machine's CPU that other programs used in any round.
    pub(super) other_cpu_percent: f64,
}

impl Summary {
    pub(super) fn of(rounds: &[Value]) -> Self {
        let latency = |round: &Value, name: &str| {
            let histogram = round.get("event_latency_us").unwrap_or(&round["latency_us"]);
            if histogram["n"] == 0 { f64::NAN } else { number(&histogram[name]) / 1000.0 }
        };
        let other_cpu = rounds.iter().map(|round| number(&round["other_cpu_pct"]));
        Self {
            median: median(rounds.iter().map(throughput)),
            min: rounds.iter().map(throughput).fold(f64::INFINITY, f64::min),
            max: rounds.iter().map(throughput).fold(0.0, f64::max),
            latency_ms: ["p50", "p99", "p99.9"]
                .map(|name| median(rounds.iter().map(|round| latency(round, name)))),
            cpu_us: median(rounds.iter().map(cpu_us)),
            failures: rounds.iter().map(failures).sum(),
            other_cpu_percent: other_cpu.fold(0.0, f64::max),
        }
    }
}

pub(super) fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

pub(super) fn throughput(round: &Value) -> f64 {
    number(round.get("events_per_s").unwrap_or(&round["throughput"]))
}

fn cpu_us(round: &Value) -> f64 {
    let servers = round["servers"].as_array().into_iter().flatten();
    let cpu_seconds: f64 = servers.map(|server| number(&server["cpu_s"])).sum();
    cpu_seconds * 1e6 / (throughput(round) * number(&round["seconds"]))
}

pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// Formats a rounded number with thousands separators.
pub(super) fn grouped(value: f64) -> String {
    let mut text = format!("{value:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn round(throughput: f64, p50: f64, errors: u64) -> Value {
        json!({
            "seconds": 2.0, "throughput": throughput, "errors": errors, "other_cpu_pct": errors,
            "latency_us": {"p50": p50, "p99": 2.0 * p50, "p99.9": 3.0 * p50},
            "servers": [{"cpu_s": 0.5}, {"cpu_s": 1.5}],
        })
    }

    #[test]
    fn rounds_are_reduced_to_medians_and_ranges() {
        let rounds = [round(9000.0, 2000.0, 1), round(1000.0, 1000.0, 2), round(2000.0, 7000.0, 0)];
        let expected = Summary {
            median: 2000.0,
            min: 1000.0,
            max: 9000.0,
            latency_ms: [2.0, 4.0, 6.0],
            cpu_us: 500.0,
            failures: 3,
            other_cpu_percent: 2.0,
        };
        assert_eq!(Summary::of(&rounds), expected);
        assert_eq!(Summary::of(&rounds[..2]).median, 5000.0);
    }

    #[test]
    fn a_watch_workload_is_measured_in_events() {
        let mut watch = round(10.0, 1000.0, 0);
        watch["events_per_s"] = json!(10_000);
        watch["event_latency_us"] = json!({"p50": 5000});
        (watch["events_expected"], watch["events_delivered"]) = (json!(20_000), json!(19_996));
        let Summary { median, latency_ms, cpu_us, failures, .. } = Summary::of(&[watch]);
        assert_eq!((median, latency_ms[0], cpu_us, failures), (10_000.0, 5.0, 100.0, 4));
    }

    #[test]
    fn a_round_without_samples_has_no_latency() {
        let mut empty = round(0.0, 0.0, 0);
        empty["latency_us"]["n"] = json!(0);
        assert!(Summary::of(&[empty]).latency_ms[0].is_nan());
    }

    #[test]
    fn thousands_are_grouped() {
        assert_eq!(
            [0.0, 999.4, 999.6, 1_234_567.0].map(grouped),
            ["0", "999", "1,000", "1,234,567"]
        );
    }
}
