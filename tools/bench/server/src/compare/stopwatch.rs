//! Measures the wall time and the server's CPU time of one operation.

use std::time::Instant;

use kontiki_test_support::procfs::cpu_by_thread;
use serde_json::{Value, json};

use crate::Result;

pub(super) fn milliseconds_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1000.0
}

/// The CPU time omits threads that exit during the operation.
pub(super) fn measure(pid: u32, operation: impl FnOnce() -> Result) -> Result<Value> {
    let (before, start) = (cpu_by_thread(pid), Instant::now());
    operation()?;
    let (wall_ms, after) = (milliseconds_since(start), cpu_by_thread(pid));
    let used = after.iter().map(|(id, ns)| ns.saturating_sub(*before.get(id).unwrap_or(&0)));
    Ok(json!({"wall_ms": wall_ms, "server_cpu_ms": used.sum::<u64>() as f64 / 1e6}))
}
