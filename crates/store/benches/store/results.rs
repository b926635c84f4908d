//! Benchmark results and their formatting.

use std::time::{Duration, Instant};

/// Latency samples.
#[derive(Debug, Default)]
pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    pub(crate) fn time(&mut self, run: impl FnOnce()) {
        let before = Instant::now();
        run();
        self.0.push(before.elapsed());
    }

    pub(crate) fn total(&self) -> Duration {
        self.0.iter().sum()
    }

    /// Adds percentile rows for `what`. The target, if any, applies to the 99.9th percentile.
    pub(crate) fn report(mut self, what: &str, table: &mut Table, target: Option<f64>) {
        self.0.sort_unstable();
        let at = |share: f64| {
            let at = (share * (self.0.len() - 1) as f64) as usize;
            self.0[at].as_secs_f64() * 1e3
        };
        for (percentile, share) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)] {
            let target = target.filter(|_| percentile == "p99.9");
            table.add(&format!("batch, {what}, {percentile}"), at(share), "ms", target);
        }
    }
}

/// One row per measurement.
#[derive(Debug, Default)]
pub(crate) struct Table(Vec<Row>);

#[derive(Debug)]
struct Row {
    what: String,
    unit: &'static str,
    /// A lower bound, or if negative, an upper bound of its absolute value.
    target: Option<f64>,
    value: f64,
}

impl Table {
    pub(crate) fn add(&mut self, what: &str, value: f64, unit: &'static str, target: Option<f64>) {
        println!("  {what:44} {value:10.2} {unit}");
        self.0.push(Row { what: what.to_owned(), unit, target, value });
    }

    pub(crate) fn rate(
        &mut self,
        what: &str,
        count: f64,
        since: Instant,
        unit: &'static str,
        scale: f64,
        target: Option<f64>,
    ) {
        let rate = count / since.elapsed().as_secs_f64() / scale;
        self.add(what, rate, unit, target);
    }

    pub(crate) fn print(&self) {
        println!("\n| Measurement | Result | Unit | Target |\n| --- | ---: | --- | --- |");
        for Row { what, unit, target, value } in &self.0 {
            let target = target.map_or_else(String::new, |target| {
                let is_met = if target < 0.0 { *value <= -target } else { target <= *value };
                let bound = if target < 0.0 { "at most" } else { "at least" };
                format!("{bound} {}: {}", target.abs(), if is_met { "met" } else { "missed" })
            });
            println!("| {what} | {value:.2} | {unit} | {target} |");
        }
    }
}

/// Resident memory of this process.
pub(crate) fn resident_bytes() -> u64 {
    kontiki_test_support::procfs::resident_bytes(std::process::id()).unwrap_or(0)
}
