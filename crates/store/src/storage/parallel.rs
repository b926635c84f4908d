//! Runs work on scoped helper threads, falling back to the current thread.

use std::thread::{self, Builder, Scope, ScopedJoinHandle};

use parking_lot::Mutex;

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

/// Runs `first` on another thread and `second` on this one, or both in order without `has_threads`.
pub(crate) fn join<A: Send, B>(
    has_threads: bool,
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    if !has_threads {
        return (first(), second());
    }
    // A failed spawn drops its closure, which therefore must not own the work.
    let first = Mutex::new(Some(first));
    let run = || first.lock().take().expect("the work runs once")();
    thread::scope(|scope| {
        let task = spawn_or_run(scope, run);
        let second = second();
        (task.join(), second)
    })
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
