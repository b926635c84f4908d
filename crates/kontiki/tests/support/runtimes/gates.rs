//! Disk hooks that can hold a snapshot or a restore in the middle of its file.

use std::{
    io,
    path::Path,
    sync::{Arc, Condvar, Mutex},
};

use kontiki::{
    Disk,
    storage::{DiskFile, DiskSpace},
};
use kontiki_test_support::DiskHooks;

use crate::support::{WAIT_LIMIT, eventually};

/// Smaller accesses are for the header or the trailer of a snapshot file.
const DATA_BYTES_MIN: usize = 4096;

/// The gates of one disk. They are open at first.
#[derive(Debug, Default)]
pub(crate) struct Gates {
    /// Holds the writes to a snapshot that the member creates.
    pub(crate) snapshot: Gate,
    /// Holds the reads from a complete snapshot.
    pub(crate) restore: Gate,
    /// Holds the writes to all other files.
    pub(crate) log: Gate,
}

#[derive(Debug, Default)]
pub(crate) struct Gate {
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
    pub(crate) fn close(&self) {
        *self.state.lock().unwrap() = GateState { is_closed: true, bytes: 0 };
    }

    pub(crate) fn open(&self) {
        self.state.lock().unwrap().is_closed = false;
        self.opened.notify_all();
    }

    /// Returns the number of bytes that have arrived since the gate was last closed.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().unwrap().bytes
    }

    pub(crate) async fn wait_for_arrival(&self) {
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

/// Puts the snapshot files of a disk behind its gates.
#[derive(Debug)]
pub(crate) struct GateHooks {
    gates: Arc<Gates>,
    /// `None` for the disk itself and for its other files.
    stage: Option<Stage>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Writing,
    Complete,
    Other,
}

impl GateHooks {
    pub(crate) fn new(gates: &Arc<Gates>) -> Arc<Self> {
        Arc::new(Self { gates: Arc::clone(gates), stage: None })
    }
}

impl DiskHooks for GateHooks {
    fn for_file(&self, path: &Path) -> Option<Arc<dyn DiskHooks>> {
        let name = path.file_name().unwrap().to_string_lossy();
        let stage = if name.starts_with("making-") {
            Stage::Writing
        } else if name.ends_with(".snap") {
            Stage::Complete
        } else {
            Stage::Other
        };
        Some(Arc::new(Self { gates: Arc::clone(&self.gates), stage: Some(stage) }))
    }

    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.stage == Some(Stage::Complete) {
            self.gates.restore.pass(buf.len());
        }
        file.read_at(offset, buf)
    }

    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.stage == Some(Stage::Other) {
            self.gates.log.pass(bytes.len());
        } else if self.stage.is_some() {
            self.gates.snapshot.pass(bytes.len());
        }
        file.write_at(offset, bytes)
    }

    fn allocate(&self, file: &dyn DiskFile, len: u64) -> io::Result<()> {
        file.allocate(len)
    }

    fn space(&self, disk: &dyn Disk, dir: &Path) -> io::Result<DiskSpace> {
        disk.space(dir)
    }
}
