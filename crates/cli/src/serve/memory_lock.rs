//! `--memory-mlock`: prevents the server's memory from being swapped out.

use std::io;

use crate::platform;

/// Locks all current and future memory, and returns whether that has succeeded.
pub(super) fn lock() -> bool {
    let result = platform::lock_memory();
    match &result {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            tracing::warn!("--memory-mlock: this system cannot lock memory; remove the flag");
        }
        Err(error) => tracing::warn!(
            %error,
            "--memory-mlock: failed to lock memory, so it may be swapped out; set \
             LimitMEMLOCK=infinity for the service or grant CAP_IPC_LOCK",
        ),
    }
    result.is_ok()
}
