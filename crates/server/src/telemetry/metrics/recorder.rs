//! A recorder for the `metrics` facade that backs `/metrics`.
//!
//! The recorder is global, so all servers in a process share it. Histograms have exponential
//! buckets from 10 µs to about 8 s, which covers disk and network latencies.
//!
//! `metrics-exporter-prometheus` does not fit: it renders only the whole registry, so a series
//! cannot also be exported under its etcd name and labels. It also buffers histogram samples until
//! a scrape or a maintenance task drains them.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};

use super::{head, histogram::write_histogram, sample};

/// Upper bounds of the buckets in seconds; the last bucket has none.
const BOUNDS: [f64; 21] = [
    0.00001, 0.00002, 0.00004, 0.00008, 0.00016, 0.00032, 0.00064, 0.001, 0.002, 0.004, 0.008,
    0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192,
];

static INSTALLED: OnceLock<Recorder> = OnceLock::new();

/// Installs a global [`Recorder`], so that `/metrics` includes the metrics reported through the
/// `metrics` facade.
///
/// Intended for processes that run one server. Does nothing if a recorder is already installed.
pub fn install() {
    let recorder = Recorder::default();
    if metrics::set_global_recorder(recorder.clone()).is_ok() {
        // Only one caller can install the global recorder, so this cannot fail.
        drop(INSTALLED.set(recorder));
    }
}

pub(crate) fn installed() -> Option<&'static Recorder> {
    INSTALLED.get()
}

/// An in-memory recorder for the `metrics` facade. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    help: BTreeMap<String, String>,
    /// By name, then by labels.
    series: BTreeMap<String, BTreeMap<Labels, Series>>,
}

/// Label names and values.
pub(crate) type Labels = Vec<(String, String)>;

#[derive(Clone, Debug)]
enum Series {
    Counter(Arc<AtomicU64>),
    /// The bits of an `f64`.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

#[derive(Debug, Default)]
struct Buckets {
    counts: [AtomicU64; BOUNDS.len() + 1],
    /// In nanoseconds, to keep precision in an integer.
    sum: AtomicU64,
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        let bucket = BOUNDS.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let nanoseconds = Duration::try_from_secs_f64(value).unwrap_or_default();
        let nanoseconds = u64::try_from(nanoseconds.as_nanos()).unwrap_or(u64::MAX);
        self.sum.fetch_add(nanoseconds, Ordering::Relaxed);
    }
}

impl Recorder {
    fn series(&self, key: &Key, new: impl FnOnce() -> Series) -> Series {
        let labels = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned()));
        let mut registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let series = registry.series.entry(key.name().to_owned()).or_default();
        series.entry(labels.collect()).or_insert_with(new).clone()
    }

    fn describe(&self, name: &KeyName, help: &SharedString) {
        let mut registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        registry.help.insert(name.as_str().to_owned(), help.to_string());
    }

    pub(crate) fn write(&self, out: &mut String) -> fmt::Result {
        let registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, series) in &registry.series {
            let help = registry.help.get(name).map_or("", String::as_str);
            write_series(out, name, help, series.iter().map(|(labels, it)| (labels.clone(), it)))?;
        }
        Ok(())
    }

    /// Writes the metric `ours` under the alias `theirs`, with labels mapped by `relabel`. Skips
    /// series for which `relabel` returns `None`.
    pub(crate) fn write_as(
        &self,
        out: &mut String,
        (ours, theirs, help): (&str, &str, &str),
        relabel: impl Fn(&Labels) -> Option<Labels>,
    ) -> fmt::Result {
        let registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(series) = registry.series.get(ours) else { return Ok(()) };
        let series = series.iter().filter_map(|(labels, it)| Some((relabel(labels)?, it)));
        write_series(out, theirs, help, series)
    }
}

fn write_series<'a>(
    out: &mut String,
    name: &str,
    help: &str,
    series: impl Iterator<Item = (Labels, &'a Series)>,
) -> fmt::Result {
    let mut series = series.peekable();
    let kind = match series.peek() {
        Some((_, Series::Counter(_))) => "counter",
        Some((_, Series::Gauge(_))) => "gauge",
        Some((_, Series::Histogram(_))) => "histogram",
        None => return Ok(()),
    };
    head(out, name, kind, help)?;
    for (labels, series) in series {
        let labels: Vec<String> =
            labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
        let labels = labels.join(",");
        match series {
            Series::Counter(count) => sample(out, name, &labels, count.load(Ordering::Relaxed))?,
            Series::Gauge(bits) => {
                sample(out, name, &labels, f64::from_bits(bits.load(Ordering::Relaxed)))?;
            }
            Series::Histogram(buckets) => {
                let counts = buckets.counts.iter().map(|count| count.load(Ordering::Relaxed));
                let total = Duration::from_nanos(buckets.sum.load(Ordering::Relaxed));
                write_histogram(out, name, &labels, (&BOUNDS, counts), total.as_secs_f64())?;
            }
        }
    }
    Ok(())
}

pub(crate) fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, &help);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, &help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, &help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match self.series(key, || Series::Counter(Arc::default())) {
            Series::Counter(count) => Counter::from_arc(count),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.series(key, || Series::Gauge(Arc::default())) {
            Series::Gauge(bits) => Gauge::from_arc(bits),
            _ => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        match self.series(key, || Series::Histogram(Arc::default())) {
            Series::Histogram(buckets) => Histogram::from_arc(buckets),
            _ => Histogram::noop(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_rendered_in_the_prometheus_format() {
        let recorder = Recorder::default();
        metrics::with_local_recorder(&recorder, || {
            metrics::describe_histogram!("kontiki_log_sync_seconds", "Time of a sync.");
            metrics::counter!("writes", "to" => "a\"b").increment(3);
            metrics::gauge!("depth").set(1.5);
            metrics::histogram!("kontiki_log_sync_seconds").record(0.003);
            metrics::histogram!("kontiki_log_sync_seconds").record(99.0);
        });
        let mut out = String::new();
        recorder.write(&mut out).unwrap();
        let lines = [
            "# TYPE writes counter",
            "writes{to=\"a\\\"b\"} 3",
            "depth 1.5",
            "# HELP kontiki_log_sync_seconds Time of a sync.",
            "kontiki_log_sync_seconds_bucket{le=\"0.002\"} 0",
            "kontiki_log_sync_seconds_bucket{le=\"0.004\"} 1",
            "kontiki_log_sync_seconds_bucket{le=\"+Inf\"} 2",
            "kontiki_log_sync_seconds_sum 99.003",
        ];
        for line in lines {
            assert!(out.lines().any(|shown| shown == line), "{line} is not in\n{out}");
        }
        let mut out = String::new();
        let relabel = |labels: &Labels| Some(vec![("To".to_owned(), labels[0].1.clone())]);
        recorder.write_as(&mut out, ("writes", "others", "Help."), relabel).unwrap();
        assert_eq!(out, "# HELP others Help.\n# TYPE others counter\nothers{To=\"a\\\"b\"} 3\n");
    }
}
