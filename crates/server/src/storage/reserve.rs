//! The disk reserve and the quota. Puts are rejected before the disk is full, so that deletions
//! and compaction always have space.
//!
//! ```text
//!   │ the store, and all else on its disk │ free │ reserve │
//!                                          puts ►│ deletions, compaction ►│
//! ```

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use kontiki_store::StoreOptions;
use rustix::fs::{StatVfs, statvfs};

use crate::{
    Faults, ServerConfig,
    storage::data_dir::{log_dir, store_dir},
};

/// The default reserve: enough to rewrite two store segments and apply already accepted writes.
const BYTES_MAX: u64 = 256 << 20;

/// Caps the default reserve at an eighth of the disk.
const RESERVE_DIVISOR: u64 = 8;

/// Caps the log retained for lagging peers at a quarter of the disk.
const LOG_DIVISOR: u64 = 4;

/// Caps a log or store segment at a quarter of the default reserve of a small disk.
const SEGMENT_DIVISOR: u64 = 4 * RESERVE_DIVISOR;
const SEGMENT_LIMIT_MIN: u64 = 1 << 20;

/// Writes resume once usage is 2% below the quota.
const QUOTA_HYSTERESIS_DIVISOR: u64 = 50;

/// Tracks the store's disk reserve and quota.
#[derive(Debug)]
pub(crate) struct Reserve {
    dir: PathBuf,
    /// The configured reserve size, if any.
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

    /// Allows a disk-full fault to be injected.
    pub(crate) fn with_faults(self, faults: Option<Faults>) -> Self {
        Self { faults, ..self }
    }

    /// Whether the reserve or quota is reached, so that commands that need space must be rejected.
    pub(crate) fn is_touched(&self) -> bool {
        self.is_touched.load(Ordering::Relaxed)
    }

    /// Rechecks the reserve and quota, given that the store uses `held` bytes. May block. Returns
    /// the free bytes, or `None` if `statvfs` fails.
    pub(crate) fn look(&self, held: u64) -> Option<u64> {
        let found = statvfs(&self.dir).ok()?;
        let free = match &self.faults {
            Some(faults) if faults.is_disk_full() => 0,
            _ => found.f_bavail.saturating_mul(found.f_frsize),
        };
        let bytes = self.bytes.unwrap_or(default_reserve(size(&found)));
        let was_touched = self.is_touched();
        let is_touched =
            is_touched(free, bytes, was_touched) || is_over(held, self.quota, was_touched);
        self.is_touched.store(is_touched, Ordering::Relaxed);
        Some(free)
    }
}

/// The maximum log size retained for lagging peers. Without this cap, an offline peer could fill a
/// small disk until it returned.
pub(crate) fn log_bytes_max(config: &ServerConfig) -> u64 {
    log_bytes_on(disk_bytes(&log_dir(&config.data_dir), config), config)
}

/// The size that log segments grow to. A new spare segment can be allocated from the reserve, so it
/// must be small in comparison.
pub(crate) fn log_segment_bytes(config: &ServerConfig) -> u64 {
    segment_bytes_on(disk_bytes(&log_dir(&config.data_dir), config), config.log_segment_bytes)
}

/// The store's options for this disk. Compaction copies up to one segment into the reserve before
/// it frees any space.
pub(crate) fn store_options(config: &ServerConfig) -> StoreOptions {
    store_options_on(disk_bytes(&store_dir(&config.data_dir), config))
}

fn store_options_on(disk_bytes: u64) -> StoreOptions {
    let defaults = StoreOptions::default();
    StoreOptions { segment_bytes: segment_bytes_on(disk_bytes, defaults.segment_bytes), ..defaults }
}

/// The capacity of the disk of `dir`, which may be a separate one or may not exist yet.
fn disk_bytes(dir: &Path, config: &ServerConfig) -> u64 {
    statvfs(dir).or_else(|_| statvfs(&config.data_dir)).as_ref().map_or(u64::MAX, size)
}

fn segment_bytes_on(disk_bytes: u64, preferred: u64) -> u64 {
    // A power of two, so that a file system whose reported size varies keeps its spares.
    let limit = (disk_bytes / SEGMENT_DIVISOR).max(SEGMENT_LIMIT_MIN);
    preferred.min(1 << limit.ilog2())
}

fn default_reserve(disk_bytes: u64) -> u64 {
    BYTES_MAX.min(disk_bytes / RESERVE_DIVISOR)
}

fn log_bytes_on(disk_bytes: u64, config: &ServerConfig) -> u64 {
    config.log_bytes_max.min(disk_bytes / LOG_DIVISOR).max(config.log_keep_bytes)
}

/// The capacity of a file system in bytes.
fn size(found: &StatVfs) -> u64 {
    found.f_blocks.saturating_mul(found.f_frsize)
}

/// The total size of in-flight writes, which counts toward the quota.
#[derive(Debug, Default)]
pub(crate) struct InFlightBytes(AtomicU64);

/// A guard that counts one in-flight write until dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard<'a> {
    all: &'a AtomicU64,
    bytes: u64,
    /// The bytes already in flight when this write arrived.
    pub(crate) before: u64,
}

impl InFlightBytes {
    pub(crate) fn count(&self, bytes: usize) -> InFlightGuard<'_> {
        let bytes = bytes as u64;
        InFlightGuard { all: &self.0, bytes, before: self.0.fetch_add(bytes, Ordering::Relaxed) }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Whether free space is below the reserve, with hysteresis to prevent flapping.
fn is_touched(free: u64, reserve: u64, was_touched: bool) -> bool {
    free < reserve.saturating_add(if was_touched { reserve / 4 } else { 0 })
}

/// Whether the quota is reached, with hysteresis.
fn is_over(held: u64, quota: u64, was_over: bool) -> bool {
    quota.saturating_sub(if was_over { quota / QUOTA_HYSTERESIS_DIVISOR } else { 0 }) <= held
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_segments_are_small_on_a_small_disk() {
        let segment = |mebibytes: u64| segment_bytes_on(mebibytes << 20, 64 << 20) >> 20;
        assert_eq!([0, 128, 200, 324, 2047, 2048, 1 << 20].map(segment), [1, 4, 4, 8, 32, 64, 64]);
    }

    #[test]
    fn the_reserve_fits_two_store_segments_and_two_log_segments() {
        for disk_bytes in (32..4096).map(|mebibytes: u64| mebibytes << 20) {
            let store = store_options_on(disk_bytes).segment_bytes;
            let log = segment_bytes_on(disk_bytes, ServerConfig::default().log_segment_bytes);
            assert!(2 * (store + log) <= default_reserve(disk_bytes), "disk of {disk_bytes} bytes");
        }
    }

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
