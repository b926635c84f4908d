//! The production environment: tokio and the operating system.

use std::{
    fs,
    num::NonZero,
    os::unix::fs::FileExt as _,
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use kontiki::clock::{Clock as _, MonotonicClock, Timestamp};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::{runtime::Handle, task, time};

use super::{BoxFuture, Completion, Env, Environment, allocator, blocking::BlockingPool};

/// A tenth of the time for which the allocator of `kontiki serve` retains freed memory.
const ALLOCATOR_WAIT: Duration = Duration::from_millis(100);

/// Enough to reach the memory in `/proc/self/status`, even after a long list of groups.
const STATUS_BYTES_MAX: usize = 8 << 10;

#[derive(Debug)]
pub(crate) struct System {
    clock: MonotonicClock,
    runtime: Handle,
    blocking: Arc<BlockingPool>,
    /// Kept open, so that the process can be measured when no file descriptor is left.
    status: Option<fs::File>,
}

impl System {
    /// An environment on the current tokio runtime.
    pub(crate) fn current() -> Env {
        let status = fs::File::open("/proc/self/status").ok();
        Arc::new(Self {
            clock: MonotonicClock::new(),
            runtime: Handle::current(),
            blocking: Arc::default(),
            status,
        })
    }
}

impl Environment for System {
    fn now(&self) -> Duration {
        self.clock.now() - Timestamp(0)
    }

    fn unix_time(&self) -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(time::sleep(duration))
    }

    fn yield_now(&self) -> BoxFuture<'static, ()> {
        Box::pin(task::yield_now())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() -> Completion + Send>) {
        self.blocking.spawn(&self.runtime, work);
    }

    fn parallelism(&self) -> usize {
        thread::available_parallelism().map_or(1, NonZero::get)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        SystemRandom::new().fill(bytes).expect("the operating system provides randomness");
    }

    /// The usage of the cgroup would include other processes, whose memory no deletion can free.
    fn unreclaimable_bytes(&self) -> Option<u64> {
        let mut text = [0; STATUS_BYTES_MAX];
        let length = self.status.as_ref()?.read_at(&mut text, 0).ok()?;
        unreclaimable_bytes(&String::from_utf8_lossy(&text[..length]))
    }

    fn wait_for_allocator(&self) {
        thread::sleep(ALLOCATOR_WAIT);
        allocator::purge();
    }
}

fn unreclaimable_bytes(status: &str) -> Option<u64> {
    // The fields are adjacent, in the middle of a long file.
    let status = &status[status.find("Vm")?..];
    let field = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    // Locked pages stay resident after they are freed, unless the purge unlocks them. The size of
    // the process is then only its peak.
    if field("RssAnon:") <= field("VmLck:") && !allocator::purges_locked_memory() {
        return None;
    }
    let others: u64 = ["RssShmem:", "VmSwap:", "VmPTE:"].into_iter().filter_map(field).sum();
    Some((field("RssAnon:")? + others) * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_files_are_reclaimable() {
        let status = "VmRSS:\t 900 kB\nRssAnon:\t 100 kB\nRssFile:\t 800 kB\nVmSwap:\t 20 kB\n";
        assert_eq!(unreclaimable_bytes(status), Some(120 << 10));
        assert_eq!(unreclaimable_bytes("VmRSS:\t 900 kB\n"), None);
        assert_eq!(unreclaimable_bytes(&format!("{status}VmLck: 5000 kB")), None);
    }
}
