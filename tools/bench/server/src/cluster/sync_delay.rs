//! Delays the `fsync` and `fdatasync` calls of a server with `strace`.
//!
//! A preloaded library would miss etcd, because Go makes system calls without the C library.

use std::{ffi::OsString, process::Command, time::Duration};

use crate::Result;

/// `strace` stops a new thread at every system call until the thread makes a traced one. Threads
/// of Go and Rust make one of these calls when they start.
const THREAD_START_CALLS: &str = "sigaltstack,set_robust_list";

/// Returns the words that precede a server's command line, or why this machine cannot run them.
pub(crate) fn sync_delay_wrapper(delay: Duration) -> Result<Vec<OsString>> {
    if delay.is_zero() {
        return Ok(Vec::new());
    }
    let words = [
        "strace",
        "--daemonize", // the server keeps its process ID, and `strace` exits when the server does
        "--follow-forks",
        "--seccomp-bpf", // other system calls run at full speed
        "--output=/dev/null",
        "--signal=none",
        &format!("--trace=fsync,fdatasync,{THREAD_START_CALLS}"),
        &format!("--inject=fsync,fdatasync:delay_enter={}", delay.as_micros()),
    ]
    .map(OsString::from);
    let problem = match Command::new(&words[0]).args(&words[1..]).arg("true").output() {
        // Without seccomp, `strace` only warns, and then slows down every system call.
        Ok(probe) if probe.status.success() && probe.stderr.is_empty() => return Ok(words.into()),
        Ok(probe) => {
            format!("{} ({})", String::from_utf8_lossy(&probe.stderr).trim(), probe.status)
        }
        Err(error) => error.to_string(),
    };
    Err(format!(
        "cannot delay syncs with strace: {problem}; \
         --sync-ms needs strace 5.6 or later, and permission to use ptrace"
    ))
}
