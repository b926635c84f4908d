//! The real file system, through `std::fs`.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{Disk, DiskFile, DiskLock, DiskSpace, wait_out};

/// The local file system.
///
/// Operations retry with backoff while the system is out of file descriptors or memory. Syncs are
/// never retried, because the state of the written data is unknown after a failed sync.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        for (holder, dir) in names_on_the_way(dir) {
            let is_here = dir.is_dir();
            if !is_here {
                match fs::create_dir(dir) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
                    result => result?,
                }
            }
            // Who made one that is here may have died before its name was durable, or may never
            // have seen to that. In a directory that is closed to us it is not our affair.
            match self.sync_dir(holder) {
                Err(error) if is_here && is_closed(&error) => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        wait_out(format_args!("list {}", dir.display()), || {
            let mut names = Vec::new();
            for item in fs::read_dir(dir)? {
                let item = item?;
                if item.file_type()?.is_file() {
                    names.push(PathBuf::from(item.file_name()));
                }
            }
            names.sort_unstable();
            Ok(names)
        })
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = open(path, OpenOptions::new().read(true).write(true))?;
        Ok(Arc::new(RealFile { file }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = open(path, OpenOptions::new().read(true).write(true).create_new(true))?;
        Ok(Arc::new(RealFile { file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        wait_out(format_args!("rename {}", from.display()), || fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        wait_out(format_args!("remove {}", path.display()), || fs::remove_file(path))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        wait_out(format_args!("remove {}", dir.display()), || fs::remove_dir(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match open(dir, OpenOptions::new().read(true))?.sync_all() {
            // The file system has no such call for directories (EINVAL, ENOTSUP): it keeps names in
            // its own way, and there is nothing more that can be done for them.
            Err(error) if is_no_such_call(&error) => Ok(()),
            result => result,
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        // The file stays when the lock goes: to remove it would open a window in which two
        // processes lock two files of the same name.
        let mut options = OpenOptions::new();
        let file = open(path, options.read(true).write(true).create(true).truncate(false))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealLock { _file: file })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        let found = rustix::fs::statvfs(dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(DiskSpace { capacity: bytes(found.f_blocks), free: bytes(found.f_bavail) })
    }
}

fn open(path: &Path, options: &OpenOptions) -> io::Result<File> {
    wait_out(format_args!("open {}", path.display()), || options.open(path))
}

/// The directories that have to be there, from the outermost on, each after the one that holds its
/// name.
fn names_on_the_way(dir: &Path) -> Vec<(&Path, &Path)> {
    let mut names = Vec::new();
    for dir in dir.ancestors() {
        if let Some(holder) = dir.parent() {
            let is_here = holder.as_os_str().is_empty();
            names.push((if is_here { Path::new(".") } else { holder }, dir));
        }
    }
    names.reverse();
    names
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

fn is_no_such_call(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

#[derive(Debug)]
struct RealFile {
    file: File,
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        wait_out("read a file", || self.file.read_exact_at(buf, offset))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // What an attempt has written of it is written again, the same bytes at the same place.
        wait_out("write a file", || self.file.write_all_at(bytes, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        wait_out("resize a file", || self.file.set_len(len))
    }

    #[cfg(target_os = "linux")]
    fn uncache(&self, offset: u64, len: u64) {
        use rustix::fs::{Advice, fadvise};
        if let Some(len) = std::num::NonZeroU64::new(len) {
            // A system that knows no such advice reads from its cache.
            fadvise(&self.file, offset, Some(len), Advice::DontNeed).unwrap_or_default();
        }
    }
}

/// The kernel frees the lock when the file is closed, be it by the death of the process.
#[derive(Debug)]
struct RealLock {
    _file: File,
}

impl DiskLock for RealLock {}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some file systems of networks and of users have no `fsync` for directories. Nor has this one.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_directory_that_cannot_be_synced_is_no_failure() {
        let dir = Path::new("/proc");
        let error = File::open(dir).and_then(|dir| dir.sync_all()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        RealDisk.sync_dir(dir).unwrap();
        RealDisk.create_dir_all(&dir.join("self")).unwrap();
    }

    /// The data directory of a new server, with all that was made for it: without its name in its
    /// parent a power failure takes the log and every vote in it.
    #[test]
    fn every_name_on_the_way_is_made_durable() {
        let names = |dir: &'static str| -> Vec<(&str, &str)> {
            let names = names_on_the_way(Path::new(dir)).into_iter();
            names.map(|(a, b)| (a.to_str().unwrap(), b.to_str().unwrap())).collect()
        };
        assert_eq!(
            names("/srv/kv/member"),
            [("/", "/srv"), ("/srv", "/srv/kv"), ("/srv/kv", "/srv/kv/member")]
        );
        assert_eq!(names("kv/member"), [(".", "kv"), ("kv", "kv/member")]);
        assert_eq!((names("/"), names("")), (vec![], vec![]));
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a").join("b");
        for _ in 0..2 {
            RealDisk.create_dir_all(&deep).unwrap();
            assert!(deep.is_dir());
        }
    }

    /// It would have lost what no disk has yet.
    #[test]
    fn what_is_taken_out_of_the_cache_can_still_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("file")).unwrap();
        let bytes: Vec<u8> = (0..1 << 20).map(|at: u32| at.to_le_bytes()[1]).collect();
        file.write_at(0, &bytes).unwrap();
        for is_synced in [false, true] {
            file.uncache(0, 1 << 20);
            let mut read = vec![0; 1 << 20];
            file.read_at(0, &mut read).unwrap();
            assert!(read == bytes, "synced: {is_synced}");
            file.sync_data().unwrap();
        }
    }

    #[test]
    fn a_directory_that_is_not_there_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let error = RealDisk.sync_dir(&dir.path().join("none")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
