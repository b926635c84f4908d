//! The store's error types.
//!
//! There is one enum for each way that a caller reacts: [`RequestError`] rejects a command before
//! replication, [`StoreError`] is returned to the client, [`Fatal`] stops the node, and
//! [`OpenError`] fails startup. The server maps them to etcd's messages and codes.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// An error in a request that can be detected without reading the store.
///
/// [`validate`](crate::validate()) checks for these errors before a command is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// A key is empty.
    #[error("key is not provided")]
    EmptyKey,
    /// A transaction contains an empty operation. etcd reports this as "key not found".
    #[error("operation is not provided")]
    EmptyOperation,
    /// A put sets both `ignore_value` and a value.
    #[error("value is provided")]
    ValueProvided,
    /// A put sets both `ignore_lease` and a lease.
    #[error("lease is provided")]
    LeaseProvided,
    /// A transaction has too many comparisons or operations, counting nested transactions.
    #[error("too many operations in transaction")]
    TooManyOperations,
    /// A transaction would write the same key twice.
    #[error("duplicate key in transaction")]
    DuplicateKey,
    /// The sort order or sort target is not defined by the protocol.
    #[error("invalid sort option")]
    InvalidSortOption,
}

/// An error returned for a request.
///
/// Except after [`Fatal`](Self::Fatal), the request has changed nothing and the store remains
/// usable. A replicated command is rejected with the same error on every replica.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The requested revision has been compacted.
    #[error("required revision has been compacted")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// A put sets `ignore_value` or `ignore_lease`, but the key does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// The lease does not exist.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("lease already exists")]
    LeaseExists,
    /// The ranges in a write transaction would return too much data to hold in memory.
    #[error("the response would be too large")]
    TooLarge,
    /// A bounded transaction would copy more than 32 MiB through `ignore_value`, or a command would
    /// exceed the 4 GiB frame limit.
    #[error("request would write too much data; split it into smaller requests")]
    WriteTooLarge,
    /// The tombstones of a range deletion or a revocation would exceed the limit that was passed to
    /// [`Store::apply_limited`](crate::Store::apply_limited).
    #[error("the deletion needs {bytes} bytes of memory, but only {bytes_max} are available")]
    #[non_exhaustive]
    DeletionTooLarge {
        /// The size of the tombstones.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// An [`ImportCommand`](crate::ImportCommand) has a malformed event, or one that precedes the
    /// current revision.
    #[error("an imported event is malformed or out of order")]
    InvalidImport,
    /// The response exceeds [`ReadBounds::bytes_max`](crate::ReadBounds::bytes_max). The partial
    /// result was discarded.
    #[doc(alias = "memory_budget")]
    #[error("the response needs about {bytes} bytes, which exceeds its memory budget")]
    NeedsRoom {
        /// The approximate memory that the response needs, in bytes.
        bytes: usize,
    },
    /// The read was canceled because [`ReadBounds::is_wanted`](crate::ReadBounds::is_wanted)
    /// returned `false`.
    #[doc(alias = "canceled", alias = "cancelled")]
    #[error("the request was canceled")]
    Unwanted,
    /// A read encountered a disk failure or corruption.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl StoreError {
    /// Unwraps the error of an operation that cannot be rejected, which can only be fatal.
    pub(crate) fn only_fatal(self) -> Fatal {
        match self {
            Self::Fatal(fatal) => fatal,
            rejection => unreachable!("expected only a fatal error: {rejection}"),
        }
    }
}

/// An unrecoverable store error. The node must stop serving requests.
///
/// Every later write returns the same error. A failed sync is never retried, because the kernel may
/// have discarded the dirty pages and would then report success.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A file system operation failed.
    #[error("cannot {op} the store")]
    Io {
        /// The operation that failed, as a verb phrase.
        op: &'static str,
        /// The underlying error.
        source: Arc<dyn Error + Send + Sync>,
    },
    /// Stored data is corrupt or missing. Skipping it would make this replica diverge, so the store
    /// must be resynchronized from peers.
    #[error("{} is corrupt at byte {offset}: {what}", file.display())]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The byte offset where the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
}

impl Fatal {
    /// Creates the error for a frame with a valid checksum but invalid contents.
    pub(crate) fn invalid_frame(frame_seq: u64, what: &str) -> Self {
        let what = format!("frame {frame_seq}: {what}");
        Self::Corrupt { file: PathBuf::new(), offset: 0, what }
    }

    pub(crate) fn io(op: &'static str, source: impl Error + Send + Sync + 'static) -> Self {
        Self::Io { op, source: Arc::new(source) }
    }
}

/// An error opening a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process has the store open.
    #[error("store {} is locked by another process", path.display())]
    Locked {
        /// The store directory.
        path: PathBuf,
    },
    /// The store has a format version that this release does not support.
    #[error(
        "store {} has unsupported format version {found}; this release supports version {known}",
        path.display()
    )]
    Version {
        /// The path of the file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The format version that this release supports.
        known: u32,
    },
    /// The store is corrupt and must be resynchronized from peers.
    #[doc(alias = "corrupt", alias = "corruption")]
    #[error("{} is corrupt at byte {offset}: {what}", path.display())]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// The byte offset where the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A file system operation failed.
    #[error("cannot open store {}", path.display())]
    Io {
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying error.
        source: Arc<dyn Error + Send + Sync>,
    },
}

impl OpenError {
    pub(crate) fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), offset, what: what.into() }
    }

    /// Creates the error for unreadable data, which counts as corruption.
    pub(crate) fn unreadable(path: &Path, offset: u64, error: &io::Error) -> Self {
        Self::damaged(path, offset, format!("read failed: {error}"))
    }

    /// Converts a fatal error that occurred while opening the store at `path`.
    pub(crate) fn from_fatal(path: &Path, fatal: Fatal) -> Self {
        match fatal {
            Fatal::Corrupt { file, offset, what } => Self::damaged(&file, offset, what),
            Fatal::Io { source, .. } => Self::Io { path: path.to_owned(), source },
        }
    }
}

/// An error decoding a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input ended unexpectedly.
    #[error("command is truncated")]
    Truncated,
    /// The encoding version is not supported by this release.
    #[error("unsupported command encoding version {0}")]
    Version(u8),
    /// The input contains an invalid tag, flag or number.
    #[error("malformed command: {0}")]
    Malformed(&'static str),
}
