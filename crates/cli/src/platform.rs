//! The system calls that differ between Linux and macOS.
//!
//! On macOS, the binary differs from Linux as follows:
//!
//! - The open file limit is raised to at most 10,240.
//! - `--memory-mlock` logs a warning and has no effect.
//! - The default memory budgets are fixed: 256 MiB for the value cache and 64 MiB for clients.
//! - The `process_*` and `os_fd_*` metrics are omitted.
//! - Background scrubbing may read the page cache instead of the disk.
//! - Long reads run at normal priority.
//! - A data directory on a network file system causes no warning.
//! - `kontiki lock` does not forward SIGHUP and SIGQUIT. They end it, and its command is killed.

use std::{
    fs::{self, File},
    io,
    process::{self, Command, Stdio},
};

use rustix::io::Errno;

/// Raises the niceness of the calling thread, if permitted.
pub(crate) fn lower_thread_priority(increment: i32) {
    // Elsewhere, niceness is per process, so every new thread would slow down the whole server.
    if cfg!(target_os = "linux") {
        rustix::process::nice(increment).unwrap_or_default();
    }
}

/// Turns transparent huge pages off for this process. With them, a few live bytes keep 2 MiB resident,
/// which the memory budget cannot foresee.
pub(crate) fn disable_huge_pages() {
    // A sandbox may lack the call. The budget then measures what the process takes.
    #[cfg(target_os = "linux")]
    rustix::thread::disable_transparent_huge_pages(true).unwrap_or_default();
}

/// Locks all current and future memory.
#[cfg(target_os = "linux")]
pub(crate) fn lock_memory() -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    // Under a finite limit, locking could succeed now and make later allocations fail.
    if getrlimit(Resource::Memlock).current.is_some() && !may_lock_any_amount() {
        setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    }
    lock_all()
}

/// Locks each page on first use, instead of populating all mappings.
#[cfg(target_os = "linux")]
fn lock_all() -> io::Result<()> {
    use rustix::mm::{MlockAllFlags, mlockall};
    Ok(mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?)
}

/// Suspends a successful [`lock_memory`] while `work` runs.
#[cfg(target_os = "linux")]
pub(crate) fn with_unlocked_memory(work: fn()) -> io::Result<()> {
    rustix::mm::munlockall()?;
    work();
    lock_all()
}

/// Whether the process has `CAP_IPC_LOCK`, which has no effect in a user namespace.
#[cfg(target_os = "linux")]
fn may_lock_any_amount() -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    effective.is_some_and(|bits| bits & CAP_IPC_LOCK != 0)
        && read("/proc/self/uid_map").split_whitespace().eq(["0", "0", "4294967295"])
}

/// macOS does not implement `mlockall`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn lock_memory() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn with_unlocked_memory(_: fn()) -> io::Result<()> {
    lock_memory()
}

/// Makes a file durable. On macOS, std uses `F_FULLFSYNC`, which SMB shares do not support.
pub(crate) fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
        _ => Err(error),
    })
}

/// An entry of the process table.
#[derive(Debug, PartialEq)]
pub(crate) struct Process {
    pub(crate) id: i32,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    /// The start time in the system's notation, which distinguishes processes with the same ID.
    pub(crate) started: String,
}

/// Lists all processes, or none if the process table is unavailable.
pub(crate) fn processes() -> Vec<Process> {
    if cfg!(target_os = "linux") { from_procfs() } else { from_ps() }
}

fn from_procfs() -> Vec<Process> {
    // `/proc` may belong to another PID namespace.
    let own_id = process::id().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own_id.as_str()) {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = entries.filter_map(|entry| fs::read(entry.path().join("stat")).ok());
    stats.filter_map(|stat| parse_stat(&String::from_utf8_lossy(&stat))).collect()
}

/// Parses `ID (NAME) STATE PARENT GROUP ...`; see `proc_pid_stat(5)`.
fn parse_stat(stat: &str) -> Option<Process> {
    let id = stat.split_once(' ')?.0.parse().ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
    Some(Process {
        id,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        started: fields.nth(16)?.to_owned(),
    })
}

fn from_ps() -> Vec<Process> {
    let mut ps = Command::new("/bin/ps");
    ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "lstart="]);
    let table = ps.stdin(Stdio::null()).output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse_ps).collect()
}

fn parse_ps(line: &str) -> Option<Process> {
    let mut fields = line.split_whitespace();
    Some(Process {
        id: fields.next()?.parse().ok()?,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        started: fields.collect::<Vec<_>>().join(" "),
    })
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, getpid, getppid};

    use super::*;

    #[test]
    fn a_process_name_may_resemble_other_fields() {
        let process = parse_stat("7 (a) S 1 1) R 5 6 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 99 0");
        assert_eq!(process, Some(Process { id: 7, parent: 5, group: 6, started: "99".into() }));
    }

    #[test]
    fn the_columns_of_ps_are_padded() {
        let started = "Sun Dec 6 09:05:01 2026".into();
        let process = parse_ps("    7     5     6 Sun Dec  6 09:05:01 2026    ");
        assert_eq!(process, Some(Process { id: 7, parent: 5, group: 6, started }));
    }

    #[test]
    fn this_process_is_listed_with_its_parent() {
        let own = processes().into_iter().find(|it| Pid::from_raw(it.id) == Some(getpid()));
        assert_eq!(Pid::from_raw(own.unwrap().parent), getppid());
    }
}
