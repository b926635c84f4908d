//! Fields of the [`Node`](super::node::Node) that the extensions may read, but not change.

use std::{fmt, ops::Deref};

/// A value that only the `consensus` directory can create or change.
#[derive(Clone)]
pub(crate) struct ReadOnly<T>(T);

impl<T> ReadOnly<T> {
    pub(super) fn new(value: T) -> Self {
        Self(value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T> Deref for ReadOnly<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for ReadOnly<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
