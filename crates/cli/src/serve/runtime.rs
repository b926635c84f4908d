//! The server's tokio runtime and the priorities of its threads.

use std::{
    io,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use tokio::runtime::{Builder, Runtime};

use super::free_memory::Retention;
use crate::platform;

/// More threads gain little, because writes are ordered and applied by one thread each.
const DEFAULT_THREADS_MAX: usize = 8;

/// Blocking reads get a third of the CPU share of other threads. They hold locks at times, so they
/// must not starve.
const BLOCKING_NICENESS: i32 = 5;

/// An idle thread retains the buffers that it has allocated and others have freed. Periodic jobs go to
/// each blocking thread in turn, so with tokio's 10 s, dozens of them would never exit.
const SHORT_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// Builds a runtime with `threads` workers. Its blocking threads have a lower priority, so that long
/// reads do not delay the log, the state machine or the network.
pub(super) fn build(threads: Option<usize>, retention: Retention) -> io::Result<Runtime> {
    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = threads.unwrap_or_else(|| default_threads(cpus));
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    if retention == Retention::Long {
        return start(builder, threads);
    }
    builder.thread_keep_alive(SHORT_KEEP_ALIVE);
    let runtime = start(builder, threads)?;
    // If no thread can be created, `spawn_blocking` queues its job, but panics if the pool is empty.
    runtime.spawn_blocking(|| {
        loop {
            thread::park();
        }
    });
    Ok(runtime)
}

fn start(mut builder: Builder, threads: usize) -> io::Result<Runtime> {
    if threads == 1 {
        return builder.enable_all().on_thread_start(lower_priority).build();
    }
    // The hook runs for both kinds of thread. Workers are the ones that start before this returns.
    let has_workers = Arc::new(AtomicBool::new(false));
    let is_blocking = Arc::clone(&has_workers);
    let on_start = move || {
        if is_blocking.load(Ordering::Acquire) {
            lower_priority();
        }
    };
    let runtime = builder.worker_threads(threads).enable_all().on_thread_start(on_start).build()?;
    // Workers start from the queue of blocking jobs. Until each has run, a later thread could take
    // its place.
    while (0..threads).any(|worker| runtime.metrics().worker_park_count(worker) == 0) {
        thread::yield_now();
    }
    has_workers.store(true, Ordering::Release);
    Ok(runtime)
}

/// Leaves half of the CPUs to the log, the state machine and long reads.
fn default_threads(cpus: usize) -> usize {
    (cpus / 2).clamp(1, DEFAULT_THREADS_MAX)
}

fn lower_priority() {
    platform::lower_thread_priority(BLOCKING_NICENESS);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_follows_the_cpu_count() {
        assert_eq!([1, 2, 3, 4, 8, 16, 96].map(default_threads), [1, 1, 1, 2, 4, 8, 8]);
    }

    #[cfg(target_os = "linux")] // elsewhere, niceness is per process
    #[test]
    fn only_blocking_threads_have_a_lower_priority() {
        let niceness = || rustix::process::nice(0).unwrap();
        for threads in [1, 3] {
            let runtime = build(Some(threads), Retention::Long).unwrap();
            let worker = runtime.block_on(runtime.spawn(async move { niceness() })).unwrap();
            let blocking = runtime.block_on(runtime.spawn_blocking(niceness)).unwrap();
            assert_eq!([worker, blocking], [niceness(), (niceness() + BLOCKING_NICENESS).min(19)]);
        }
    }
}
