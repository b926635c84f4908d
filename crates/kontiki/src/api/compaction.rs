//! Log retention settings.

use kontiki_raft::SnapshotMeta;
use tokio::sync::oneshot;

use crate::SnapshotError;

/// What is kept of the log, and when the state machine is saved so that the rest can go. Set
/// with [`Builder::compaction`](crate::Builder::compaction).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// A state machine in memory is saved when so many bytes of log were applied since the last
    /// time. 64 MiB: a start reads back as much at most.
    pub snapshot_after_bytes: u64,
    /// The newest entries are kept, up to this many bytes, so that a server that was away for a
    /// moment needs no snapshot. 16 MiB.
    pub keep_bytes: u64,
    /// Entries that a slow or absent server still needs are kept up to this many bytes. Beyond
    /// it that one gets a snapshot. 1 GiB.
    pub slow_follower_bytes_max: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            snapshot_after_bytes: 64 << 20,
            keep_bytes: 16 << 20,
            slow_follower_bytes_max: 1 << 30,
        }
    }
}

/// Reply channel of a manual snapshot request.
pub(crate) type SnapshotReply = oneshot::Sender<Result<SnapshotMeta, SnapshotError>>;
