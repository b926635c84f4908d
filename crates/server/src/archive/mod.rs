//! Reads the archive of a continuous backup.
//!
//! A server with [`ArchiveOptions`](crate::ArchiveOptions) uploads snapshots and changes to a directory
//! or a bucket. [`Archive::fetch`] reconstructs the state at a revision or a time.
//! `docs/internals/archive-format.md` in the repository specifies the format.

mod bucket;
mod catalog;
pub(crate) mod chain;
pub(crate) mod destination;
mod envelope;
mod error;
pub(crate) mod format;
pub(crate) mod label;
pub(crate) mod legacy;
pub(crate) mod lineage;
pub(crate) mod origin;
mod point;
mod reader;
mod remote;
pub(crate) mod retention;
mod spool;
mod time_search;

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;

use destination::Destination;
use format::{Object, Records, Segment};

pub use catalog::{Point, Range, Target, Timeline};
use envelope::Key;
pub use error::{ArchiveError, Damage, DamageKind};
pub use lineage::{DEFAULT_BUMP, Descent, bump_above};
pub use point::RestorePoint;
pub(crate) use point::UNKNOWN_LEASE_TTL;
pub use reader::Selection;

/// A handle to an archive. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) destination: Arc<dyn Destination>,
    pub(crate) key: Option<Key>,
}

impl Archive {
    /// Opens a directory, `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. A bucket
    /// is not accessed yet. The `AWS_*`, `GOOGLE_*` and `AZURE_*` environment variables configure it.
    /// For a bucket, this installs ring as the default provider of rustls, unless the process has one.
    ///
    /// # Errors
    ///
    /// Fails if the URL, the bucket's settings or the key file are invalid.
    pub fn open(url: &str, key_file: Option<&Path>) -> Result<Self, ArchiveError> {
        let key = key_file
            .map(|path| {
                Key::read(path)
                    .map_err(|source| ArchiveError::Key { path: path.to_owned(), source })
            })
            .transpose()?;
        let remote = remote::Remote::open(url).map_err(ArchiveError::Url)?;
        Ok(Self { destination: Arc::new(remote), key })
    }

    /// Creates an object. If one with that name exists, returns it instead.
    pub(crate) async fn create(
        &self,
        name: &str,
        object: Bytes,
    ) -> Result<Option<Bytes>, ArchiveError> {
        let destination = &self.destination;
        if destination.create(name, object).await.map_err(ArchiveError::Destination)? {
            return Ok(None);
        }
        // A conflict with another request gives the same result, although nothing is stored.
        let existing = destination.get(name).await.map_err(ArchiveError::Destination)?;
        let text = format!("the destination reports a conflict for {name}, but does not have it");
        existing.map(Some).ok_or_else(|| ArchiveError::Destination(io::Error::other(text)))
    }

    /// Compresses and encrypts the content of the object `name`. `salt` must be random.
    pub(crate) fn seal(&self, name: &str, salt: [u8; 32], content: &[u8]) -> Bytes {
        envelope::seal(self.key.as_ref(), name, salt, content)
    }

    /// Returns the content of the object `name`, given the result of its download.
    pub(crate) fn unseal(&self, name: &str, stored: Option<Bytes>) -> Result<Bytes, DamageKind> {
        envelope::open(self.key.as_ref(), name, stored.ok_or(DamageKind::Missing)?)
    }

    /// Downloads and verifies an object, and passes its content to `decode`.
    pub(crate) async fn read<T>(
        &self,
        timeline: &str,
        object: Object,
        decode: impl FnOnce(Bytes) -> Result<T, DamageKind>,
    ) -> Result<T, ArchiveError> {
        let name = object.name(timeline);
        let stored = match self.destination.get(&name).await {
            Ok(stored) => stored,
            Err(cause) => {
                // During an outage, the caller must not try every other object.
                self.timeline_names().await?;
                return Err(ArchiveError::Unreadable(Damage::unreadable(timeline, object, &cause)));
            }
        };
        let content = self.unseal(&name, stored);
        content.and_then(decode).map_err(|kind| Damage::new(timeline, object, kind).into())
    }

    pub(crate) async fn segment(
        &self,
        timeline: &str,
        sequence: u64,
    ) -> Result<Segment, ArchiveError> {
        self.read(timeline, Object::Segment(sequence), |content| Records(content).segment(sequence))
            .await
    }
}
