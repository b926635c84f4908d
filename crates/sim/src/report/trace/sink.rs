//! The output of a listener, whose methods cannot return errors.

use std::{io, mem};

/// A writer that keeps its first error, and writes nothing after it.
#[derive(Debug)]
pub(crate) struct Sink<W> {
    out: W,
    result: io::Result<()>,
}

impl<W: io::Write> Sink<W> {
    pub(crate) const fn new(out: W) -> Self {
        Self { out, result: Ok(()) }
    }

    pub(crate) fn write(&mut self, text: &str) {
        if self.result.is_ok() {
            self.result = self.out.write_all(text.as_bytes());
        }
    }

    /// Call it at the end of each run, because a panic may abort the process.
    pub(crate) fn flush(&mut self) {
        self.result = self.finish();
    }

    /// Returns the first error, or else flushes.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        mem::replace(&mut self.result, Ok(())).and_then(|()| self.out.flush())
    }
}
