//! The operations that an archive needs from its storage.

use std::{fmt, future::ready, io, path::Path};

use bytes::Bytes;

use crate::environment::BoxFuture;

/// A store of immutable objects. An operation that fails or is canceled may still take effect later.
pub trait Destination: fmt::Debug + Send + Sync {
    /// Creates an object atomically and durably. Returns `false` if it already exists, or if the request
    /// has conflicted with another one.
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<bool>>;

    /// Returns an object, or `None` if it does not exist.
    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Option<Bytes>>>;

    /// Returns the base names of the objects in `dir`, in any order.
    fn list(&self, dir: &str) -> BoxFuture<'static, io::Result<Vec<String>>>;

    /// Returns the top-level directories, in any order.
    fn directories(&self) -> BoxFuture<'static, io::Result<Vec<String>>>;

    /// Deletes objects, in any order. They need not exist.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'static, io::Result<()>>;

    /// Removes what remains of a top-level directory after its objects are deleted.
    fn remove_directory(&self, _dir: &str) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// Returns the path of a destination in the file system.
    fn local_path(&self) -> Option<&Path> {
        None
    }
}
