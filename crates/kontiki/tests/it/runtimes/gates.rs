//! A disk that can hold a snapshot or a restore in the middle of its file.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex},
};

use kontiki::{Disk, DiskFile, DiskLock, DiskSpace};
use kontiki_disk::sim::SimDisk;

use crate::common::{WAIT_LIMIT, eventually};

/// Smaller accesses are for the header or the trailer of a snapshot file.
const DATA_BYTES_MIN: usize = 4096;

/// The gates of one disk. They are open at first.
#[derive(Debug, Default)]
pub(super) struct Gates {
    /// Holds the writes to a snapshot that the member creates.
    pub(super) snapshot: Gate,
    /// Holds the reads from a complete snapshot.
    pub(super) restore: Gate,
}

#[derive(Debug, Default)]
pub(super) struct Gate {
    state: Mutex<GateState>,
    opened: Condvar,
}

#[derive(Debug, Default)]
struct GateState {
    is_closed: bool,
    /// The bytes that have arrived since the gate was last closed.
    bytes: usize,
}

impl Gate {
    pub(super) fn close(&self) {
        *self.state.lock().unwrap() = GateState { is_closed: true, bytes: 0 };
    }

    pub(super) fn open(&self) {
        self.state.lock().unwrap().is_closed = false;
        self.opened.notify_all();
    }

    /// Returns the number of bytes that have arrived since the gate was last closed.
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().unwrap().bytes
    }

    pub(super) async fn wait_for_arrival(&self) {
        eventually("a thread waits at the gate", || async { (0 < self.bytes()).then_some(()) })
            .await;
    }

    fn pass(&self, bytes: usize) {
        if DATA_BYTES_MIN <= bytes {
            let mut state = self.state.lock().unwrap();
            state.bytes += bytes;
            // The limit lets a test end that has failed with a closed gate.
            drop(self.opened.wait_timeout_while(state, 2 * WAIT_LIMIT, |it| it.is_closed));
        }
    }
}

/// Unlike a `HookedDisk`, it reports free space and can preallocate.
#[derive(Debug)]
pub(super) struct GatedDisk {
    pub(super) disk: SimDisk,
    pub(super) gates: Arc<Gates>,
}

impl GatedDisk {
    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let name = path.file_name().unwrap().to_string_lossy();
        let stage = if name.starts_with("making-") {
            Stage::Writing
        } else if name.ends_with(".snap") {
            Stage::Complete
        } else {
            return file;
        };
        Arc::new(SnapshotFile { file, stage, gates: Arc::clone(&self.gates) })
    }
}

impl Disk for GatedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, self.disk.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, self.disk.create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.disk.space(dir)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Writing,
    Complete,
}

#[derive(Debug)]
struct SnapshotFile {
    file: Arc<dyn DiskFile>,
    stage: Stage,
    gates: Arc<Gates>,
}

impl DiskFile for SnapshotFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.stage == Stage::Complete {
            self.gates.restore.pass(buf.len());
        }
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.gates.snapshot.pass(bytes.len());
        self.file.write_at(offset, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn try_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.try_uncache(offset, len)
    }
}
