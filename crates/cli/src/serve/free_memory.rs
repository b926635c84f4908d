//! Returns freed memory to the operating system promptly.
//!
//! mimalloc retains freed memory for a delay, for reuse. After that, it purges the memory only when
//! some thread collects, which a thread does by itself once in thousands of allocations. An idle
//! server would retain the memory of its last requests, and a busy one more than the reserve of its
//! memory limit holds. A dedicated thread therefore collects periodically.
//!
//! The kernel refuses to purge locked memory, and mimalloc does not try again. With `--memory-mlock`,
//! memory is therefore purged only by [`purge_locked`].

use std::{
    ffi::c_long,
    io,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use mimalloc::sys;

use crate::platform;

/// Below this memory limit, the [retention](Retention) is short. Above it, locked memory is not returned,
/// because locking it again would take too long.
const SMALL_LIMIT_BYTES: u64 = 2 << 30;

const LOCKED_INTERVAL: Duration = Duration::from_secs(1);

/// After a purge, the memory stays locked this many times as long, up to the maximum.
const LOCKED_FACTOR: u32 = 20;
const LOCKED_TIME_MAX: Duration = Duration::from_secs(5);

/// A delay in milliseconds, or a size in KiB, that is never reached.
const NEVER: c_long = 1 << 30;

/// How many partly used pages of one size a thread takes back when it frees a block in them. Whatever
/// other threads free there later stays resident until that thread allocates again. After a large
/// deletion and a compaction, this can be almost all of the memory. A page that is not taken back is not
/// reused until an eighth of it is free, so the number must cover the watch events of a few batches.
const RECLAIMED_PAGES: c_long = 192;

/// How long the process keeps freed memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    /// For a small memory limit. It costs page faults.
    Short,
    Long,
}

impl Retention {
    /// The memory budget waits for the allocator a little longer than the long delay.
    const fn delay_millis(self) -> c_long {
        match self {
            Self::Short => 10,
            Self::Long => 1000,
        }
    }

    const fn purge_interval(self) -> Duration {
        match self {
            Self::Short => Duration::from_millis(20),
            Self::Long => Duration::from_millis(250),
        }
    }
}

/// Configures the allocator for the member's memory limit, and starts the thread that purges.
///
/// mimalloc reads each of these options whenever it uses it, so they may change after `main` starts.
pub(super) fn start(limit_flag: Option<u64>, is_locked: bool) -> io::Result<Retention> {
    let limit = kontiki_server::detected_hard_limit().map_or(u64::MAX, |available| {
        limit_flag.filter(|bytes| *bytes != 0).unwrap_or(available).min(available)
    });
    let retention = if limit < SMALL_LIMIT_BYTES { Retention::Short } else { Retention::Long };
    mimalloc::option_set(sys::mi_option_purge_delay, retention.delay_millis());
    // The actual delay is the product of both options.
    mimalloc::option_set(sys::mi_option_arena_purge_mult, 1);
    if retention == Retention::Short {
        mimalloc::option_set(sys::mi_option_page_max_reclaim, RECLAIMED_PAGES);
    }
    let purges_locked = is_locked && retention == Retention::Short;
    if purges_locked {
        mimalloc::option_set(sys::mi_option_purge_delay, NEVER);
        mimalloc::option_set(sys::mi_option_arena_purge_immediate_size, NEVER);
    }
    let purge = if purges_locked { purge_locked } else { purge };
    kontiki_server::register_allocator(purge, purges_locked);
    let interval = if purges_locked { LOCKED_INTERVAL } else { retention.purge_interval() };
    thread::Builder::new().name("free-memory".into()).spawn(move || {
        loop {
            thread::sleep(interval);
            purge();
        }
    })?;
    Ok(retention)
}

/// Returns all freed memory, and unlocks the process meanwhile. Does nothing soon after another purge.
fn purge_locked() {
    static NOT_BEFORE: Mutex<Option<Instant>> = Mutex::new(None);
    let mut not_before = NOT_BEFORE.lock().unwrap_or_else(PoisonError::into_inner);
    let started = Instant::now();
    if Some(started) < *not_before {
        return;
    }
    if let Err(error) = platform::with_unlocked_memory(|| mimalloc::collect(true)) {
        tracing::warn!(%error, "--memory-mlock: cannot lock the memory again; retrying");
    }
    *not_before = Some(Instant::now() + LOCKED_TIME_MAX.min(started.elapsed() * LOCKED_FACTOR));
}

/// Returns the memory whose delay has passed, whichever thread has freed it.
fn purge() {
    mimalloc::collect(false);
}

#[cfg(test)]
#[cfg(target_os = "linux")] // reads `/proc`
mod tests {
    use std::{fs, time::Instant};

    use super::*;

    fn resident_pages() -> u64 {
        let sizes = fs::read_to_string("/proc/self/statm").unwrap();
        sizes.split(' ').nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn freed_memory_is_returned_to_the_system() {
        start(Some(256 << 20), false).unwrap();
        let before = resident_pages();
        let taken: Vec<Vec<u8>> = (0..200_000).map(|_| vec![1; 1_000]).collect();
        let most = resident_pages() - before;
        drop(taken);
        let deadline = Instant::now() + Duration::from_secs(30);
        while before + most / 4 < resident_pages() {
            assert!(Instant::now() < deadline, "freed memory is still resident");
            thread::sleep(Duration::from_millis(100));
        }
    }
}
