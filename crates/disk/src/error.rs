//! Errors from reading and writing files.

use std::{
    io,
    path::{Path, PathBuf},
};

/// An error reading or writing a segment or a small file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// A file system operation failed. This does not indicate corruption.
    #[error("cannot {op} {}: {source}", path.display())]
    Io {
        /// The operation that failed, such as `open` or `write`.
        op: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// The disk is full. Durable data is unaffected.
    #[doc(alias = "ENOSPC")]
    #[error("no space left to write {}: {source}", path.display())]
    NoSpace {
        /// The file that was being created or written.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// Durable data is corrupt.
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

    /// The file was written in a newer format than this release supports.
    #[error(
        "{} has unsupported format version {found}; this release supports up to {supported}",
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
}

impl DiskError {
    /// Returns a closure for `map_err` that wraps an I/O error in [`Io`](Self::Io).
    pub fn io(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { op, path: path.to_owned(), source }
    }

    /// Like [`io`](Self::io), but maps a full disk or an exceeded quota to
    /// [`NoSpace`](Self::NoSpace).
    ///
    /// Overwrites and syncs can also run out of space on copy-on-write, delayed-allocation and
    /// network file systems. After such a sync failure, rewrite the data before syncing again,
    /// because the kernel may have discarded it.
    #[doc(alias = "io_or_no_space")]
    pub fn making(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| {
            let path = path.to_owned();
            match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    Self::NoSpace { path, source }
                }
                _ => Self::Io { op, path, source },
            }
        }
    }

    /// Creates a [`Damaged`](Self::Damaged) error for corruption at `offset` in `path`.
    pub fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), offset, what: what.into() }
    }
}
