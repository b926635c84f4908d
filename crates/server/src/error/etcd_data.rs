//! The reasons not to rely on the data of an etcd member.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};

const STOP_NORMALLY: &str = "start etcd again, stop its clients, and stop it with SIGTERM";
const USE_BACKUP: &str = "switch with a backup (see docs/operations/migrating-from-etcd.md)";

/// The reason that etcd's data cannot be adopted, or that a backup cannot replace it. etcd's files
/// are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EtcdDataError {
    /// A file cannot be read or written, or is not a valid database.
    #[error("cannot use {}{}", path.display(), super::ownership_advice(source))]
    Access {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The directory is missing or unused, and the member would bootstrap a cluster.
    #[error(
        "the directory has no data, and this member would create an empty cluster; check \
         --data-dir and its volume. Only to create an empty cluster, remove KONTIKI_ADOPT_ETCD or \
         --adopt-etcd"
    )]
    NoData,
    /// etcd holds the lock of its database.
    #[error("etcd is still running; stop its clients, and stop it with SIGTERM")]
    Running,
    /// The write-ahead log is missing.
    #[error("etcd's write-ahead log is not in {}; specify its directory with --wal-dir", dir.display())]
    NoLog {
        /// The directory that was searched.
        dir: PathBuf,
    },
    /// The log has changes that the database lacks, as after `kill -9`.
    #[error(
        "the write-ahead log is ahead of the database, which may lack acknowledged writes; \
         {STOP_NORMALLY}"
    )]
    LogAhead,
    /// The log ends before the database, so its latest part is missing.
    #[error(
        "the write-ahead log ends before the database; check that --wal-dir is etcd's, or \
         {STOP_NORMALLY}"
    )]
    LogBehind,
    /// The log has a torn write, or is corrupt.
    #[error("the write-ahead log is torn or corrupt; to repair a torn write, {STOP_NORMALLY}")]
    LogCorrupt(#[source] io::Error),
    /// The data has this unsupported version.
    #[error("the data has version {0}, but only etcd 3.5 to 3.7 can be adopted; {USE_BACKUP}")]
    Version(String),
    /// The cluster has this many members.
    #[error("the cluster has {0} members, but only a single member can be adopted; {USE_BACKUP}")]
    SeveralMembers(usize),
    /// The member list and the Raft configuration do not prove that the member is the only one.
    #[error("etcd's files do not prove that the cluster has no other members; {USE_BACKUP}")]
    UnclearMembership,
    /// etcd has raised its `CORRUPT` alarm.
    #[error("etcd has a CORRUPT alarm; resolve it in etcd, or restore an earlier backup")]
    CorruptAlarm,
    /// The directory also has Kontiki's data.
    #[error(
        "the directory has data of both Kontiki and etcd, and each may have writes that the other \
         lacks. Copy it first. To keep Kontiki's data, move member/snap elsewhere. To keep etcd's, \
         move member/raft and member/store elsewhere"
    )]
    BothFormats,
    /// An earlier adoption has superseded the files.
    #[error(
        "these files were already adopted, and lack the writes that Kontiki has accepted since; \
         restore a backup. Only to give up those writes, delete member/snap/SUPERSEDED"
    )]
    Superseded,
    /// etcd has created another database beside the one that an adoption has moved aside.
    #[error(
        "both member/snap and member/snap.etcd have a database; keep the one with which etcd serves \
         your data as member/snap, and move the other elsewhere"
    )]
    TwoDatabases,
    /// The disk is too small for the converted data and the disk reserve.
    #[error(
        "the disk lacks about {missing_bytes} bytes of space for the converted data and \
         --disk-reserve-bytes; free some space, or compact and defragment etcd"
    )]
    Space {
        /// The additional space that is needed.
        missing_bytes: u64,
    },
    /// The backup does not list the member, or has another history.
    #[error(
        "the backup is not of this member's cluster, or the members have changed; take a new backup"
    )]
    OtherCluster,
    /// The member's log has writes that the backup lacks.
    #[error(
        "writes have followed the backup; start etcd, stop all clients, and take a new backup. With \
         etcd 3.4, put and delete an unused key just before it"
    )]
    WritesAfterBackup,
    /// The member's log ends before the backup, so it proves nothing.
    #[error(
        "this member's log ends before the backup, so it lags or was restored since; start all \
         members, let them catch up, and take a new backup"
    )]
    BehindBackup,
    /// The log and the database belong to different members.
    #[error("the write-ahead log belongs to another member than the database; check --wal-dir")]
    OtherLog,
    /// etcd cannot run in the directory.
    #[error(
        "{} has no current data of etcd; specify the directory that contains `member`. Kontiki's \
         own data cannot be checked", .0.display()
    )]
    NotEtcd(PathBuf),
    /// `member/snap` cannot be renamed.
    #[error("member/snap is a mount point; mount the whole data directory, or {USE_BACKUP}")]
    MountPoint,
    /// The data cannot be read or converted.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}

impl EtcdDataError {
    pub(crate) fn access(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        |source| Self::Access { path, source }
    }
}
