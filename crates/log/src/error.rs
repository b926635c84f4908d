//! Errors from opening, writing or reading a log.

use std::{
    io,
    path::{Path, PathBuf},
};

use kontiki_disk::DiskError;
use kontiki_raft::{EntryId, Index};

/// An error opening, writing or reading the log or its snapshots.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// A file system operation failed.
    #[error("cannot {op} {}: {source}", path.display())]
    Io {
        /// The operation that failed, such as `open` or `write`.
        op: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// The disk is full. No data was lost, and the operation can be retried once space is
    /// available.
    #[doc(alias = "ENOSPC")]
    #[error(
        "no space left to write {}: {source}; no data was lost, free disk space to continue",
        path.display()
    )]
    NoSpace {
        /// The file that was being created or written.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// Acknowledged data is corrupt. The file was not modified, because silently truncating or
    /// skipping acknowledged entries would violate Raft's safety guarantees.
    #[doc(alias = "corrupt", alias = "corruption")]
    #[error(
        "{} is corrupt at byte {offset}{}: {what}. The file was not modified. Check the disk; if \
         the file cannot be recovered, replace this server with a new member that has an empty \
         data directory",
        path.display(),
        index.map(|index| format!(" (log index {index})")).unwrap_or_default()
    )]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// The byte offset where the corruption was detected.
        offset: u64,
        /// The index of the first affected entry, if known.
        index: Option<Index>,
        /// A description of the corruption.
        what: String,
    },

    /// The file was written in a newer format than this release supports.
    #[error(
        "{} has unsupported format version {found}; this release supports up to {supported}. \
         Upgrade to a newer release",
        path.display()
    )]
    Version {
        /// The path of the file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest supported format version.
        supported: u32,
    },

    /// An earlier write or `fdatasync` failed, so the log rejects further writes.
    ///
    /// Retrying is unsafe: the kernel may have discarded the data and would then report success.
    /// Restart the node so that recovery reads what is actually on disk.
    #[error("the log rejects writes after an earlier write or sync failure; restart this server")]
    Poisoned,

    /// Another process is using the data directory, or a node of this process whose threads have not
    /// all ended.
    #[error("cannot lock {}: another process is using this data directory", path.display())]
    Locked {
        /// The path of the lock file.
        path: PathBuf,
    },

    /// The directory has no identity file, so it is not an initialized data directory.
    #[error("{} is missing; the directory is not an initialized data directory", path.display())]
    NoIdentity {
        /// The path of the missing identity file.
        path: PathBuf,
    },

    /// The data directory belongs to a different node or cluster.
    #[error(
        "identity mismatch: {} belongs to {found}, but this node was started as {asked}. If \
         this is its directory, keep it and restore the settings of its first start: the ID, the \
         initial members, the cluster token and the session limits. Change members through the \
         running cluster, because an empty directory would bootstrap a new cluster without the \
         data. If the directory belongs to another node, correct the path",
        path.display()
    )]
    WrongIdentity {
        /// The path of the identity file.
        path: PathBuf,
        /// The node and cluster recorded in the directory.
        found: String,
        /// The node and cluster that tried to open it.
        asked: String,
    },

    /// A standalone node opened the directory of a host with several groups, or the reverse.
    #[error(
        "{} is the data directory of a {found}; use a separate directory for this process",
        path.display()
    )]
    WrongLayout {
        /// The path of the directory.
        path: PathBuf,
        /// The kind of process that owns the directory.
        found: &'static str,
    },

    /// A segment file belongs to a different data directory. Move it out of this one.
    #[error(
        "segment {} belongs to another data directory; move it out of this one",
        path.display()
    )]
    Foreign {
        /// The path of the segment.
        path: PathBuf,
    },

    /// The entry was purged from the log because a snapshot covers it.
    #[doc(alias = "compacted")]
    #[error("entry {index} was purged; the log starts after {log_start}")]
    Purged {
        /// The requested index.
        index: Index,
        /// The entry that precedes the first entry in the log.
        log_start: EntryId,
    },

    /// The entry is past the end of the log. It has not been written yet, or it was truncated.
    #[error("entry {index} is not in the log, which ends at {last}")]
    NotInLog {
        /// The requested index.
        index: Index,
        /// The last entry in the log.
        last: EntryId,
    },

    /// A received snapshot chunk is out of order or corrupt. Nothing was written, and the chunk can
    /// be requested again.
    #[error("snapshot chunk {number} rejected: {what}")]
    BadChunk {
        /// The chunk number given by the sender.
        number: u64,
        /// The reason the chunk was rejected.
        what: &'static str,
    },

    /// The requested snapshot does not exist or was removed.
    #[error("no snapshot found with last entry {last}")]
    NoSnapshot {
        /// The last entry of the requested snapshot.
        last: EntryId,
    },

    /// A newer snapshot transfer superseded this one.
    #[error("snapshot transfer was superseded by a newer transfer")]
    Replaced,

    /// The write exceeds the maximum record size. Nothing was written.
    #[error("record of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The size of the record in bytes.
        bytes: usize,
        /// The maximum record size in bytes.
        bytes_max: usize,
    },
    /// The operation needs the cluster's data, but the directory belongs to a witness.
    #[error("{} belongs to a witness, which stores no data; use a data node or a backup", path.display())]
    Witness {
        /// The data directory.
        path: PathBuf,
    },
}

impl LogError {
    /// Wraps an I/O error with the operation and path.
    pub(crate) fn io(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { op, path: path.to_owned(), source }
    }

    /// Creates a corruption error.
    pub(crate) fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), offset, index: None, what: what.into() }
    }

    /// Returns `true` if stored data is corrupt or unreadable. Retrying does not help, but peers
    /// may have an intact copy.
    #[doc(alias = "is_corruption")]
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Io { op: "read", .. })
    }

    /// Adds the index of the first affected entry to a corruption error.
    pub(crate) fn at(mut self, at: Index) -> Self {
        if let Self::Damaged { index, .. } = &mut self {
            *index = Some(at);
        }
        self
    }
}

impl From<DiskError> for LogError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::Io { op, path, source } => Self::Io { op, path, source },
            DiskError::NoSpace { path, source } => Self::NoSpace { path, source },
            DiskError::Damaged { path, offset, what } => {
                Self::Damaged { path, offset, index: None, what }
            }
            DiskError::Version { path, found, supported } => {
                Self::Version { path, found, supported }
            }
            error => unreachable!("unhandled DiskError variant: {error}"),
        }
    }
}
