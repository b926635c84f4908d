//! Samples the [memory budget](crate::memory), and logs when the data approaches its capacity.

use std::{sync::Arc, time::Duration};

use crate::{memory::MemoryBudget, state::service::Service};

/// The maximum interval between samples. Clients that borrow memory request earlier ones.
const INTERVAL: Duration = Duration::from_millis(200);

/// The warning starts and ends at these percentages of the capacity.
const WARNING_PERCENT: u64 = 80;
const RELIEF_PERCENT: u64 = 75;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Normal,
    High,
    Full,
}

impl Level {
    fn next(self, memory: &MemoryBudget) -> Self {
        let percent = if self == Self::Normal { WARNING_PERCENT } else { RELIEF_PERCENT };
        if memory.is_full() {
            Self::Full
        } else if memory.capacity_bytes() / 100 * percent <= memory.used_bytes() {
            Self::High
        } else {
            Self::Normal
        }
    }
}

/// Resizes the value cache, and corrects the count from the memory of the process.
pub(super) async fn run(service: Arc<Service>) {
    let mut level = Level::Normal;
    loop {
        let sampled = Arc::clone(&service);
        service.env.run_blocking(move || sampled.memory.sample(&sampled.env, &sampled.store)).await;
        let next = level.next(&service.memory);
        if next != level {
            log(&service.memory, level, next);
            level = next;
        }
        service.env.timeout(INTERVAL, service.memory.pressure.notified()).await;
    }
}

fn log(memory: &MemoryBudget, before: Level, now: Level) {
    let data_bytes = memory.used_bytes();
    let capacity_bytes = memory.capacity_bytes();
    match (before, now) {
        (_, Level::Full) => tracing::error!(
            data_bytes,
            capacity_bytes,
            "memory is full; rejecting writes unless a quorum has space. Delete keys and compact, or \
             raise the memory limit",
        ),
        (Level::Full, _) => tracing::warn!(data_bytes, capacity_bytes, "memory is available again"),
        (_, Level::High) => tracing::warn!(
            data_bytes,
            capacity_bytes,
            "memory is {WARNING_PERCENT}% full; delete keys and compact, or raise the memory limit",
        ),
        (_, Level::Normal) => {
            tracing::info!(data_bytes, capacity_bytes, "memory use has decreased");
        }
    }
}
