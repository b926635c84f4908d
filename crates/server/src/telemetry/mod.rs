//! Metrics, request traces and the slow request log.

pub(crate) mod apply_counts;
pub(crate) mod heavy_hitters;
pub mod metrics;
pub(crate) mod slow_log;
pub(crate) mod top;
pub(crate) mod trace;
