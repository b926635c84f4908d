//! The signal that ends work whose result is no longer needed.

use std::{
    io,
    time::{Duration, Instant},
};

use crate::machine::cancellation::Cancellation;

/// Set once the caller of a query has left, a trial has timed out, or the node has stopped.
#[derive(Clone, Debug, Default)]
pub struct Interrupt {
    flag: Cancellation,
    deadline: Option<Instant>,
}

impl Interrupt {
    pub(super) fn new(flag: Cancellation) -> Self {
        Self { flag, deadline: None }
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { flag: self.flag.clone(), deadline: Instant::now().checked_add(timeout) }
    }

    /// Returns whether the work should end. The flag is never cleared.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.flag.is_canceled() || self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Checks that the work may continue.
    ///
    /// # Errors
    ///
    /// Fails if the flag is set.
    pub fn check(&self) -> io::Result<()> {
        // Callers would retry the kind `Interrupted`.
        if self.is_set() { Err(io::Error::other("the operation was interrupted")) } else { Ok(()) }
    }
}

/// Sets its interrupt when it is dropped.
#[derive(Default)]
pub(super) struct InterruptOnDrop(Interrupt);

impl InterruptOnDrop {
    pub(super) fn interrupt(&self) -> Interrupt {
        self.0.clone()
    }
}

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        self.0.flag.cancel();
    }
}
