//! `--memory-mlock`: prevents the server's memory from being swapped out.

use std::io;

use rustix::{
    mm::{MlockAllFlags, mlockall},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// Locks all current and future memory.
pub(super) fn lock() {
    if let Err(error) = try_lock() {
        tracing::warn!(
            %error,
            "--memory-mlock: failed to lock memory, so it may be swapped out; set \
             LimitMEMLOCK=infinity for the service or grant CAP_IPC_LOCK",
        );
    }
}

fn try_lock() -> io::Result<()> {
    // Under a finite limit, locking could succeed now and make later allocations fail.
    if getrlimit(Resource::Memlock).current.is_some() {
        setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    }
    let all = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE;
    // Lock each page on first use, instead of populating all mappings.
    #[cfg(target_os = "linux")]
    let all = all | MlockAllFlags::ONFAULT;
    Ok(mlockall(all)?)
}
