//! The disk reserve and the quota. Puts are rejected before the disk is full, so that deletions
//! and compaction always have space.
//!
//! ```text
//!   │ log, other files │ segments │ unflushed │ tombstones │ headroom │ reserve │
//!                      │◄─────── store footprint ─────────►│
//! ```
//!
//! The disk counts as full when the headroom is exhausted. Three things keep writes from
//! overrunning the reserve:
//!
//! - The store's footprint includes unflushed frames and the tombstones of all live keys.
//! - Free space is only sampled, so the footprint's growth since the last sample is subtracted
//!   after every batch.
//! - Proposals that are not applied yet are limited by the [write window](Reserve::write_window).

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use kontiki::{Disk, storage::DiskSpace, unstable::lifecycle::space::Watermarks};
use kontiki_store::Store;
use tokio::sync::Notify;

use crate::{
    Faults, ServerOptions,
    storage::sizing::{RESERVE_BYTES_MAX, default_reserve},
};

/// Writes resume once the headroom is a quarter of the reserve.
const HYSTERESIS_DIVISOR: u64 = 4;

/// Writes resume once usage is 2% below the quota.
const QUOTA_HYSTERESIS_DIVISOR: u64 = 50;

/// Free space is sampled early once the footprint has grown by this fraction of the headroom.
const RESAMPLE_DIVISOR: u64 = 4;

/// The write window is this fraction of the headroom or the reserve. Each write is stored twice,
/// in the log and in the store, so the windows of eight members fit.
const WINDOW_DIVISOR: u64 = 16;

/// Tracks the store's disk reserve and quota.
#[derive(Debug)]
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The configured reserve size, if any. Zero disables the reserve.
    bytes: Option<u64>,
    /// `u64::MAX` if there is none.
    quota: u64,
    faults: Option<Faults>,
    usage: Mutex<Usage>,
    /// Requests a sample before the next periodic one.
    pub(crate) resample: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    /// `None` if the disk does not report its free space.
    sample: Option<Sample>,
    is_full: bool,
    /// The bytes that snapshots in progress have yet to write.
    claimed: u64,
    /// The write windows that peers with small disks have announced, by member ID.
    peer_windows: BTreeMap<u64, u64>,
}

/// One measurement of the disk.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The space available to the store: the size of its segments plus the unclaimed free space.
    available: u64,
    /// The store's footprint at that time.
    footprint: u64,
    /// The default reserve for this disk.
    default_reserve: u64,
}

impl Sample {
    /// Estimates the free space that remains once the store occupies `footprint`. Assumes that the
    /// log has grown as much as the store since the sample.
    fn remaining(self, footprint: u64) -> u64 {
        let log_growth = footprint.saturating_sub(self.footprint);
        self.available.saturating_sub(footprint + log_growth)
    }

    /// The space that writes can use without touching the default reserve.
    fn headroom(self, footprint: u64) -> u64 {
        self.remaining(footprint).saturating_sub(self.default_reserve)
    }
}

impl Reserve {
    /// Creates the reserve of the store in `dir`. It is inactive until the first sample.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, options: &ServerOptions) -> Self {
        Self {
            disk,
            dir,
            bytes: options.disk_reserve_bytes,
            quota: options.quota_bytes.unwrap_or(u64::MAX),
            faults: options.faults.clone(),
            usage: Mutex::default(),
            resample: Notify::new(),
        }
    }

    /// Returns the free bytes on the disk, or `None` if they are unknown. May block.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.disk.space(&self.dir).ok().map(|space| space.free)
    }

    /// Measures the free space, and rechecks the reserve and the quota. May block. Returns the free
    /// bytes, or `None` if they are unknown.
    pub(crate) fn sample(&self, store: &Store) -> Option<u64> {
        // Flushes and compaction run concurrently. The smaller size errs on the safe side.
        let (size_before, claimed_before) = (store.size_bytes(), self.usage().claimed);
        let DiskSpace { capacity, free } = self.disk.space(&self.dir).ok()?;
        let size = size_before.min(store.size_bytes());
        let (footprint, in_use) = (store.footprint_bytes(), store.quota_usage_bytes());
        let is_injected = self.faults.as_ref().is_some_and(Faults::is_disk_full);

        let mut usage = self.usage();
        let available = free.saturating_add(size).saturating_sub(claimed_before.max(usage.claimed));
        let sample = Sample { available, footprint, default_reserve: default_reserve(capacity) };
        let remaining = if is_injected { 0 } else { sample.remaining(footprint) };
        usage.is_full = is_below_reserve(remaining, self.reserve_bytes(sample), usage.is_full)
            || is_over_quota(in_use, self.quota, usage.is_full);
        usage.sample = Some(sample);
        drop(usage);
        // Checkpoints are written without admission, and the log cannot reclaim their space.
        if sample.remaining(footprint) < self.reserve_bytes(sample) / 2 {
            store.remove_checkpoints();
        }
        Some(if is_injected { 0 } else { free })
    }

    /// Whether the reserve or the quota is reached, so that commands that need space must be
    /// rejected. Accounts for the commands that were applied since the last sample. Does not block.
    pub(crate) fn is_reached(&self, store: &Store) -> bool {
        let footprint = store.footprint_bytes();
        let mut usage = self.usage();
        if let Some(sample) = usage.sample.filter(|_| !usage.is_full) {
            let growth = footprint.saturating_sub(sample.footprint);
            if sample.headroom(sample.footprint) / RESAMPLE_DIVISOR < growth {
                self.resample.notify_one();
            }
            usage.is_full = sample.remaining(footprint) < self.reserve_bytes(sample);
        }
        usage.is_full
    }

    /// Whether the quota is a reason to reject writes. Does not block.
    pub(crate) fn is_at_quota(&self, store: &Store) -> bool {
        let in_use = store.quota_usage_bytes();
        is_over_quota(in_use, self.quota, self.usage().is_full)
    }

    /// The size of the store at which its disk counts as full, or `u64::MAX` if the free space is
    /// unknown. It shrinks as the log and other files grow.
    pub(crate) fn capacity_bytes(&self, store: &Store) -> u64 {
        let size = store.size_bytes();
        let footprint = store.footprint_bytes();
        let usage = self.usage();
        let Some(sample) = usage.sample else { return u64::MAX };
        let reserve = self.reserve_bytes(sample);
        let kept_free = if usage.is_full { resume_bytes(reserve) } else { reserve };
        size.saturating_add(sample.remaining(footprint).saturating_sub(kept_free))
    }

    /// Whether less than twice the reserve remains, so that deleted files should not be kept open.
    pub(crate) fn needs_space(&self, store: &Store) -> bool {
        let sample = self.usage().sample;
        sample.is_some_and(|sample| {
            sample.headroom(store.footprint_bytes()) <= self.reserve_bytes(sample)
        })
    }

    fn reserve_bytes(&self, sample: Sample) -> u64 {
        self.bytes.unwrap_or(sample.default_reserve)
    }

    /// The limit on the total [growth](Store::growth_bytes) of this member's in-flight proposals.
    ///
    /// They cannot be rejected anymore once a disk is found to be full, and every member stores
    /// them. The smallest disk in the cluster therefore determines the limit.
    pub(crate) fn write_window(&self, store: &Store) -> u64 {
        let footprint = store.footprint_bytes();
        let usage = self.usage();
        let own = usage.sample.map_or(u64::MAX, |sample| {
            sample.headroom(footprint).max(sample.default_reserve) / WINDOW_DIVISOR
        });
        usage.peer_windows.values().copied().fold(own, u64::min).max(1)
    }

    /// The write window that peers must respect, or 0 if the disk is large enough to need none.
    pub(crate) fn announced_window(&self) -> u64 {
        let reserve = self.usage().sample.map(|sample| sample.default_reserve);
        reserve.filter(|&bytes| bytes < RESERVE_BYTES_MAX).map_or(0, |bytes| bytes / WINDOW_DIVISOR)
    }

    /// Records the [announced window](Self::announced_window) of a peer.
    pub(crate) fn set_peer_window(&self, member: u64, bytes: u64) {
        let windows = &mut self.usage().peer_windows;
        if bytes == 0 {
            windows.remove(&member);
        } else {
            windows.insert(member, bytes);
        }
    }

    /// Discards the windows of removed members.
    pub(crate) fn retain_peers(&self, is_member: impl Fn(u64) -> bool) {
        self.usage().peer_windows.retain(|member, _| is_member(*member));
    }

    /// Whether a single write of `growth` bytes would use up more than half of the reserve.
    pub(crate) fn is_too_large(&self, store: &Store, growth: u64) -> bool {
        let sample = self.usage().sample.filter(|_| self.bytes != Some(0));
        sample.is_some_and(|sample| {
            sample.headroom(store.footprint_bytes()) + sample.default_reserve / 2 < growth
        })
    }

    /// Claims space for a snapshot file of `bytes`. The file is retained after the transfer, so it
    /// must not use the space that deletions need.
    pub(crate) fn claim(self: &Arc<Self>, store: &Store, bytes: u64) -> io::Result<Claim> {
        let footprint = store.footprint_bytes();
        let mut usage = self.usage();
        if let Some(sample) = &mut usage.sample {
            let reserve = self.reserve_bytes(*sample).min(sample.default_reserve);
            let headroom = sample.remaining(footprint).saturating_sub(reserve);
            if reserve != 0 && headroom < bytes {
                let text = format!(
                    "cannot write a snapshot of {bytes} bytes: only {headroom} bytes are free \
                     outside the disk reserve; delete keys and compact, or enlarge the disk"
                );
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
            sample.available = sample.available.saturating_sub(bytes);
        }
        usage.claimed += bytes;
        Ok(Claim { reserve: Arc::clone(self), left: bytes })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Disk space that counts as used until it is written or the claim is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    reserve: Arc<Reserve>,
    left: u64,
}

impl Claim {
    /// Records that `bytes` were written, and are now visible to samples.
    pub(crate) fn consume(&mut self, bytes: u64) {
        let bytes = bytes.min(self.left);
        self.left -= bytes;
        self.reserve.usage().claimed -= bytes;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.consume(self.left);
    }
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
fn is_below_reserve(free: u64, reserve: u64, was_full: bool) -> bool {
    Watermarks::new(reserve, resume_bytes(reserve)).is_full(free, was_full)
}

/// The free space at which a full disk accepts writes again.
fn resume_bytes(reserve: u64) -> u64 {
    reserve.saturating_add(reserve / HYSTERESIS_DIVISOR)
}

/// Whether the quota is reached, with hysteresis.
fn is_over_quota(in_use: u64, quota: u64, was_full: bool) -> bool {
    quota.saturating_sub(if was_full { quota / QUOTA_HYSTERESIS_DIVISOR } else { 0 }) <= in_use
}

#[cfg(test)]
mod tests {
    use kontiki::RealDisk;
    use kontiki_store::{PutRequest, Request, StoreOptions};

    use super::*;

    #[test]
    fn the_quota_has_hysteresis() {
        assert!(!is_over_quota(99, 100, false));
        assert!(is_over_quota(100, 100, false));
        assert!(is_over_quota(98, 100, true));
        assert!(!is_over_quota(97, 100, true));
    }

    #[test]
    fn the_reserve_has_hysteresis() {
        assert!(!is_below_reserve(100, 100, false));
        assert!(is_below_reserve(99, 100, false));
        assert!(is_below_reserve(124, 100, true));
        assert!(!is_below_reserve(125, 100, true));
        assert!(!is_below_reserve(0, 0, true), "the reserve is disabled");
    }

    #[test]
    fn the_checkpoint_is_removed_when_the_reserve_runs_low() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Store::open(dir.path(), StoreOptions::default()).unwrap();
        let (store, put) = (open(), PutRequest { key: "k".into(), ..PutRequest::default() });
        store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
        store.close().unwrap();
        let store = open();
        for (bytes, is_kept) in [(0, true), (u64::MAX, false)] {
            let options = ServerOptions { disk_reserve_bytes: Some(bytes), ..Default::default() };
            Reserve::new(Arc::new(RealDisk), dir.path().to_owned(), &options).sample(&store);
            let files = RealDisk.list(dir.path()).unwrap();
            assert_eq!(files.iter().any(|it| it.extension() == Some("ck".as_ref())), is_kept);
        }
    }

    #[test]
    fn a_sample_checks_the_real_disk_and_the_quota() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
        let in_use = store.quota_usage_bytes();
        for (bytes, quota_bytes, is_reached) in [
            (0, None, false),
            (u64::MAX, None, true),
            (0, Some(in_use), true),
            (0, Some(in_use + 1), false),
        ] {
            let disk_reserve_bytes = Some(bytes);
            let options = ServerOptions { disk_reserve_bytes, quota_bytes, ..Default::default() };
            let reserve = Reserve::new(Arc::new(RealDisk), dir.path().to_owned(), &options);
            assert!(reserve.sample(&store).is_some_and(|free| 0 < free));
            assert_eq!(reserve.is_reached(&store), is_reached);
        }
    }
}
