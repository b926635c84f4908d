//! Space that puts leave free, so that deletions and compaction always find some: on the disk, and below
//! the quota, if there is one.
//!
//! ```text
//!   │ the store, and all else on its disk │ free │ reserve │
//!                                          puts ►│ deletions, compaction ►│
//! ```

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use rustix::fs::{StatVfs, statvfs};

use crate::{Faults, ServerConfig, storage::data_dir::log_dir};

/// Two files of the store can be written anew, and what was accepted before the disk was full finds
/// its place.
const BYTES_MAX: u64 = 256 << 20;

/// On a small disk no more than this part of it.
const PART_MAX: u64 = 8;

/// No more than this part of a disk is kept as log for servers that are behind.
const LOG_PART_MAX: u64 = 4;

/// Below the quota by this part of it, the store counts as having room again.
const QUOTA_PART: u64 = 50;

/// What is kept free on the disk of the store, and how much the store may hold.
#[derive(Debug)]
pub(crate) struct Reserve {
    dir: PathBuf,
    /// If somebody has said how much.
    bytes: Option<u64>,
    /// `u64::MAX` if there is none.
    quota: u64,
    faults: Option<Faults>,
    is_touched: AtomicBool,
}

impl Reserve {
    pub(crate) fn new(dir: PathBuf, bytes: Option<u64>, quota: Option<u64>) -> Self {
        let quota = quota.unwrap_or(u64::MAX);
        Self { dir, bytes, quota, faults: None, is_touched: AtomicBool::new(false) }
    }

    /// The disk may count as full on purpose.
    pub(crate) fn with_faults(self, faults: Option<Faults>) -> Self {
        Self { faults, ..self }
    }

    /// Whether only what needs no space may be taken.
    pub(crate) fn is_touched(&self) -> bool {
        self.is_touched.load(Ordering::Relaxed)
    }

    /// Looks at the disk, which may take its time, while the store holds `held` bytes. Returns how many
    /// bytes are free, if the file system says.
    pub(crate) fn look(&self, held: u64) -> Option<u64> {
        let found = statvfs(&self.dir).ok()?;
        let free = match &self.faults {
            Some(faults) if faults.is_disk_full() => 0,
            _ => found.f_bavail.saturating_mul(found.f_frsize),
        };
        let bytes = self.bytes.unwrap_or(BYTES_MAX.min(size(&found) / PART_MAX));
        let was_touched = self.is_touched();
        let is_touched =
            is_touched(free, bytes, was_touched) || is_over(held, self.quota, was_touched);
        self.is_touched.store(is_touched, Ordering::Relaxed);
        Some(free)
    }
}

/// How large the log may grow for servers that are behind. One that is gone would fill a small
/// disk else, and nothing but its return could make room.
pub(crate) fn log_bytes_max(config: &ServerConfig) -> u64 {
    // The log may be on a disk of its own, and not be there yet.
    let dirs = [log_dir(&config.data_dir), config.data_dir.clone()];
    let found = dirs.iter().find_map(|dir| statvfs(dir).ok());
    log_bytes_on(found.as_ref().map_or(u64::MAX, size), config)
}

fn log_bytes_on(disk_bytes: u64, config: &ServerConfig) -> u64 {
    config.log_bytes_max.min(disk_bytes / LOG_PART_MAX).max(config.log_keep_bytes)
}

/// What a file system can hold.
fn size(found: &StatVfs) -> u64 {
    found.f_blocks.saturating_mul(found.f_frsize)
}

/// Bytes of writes that are on their way to the store, which a quota has to count.
#[derive(Debug, Default)]
pub(crate) struct InFlightBytes(AtomicU64);

/// One of them, until it is dropped.
#[derive(Debug)]
pub(crate) struct Counted<'a> {
    all: &'a AtomicU64,
    bytes: u64,
    /// The others, when it came.
    pub(crate) before: u64,
}

impl InFlightBytes {
    pub(crate) fn count(&self, bytes: usize) -> Counted<'_> {
        let bytes = bytes as u64;
        Counted { all: &self.0, bytes, before: self.0.fetch_add(bytes, Ordering::Relaxed) }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A little more has to be free than the reserve before it counts as whole again, or writes would be
/// refused and taken in turns.
fn is_touched(free: u64, reserve: u64, was_touched: bool) -> bool {
    free < reserve.saturating_add(if was_touched { reserve / 4 } else { 0 })
}

/// The same for the quota.
fn is_over(held: u64, quota: u64, was_over: bool) -> bool {
    quota.saturating_sub(if was_over { quota / QUOTA_PART } else { 0 }) <= held
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_gone_takes_a_part_of_a_small_disk() {
        let config = ServerConfig::default();
        let of_disk = |mebibytes: u64| log_bytes_on(mebibytes << 20, &config) >> 20;
        assert_eq!([16, 400, 4_000, 100_000].map(of_disk), [16, 100, 1_000, 1_024]);
    }

    #[test]
    fn a_quota_has_room_again_when_enough_is_gone() {
        assert!(!is_over(99, 100, false));
        assert!(is_over(100, 100, false));
        assert!(is_over(98, 100, true));
        assert!(!is_over(97, 100, true));
    }

    #[test]
    fn a_reserve_is_whole_again_when_there_is_more() {
        assert!(!is_touched(100, 100, false));
        assert!(is_touched(99, 100, false));
        assert!(is_touched(124, 100, true));
        assert!(!is_touched(125, 100, true));
        assert!(!is_touched(0, 0, true), "there is none");
    }

    #[test]
    fn the_disk_is_looked_at() {
        let dir = tempfile::tempdir().unwrap();
        for (bytes, quota, is_touched) in
            [(0, None, false), (u64::MAX, None, true), (0, Some(7), true), (0, Some(8), false)]
        {
            let reserve = Reserve::new(dir.path().to_owned(), Some(bytes), quota);
            assert!(reserve.look(7).is_some_and(|free| 0 < free));
            assert_eq!(reserve.is_touched(), is_touched);
        }
    }
}
