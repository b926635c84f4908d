//! The counters and latency histograms of a run.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

pub(crate) struct Stats {
    pub(crate) reads: Histogram<u64>,
    pub(crate) writes: Histogram<u64>,
    pub(crate) events: Histogram<u64>,
    /// Completions inside the measured window.
    pub(crate) ops_in_window: u64,
    pub(crate) events_in_window: u64,
    pub(crate) last_ns: u64,
    pub(crate) errors: u64,
    pub(crate) error_kinds: BTreeMap<String, u64>,
    /// Responses that reported success but failed validation.
    pub(crate) bad: u64,
    pub(crate) misses: u64,
    pub(crate) cas_ok: u64,
    pub(crate) cas_failed: u64,
    pub(crate) unfinished: u64,
    pub(crate) reconnects: u64,
    pub(crate) acknowledged_puts: u64,
    pub(crate) events_total: u64,
    pub(crate) order_violations: u64,
    pub(crate) late_starts: u64,
    /// Successful requests in each millisecond since the start of the load.
    pub(crate) per_ms: Vec<u32>,
    pub(crate) bytes_out: u64,
    pub(crate) bytes_in: u64,
}

fn hist() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 3_600_000_000_000, 3).expect("bounds")
}

impl Stats {
    pub(crate) fn new() -> Self {
        Self {
            reads: hist(),
            writes: hist(),
            events: hist(),
            ops_in_window: 0,
            events_in_window: 0,
            last_ns: 0,
            errors: 0,
            error_kinds: BTreeMap::new(),
            bad: 0,
            misses: 0,
            cas_ok: 0,
            cas_failed: 0,
            unfinished: 0,
            reconnects: 0,
            acknowledged_puts: 0,
            events_total: 0,
            order_violations: 0,
            late_starts: 0,
            per_ms: Vec::new(),
            bytes_out: 0,
            bytes_in: 0,
        }
    }

    pub(crate) fn merge(&mut self, o: Self) {
        self.reads.add(&o.reads).expect("same bounds");
        self.writes.add(&o.writes).expect("same bounds");
        self.events.add(&o.events).expect("same bounds");
        self.ops_in_window += o.ops_in_window;
        self.events_in_window += o.events_in_window;
        self.last_ns = self.last_ns.max(o.last_ns);
        self.errors += o.errors;
        for (k, n) in o.error_kinds {
            *self.error_kinds.entry(k).or_default() += n;
        }
        self.bad += o.bad;
        self.misses += o.misses;
        self.cas_ok += o.cas_ok;
        self.cas_failed += o.cas_failed;
        self.unfinished += o.unfinished;
        self.reconnects += o.reconnects;
        self.acknowledged_puts += o.acknowledged_puts;
        self.events_total += o.events_total;
        self.order_violations += o.order_violations;
        self.late_starts += o.late_starts;
        self.bytes_in += o.bytes_in;
        self.bytes_out += o.bytes_out;
        if self.per_ms.len() < o.per_ms.len() {
            self.per_ms.resize(o.per_ms.len(), 0);
        }
        for (a, b) in self.per_ms.iter_mut().zip(o.per_ms) {
            *a += b;
        }
    }
}
