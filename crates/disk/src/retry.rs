//! Retries operations that fail because file descriptors, memory or threads are temporarily
//! exhausted.
//!
//! Such a failure has no effect, so the operation is retried until it succeeds. Otherwise, a large
//! number of clients could terminate a server.
//!
//! On Windows, an operation also fails while another program has the file open without sharing it.
//! That program may never close the file, so these retries are limited.

use std::{fmt::Display, io, thread, time::Duration};

use crate::platform;

/// The initial backoff, which doubles after each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(1);

/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// The number of retries between warnings: about ten seconds at the maximum backoff.
const RETRIES_PER_WARNING: usize = 100;

/// The number of retries for a file that another program is using: about ten seconds.
const IN_USE_RETRIES_MAX: usize = 100;

/// Runs `attempt`, retrying with exponential backoff while it fails with a transient error: no free
/// file descriptors, out of memory, or an interrupted system call. On Windows, it also retries for
/// about ten seconds while another program prevents access to the file.
///
/// `what` names the operation in log messages, for example "open a.seg".
///
/// # Errors
///
/// Returns the first error that is not transient.
#[doc(alias = "retry", alias = "backoff")]
pub fn wait_out<T>(what: impl Display, attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    retry(what, platform::IN_USE, attempt)
}

/// Like [`wait_out`], with the codes that indicate a file in use for this operation.
pub(crate) fn retry<T>(
    what: impl Display,
    in_use: &[i32],
    attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let wait = |backoff| {
        #[cfg(target_os = "linux")]
        crate::reclaim::background::close_held_files();
        thread::sleep(backoff);
    };
    retry_with(wait, what, in_use, attempt)
}

fn retry_with<T>(
    sleep: impl Fn(Duration),
    what: impl Display,
    in_use: &[i32],
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut backoff = BACKOFF_MIN;
    for retries in 0_usize.. {
        match attempt() {
            Err(error) if is_transient(&error) => {
                if retries.is_multiple_of(RETRIES_PER_WARNING) {
                    tracing::warn!(
                        %error,
                        "cannot {what}: system resources temporarily unavailable; retrying",
                    );
                }
            }
            Err(error) if has_code(&error, in_use) && retries < IN_USE_RETRIES_MAX => {}
            result => return result,
        }
        sleep(backoff);
        backoff = BACKOFF_MAX.min(backoff * 2);
    }
    unreachable!("the retry counter cannot overflow")
}

/// Spawns a named thread, retrying with backoff while the system is out of threads or memory.
///
/// # Errors
///
/// Returns any other error from spawning the thread.
pub fn spawn_thread<T: Send + 'static>(
    name: &str,
    run: impl Fn() -> T + Clone + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    wait_out(format_args!("spawn thread {name}"), || {
        let spawned = thread::Builder::new().name(name.to_owned()).spawn(run.clone());
        spawned.map_err(|error| match error.kind() {
            // EAGAIN: too many threads.
            io::ErrorKind::WouldBlock => io::ErrorKind::OutOfMemory.into(),
            _ => error,
        })
    })
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::Interrupted)
        || has_code(error, platform::EXHAUSTED)
}

/// Whether `error` has one of the operating system's error `codes`.
pub(crate) fn has_code(error: &io::Error, codes: &[i32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_USE: i32 = 32;

    /// Retries an operation that fails with each of `errors` and then succeeds. Returns the number
    /// of attempts.
    fn call(errors: &[io::Error]) -> io::Result<usize> {
        let mut calls = 0;
        retry_with(drop, "call", &[IN_USE], || {
            calls += 1;
            match errors.get(calls - 1) {
                Some(error) => Err(error
                    .raw_os_error()
                    .map_or_else(|| error.kind().into(), io::Error::from_raw_os_error)),
                None => Ok(calls),
            }
        })
    }

    #[test]
    fn transient_errors_are_retried() {
        let errors = [
            io::Error::from_raw_os_error(if cfg!(windows) { 4 } else { 24 }),
            io::Error::from_raw_os_error(if cfg!(windows) { 1450 } else { 23 }),
            io::ErrorKind::OutOfMemory.into(),
            io::ErrorKind::Interrupted.into(),
        ];
        assert_eq!(call(&errors).unwrap(), 5);
    }

    /// A lock held by another process and a failed disk are not transient.
    #[test]
    fn other_errors_are_returned_immediately() {
        for kind in [io::ErrorKind::WouldBlock, io::ErrorKind::StorageFull, io::ErrorKind::NotFound]
        {
            assert_eq!(call(&[kind.into()]).unwrap_err().kind(), kind);
        }
        // `ERROR_CRC` or `EIO`. The former has the number that `ENFILE` has on Unix.
        let code = if cfg!(windows) { 23 } else { 5 };
        let broken = call(&[io::Error::from_raw_os_error(code)]).unwrap_err();
        assert_eq!(broken.raw_os_error(), Some(code));
    }

    #[test]
    fn a_file_in_use_is_retried_for_a_limited_time() {
        let errors: Vec<_> =
            (0..=IN_USE_RETRIES_MAX).map(|_| io::Error::from_raw_os_error(IN_USE)).collect();
        assert_eq!(call(&errors[1..]).unwrap(), errors.len());
        assert_eq!(call(&errors).unwrap_err().raw_os_error(), Some(IN_USE));
    }
}
