//! The errors of backups and restores.

use std::{error::Error, io, path::PathBuf, sync::Arc};

use kontiki_raft::{EntryId, Index};

use crate::{LogFailure, ReadError, SnapshotError, state_kind::StateKind, with_causes};

/// The reason a backup could not be created, verified or restored. Each message includes its cause.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node could not confirm that its state is up to date. Nothing was written. See
    /// [`ReadError::retry`].
    #[error("cannot create a backup: {0}")]
    Barrier(ReadError),
    /// The node could not write or read the snapshot that the backup copies.
    #[error("cannot create a backup: {0}")]
    Snapshot(SnapshotError),
    /// This or another member has applied the entry that [`apply_before`](crate::Builder::apply_before)
    /// excludes. A backup that ends below it could lack acknowledged writes. Nothing was written.
    #[error(
        "cannot create a backup before entry {limit}: a member has already applied the entries up \
         to {applied}, and may have acknowledged them; restart that member without \
         `apply_before`, and take the backup there"
    )]
    LimitExceeded {
        /// The value of `apply_before`.
        limit: Index,
        /// The highest index that a member is known to have applied. Do not derive a new limit from it:
        /// a restart can undo the last entries that the member had applied and acknowledged.
        applied: Index,
    },
    /// The writer failed. The node is unaffected.
    #[error("cannot write the backup: {}; discard the partial output", with_causes(.0))]
    Write(Arc<io::Error>),
    /// The reader failed.
    #[error("cannot read the backup: {}", with_causes(.0))]
    Read(Arc<io::Error>),
    /// The input has another file format.
    #[error(
        "the input is not a backup written by `Raft::backup`; if it is compressed or encrypted, \
         decode it first"
    )]
    NotABackup,
    /// The input is a backup of etcd or of the Kontiki server.
    #[error(
        "the input is a backup of etcd or of the Kontiki server; restore it with `kontiki \
         snapshot restore`"
    )]
    ServerBackup,
    /// A newer release wrote the backup.
    #[error(
        "the backup has format version {found}, but this release supports up to {supported}; \
         restore it with a newer release"
    )]
    Version {
        /// The format version of the backup.
        found: u32,
        /// The newest supported format version.
        supported: u32,
    },
    /// The input ends before the end of the backup.
    #[error("the backup is truncated; use another copy or an older backup")]
    Truncated,
    /// The backup fails a checksum, or is malformed.
    #[error("the backup is corrupt at byte {offset}: {what}; use another copy or an older backup")]
    Corrupt {
        /// The offset of the corrupt header or chunk.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The backup has another [application name](crate::Builder::application_name).
    #[error(
        "the backup belongs to application {found:?}, but this is application {expected:?}; use a \
         backup of this application. If it was renamed, restore with the old name"
    )]
    WrongApplication {
        /// The name in the backup.
        found: String,
        /// The name of the restoring application.
        expected: String,
    },
    /// Another kind of state machine wrote the backup.
    #[error(
        "the backup contains the state of {found}, but this node runs {expected}; restore it with \
         the program that wrote it"
    )]
    WrongKind {
        /// The kind in the backup.
        found: StateKind,
        /// The kind of the restoring state machine.
        expected: StateKind,
    },
    /// The backup is intact, but [`StateMachine::restore`](crate::StateMachine::restore) failed, or
    /// the backup contains client sessions and they are disabled.
    #[error(
        "the state machine cannot restore the backup or import: {}; check its storage, that the file is \
         complete, and that this or an earlier version of this application wrote it",
        with_causes(.0)
    )]
    Rejected(Arc<io::Error>),
    /// The target of the restore already contains data, which was not modified.
    #[error(
        "cannot restore the backup: {what} is not empty, and was not restored from this backup. \
         To keep the existing data, start without restoring; otherwise restore to a new location"
    )]
    NotEmpty {
        /// The storage that contains data.
        what: &'static str,
    },
    /// The node or its cluster has data that did not begin with the file to restore or import. Nothing was modified.
    #[error(
        "cannot restore or import {input}: the node in {} or its cluster already has data that did \
         not begin with these contents. To keep the existing data, move the file away or remove the \
         setting; to replace it, stop all nodes, move their data directories and databases away, and \
         give every seed the same file",
        dir.display()
    )]
    #[non_exhaustive]
    OtherOrigin {
        /// The path of the file, or a description of the reader.
        input: String,
        /// The data directory.
        dir: PathBuf,
    },
    /// An earlier restore was interrupted, and this start does not repeat it.
    #[error(
        "{} was interrupted; repeat it with the same file and settings, or start over with an empty \
         data directory, log and state machine",
        describe_restore(*cluster, *last)
    )]
    Unfinished {
        /// The [cluster](crate::backup::BackupInfo::cluster) of that backup.
        cluster: u64,
        /// The [last entry](crate::backup::BackupInfo::last) of that backup.
        last: EntryId,
    },
    /// The data directory, the log or the state machine's disk failed or is full.
    #[error("cannot store the restored state: {}; fix the cause, then retry", with_causes(&**.0))]
    Storage(Arc<dyn Error + Send + Sync>),
}

/// An import comes from no cluster.
fn describe_restore(cluster: u64, last: EntryId) -> String {
    match cluster {
        0 => "the import".to_owned(),
        _ => format!("the restore of the backup at {last} of cluster {cluster:016x}"),
    }
}

impl BackupError {
    pub(crate) fn storage(error: impl Into<LogFailure>) -> Self {
        Self::Storage(error.into().into())
    }

    /// Wraps a failure to read the node's own snapshot.
    pub(crate) fn snapshot(error: impl Into<io::Error>) -> Self {
        Self::Snapshot(SnapshotError::Failed(Arc::new(error.into())))
    }

    pub(crate) fn write(error: io::Error) -> Self {
        Self::Write(Arc::new(error))
    }

    pub(crate) fn read(error: io::Error) -> Self {
        Self::Read(Arc::new(error))
    }
}
