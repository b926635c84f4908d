//! Returns freed memory to the operating system promptly.
//!
//! mimalloc retains freed memory for a delay, for reuse. After that, it purges the memory only when
//! some thread collects, which a thread does by itself once in thousands of allocations. An idle
//! server would retain the memory of its last requests, and a busy one more than the reserve of its
//! memory limit holds. A dedicated thread therefore collects periodically.
//!
//! The options are chosen at startup. With `--memory-mlock`, a member whose limit is raised above
//! 1 GiB must be restarted, or it can exceed `vm.max_map_count`.

use std::{ffi::c_long, io, thread, time::Duration};

use mimalloc::sys;

/// Below this memory limit, the [retention](Retention) is short.
const SMALL_LIMIT_BYTES: u64 = 2 << 30;

/// Locked memory returns to the system only if it is unmapped. Up to this memory limit, each page of
/// the allocator is mapped separately. A page of 64 KiB then takes three mappings, of which the kernel
/// allows 65,530 by default.
const UNMAPPED_LIMIT_BYTES_MAX: u64 = 1 << 30;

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
pub(super) fn start(limit_flag: Option<u64>, locks_memory: bool) -> io::Result<Retention> {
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
    let unmaps_freed_memory = locks_memory && limit <= UNMAPPED_LIMIT_BYTES_MAX;
    if unmaps_freed_memory {
        mimalloc::option_set_enabled(sys::mi_option_disallow_arena_alloc, true);
    }
    kontiki_server::register_allocator(purge, unmaps_freed_memory);
    thread::Builder::new().name("free-memory".into()).spawn(move || {
        loop {
            thread::sleep(retention.purge_interval());
            purge();
        }
    })?;
    Ok(retention)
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
