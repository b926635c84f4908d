//! The errors that keep a replicated database from opening, or stop its node.

use std::io;

use kontiki_raft::EntryId;

use crate::Fault;

/// The reason that a database cannot be used. Its committed data is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The database has contents that did not come from the log.
    #[error(
        "the database has contents that were not replicated; start with a new file, create the \
         schema in `Transactional::migrate`, and load existing data with commands"
    )]
    Unreplicated,
    /// A newer release has migrated the database or the snapshot, or is about to.
    #[error(
        "the cluster is at application version {found}, but this node supports only version \
         {supported}; upgrade this node"
    )]
    Version {
        /// The version of the data.
        found: u32,
        /// The application's `VERSION`.
        supported: u32,
    },
    /// The snapshot or the backup comes from another kind of database.
    #[error(
        "the data was written by the engine {found:?}, but this node uses {expected:?}; use the \
         program that wrote it"
    )]
    Engine {
        /// The engine that wrote the data. Empty if no database did.
        found: String,
        /// The engine of this node.
        expected: &'static str,
    },
    /// A migration failed, and was rolled back.
    #[error(
        "the migration to version {version} failed and was rolled back: {reason}; correct the \
         migration without changing `VERSION`, and restart every node"
    )]
    Migration {
        /// The version that the migration leads to.
        version: u32,
        /// The error of the migration.
        reason: String,
    },
    /// A command succeeded, and then failed when it ran again on the same data.
    #[error(
        "the command at {at} failed when it was repeated after a rollback; make \
         `Transactional::apply` deterministic"
    )]
    Nondeterministic {
        /// The command's log entry.
        at: EntryId,
    },
    /// The library's rows are invalid.
    #[error(
        "the library's rows in the database are corrupt; replace this node with one that has no data"
    )]
    Corrupt,
    /// The database's disk is full.
    #[error("the database's disk is full; free space and restart this node")]
    Full(#[source] io::Error),
    /// The database has failed.
    #[error("cannot access the database")]
    Io(#[source] io::Error),
}

impl DatabaseError {
    /// Returns the database error that has stopped a node, if that was the cause.
    #[must_use]
    pub fn of(fault: &Fault) -> Option<&Self> {
        let (Fault::Machine { source, .. } | Fault::Restore { source, .. }) = fault else {
            return None;
        };
        source.get_ref()?.downcast_ref()
    }
}

/// Unwraps an error that has passed through an adapter.
impl From<io::Error> for DatabaseError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(|error| {
            let is_full = crate::machine::snapshots::is_no_space(&error);
            if is_full { Self::Full(error) } else { Self::Io(error) }
        })
    }
}

impl From<DatabaseError> for io::Error {
    fn from(error: DatabaseError) -> Self {
        let kind = match &error {
            DatabaseError::Full(source) | DatabaseError::Io(source) => source.kind(),
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}
