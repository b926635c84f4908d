//! The signal that ends work whose result is no longer needed.

use std::io;

use crate::machine::cancellation::Cancellation;

/// Set once the caller of a query has left, or the node has stopped. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(pub(crate) Cancellation);

impl Interrupt {
    /// Returns whether the work should end. The flag is never cleared.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.is_canceled()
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
        self.0.0.cancel();
    }
}
