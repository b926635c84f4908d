//! Prometheus metrics for `/metrics`.
//!
//! There are three sources: per-server counters, server and process state sampled at scrape time,
//! and the library's reports through the `metrics` facade (see [`Recorder`]). An etcd metric name
//! is used only where the meaning is the same; etcd metrics without an equivalent are omitted.
//! Metric names are part of the API. `docs/reference/metrics.md` is generated from the help texts.

mod calls;
mod client_versions;
pub(crate) mod histogram;
mod meters;
pub(crate) mod process;
pub(crate) mod recorder;

use std::fmt::{self, Write};

pub(crate) use calls::Method;
pub(crate) use meters::Meters;
pub use recorder::{Recorder, install};

/// Writes the `HELP` and `TYPE` lines of a metric.
pub(crate) fn head(out: &mut String, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")
}

/// Writes one sample. `labels` is empty or `name="value",…`, already escaped.
pub(crate) fn sample(
    out: &mut String,
    name: &str,
    labels: &str,
    value: impl fmt::Display,
) -> fmt::Result {
    if labels.is_empty() {
        writeln!(out, "{name} {value}")
    } else {
        writeln!(out, "{name}{{{labels}}} {value}")
    }
}

pub(crate) fn gauge(
    out: &mut String,
    name: &str,
    help: &str,
    value: impl fmt::Display,
) -> fmt::Result {
    head(out, name, "gauge", help)?;
    sample(out, name, "", value)
}

pub(crate) fn counter(
    out: &mut String,
    name: &str,
    help: &str,
    value: impl fmt::Display,
) -> fmt::Result {
    head(out, name, "counter", help)?;
    sample(out, name, "", value)
}
