//! Windows.
//!
//! std opens files with all sharing modes, so an open file can be renamed, replaced and removed.

use std::{
    fs::{File, Metadata, OpenOptions},
    io,
    os::windows::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
};

use crate::DiskSpace;

const ERROR_INVALID_FUNCTION: i32 = 1;
const ERROR_TOO_MANY_OPEN_FILES: i32 = 4;
const ERROR_ACCESS_DENIED: i32 = 5;
const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_LOCK_VIOLATION: i32 = 33;
const ERROR_NOT_SUPPORTED: i32 = 50;
const ERROR_INVALID_PARAMETER: i32 = 87;
const ERROR_NO_SYSTEM_RESOURCES: i32 = 1450;
const ERROR_WORKING_SET_QUOTA: i32 = 1453;
const ERROR_COMMITMENT_LIMIT: i32 = 1455;

const FILE_ADD_FILE: u32 = 0x2;
const FILE_ADD_SUBDIRECTORY: u32 = 0x4;
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// Out of handles or kernel memory. `io::ErrorKind` has no variant for these codes.
pub(crate) const EXHAUSTED: &[i32] = &[
    ERROR_TOO_MANY_OPEN_FILES,
    ERROR_NO_SYSTEM_RESOURCES,
    ERROR_WORKING_SET_QUOTA,
    ERROR_COMMITMENT_LIMIT,
];

/// Another program, such as a virus scanner or an indexer, has the file open and does not share it.
pub(crate) const IN_USE: &[i32] = &[ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION];

/// A rename is denied access if such a program has its target open.
pub(crate) const RENAME_IN_USE: &[i32] =
    &[ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION, ERROR_ACCESS_DENIED];

/// The file system cannot flush a directory.
pub(crate) const SYNC_UNSUPPORTED: &[i32] =
    &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED, ERROR_INVALID_PARAMETER];

/// The directory inherits the access control list of its parent.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir(dir)
}

/// A new file inherits the access control list of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

/// Access control lists are left to the administrator.
pub(crate) fn is_exposed(_: &Metadata) -> bool {
    false
}

pub(crate) fn make_private(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Each call names its offset, so it does not matter that it also moves the shared cursor.
pub(crate) fn read_exact_at(file: &File, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        let count = file.seek_read(buf, checked(offset)?)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buf = &mut buf[count..];
        offset += count as u64;
    }
    Ok(())
}

pub(crate) fn write_all_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let count = file.seek_write(bytes, checked(offset)?)?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = &bytes[count..];
        offset += count as u64;
    }
    Ok(())
}

/// Offsets are signed, and negative ones mean "at the end" or "at the cursor".
fn checked(offset: u64) -> io::Result<u64> {
    i64::try_from(offset).map(|_| offset).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// Opens a directory for [`sync_all`], which needs one of the two rights to add an entry. In the
/// root of the system drive, users have only the second.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    let open = |access| {
        OpenOptions::new().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)
    };
    open(FILE_ADD_FILE).or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => open(FILE_ADD_SUBDIRECTORY),
        _ => Err(error),
    })
}

/// `FlushFileBuffers`, which also flushes the drive's cache.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// On NTFS, flushing a directory persists its entries ([MS-FSA], "Server Requests Flushing Cached
/// Data").
///
/// [MS-FSA]: https://learn.microsoft.com/en-us/openspecs/windows_protocols/ms-fsa/0de7dc40-9627-437e-a4df-c4696cdc3d02
pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub(crate) fn space(dir: &Path) -> io::Result<DiskSpace> {
    // The query succeeds for a missing directory, and would not follow a link to another volume.
    let found = fs4::statvfs(dir.canonicalize()?)?;
    Ok(DiskSpace { capacity: found.total_space(), free: found.available_space() })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_codes_of_a_file_that_is_not_shared_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let [held, other] = ["held", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "").unwrap();
        let _scanner =
            OpenOptions::new().write(true).create_new(true).share_mode(0).open(&held).unwrap();
        let code = |result: io::Result<()>| result.unwrap_err().raw_os_error().unwrap();
        assert!(IN_USE.contains(&code(File::open(&held).map(drop))));
        assert!(IN_USE.contains(&code(fs::remove_file(&held))));
        assert!(RENAME_IN_USE.contains(&code(fs::rename(&held, &other))));
        assert!(RENAME_IN_USE.contains(&code(fs::rename(&other, &held))));
    }
}
