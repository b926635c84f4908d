//! The resource use of a process on Linux.

use std::{collections::BTreeMap, ffi::OsString, fs, io};

/// Returns a number in `/proc/PID/status`, such as `Threads`, or `VmRSS` in KiB. Returns `None` if
/// the process has ended.
pub fn status(pid: u32, field: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Returns the resident memory in bytes.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    Some(status(pid, "VmRSS")? << 10)
}

/// Returns the highest resident memory since the start, or since [`reset_peak`].
pub fn peak_bytes(pid: u32) -> Option<u64> {
    Some(status(pid, "VmHWM")? << 10)
}

/// Resets the peak to the current resident memory. Some kernels do not allow that.
pub fn reset_peak(pid: u32) -> io::Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "5")
}

/// Returns the CPU time of each running thread in nanoseconds. The totals in `/proc/PID/stat` have
/// a resolution of only 10 ms.
pub fn cpu_by_thread(pid: u32) -> BTreeMap<OsString, u64> {
    let sample = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), text.split(' ').next()?.parse().ok()?))
    };
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(sample).collect()
}
