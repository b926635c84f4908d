//! Log retention settings.

/// Snapshot and log retention settings. See [`Builder::compaction`](crate::Builder::compaction).
///
/// Each entry counts as its command's size plus 32 bytes. Tiny commands that are not batched take
/// about three times that on disk.
///
/// With the defaults and healthy members, the log takes about 256 MiB for a persistent state
/// machine, and up to 320 MiB for an in-memory one. A higher snapshot threshold adds the
/// difference. To use less space, lower these limits and the [segment
/// size](crate::Builder::log_options).
///
/// A reachable follower catches up under continuous load if its link and the disks are faster than
/// the write rate, and less than [`Config::inflight_bytes_max`](crate::Config::inflight_bytes_max)
/// is written per round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Bytes of applied log that trigger a snapshot of an in-memory state machine. This bounds log
    /// replay at startup. Defaults to 64 MiB.
    ///
    /// A larger [`snapshot_size_hint`](crate::StateMachine::snapshot_size_hint) raises it, so a typed
    /// application is snapshotted after at least as many bytes as its previous snapshot took.
    pub snapshot_after_bytes: u64,
    /// Bytes of recent entries that are always retained, so that a briefly disconnected follower
    /// needs no snapshot. Defaults to 16 MiB.
    pub keep_bytes: u64,
    /// Maximum bytes retained for a slow or unreachable follower. A follower that lags further
    /// receives a snapshot. Until it has caught up, the leader retains up to three times the
    /// snapshot's size in addition. Defaults to 1 GiB.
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
