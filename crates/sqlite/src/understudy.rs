//! A second writer, on which another thread rehearses transactions while the node applies nothing.
//!
//! That thread runs code of the application, which may never return. It holds the connection only during
//! a statement, so the node can take it away and roll it back.

use std::{
    io,
    sync::{Arc, Mutex},
};

use crate::{Sqlite, lock, stack::with_large_stack, writer::Writer};

#[derive(Clone)]
pub(crate) struct Understudy(Arc<Mutex<Option<Sqlite>>>);

impl Understudy {
    pub(crate) fn new(database: Sqlite) -> Self {
        Self(Arc::new(Mutex::new(Some(database))))
    }

    /// Fails once it is closed.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&Sqlite) -> io::Result<T>) -> io::Result<T> {
        match &*lock(&self.0) {
            Some(database) => with_large_stack(|| work(database)),
            None => Err(io::Error::other("the transaction has ended")),
        }
    }

    /// Waits for the running statement, and rolls back. Unless the other thread `has_left`, the connection
    /// is closed.
    pub(crate) fn end(&self, has_left: bool) {
        lock(&self.0).take_if(|database| {
            database.writer().and_then(Writer::end_rehearsal).is_err() || !has_left
        });
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.0).is_none()
    }
}
