//! Shrinks the file of a [`Db`].

use kontiki::db::VacuumError;

use super::Extension;
use crate::Db;

impl<E: Extension> Db<E> {
    /// Shrinks this node's file and its write-ahead log, like `VACUUM`. All rowids stay the same. Call it
    /// on one node at a time, because **this node's requests wait** until its file is rewritten. A leader
    /// first transfers its leadership, so the other nodes keep serving.
    ///
    /// The disk needs free space for twice the pages that are in use. A crash loses nothing.
    ///
    /// # Errors
    ///
    /// Fails if the disk lacks room or fails, a query holds on to the space for 30 seconds, or the node
    /// stops. The contents are unchanged.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future interrupts the work.
    #[doc(alias("compact", "shrink", "defragment"))]
    pub async fn vacuum(&self) -> Result<(), VacuumError> {
        self.raft().vacuum_database().await
    }
}
