//! The optional behavior of a core, which can change while it runs.

use crate::{Bytes, Config};

/// The optional behavior of a [`RaftCore`](crate::RaftCore). Everything is disabled by default.
///
/// Each field also has a setter, whose documentation gives the driver's obligations.
///
/// ```
/// # fn configure(core: &mut kontiki_raft::RaftCore) {
/// let mut options = core.options();
/// options.reporting = Some(kontiki_raft::Reporting::Periodic);
/// options.yields_when_slow = true;
/// core.set_options(options);
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// See [`allow_fast_failover`](crate::RaftCore::allow_fast_failover).
    pub allows_fast_failover: bool,
    /// See [`skip_redundant_heartbeats`](crate::RaftCore::skip_redundant_heartbeats).
    pub skips_heartbeats: bool,
    /// See [`narrow_read_rounds`](crate::RaftCore::narrow_read_rounds).
    pub narrows_read_rounds: bool,
    /// See [`evict_eagerly`](crate::RaftCore::evict_eagerly).
    pub evicts_eagerly: bool,
    /// See [`yield_when_slow`](crate::RaftCore::yield_when_slow).
    pub yields_when_slow: bool,
    /// See [`enable_reports`](crate::RaftCore::enable_reports).
    pub reporting: Option<Reporting>,
    /// If set, only the commands that pass this filter may be committed with a single copy. See
    /// [`require_two_copies`](crate::RaftCore::require_two_copies).
    pub single_copy_filter: Option<fn(&Bytes) -> bool>,
    /// If set, all other commands are [applied early](crate::RaftCore::apply_early).
    pub needs_durable_log: Option<fn(&Bytes) -> bool>,
    /// Identifies commands that are [accepted on full disks](crate::RaftCore::take_without_space).
    pub needs_no_space: Option<fn(&Bytes) -> bool>,
    /// The same for session entries, whose encoding the state machine does not know.
    pub session_needs_no_space: Option<fn(&Bytes) -> bool>,
}

impl Options {
    /// Returns whether a leader may promise its followers that it holds no lease.
    pub(crate) fn is_lease_free(&self, config: &Config) -> bool {
        self.allows_fast_failover && config.clock_drift_ppm_max == 0
    }
}

/// When a node sends health reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reporting {
    /// Twice per election timeout. The node also [probes](crate::RaftCore::take_disk_probe) an idle disk.
    Periodic,
    /// Only while a member needs them, so that an idle node can stay quiescent.
    OnRequest,
}
