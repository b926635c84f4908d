//! A [`Disk`] wrapper that lets a test observe, delay or fail individual operations.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{Disk, DiskFile, DiskLock, DiskSpace, HeldFile};

/// The operations of a [`HookedDisk`] that a test can intercept. Most pass through by default.
///
/// If a `before_` hook returns an error, the operation fails without reaching the wrapped disk.
#[expect(clippy::missing_errors_doc, reason = "the errors are those that a test injects")]
pub trait DiskHooks: fmt::Debug + Send + Sync + 'static {
    /// Runs before an existing file is opened.
    fn before_open(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file is created.
    fn before_create(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file is renamed.
    fn before_rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file is removed.
    fn before_remove(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a directory is synced.
    fn before_sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file is locked.
    fn before_lock(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Runs before a file is synced.
    fn before_sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    /// Replaces the eviction of a range of a file from the page cache.
    fn on_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Replaces a read from `file`, so that a test can return corrupt data.
    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        file.read_at(offset, buf)
    }

    /// Replaces a write to `file`, so that a test can inject a short write.
    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        file.write_at(offset, bytes)
    }

    /// Runs before the length of a file is set.
    fn before_set_len(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Replaces the preallocation of `file`. Unsupported by default, so that files grow through
    /// [`write_at`](Self::write_at).
    fn allocate(&self, _file: &dyn DiskFile, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces the query for the free space of `disk`. Unsupported by default, because the actual
    /// space would contradict an injected `ENOSPC`.
    fn space(&self, _disk: &dyn Disk, _dir: &Path) -> io::Result<DiskSpace> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether syncs reach the wrapped disk. A test that loses no power is faster without them.
    fn is_durable(&self) -> bool {
        true
    }

    /// Returns the hooks for a file that has just been opened or created, or `None` to use these.
    fn for_file(&self, _path: &Path) -> Option<Arc<dyn DiskHooks>> {
        None
    }
}

/// Forwards operations to another disk, through [`DiskHooks`].
///
/// The optional method `remove_dir` keeps its default implementation.
#[derive(Debug)]
pub struct HookedDisk {
    disk: Box<dyn Disk>,
    hooks: Arc<dyn DiskHooks>,
}

impl HookedDisk {
    /// Wraps `disk`. A test keeps a clone of `hooks` to control them while the disk is in use.
    pub fn new(disk: impl Disk, hooks: Arc<impl DiskHooks>) -> Arc<Self> {
        Arc::new(Self { disk: Box::new(disk), hooks })
    }

    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let hooks = self.hooks.for_file(path).unwrap_or_else(|| Arc::clone(&self.hooks));
        Arc::new(HookedFile { file, hooks })
    }
}

impl Disk for HookedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.hooks.before_open(path)?;
        Ok(self.wrap(path, self.disk.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.hooks.before_create(path)?;
        Ok(self.wrap(path, self.disk.create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.hooks.before_rename(from, to)?;
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.hooks.before_remove(path)?;
        self.disk.remove(path)
    }

    fn hold(&self, path: &Path) -> Option<HeldFile> {
        self.disk.hold(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.hooks.before_sync_dir(dir)?;
        if self.hooks.is_durable() { self.disk.sync_dir(dir) } else { Ok(()) }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.hooks.before_lock(path)?;
        self.disk.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.hooks.space(&*self.disk, dir)
    }
}

#[derive(Debug)]
struct HookedFile {
    file: Arc<dyn DiskFile>,
    hooks: Arc<dyn DiskHooks>,
}

impl DiskFile for HookedFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.hooks.read_at(&*self.file, offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.hooks.write_at(&*self.file, offset, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.hooks.before_sync_data()?;
        if self.hooks.is_durable() { self.file.sync_data() } else { Ok(()) }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.hooks.before_set_len(len)?;
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.hooks.allocate(&*self.file, len)
    }

    fn link_count(&self) -> io::Result<u64> {
        self.file.link_count()
    }

    fn try_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        self.hooks.on_uncache(offset, len)
    }
}
