//! Formats the result of a run as one line of JSON.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the window is rounded down to milliseconds"
)]

use std::fmt::Display;

use hdrhistogram::Histogram;
use serde_json::json;

use super::procfs::Sample;
use super::stats::Stats;
use super::{Plan, Workload};

/// A JSON object that keeps its fields in insertion order.
#[derive(Default)]
pub(super) struct Object(Vec<String>);

impl Object {
    /// Adds a field whose value is displayed as JSON.
    pub(super) fn add(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.0.push(format!("{}:{value}", json!(name)));
        self
    }

    fn round(&mut self, name: &str, value: f64, decimals: usize) -> &mut Self {
        self.add(name, format_args!("{value:.decimals$}"))
    }

    pub(super) fn finish(&self) -> String {
        format!("{{{}}}", self.0.join(","))
    }
}

fn latency(histogram: &Histogram<u64>) -> String {
    let mut o = Object::default();
    o.add("n", histogram.len()).round("mean", histogram.mean() / 1000.0, 1);
    for (name, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)] {
        o.round(name, histogram.value_at_quantile(quantile) as f64 / 1000.0, 1);
    }
    o.round("max", histogram.max() as f64 / 1000.0, 1).finish()
}

/// Returns the length and start of the longest run of milliseconds in `from..to` without a success.
fn longest_gap(per_ms: &[u32], from: usize, to: usize) -> (usize, usize) {
    let (mut best, mut run) = ((0, from), 0);
    for ms in from..to {
        if per_ms.get(ms).copied().unwrap_or(0) == 0 {
            run += 1;
            if run > best.0 {
                best = (run, ms + 1 - run);
            }
        } else {
            run = 0;
        }
    }
    best
}

/// Returns the result line for a measured window of `seconds`, between the two samples.
pub(super) fn line(
    plan: &Plan,
    s: &Stats,
    seconds: f64,
    before: &Sample,
    after: &Sample,
) -> String {
    let a = &plan.options;
    let mut o = Object::default();
    o.add("label", json!(a.label))
        .add("workload", json!(format!("{:?}", plan.workload).to_lowercase()))
        .add("endpoints", json!(plan.endpoints))
        .add("conns", a.conns)
        .add("clients", a.clients)
        .add("key_size", a.key_size)
        .add("val_size", a.val_size)
        .add("key_space", a.key_space)
        .add("sequential", a.sequential)
        .add("serializable", a.serializable);
    if let Some(rate) = a.rate {
        o.add("rate", rate).add("unfinished", s.unfinished).add("never_started", s.late_starts);
    }
    let mut all = s.reads.clone();
    all.add(&s.writes).expect("same bounds");
    o.round("seconds", seconds, 3)
        .add("ops", s.ops_in_window)
        .round("throughput", s.ops_in_window as f64 / seconds, 1)
        .add("latency_us", latency(&all));
    if plan.workload == Workload::Mixed {
        o.round("read_throughput", s.reads.len() as f64 / seconds, 1)
            .round("write_throughput", s.writes.len() as f64 / seconds, 1)
            .add("read_latency_us", latency(&s.reads))
            .add("write_latency_us", latency(&s.writes));
    }
    o.add("errors", s.errors)
        .add("error_kinds", json!(s.error_kinds))
        .add("bad_responses", s.bad)
        .add("reconnects", s.reconnects);
    add_workload_fields(&mut o, plan, s, seconds);
    let from = (plan.warmup / 1_000_000) as usize;
    let (gap, at) = longest_gap(&s.per_ms, from, from + (seconds * 1000.0) as usize);
    o.add("max_gap_ms", gap).add("max_gap_at_ms", at);
    if let Some(step) = a.timeline_ms.filter(|&step| step > 0) {
        let sum = |chunk: &[u32]| chunk.iter().copied().map(u64::from).sum();
        let timeline: Vec<u64> = s.per_ms.chunks(step).map(sum).collect();
        o.add("timeline_ms", step).add("timeline", json!(timeline));
    }
    add_resource_usage(&mut o, s, before, after);
    o.finish()
}

fn add_workload_fields(o: &mut Object, plan: &Plan, s: &Stats, seconds: f64) {
    let a = &plan.options;
    match plan.workload {
        Workload::Get | Workload::Mixed => o.add("misses", s.misses),
        Workload::Txn => o.add("cas_ok", s.cas_ok).add("cas_failed", s.cas_failed),
        Workload::Range => o.add("range_keys", a.range_keys).round(
            "keys_per_s",
            if s.bad == 0 { (s.ops_in_window * a.range_keys) as f64 / seconds } else { 0.0 },
            0,
        ),
        Workload::Watch => o
            .add("watchers", a.watchers)
            .add("watchers_per_stream", a.watchers_per_stream)
            .add("watch_conns", a.watch_conns)
            .round("events_per_s", s.events_in_window as f64 / seconds, 1)
            .add("event_latency_us", latency(&s.events))
            .add("events_expected", s.acknowledged_puts * a.watchers as u64)
            .add("events_delivered", s.events_total)
            .add("order_violations", s.order_violations),
        _ => o,
    };
}

fn add_resource_usage(o: &mut Object, s: &Stats, before: &Sample, after: &Sample) {
    let per_op =
        |value: f64| if s.ops_in_window > 0 { value / s.ops_in_window as f64 } else { 0.0 };
    let client_cpu = after.own.cpu_s - before.own.cpu_s;
    o.round("client_cpu_s", client_cpu, 2)
        .round("client_cpu_us_per_op", per_op(client_cpu * 1e6), 2)
        .add("bytes_out", s.bytes_out)
        .add("bytes_in", s.bytes_in);
    let (mut servers, mut known_cpu) = (Vec::new(), client_cpu);
    for (start, end) in before.procs.iter().zip(&after.procs) {
        let cpu = end.cpu_s - start.cpu_s;
        known_cpu += cpu;
        let written = end.write_bytes.saturating_sub(start.write_bytes);
        servers.push(
            Object::default()
                .add("pid", end.pid)
                .round("cpu_s", cpu, 2)
                .round("user_s", end.user_s - start.user_s, 2)
                .round("cpu_us_per_op", per_op(cpu * 1e6), 2)
                .round("rss_mb", end.rss_kb as f64 / 1024.0, 1)
                .round("peak_rss_mb", end.peak_rss_kb as f64 / 1024.0, 1)
                .round("write_bytes_per_op", per_op(written as f64), 0)
                .round("ctx_per_op", per_op(end.ctx.saturating_sub(start.ctx) as f64), 2)
                .finish(),
        );
    }
    let seconds = after.at.duration_since(before.at).as_secs_f64().max(1e-9);
    let delta = |of: fn(&Sample) -> u64| of(after).saturating_sub(of(before)) as f64;
    let (busy, total, steal) = (delta(|it| it.cpu.0), delta(|it| it.cpu.1), delta(|it| it.cpu.2));
    // CPU used by neither the servers nor this client: kernel threads or other programs.
    let known_ticks = known_cpu * rustix::param::clock_ticks_per_second() as f64;
    let other = if servers.is_empty() { 0.0 } else { (busy - known_ticks).max(0.0) };
    let percent = |ticks: f64| if total > 0.0 { ticks * 100.0 / total } else { 0.0 };
    o.add("servers", format_args!("[{}]", servers.join(",")))
        .round("disk_writes_per_s", delta(|it| it.disk_writes) / seconds, 0)
        .round("disk_flushes_per_s", delta(|it| it.disk_flushes) / seconds, 0)
        .round("disk_bytes_per_op", per_op(delta(|it| it.disk_bytes)), 0)
        .round("machine_cpu_pct", percent(busy), 1)
        .round("other_cpu_pct", percent(other), 1)
        .round("steal_pct", percent(steal), 1);
}

#[cfg(test)]
mod tests {
    use super::longest_gap;

    #[test]
    fn the_longest_gap_is_found() {
        assert_eq!(longest_gap(&[1, 0, 0, 1, 0], 0, 5), (2, 1));
        assert_eq!(longest_gap(&[1, 0, 0, 1, 0], 0, 9), (5, 4));
        assert_eq!(longest_gap(&[1, 1], 0, 2), (0, 0));
    }
}
