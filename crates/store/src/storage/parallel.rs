//! Runs work on scoped helper threads, falling back to the current thread.

use std::thread::{Builder, Scope, ScopedJoinHandle};

/// A task that is running on another thread, or has already completed.
#[derive(Debug)]
pub(crate) enum Beside<'scope, T> {
    Running(ScopedJoinHandle<'scope, T>),
    Done(T),
}

/// Runs `work` on a new thread, or on the current one if the thread cannot be spawned.
pub(crate) fn beside<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Copy + Send + 'scope,
) -> Beside<'scope, T> {
    Builder::new().spawn_scoped(scope, work).map_or_else(|_| Beside::Done(work()), Beside::Running)
}

impl<T> Beside<'_, T> {
    /// Waits for the result.
    ///
    /// # Panics
    ///
    /// Panics if the task panicked.
    pub(crate) fn join(self) -> T {
        match self {
            Self::Running(thread) => match thread.join() {
                Ok(result) => result,
                Err(panic) => std::panic::resume_unwind(panic),
            },
            Self::Done(result) => result,
        }
    }
}
