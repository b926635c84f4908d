//! Process metrics from `/proc`. They are omitted where it is unavailable.
//!
//! `metrics-process` truncates `process_cpu_seconds_total` to whole seconds, or exports it as a
//! gauge. Its raw collector would add `procfs` to the build to replace three small parsers.

use std::{fmt, fs, time::Duration};

use super::{counter, gauge};

/// `USER_HZ`, the time unit of `/proc/self/stat`. It is independent of the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn write(out: &mut String) -> fmt::Result {
    if let Some(seconds) = read("/proc/self/stat").as_deref().and_then(cpu_seconds) {
        let what = "Total user and system CPU time spent in seconds.";
        counter(out, "process_cpu_seconds_total", what, seconds)?;
    }
    if let Some(seconds) = read("/proc/self/stat").as_deref().and_then(start_seconds)
        && let Some(booted) = read("/proc/stat").as_deref().and_then(|stat| field(stat, "btime"))
    {
        let what = "Start time of the process since unix epoch in seconds.";
        gauge(out, "process_start_time_seconds", what, seconds + booted as f64)?;
    }
    let status = read("/proc/self/status");
    let status = status.as_deref().unwrap_or_default();
    if let Some(kib) = field(status, "VmRSS:") {
        let what = "Resident memory size in bytes.";
        gauge(out, "process_resident_memory_bytes", what, kib * 1024)?;
    }
    if let Some(kib) = field(status, "VmSize:") {
        let what = "Virtual memory size in bytes.";
        gauge(out, "process_virtual_memory_bytes", what, kib * 1024)?;
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor used to read this directory.
        let count = open.count().saturating_sub(1);
        gauge(out, "process_open_fds", "Number of open file descriptors.", count)?;
        gauge(out, "os_fd_used", "The number of used file descriptors.", count)?;
    }
    let limits = read("/proc/self/limits");
    if let Some(limit) = field(limits.as_deref().unwrap_or_default(), "Max open files") {
        gauge(out, "process_max_fds", "Maximum number of open file descriptors.", limit)?;
        gauge(out, "os_fd_limit", "The file descriptor limit.", limit)?;
    }
    Ok(())
}

/// The resident set size, if available.
pub(crate) fn memory_bytes() -> Option<u64> {
    field(&read("/proc/self/status")?, "VmRSS:").map(|kib| kib * 1024)
}

fn read(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// The sum of user and system time (fields 14 and 15). Field 2 is the parenthesized program name,
/// which may contain any character.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: Vec<u32> =
        fields.split_whitespace().skip(11).take(2).map_while(|text| text.parse().ok()).collect();
    let [user, system] = ticks.as_slice() else { return None };
    Some((f64::from(*user) + f64::from(*system)) / TICKS_PER_SECOND)
}

/// The process start time in seconds since boot (field 22).
fn start_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(19)?.parse().ok()?;
    Some(Duration::from_millis(ticks * 10).as_secs_f64())
}

/// The first number of the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linux_process_statistics_are_parsed() {
        let stat = "7 (a) (b c) S 1 7 7 0 -1 4 90 0 0 0 250 50 0 0 20 0 4 0 66 9 9";
        assert_eq!(cpu_seconds(stat), Some(3.0));
        assert_eq!(start_seconds(stat), Some(0.66));
        assert_eq!(cpu_seconds("7 (a"), None);
        assert_eq!(field("VmSize:\t  10 kB\nVmRSS:\t  12345 kB\n", "VmRSS:"), Some(12345));
        assert_eq!(field("Max open files   1024   4096   files\n", "Max open files"), Some(1024));
    }
}
