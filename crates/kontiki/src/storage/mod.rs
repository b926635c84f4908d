//! The log, snapshot files, the file system, and offline recovery.
//!
//! A node uses a [`FileLog`](crate::FileLog) unless you pass another [`LogStore`](crate::LogStore).
//! See the guides to
//! [custom storage](crate::guides::storage_and_transports) and [recovery](crate::guides::recovery).

pub(crate) mod log_store;
pub(crate) mod memory_log;
pub(crate) mod permissions;
pub(crate) mod recovered;
pub(crate) mod snapshot_files;
pub(crate) mod snapshot_store;

pub use kontiki_disk::{
    DiskError, DiskFile, DiskLock, DiskSpace, FileRemoval, HeldFile, MemoryDisk, SmallFile,
};
pub use kontiki_log::{KnownPeers, OnDamage, SnapshotView, begin_after, force_single_member_with};
pub use kontiki_raft::{HardState, SnapshotMeta};

pub use self::{
    log_store::Upkeep,
    memory_log::MemoryLog,
    recovered::RecoveredBuilder,
    snapshot_store::{
        CHUNK_BYTES_MAX, Reception, SnapshotOffer, SnapshotSink, SnapshotSource, SnapshotStore,
        SnapshotTransfer,
    },
};
