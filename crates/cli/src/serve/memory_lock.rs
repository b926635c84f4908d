//! `--memory-mlock`: the memory of the server is never swapped out.

use std::io;

use rustix::{
    mm::{MlockAllFlags, mlockall},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// Locks what there is, and what comes.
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
    // With a limit it would work now, and the server run out of memory later.
    if getrlimit(Resource::Memlock).current.is_some() {
        setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    }
    let all = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE;
    // A page is not taken before it is used.
    #[cfg(target_os = "linux")]
    let all = all | MlockAllFlags::ONFAULT;
    Ok(mlockall(all)?)
}
