//! Linux, macOS and other Unix systems.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{
        DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _,
        PermissionsExt as _,
    },
    path::Path,
};

use rustix::io::Errno;

use crate::DiskSpace;

/// Out of file descriptors. `io::ErrorKind` has no variant for these codes.
pub(crate) const EXHAUSTED: &[i32] = &[Errno::MFILE.raw_os_error(), Errno::NFILE.raw_os_error()];

/// An open file never prevents another process from opening or removing it.
pub(crate) const IN_USE: &[i32] = &[];

/// Nor does it prevent a rename.
pub(crate) const RENAME_IN_USE: &[i32] = &[];

/// The file system lacks the requested kind of sync. The two "not supported" codes differ on macOS.
pub(crate) const SYNC_UNSUPPORTED: &[i32] = &[
    Errno::INVAL.raw_os_error(),
    Errno::NOSYS.raw_os_error(),
    Errno::NOTSUP.raw_os_error(),
    Errno::OPNOTSUPP.raw_os_error(),
    Errno::NOTTY.raw_os_error(),
];

/// The permissions of the group and of others.
const SHARED_MODE: u32 = 0o077;

pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

/// Options with which a new file is accessible only to its owner.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

pub(crate) fn is_exposed(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & SHARED_MODE != 0
}

/// Does not open the file, because closing it would release SQLite's locks.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    fs::set_permissions(path, Permissions::from_mode(mode & !SHARED_MODE))
}

pub(crate) fn read_exact_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buf, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

pub(crate) fn link_count(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.nlink())
}

/// Opens a directory for [`sync_all`].
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    or_plain_fsync(file, file.sync_data())
}

pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    or_plain_fsync(file, file.sync_all())
}

/// On macOS, std syncs with `F_FULLFSYNC`, because `fsync` leaves the data in the drive's cache.
/// SMB and some FUSE file systems support only `fsync`. An I/O error must not cause a second
/// attempt, which could succeed after the data was discarded.
fn or_plain_fsync(file: &File, synced: io::Result<()>) -> io::Result<()> {
    match synced.as_ref().err().and_then(io::Error::raw_os_error) {
        Some(code) if cfg!(target_vendor = "apple") && SYNC_UNSUPPORTED.contains(&code) => {
            Ok(rustix::io::retry_on_intr(|| rustix::fs::fsync(file))?)
        }
        _ => synced,
    }
}

pub(crate) fn space(dir: &Path) -> io::Result<DiskSpace> {
    #[cfg(not(target_vendor = "apple"))]
    let (blocks, free_blocks, block_bytes) =
        rustix::fs::statvfs(dir).map(|it| (it.f_blocks, it.f_bavail, it.f_frsize))?;
    // The block counts of `statvfs` have only 32 bits on macOS.
    #[cfg(target_vendor = "apple")]
    let (blocks, free_blocks, block_bytes) =
        rustix::fs::statfs(dir).map(|it| (it.f_blocks, it.f_bavail, u64::from(it.f_bsize)))?;
    Ok(DiskSpace {
        capacity: blocks.saturating_mul(block_bytes),
        free: free_blocks.saturating_mul(block_bytes),
    })
}

#[cfg(target_os = "linux")]
pub(crate) fn allocate(file: &File, len: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, len)) {
        // A seccomp filter may report `EPERM`.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
            Err(io::ErrorKind::Unsupported.into())
        }
        result => Ok(result?),
    }
}

/// macOS has no `posix_fadvise`, and Windows cannot evict a range of a file.
#[cfg(target_os = "linux")]
pub(crate) fn uncache(file: &File, offset: u64, len: u64) -> io::Result<()> {
    use rustix::fs::{Advice, fadvise};
    if let Some(len) = std::num::NonZeroU64::new(len) {
        fadvise(file, offset, Some(len), Advice::DontNeed)?;
    }
    Ok(())
}
