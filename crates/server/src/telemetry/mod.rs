//! Metrics, request traces and the slow request log.

pub(crate) mod apply_counts;
pub(crate) mod heavy_hitters;
pub mod metrics;
pub(crate) mod slow_log;
pub(crate) mod top;
pub(crate) mod trace;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::sync::watch;

use crate::{config::settings::Timing, environment::NodeInfo, proto::API};
use apply_counts::ApplyCounts;
use metrics::Meters;
use slow_log::SlowLog;
use top::Top;

/// Everything that one server measures about its requests.
pub(crate) struct Telemetry {
    pub(crate) meters: Meters,
    pub(crate) slow_log: SlowLog,
    pub(crate) top: Top,
    pub(crate) applied: Arc<ApplyCounts>,
    /// The side (`client` or `peer`), path and expiry time of each certificate file.
    pub(crate) certificates: Certificates,
    node: Arc<dyn NodeInfo>,
    election_timeout: Duration,
}

impl Telemetry {
    pub(crate) fn new(timing: &Timing, applied: Arc<ApplyCounts>, node: Arc<dyn NodeInfo>) -> Self {
        Self {
            meters: Meters::new(API),
            slow_log: SlowLog::new(timing.slow_request, timing.slow_apply),
            top: Top::new(),
            applied,
            certificates: watch::Sender::default(),
            node,
            election_timeout: timing.election_timeout,
        }
    }
}

/// The side, file and expiry time of each loaded certificate.
pub(crate) type Certificates = watch::Sender<BTreeSet<(&'static str, PathBuf, SystemTime)>>;
