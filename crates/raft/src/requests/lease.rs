//! Lease reads (thesis §6.4.1).
//!
//! A lease read skips the heartbeat round while the leader stickiness of a quorum rules out another
//! leader. The lease is shortened by the configured clock drift, and is suspended during a leadership
//! transfer.

use std::time::Duration;

use crate::{
    Index, Timestamp,
    consensus::{node::Node, replicate::Replication},
};

/// Decides whether the leader holds a lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lease {
    /// The no-op entry appended after the last failed transfer. Until it is committed, the transfer
    /// target could still win an election despite leader stickiness, so the lease is invalid.
    blocked_until: Option<Index>,
}

impl Lease {
    /// Suspends the lease until the entry at `index` is committed.
    pub(crate) fn block_until(&mut self, index: Index) {
        self.blocked_until = Some(index);
    }

    /// Returns the expiry of the leader's lease, before which no other leader can exist (thesis
    /// §6.4.1).
    ///
    /// Each member of the quorum observes leader stickiness for an election timeout, starting after
    /// the acknowledged round was sent (pitfall R7). The lease is shortened because their clocks
    /// may run fast and the leader's slow, each by the configured drift. A leadership transfer
    /// overrides stickiness, so there is no lease during one. After a failed transfer, the lease
    /// resumes only once an entry that the target lacked is committed (pitfall R8).
    pub(crate) fn lease_until(
        &self,
        node: &Node,
        replication: &Replication,
        is_transferring: bool,
    ) -> Option<Timestamp> {
        const MILLION: u128 = 1_000_000;
        let drift = u128::from(node.config.clock_drift_ppm_max);
        let needed = replication.noop_index.max(self.blocked_until.unwrap_or_default());
        if drift == 0 || node.commit_index() < needed || is_transferring {
            return None;
        }
        let promised =
            node.config.election_timeout.as_nanos() * (MILLION - drift) / (MILLION + drift);
        let promised = Duration::from_nanos(u64::try_from(promised).unwrap_or(u64::MAX));
        Some(Timestamp(replication.quorum_round(node).0) + promised)
    }
}
