//! The file system calls and error codes that differ between operating systems.
//!
//! | Purpose | Linux | macOS | Windows |
//! | --- | --- | --- | --- |
//! | Sync a file | `fdatasync` | `F_FULLFSYNC` | `FlushFileBuffers` |
//! | Sync a directory | `fsync` | `F_FULLFSYNC` | `FlushFileBuffers` |
//! | Preallocate a log segment | `fallocate` | Writes zeros | Writes zeros |
//! | Lock the data directory | `flock` | `flock` | `LockFileEx` |
//! | Keep other users out | Modes 0700 and 0600 | Modes 0700 and 0600 | Inherits the ACL |
//! | Query free space | `statvfs` | `statfs` | `GetDiskFreeSpaceExW` |
//! | Bypass the page cache | `posix_fadvise` | Not supported | Not supported |

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;
