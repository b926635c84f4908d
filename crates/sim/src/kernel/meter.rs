//! Measures the resources that a job uses.
//!
//! A simulated job runs at one instant. Its owner then reads the [`Meter`], and keeps the job's
//! thread occupied for as long as the work would have taken.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki_disk::{Disk, DiskFile, DiskLock, DiskSpace, HeldFile};

use super::lock;

/// The bandwidth that a sync or a directory operation uses.
const METADATA_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The computation time.
    pub(crate) time: Duration,
    /// The bytes that were read or written.
    pub(crate) disk_bytes: usize,
}

/// Accumulates the usage of the running job. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(Arc<Mutex<Usage>>);

impl Meter {
    pub(crate) fn add_time(&self, time: Duration) {
        let mut usage = lock(&self.0);
        usage.time = usage.time.saturating_add(time);
    }

    pub(crate) fn time(&self) -> Duration {
        lock(&self.0).time
    }

    /// Returns the usage and resets it.
    pub(crate) fn take(&self) -> Usage {
        std::mem::take(&mut lock(&self.0))
    }

    fn add_disk_bytes(&self, bytes: usize) {
        lock(&self.0).disk_bytes += bytes;
    }
}

/// A disk that reports its traffic to a [`Meter`]. It has no page cache: every read counts.
#[derive(Debug)]
pub(crate) struct MeteredDisk<D>(pub(crate) D, pub(crate) Meter);

#[derive(Debug)]
struct MeteredFile(Arc<dyn DiskFile>, Meter);

impl<D> MeteredDisk<D> {
    fn for_metadata(&self) -> &D {
        self.1.add_disk_bytes(METADATA_BYTES);
        &self.0
    }
}

impl<D: Disk> Disk for MeteredDisk<D> {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.for_metadata().create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.for_metadata().list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(MeteredFile(self.for_metadata().open(path)?, self.1.clone())))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(MeteredFile(self.for_metadata().create(path)?, self.1.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.for_metadata().rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.for_metadata().remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.for_metadata().remove_dir(dir)
    }

    fn hold(&self, path: &Path) -> Option<HeldFile> {
        self.0.hold(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.for_metadata().sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.0.space(dir)
    }
}

impl DiskFile for MeteredFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buf).inspect(|()| self.1.add_disk_bytes(buf.len()))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes).inspect(|()| self.1.add_disk_bytes(bytes.len()))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.add_disk_bytes(METADATA_BYTES);
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.1.add_disk_bytes(METADATA_BYTES);
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len).inspect(|()| self.1.add_disk_bytes(METADATA_BYTES))
    }

    fn link_count(&self) -> io::Result<u64> {
        self.0.link_count()
    }

    fn try_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        self.0.try_uncache(offset, len)
    }
}
