//! Fails a snapshot or a backup before it fills the disk of a database.
//!
//! The destination is an arbitrary writer, so only the free space shows whether it uses that disk.

#![cfg_attr(not(feature = "serde"), expect(unreachable_pub, reason = "`db` exports the items"))]

use std::{
    io::{self, Write},
    sync::Arc,
};

use kontiki_disk::DiskSpace;

/// The free space is measured again after at most this many bytes.
const STEP_BYTES: usize = 256 << 10;

/// Returns the size and the free space of a disk, if they are known.
pub type SpaceProbe = Arc<dyn Fn() -> Option<DiskSpace> + Send + Sync>;

/// Returns the free space below which a database's disk counts as full.
pub(crate) fn reserve_bytes(space: DiskSpace) -> u64 {
    (space.capacity / 8).min(64 << 20)
}

/// Returns the free space that a copy of a database must leave on its disk.
///
/// The result keeps the node writable. On a disk that is already almost full, it still allows a small
/// copy, or one to another disk.
#[must_use]
pub fn space_to_keep(space: DiskSpace) -> u64 {
    (reserve_bytes(space) / 4 * 5).min(space.free / 4 * 3)
}

pub(crate) struct SpaceGuard<W> {
    to: W,
    probe: Option<SpaceProbe>,
    free_min: u64,
    /// The bytes that may be written before the next measurement.
    allowance: usize,
}

impl<W> SpaceGuard<W> {
    pub(crate) fn new(to: W, probe: Option<SpaceProbe>) -> Self {
        let free_min = probe.as_ref().and_then(|probe| probe()).map_or(0, space_to_keep);
        Self { to, probe, free_min, allowance: 0 }
    }
}

impl<W: Write> Write for SpaceGuard<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(probe) = &self.probe else { return self.to.write(bytes) };
        if self.allowance == 0 {
            if probe().is_some_and(|space| space.free < self.free_min) {
                return Err(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "the copy would fill the database's disk; free space",
                ));
            }
            self.allowance = STEP_BYTES;
        }
        let written = self.to.write(&bytes[..bytes.len().min(self.allowance)])?;
        self.allowance -= written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}
