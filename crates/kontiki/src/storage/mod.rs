//! The log, snapshot files, the file system, and offline recovery.
//!
//! A node uses a [`FileLog`] unless you pass another [`LogStore`]. See the guides to
//! [custom storage](crate::guides::storage_and_transports) and [recovery](crate::guides::recovery).

pub(crate) mod log_store;
pub(crate) mod memory_log;
pub(crate) mod permissions;
pub(crate) mod recovered;
pub(crate) mod snapshot_files;
pub(crate) mod snapshot_store;

pub use kontiki_disk::{
    Disk, DiskError, DiskFile, DiskLock, DiskSpace, FileRemoval, HeldFile, MemoryDisk, RealDisk,
    SmallFile,
};
pub use kontiki_log::{
    ForceReport, ForceRequest, Identity, IdentityRequest, KnownPeers, LogError, LogOptions,
    OnDamage, SnapshotView, begin_after, force_single_member, force_single_member_with,
};
pub use kontiki_raft::{HardState, Recovered, SnapshotMeta, StoreId, WriteBatch};

pub use self::{
    log_store::{FileLog, LogReader, LogStore, LogWriter, OpenedLog, Upkeep},
    memory_log::MemoryLog,
    recovered::RecoveredBuilder,
    snapshot_store::{
        CHUNK_BYTES_MAX, Reception, SnapshotOffer, SnapshotSink, SnapshotSource, SnapshotStore,
        SnapshotTransfer,
    },
};
pub use crate::error::LogFailure;
