//! Returns freed memory to the operating system, even while the server is idle.
//!
//! mimalloc retains freed memory for one second, for reuse. It purges older memory only when more
//! is freed or a thread exits. An idle server does neither, and would retain the memory of its last
//! requests. A busy server frees more in one second than the reserve of a small memory limit holds.
//!
//! These settings are chosen at startup, and ignore a limit in a configuration that is read from a
//! pipe. With `--memory-mlock`, a member whose limit is raised above 2 GiB must be restarted, or it
//! can exceed `vm.max_map_count`.

use std::{
    env, fs, hint, os::unix::process::CommandExt as _, path::Path, process::Command, thread,
    time::Duration,
};

use tokio::time;

use super::{Settings, args::memory_limit};

const INTERVAL: Duration = Duration::from_secs(5);

/// How long mimalloc retains freed memory, in milliseconds.
const DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
const SHORT_DELAY: &str = "10";

/// How many partly used pages of one size a thread takes back when it frees a block in them. Whatever
/// other threads free there later stays resident until that thread allocates again. After a large
/// deletion and a compaction, this can be almost all of the memory. A page that is not taken back is not
/// reused until an eighth of it is free, so the number must cover the watch events of a few batches.
const RECLAIM_VARIABLE: &str = "MIMALLOC_PAGE_MAX_RECLAIM";
const RECLAIMED_PAGES: &str = "192";

/// Locked memory returns to the system only if it is unmapped. This maps each page of the allocator
/// separately, which would exceed the kernel's limit on mappings in a large process.
const UNMAP_VARIABLE: &str = "MIMALLOC_DISALLOW_ARENA_ALLOC";

/// These settings apply below this memory limit. They cost page faults.
const SMALL_LIMIT_BYTES: u64 = 2 << 30;

/// Makes the allocator return freed memory promptly if the process has little of it.
///
/// mimalloc reads its options before `main`, and its setters are unsafe. The process therefore
/// executes itself again, so call this before reading any input.
pub(crate) fn shorten_retention(preview: impl FnOnce() -> Settings) {
    let mut args = env::args_os();
    let Some(name) = args.next() else { return };
    match env::var_os(DELAY_VARIABLE) {
        None => {
            let Some(available) = kontiki_server::detected_hard_limit() else { return };
            let settings = preview();
            let value = |flag| settings.value(flag).and_then(|value| value.to_str());
            let flag = value("memory-limit-bytes").and_then(|text| memory_limit(text).ok());
            let limit = flag.filter(|bytes| *bytes != 0).unwrap_or(available).min(available);
            let is_locked = value("memory-mlock") == Some("true");
            if limit < SMALL_LIMIT_BYTES
                && let Ok(program) = env::current_exe()
            {
                // This returns only if it fails. The server then paces its writes instead.
                drop(
                    Command::new(program)
                        .arg0(name)
                        .args(args)
                        .env(DELAY_VARIABLE, SHORT_DELAY)
                        .env(RECLAIM_VARIABLE, RECLAIMED_PAGES)
                        .envs(is_locked.then_some((UNMAP_VARIABLE, "1")))
                        .exec(),
                );
            }
        }
        // Scripts find a server that was started through the link `etcd` by that name.
        Some(delay) if delay == SHORT_DELAY => {
            let name = Path::new(&name).file_name().unwrap_or_default();
            drop(fs::write("/proc/self/comm", name.as_encoded_bytes()));
        }
        Some(_) => {}
    }
}

/// Whether [`shorten_retention`] has taken effect.
pub(super) fn is_retention_short() -> bool {
    env::var_os(DELAY_VARIABLE).is_some_and(|delay| delay == SHORT_DELAY)
}

/// Triggers a purge periodically, for as long as the server runs.
pub(super) async fn purge_periodically() {
    let mut interval = time::interval(INTERVAL);
    loop {
        interval.tick().await;
        purge();
    }
}

/// Makes the allocator purge freed memory, by running a short-lived thread.
fn purge() {
    // The thread must allocate, or its exit has no effect. If spawning fails, the next tick
    // retries.
    let thread = thread::Builder::new().name("free-memory".into());
    drop(thread.spawn(|| drop(hint::black_box(Box::new(0)))));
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
        let before = resident_pages();
        let taken: Vec<Vec<u8>> = (0..200_000).map(|_| vec![1; 1_000]).collect();
        let most = resident_pages() - before;
        drop(taken);
        let deadline = Instant::now() + Duration::from_secs(30);
        while before + most / 4 < resident_pages() {
            assert!(Instant::now() < deadline, "freed memory is still resident");
            purge();
            thread::sleep(Duration::from_millis(100));
        }
    }
}
