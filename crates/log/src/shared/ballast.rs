//! A ballast file that reserves disk space for the registry, so that groups can be deleted on a
//! full disk.

use std::{path::Path, sync::Arc};

use kontiki_disk::{Disk, DiskFile};

use crate::LogError;

const BYTES: u64 = 128 << 10;

/// The space that is released at a time. It covers a new block in both copies of the registry.
const STEP_BYTES: usize = 16 << 10;

/// The ballast file. Its contents are never read, so errors are ignored.
#[derive(Debug)]
pub(super) struct Ballast {
    file: Option<Arc<dyn DiskFile>>,
    len: u64,
}

impl Ballast {
    pub(super) fn open(disk: &dyn Disk, root: &Path) -> Self {
        let path = root.join("registry-reserve");
        let file = disk.open(&path).or_else(|_| disk.create(&path)).ok();
        let len = file.as_ref().and_then(|file| file.len().ok()).unwrap_or_default();
        Self { file, len }
    }

    /// Runs `write`. While it fails with a full disk, releases space and retries.
    pub(super) fn retry_with_space(
        &mut self,
        mut write: impl FnMut() -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        loop {
            match (write(), &self.file) {
                (Err(LogError::NoSpace { .. }), Some(file)) if 0 < self.len => {
                    self.len = self.len.saturating_sub(STEP_BYTES as u64);
                    drop(file.set_len(self.len).and_then(|()| file.sync_data()));
                }
                (result, _) => return result,
            }
        }
    }

    /// Reallocates as much of the released space as is available.
    pub(super) fn replenish(&mut self) {
        let Some(file) = self.file.as_ref().filter(|_| self.len < BYTES) else { return };
        let missing = vec![0; usize::try_from(BYTES - self.len).unwrap_or_default()];
        drop(file.write_at(self.len, &missing).and_then(|()| file.sync_data()));
        self.len = file.len().unwrap_or(self.len);
    }
}
