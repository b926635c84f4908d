//! The finite resources of a simulated member, which vary from run to run.
//!
//! Sizes are scaled down and times are not: a disk of a few MiB is read at a few MiB per second, so
//! that a scan of it takes as long as that of a real store.

use std::time::Duration;

use kontiki_server::{ServerConfig, simulation::DiskLimits};

use crate::{Draws, Setup};

/// The smallest supported disk has 128 MiB, and an `AppendEntries` message has up to 1 MiB.
const MESSAGES_PER_DISK: u64 = 128;

/// The threads that run blocking work, and the cost of that work.
#[derive(Clone, Copy, Debug)]
pub(super) struct Threads {
    pub(super) count: usize,
    /// The time of one disk read, excluding the transfer.
    read_latency: Duration,
    read_bytes_per_second: u64,
}

impl Threads {
    pub(super) fn draw(rng: &mut Draws) -> Self {
        Self {
            count: *rng.pick(&[2, 4, 8, 16, 32]),
            read_latency: Duration::from_micros(rng.log_uniform(20..=2_000)),
            read_bytes_per_second: rng.log_uniform(2 << 20..=64 << 20),
        }
    }

    /// The duration of a job that performs `reads` disk reads of `bytes` in total.
    pub(super) fn duration(self, reads: u64, bytes: u64) -> Duration {
        self.read_latency * u32::try_from(reads).unwrap_or(u32::MAX)
            + Duration::from_micros(bytes * 1_000_000 / self.read_bytes_per_second)
    }
}

/// The limits of a run that exhausts its resources. All members have the same ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scarcity {
    pub(super) disk_bytes: u64,
    pub(super) quota_bytes: Option<u64>,
    /// The number of watchers that resume at the same time.
    pub(super) watchers: u64,
    /// The unflushed bytes at which the store applies backpressure.
    pending_bytes_max: u64,
    checkpoint_bytes: u64,
    cache_bytes: u64,
    log_keep_bytes: u64,
    /// Until this time, writes report an unknown outcome at once, as after a leader change.
    pub(super) unknown_until: Duration,
}

impl Scarcity {
    pub(super) fn draw(rng: &mut Draws, watchers: u64) -> Self {
        let disk_bytes = rng.log_uniform(2 << 20..=6 << 20);
        let (has_quota, quota_percent) = (rng.percent(25), rng.within(15..=50));
        Self {
            disk_bytes,
            quota_bytes: has_quota.then_some(disk_bytes * quota_percent / 100),
            watchers,
            pending_bytes_max: disk_bytes / rng.log_uniform(2..=64),
            checkpoint_bytes: disk_bytes * rng.log_uniform(1..=16) / 8,
            cache_bytes: disk_bytes / rng.log_uniform(1..=1_000),
            log_keep_bytes: disk_bytes / rng.log_uniform(8..=64),
            unknown_until: if rng.percent(50) { rng.millis(0..=2_000) } else { Duration::ZERO },
        }
    }

    /// Configures the log and the store as the server does for a disk of this size.
    pub(super) fn configure(self, setup: &mut Setup) {
        let config =
            ServerConfig { log_keep_bytes: self.log_keep_bytes, ..ServerConfig::default() };
        let limits = DiskLimits::new(self.disk_bytes, &config);
        setup.log.segment_bytes = limits.log_segment_bytes;
        setup.log.spares = kontiki_log::LogOptions::default().spares;
        // A message is never split between writes, so its size scales with the disk.
        setup.config.append_bytes_max = to_usize(self.disk_bytes / MESSAGES_PER_DISK);
        setup.config.log_keep_bytes = self.log_keep_bytes;
        setup.config.log_bytes_max = limits.log_bytes_max;
        setup.config.purge_entries_min = limits.purge_entries_min;
        setup.store.segment_bytes = limits.store_segment_bytes;
        setup.store.checkpoint_bytes = self.checkpoint_bytes;
        setup.store.pending_bytes_max = to_usize(self.pending_bytes_max);
        setup.store.value_cache_bytes = to_usize(self.cache_bytes);
    }
}

pub(super) fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
