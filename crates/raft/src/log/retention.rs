//! Log retention for followers that catch up through a snapshot.
//!
//! A follower needs every entry after its snapshot. If the leader purged at `log_bytes_max` while
//! the snapshot is created, sent and installed, a busy cluster could send snapshots forever. The
//! leader therefore retains those entries until the follower is within the normal retention again.
//!
//! If the disks and the link are faster than the write rate, each of the three steps adds less than
//! the snapshot's size to the log. The additional retention is therefore limited to three times the
//! size reported through [`RaftCore::set_snapshot_bytes`], so a follower that is too slow cannot
//! fill the leader's disk. It does not apply while the follower is unresponsive or either disk is
//! full.

use crate::{
    Index, ProgressState, RaftCore, Timestamp, consensus::node::Node, consensus::replicate::Leading,
};

/// Creation, transfer and installation.
const STEPS: u64 = 3;

/// Smaller snapshots count as this size, because latency dominates their transfer.
const SNAPSHOT_BYTES_MIN: u64 = 8 << 10;

/// Nothing is retained for a follower that has not responded for this many election timeouts.
const SILENT_TIMEOUTS_MAX: u32 = 5;

impl RaftCore {
    /// Reports the size of the snapshot that is being sent. Until its receiver has caught up, the
    /// log may exceed `log_bytes_max` by three times that size. It never does without this call.
    pub fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.node.catch_up_bytes_max = bytes.max(SNAPSHOT_BYTES_MIN).saturating_mul(STEPS);
    }
}

impl Leading {
    /// Returns the index after which entries are retained for followers that are catching up.
    pub(crate) fn catch_up_floor(&mut self, node: &Node) -> Option<Index> {
        let timeout = node.config.election_timeout * SILENT_TIMEOUTS_MAX;
        let floors = self.progress.values_mut().filter_map(|progress| {
            let floor = progress.catch_up_after?.max(progress.match_index());
            if progress.state() == ProgressState::Replicate && node.size_limit_index() <= floor {
                progress.catch_up_after = None;
                return None;
            }
            let is_responsive = node.now < Timestamp(progress.acked_round.get()) + timeout;
            (is_responsive && !progress.report.is_full).then_some(floor)
        });
        floors.min()
    }
}

impl Node {
    /// Returns whether the entries after `floor` may be retained despite `log_bytes_max`.
    pub(crate) fn can_retain_after(&self, floor: Index) -> bool {
        let bytes_max = self.config.log_bytes_max.saturating_add(self.catch_up_bytes_max);
        0 < self.catch_up_bytes_max
            && !self.storage.is_full
            && self.log.sizes().before_newest(bytes_max, self.log.last().index) <= floor
    }
}
