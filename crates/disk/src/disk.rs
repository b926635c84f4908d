//! The traits through which Kontiki accesses a file system.
//!
//! Every write goes through them, so one simulated disk can inject lost writes, torn writes, a full
//! disk and bit rot everywhere. There is no base directory: callers pass complete paths. All calls
//! block.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{BackgroundSync, HeldFile};

/// The file system operations that Kontiki uses. All methods block.
///
/// All storage I/O goes through this trait, so tests can substitute a disk that injects faults.
#[doc(alias = "filesystem", alias = "vfs")]
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Creates a directory and any missing parents. Succeeds if the directory already exists.
    ///
    /// On return, every directory in the path is durable, including those that already existed.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the sorted names of the files in `dir`. The names do not include the directory path,
    /// and subdirectories are omitted.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the directory does not exist, or any other I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the file does not exist, or any other I/O error.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a new file and opens it for reading and writing. The directory entry is durable only
    /// after [`sync_dir`](Self::sync_dir).
    ///
    /// # Errors
    ///
    /// Returns `AlreadyExists` if the file exists, or any other I/O error.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it exists. The rename is durable only after
    /// [`sync_dir`](Self::sync_dir).
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. The removal is durable only after [`sync_dir`](Self::sync_dir).
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Opens a file that a [`FileRemoval`](crate::FileRemoval) is about to remove, so that its space can be
    /// freed in steps. A wrapper should forward this method.
    ///
    /// With `None`, the removal frees the space at once, which can delay the syncs of other files. The
    /// default implementation returns that, as does [`RealDisk`](crate::RealDisk) except on Linux.
    fn hold(&self, path: &Path) -> Option<HeldFile> {
        let _ = path;
        None
    }

    /// Removes an empty directory. The default implementation leaves it in place.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let _ = dir;
        Ok(())
    }

    /// Revokes the access of other users to the entries `names` of `dir`, and to everything below them.
    /// If any was accessible and `dir` has no other entries, it does the same for `dir`.
    ///
    /// Missing entries and symbolic links are skipped, and failures are only logged. The default
    /// implementation does nothing, so a wrapper should forward this method.
    fn make_private(&self, dir: &Path, names: &[&str]) {
        let _ = (dir, names);
    }

    /// Makes the entries of a directory durable. Does nothing if the file system does not support
    /// `fsync` on directories.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system. After an error, it is unknown which entries are
    /// durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Acquires an exclusive lock on `path`, creating the file if necessary. Dropping the returned
    /// guard releases the lock.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if the lock is already held, by this process or another one.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;

    /// Returns the capacity and the free space of the file system that contains `dir`.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system. The default implementation returns
    /// `Unsupported`.
    #[doc(alias = "statvfs", alias = "free_space")]
    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        let _ = dir;
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The size and usage of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The total size.
    pub capacity: u64,
    /// The space that is available to an unprivileged process.
    pub free: u64,
}

/// An open file. Reads and writes are positional, so threads do not share a cursor.
#[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
pub trait DiskFile: fmt::Debug + Send + Sync + 'static {
    /// Reads exactly `buf.len()` bytes starting at `offset`.
    ///
    /// # Errors
    ///
    /// Returns `UnexpectedEof` if the file is too short, or any other I/O error.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, extending the file if necessary. The data is durable only
    /// after [`sync_data`](Self::sync_data).
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system. After an error, any part of `bytes` may have
    /// been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the written data and the file length durable (`fdatasync`).
    ///
    /// # Errors
    ///
    /// Returns any I/O error, including `ENOSPC` and `EDQUOT` if the disk is full. After an error,
    /// the kernel may have discarded everything written since the last successful sync. Rewrite
    /// that data before retrying, or the retry may succeed without persisting it.
    #[doc(alias = "fsync", alias = "fdatasync")]
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`sync_data`](Self::sync_data), but may return before the sync has completed. The
    /// default implementation completes it first, which keeps simulated disks deterministic.
    ///
    /// # Errors
    ///
    /// Same as [`sync_data`](Self::sync_data), if the sync has already failed.
    fn start_sync(&self) -> io::Result<BackgroundSync> {
        self.sync_data().map(|()| BackgroundSync::default())
    }

    /// Returns the file length in bytes.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn len(&self) -> io::Result<u64>;

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Reserves disk space for the first `len` bytes without writing them, and extends the file if
    /// necessary. Existing data is unchanged, and the new bytes read as zeros.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system. The default implementation returns
    /// `Unsupported`, as does [`RealDisk`](crate::RealDisk) except on Linux.
    #[doc(alias = "fallocate", alias = "preallocate")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        let _ = len;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the number of the file's names. The log overwrites a purged segment only if that is 1,
    /// so a wrapper should forward this method.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system. The default implementation returns
    /// `Unsupported`, as does [`RealDisk`](crate::RealDisk) on Windows.
    #[doc(alias = "nlink", alias = "hard_link")]
    fn link_count(&self) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Evicts a byte range from the page cache. Return `Ok` only if the next read of synced data in
    /// the whole pages of that range comes from the disk. A full node relies on this to verify its
    /// newest snapshot before it removes the fallback.
    ///
    /// A wrapper should forward this method. If reads are never cached, even by the operating system,
    /// return `Ok`.
    ///
    /// # Errors
    ///
    /// Returns any error from the operating system. The default implementation returns
    /// `Unsupported`, as does [`RealDisk`](crate::RealDisk) except on Linux.
    #[doc(alias = "fadvise", alias = "evict")]
    fn try_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        let _ = (offset, len);
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A guard that holds a file lock until it is dropped.
pub trait DiskLock: fmt::Debug + Send + Sync + 'static {}
