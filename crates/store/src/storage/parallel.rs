//! Runs work on scoped helper threads, falling back to the current thread.

use std::thread::{Builder, Scope, ScopedJoinHandle};

/// A task that is running on another thread, or has already completed.
#[derive(Debug)]
pub(crate) enum Task<'scope, T> {
    Running(ScopedJoinHandle<'scope, T>),
    Done(T),
}

/// Runs `work` on a new thread, or on the current one if the thread cannot be spawned.
pub(crate) fn spawn_or_run<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Copy + Send + 'scope,
) -> Task<'scope, T> {
    Builder::new().spawn_scoped(scope, work).map_or_else(|_| Task::Done(work()), Task::Running)
}

impl<T> Task<'_, T> {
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
