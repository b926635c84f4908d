//! The real file system, through `std::fs`.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use crate::{
    BackgroundSync, Disk, DiskFile, DiskLock, DiskSpace, permissions, platform,
    retry::{has_code, retry},
    wait_out,
};

/// The local file system.
///
/// Operations retry with backoff while the system is out of file descriptors or memory. Syncs are
/// never retried, because the state of the written data is unknown after a failed sync.
///
/// A sync flushes the drive's cache: it is `fdatasync` on Linux, `F_FULLFSYNC` on macOS and
/// `FlushFileBuffers` on Windows. On Windows, only NTFS makes directory entries durable on request.
///
/// On Unix, new directories get the mode 0700, and new files 0600. On Windows, they inherit the access
/// control list of their parent.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        for (holder, dir) in ancestors_with_parents(dir) {
            let is_here = dir.is_dir();
            if !is_here {
                match platform::create_private_dir(dir) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
                    result => result?,
                }
            }
            // An existing directory may not be durable: its creator may have crashed before syncing
            // the parent, or never synced it. Skip the sync only if the parent is inaccessible.
            match self.sync_dir(holder) {
                Err(error) if is_here && is_inaccessible(&error) => {}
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
        RealFile::open(path, OpenOptions::new().read(true).write(true))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        RealFile::open(path, platform::private_file().read(true).write(true).create_new(true))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry(format_args!("rename {}", from.display()), platform::RENAME_IN_USE, || {
            fs::rename(from, to)
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        wait_out(format_args!("remove {}", path.display()), || fs::remove_file(path))
    }

    #[cfg(target_os = "linux")]
    fn hold(&self, path: &Path) -> Option<crate::HeldFile> {
        crate::reclaim::background::hold(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        wait_out(format_args!("remove {}", dir.display()), || fs::remove_dir(dir))
    }

    fn make_private(&self, dir: &Path, names: &[&str]) {
        permissions::make_private(dir, names);
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = wait_out(format_args!("open {}", dir.display()), || platform::open_dir(dir))?;
        match platform::sync_all(&dir) {
            // The file system cannot sync directories, so there is no further way to make the
            // entries durable.
            Err(error) if has_code(&error, platform::SYNC_UNSUPPORTED) => Ok(()),
            result => result,
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        // The file is kept after unlocking. Removing it would allow two processes to lock different
        // files with the same name.
        let mut options = platform::private_file();
        let file = open(path, options.read(true).write(true).create(true).truncate(false))?;
        file.try_lock()?;
        Ok(Box::new(RealLock { file }))
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        platform::space(dir).map(or_unlimited)
    }
}

/// Larger than any disk, and small enough for sums not to overflow.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// ramfs, an unlimited tmpfs and some FUSE file systems report no blocks. They count as unlimited.
const fn or_unlimited(space: DiskSpace) -> DiskSpace {
    if space.capacity == 0 {
        return DiskSpace { capacity: UNLIMITED_BYTES, free: UNLIMITED_BYTES };
    }
    space
}

fn open(path: &Path, options: &OpenOptions) -> io::Result<File> {
    wait_out(format_args!("open {}", path.display()), || options.open(path))
}

/// Each directory of the path with its parent, as `(parent, directory)`, outermost first.
fn ancestors_with_parents(dir: &Path) -> Vec<(&Path, &Path)> {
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

fn is_inaccessible(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

#[derive(Debug)]
struct RealFile {
    file: File,
    #[cfg(target_os = "linux")]
    _counted: crate::reclaim::handles::Counted,
}

impl RealFile {
    fn open(path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn DiskFile>> {
        let attempt = || Self::try_open(path, options);
        Ok(Arc::new(wait_out(format_args!("open {}", path.display()), attempt)?))
    }

    #[cfg(target_os = "linux")]
    fn try_open(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        let (file, counted) = crate::reclaim::handles::Counted::open(|| options.open(path))?;
        Ok(Self { file, _counted: counted })
    }

    #[cfg(not(target_os = "linux"))]
    fn try_open(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        Ok(Self { file: options.open(path)? })
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        wait_out("read a file", || platform::read_exact_at(&self.file, buf, offset))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // Retrying after a partial write is safe: it writes the same bytes at the same offset.
        wait_out("write a file", || platform::write_all_at(&self.file, bytes, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        platform::sync_data(&self.file)
    }

    fn start_sync(&self) -> io::Result<BackgroundSync> {
        let spawned = self.file.try_clone().and_then(|file| {
            let sync = move || platform::sync_data(&file);
            thread::Builder::new().name("kontiki-sync".into()).spawn(sync)
        });
        match spawned {
            Ok(thread) => Ok(BackgroundSync::running_on(thread)),
            // The system is out of file descriptors or threads.
            Err(_) => self.sync_data().map(|()| BackgroundSync::default()),
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        wait_out("resize a file", || self.file.set_len(len))
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        wait_out("allocate a file", || platform::allocate(&self.file, len))
    }

    #[cfg(unix)]
    fn link_count(&self) -> io::Result<u64> {
        platform::link_count(&self.file)
    }

    #[cfg(target_os = "linux")]
    fn try_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        platform::uncache(&self.file, offset, len)
    }
}

/// The kernel releases the lock when the file is closed, including when the process dies.
#[derive(Debug)]
struct RealLock {
    file: File,
}

impl DiskLock for RealLock {}

/// Closing the file is not enough while a child process that is starting shares its descriptor.
impl Drop for RealLock {
    fn drop(&mut self) {
        drop(self.file.unlock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_released_while_its_descriptor_is_shared() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let file = File::create(&path).unwrap();
        file.try_lock().unwrap();
        let _inherited = file.try_clone().unwrap();
        drop(RealLock { file });
        RealDisk.lock(&path).unwrap();
    }

    #[test]
    fn a_file_system_without_a_size_is_unlimited() {
        assert_eq!(or_unlimited(DiskSpace { capacity: 0, free: 0 }).free, UNLIMITED_BYTES);
        let full = DiskSpace { capacity: 32_768, free: 0 };
        assert_eq!(or_unlimited(full), full);
    }

    #[test]
    fn space_is_reported_only_for_an_existing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let space = RealDisk.space(dir.path()).unwrap();
        assert!(0 < space.free && space.free <= space.capacity, "{space:?}");
        let error = RealDisk.space(&dir.path().join("none")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn reads_and_writes_are_positional() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("file")).unwrap();
        file.write_at(4, b"tail").unwrap();
        file.write_at(1, b"a").unwrap();
        let mut read = [1; 8];
        file.read_at(0, &mut read).unwrap();
        assert_eq!(&read, b"\0a\0\0tail");
        for offset in [1, 8, 9] {
            let error = file.read_at(offset, &mut read).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{offset}");
        }
        assert!(file.write_at(u64::MAX, b"x").is_err());
        assert_eq!(file.len().unwrap(), 8);
    }

    /// Segments are recycled and snapshots are removed while readers have them open.
    #[test]
    fn an_open_file_can_be_renamed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        let file = RealDisk.create(&old).unwrap();
        RealDisk.rename(&old, &new).unwrap();
        file.write_at(0, b"data").unwrap();
        RealDisk.remove(&new).unwrap();
        RealDisk.sync_dir(dir.path()).unwrap();
        let mut read = [0; 4];
        file.read_at(0, &mut read).unwrap();
        assert_eq!(&read, b"data");
    }

    #[test]
    fn a_lock_excludes_its_own_process_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let lock = RealDisk.lock(&path).unwrap();
        assert_eq!(RealDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        RealDisk.lock(&path).unwrap();
    }

    /// Like some network and FUSE file systems, procfs does not support `fsync` on directories.
    #[cfg(target_os = "linux")]
    #[test]
    fn an_unsupported_directory_sync_is_not_an_error() {
        let dir = Path::new("/proc");
        let error = File::open(dir).and_then(|dir| dir.sync_all()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        RealDisk.sync_dir(dir).unwrap();
        RealDisk.create_dir_all(&dir.join("self")).unwrap();
    }

    /// If a new data directory's entry is not durable, a power failure loses the log and all its
    /// votes.
    #[test]
    fn every_ancestor_directory_is_synced() {
        let names = |dir: &'static str| -> Vec<(&str, &str)> {
            let names = ancestors_with_parents(Path::new(dir)).into_iter();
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

    /// Eviction must not discard unsynced data.
    #[test]
    fn evicted_data_can_still_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("file")).unwrap();
        let bytes: Vec<u8> = (0..1 << 20).map(|at: u32| at.to_le_bytes()[1]).collect();
        file.write_at(0, &bytes).unwrap();
        for is_synced in [false, true] {
            assert_eq!(file.try_uncache(0, 1 << 20).is_ok(), cfg!(target_os = "linux"));
            let mut read = vec![0; 1 << 20];
            file.read_at(0, &mut read).unwrap();
            assert!(read == bytes, "synced: {is_synced}");
            file.sync_data().unwrap();
        }
    }

    #[test]
    fn syncing_a_missing_directory_fails() {
        let dir = tempfile::tempdir().unwrap();
        let error = RealDisk.sync_dir(&dir.path().join("none")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
