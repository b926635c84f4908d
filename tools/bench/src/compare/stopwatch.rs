//! Measures the wall time and the server's CPU time of one operation.

use std::{collections::BTreeMap, ffi::OsString, fs, time::Instant};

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

/// Returns nanoseconds. The totals in `/proc/PID/stat` have a resolution of only 10 ms.
fn cpu_by_thread(pid: u32) -> BTreeMap<OsString, u64> {
    let sample = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), text.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(sample)
        .collect()
}
