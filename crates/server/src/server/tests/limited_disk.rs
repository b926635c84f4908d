//! A real directory with a limited capacity, which needs no privileges.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use kontiki::{
    Disk, RealDisk,
    storage::{DiskFile, DiskSpace},
};
use kontiki_test_support::{DiskHooks, HookedDisk};

/// Counts the files that are created through it. A removed file counts until it is closed.
#[derive(Debug)]
pub(super) struct LimitedDisk {
    usage: Arc<Mutex<Usage>>,
    files: Mutex<BTreeMap<PathBuf, Arc<Allocation>>>,
}

#[derive(Debug, Default)]
struct Usage {
    capacity: u64,
    used: u64,
    /// No file can be created in this directory.
    full_dir: Option<PathBuf>,
    rejections: usize,
    reported_free: Option<u64>,
}

impl Usage {
    fn reject(&mut self) -> io::Error {
        self.rejections += 1;
        io::ErrorKind::StorageFull.into()
    }
}

/// The space of one file.
#[derive(Debug)]
struct Allocation {
    usage: Arc<Mutex<Usage>>,
    bytes: Mutex<u64>,
}

impl Allocation {
    fn resize(&self, new_size: impl FnOnce(u64) -> u64) -> io::Result<()> {
        let (mut bytes, mut usage) = (self.bytes.lock().unwrap(), self.usage.lock().unwrap());
        let size = new_size(*bytes);
        let used = usage.used - *bytes + size;
        if *bytes < size && usage.capacity < used {
            return Err(usage.reject());
        }
        (*bytes, usage.used) = (size, used);
        Ok(())
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.resize(|_| 0).unwrap();
    }
}

impl LimitedDisk {
    pub(super) fn new(capacity: u64) -> Arc<Self> {
        let usage = Arc::new(Mutex::new(Usage { capacity, ..Usage::default() }));
        Arc::new(Self { usage, files: Mutex::default() })
    }

    /// The number of operations that have failed with `ENOSPC`.
    pub(super) fn rejections(&self) -> usize {
        self.usage.lock().unwrap().rejections
    }

    /// The size of the files that are removed, but still open.
    pub(super) fn removed_bytes(&self) -> u64 {
        let files = self.files.lock().unwrap();
        let named: u64 = files.values().map(|file| *file.bytes.lock().unwrap()).sum();
        self.usage.lock().unwrap().used.saturating_sub(named)
    }

    /// Overrides the free space that is reported, but not what can be written.
    pub(super) fn set_reported_free(&self, bytes: Option<u64>) {
        self.usage.lock().unwrap().reported_free = bytes;
    }

    /// Makes the creation of files in `dir` fail with `ENOSPC`.
    pub(super) fn set_full_dir(&self, dir: Option<PathBuf>) {
        self.usage.lock().unwrap().full_dir = dir;
    }

    /// Returns the real disk with this limit.
    pub(super) fn disk(self: &Arc<Self>) -> Arc<HookedDisk> {
        HookedDisk::new(RealDisk, Arc::clone(self))
    }
}

impl DiskHooks for LimitedDisk {
    fn for_file(&self, path: &Path) -> Option<Arc<dyn DiskHooks>> {
        let empty = || Arc::new(Allocation { usage: Arc::clone(&self.usage), bytes: 0.into() });
        let mut files = self.files.lock().unwrap();
        let allocation = Arc::clone(files.entry(path.to_owned()).or_insert_with(empty));
        Some(allocation)
    }

    fn before_create(&self, path: &Path) -> io::Result<()> {
        let mut usage = self.usage.lock().unwrap();
        if usage.full_dir.as_deref() == path.parent() {
            return Err(usage.reject());
        }
        Ok(())
    }

    fn before_rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.files.lock().unwrap();
        if let Some(allocation) = files.remove(from) {
            files.insert(to.to_owned(), allocation);
        }
        Ok(())
    }

    fn before_remove(&self, path: &Path) -> io::Result<()> {
        self.files.lock().unwrap().remove(path);
        Ok(())
    }

    fn space(&self, _: &dyn Disk, _: &Path) -> io::Result<DiskSpace> {
        let usage = self.usage.lock().unwrap();
        let free = usage.reported_free.unwrap_or(usage.capacity - usage.used);
        Ok(DiskSpace { capacity: usage.capacity, free })
    }

    fn is_durable(&self) -> bool {
        false
    }
}

impl DiskHooks for Allocation {
    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.resize(|size| size.max(offset + bytes.len() as u64))?;
        file.write_at(offset, bytes)
    }

    fn before_set_len(&self, len: u64) -> io::Result<()> {
        self.resize(|_| len)
    }

    fn on_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn is_durable(&self) -> bool {
        false
    }
}
