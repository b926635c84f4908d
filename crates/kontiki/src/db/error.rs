//! The errors that keep a replicated database from opening, or stop its node.

use std::{
    any::Any,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
};

use kontiki_raft::EntryId;

use super::Rules;
use crate::{Fault, error::ENTRY_PROCEDURE, machine::state_lost::StateLost};

/// The reason that a database cannot be used. Its committed data is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The database has contents that did not come from the log.
    #[error(
        "the database has contents that were not replicated; open a new file, and pass this one \
         to `Builder::import`, or see `Persistent::adopt`"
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
    /// The first migration has failed, or one that the cluster has already committed. It was rolled back.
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
        "the library's rows in the database are corrupt; keep a copy of its file, and replace this \
         node with an empty one if the other members have a quorum"
    )]
    Corrupt,
    /// The database's disk is full. A running node waits for space instead, unless a sync has failed.
    #[error(
        "the database's disk is full; free space and restart this node. If one entry fills the disk \
         of every member, see {ENTRY_PROCEDURE}"
    )]
    Full(#[source] io::Error),
    /// The database has failed.
    #[error(
        "cannot access the database, or a command has returned an I/O error without `Abort::other`"
    )]
    Io(#[source] io::Error),
    /// The cluster has switched to the rules of a newer release of the library.
    #[error(
        "the cluster uses the rules {0}, which need a newer version of kontiki; upgrade this node"
    )]
    Rules(Rules),
    /// The application has panicked. The cause may be local to this node, so the entry has no result.
    #[error(
        "the application panicked at entry {at}: {message}; restart this node. If it panics again, \
         deploy a release that returns an `Abort` for this entry instead, or see \
         {ENTRY_PROCEDURE}. No data is lost"
    )]
    Panicked {
        /// The entry of the command or the migration.
        at: EntryId,
        /// The message of the panic.
        message: String,
    },
    /// The database or a snapshot of it is corrupt. This stops a node only if no peer can replace its copy.
    #[error(
        "the database is corrupt: {0}; if no other member has an intact copy, restore a backup"
    )]
    CorruptFile(String),
    /// A comparison has outvoted this node's copy. The node keeps running, and replaces it.
    #[error(
        "this node's database differs from the majority's, and is being replaced; use another node"
    )]
    Outvoted,
    /// Another member has [adopted](super::Persistent::adopt) data that is not in the log.
    #[error("the cluster was founded on an existing database; this node needs a copy from a peer")]
    NeedsCopy,
    /// The database has contents that cannot be replicated.
    #[error("cannot adopt the database: {0}")]
    Adoption(String),
    /// This node's [`Migrations`](super::Migrations) differ from those of its cluster.
    #[error(
        "this node's migrations up to version {0} differ from the cluster's; restore the edited one, \
         and append a new migration instead"
    )]
    EditedMigration(u32),
}

impl DatabaseError {
    /// Returns the database error that has stopped a node, if that was the cause.
    #[must_use]
    pub fn of(fault: &Fault) -> Option<&Self> {
        let (Fault::Machine { source, .. } | Fault::Restore { source, .. }) = fault else {
            return None;
        };
        Self::within(source)
    }

    /// Returns the database error that `error` was converted from, if any.
    #[must_use]
    pub fn within(error: &io::Error) -> Option<&Self> {
        StateLost::of(error).map_or(error, |lost| &lost.0).get_ref()?.downcast_ref()
    }
}

/// Unwraps an error that has passed through an adapter.
impl From<io::Error> for DatabaseError {
    fn from(error: io::Error) -> Self {
        let error = error.downcast().map_or_else(|error| error, |StateLost(cause)| cause);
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
            // A snapshot that fails with `InvalidData` counts as a state that cannot be encoded.
            DatabaseError::Outvoted => io::ErrorKind::Other,
            // The node is too old, and the entry is not at fault.
            DatabaseError::Version { .. } | DatabaseError::Rules(_) => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        if matches!(error, DatabaseError::CorruptFile(_) | DatabaseError::NeedsCopy) {
            return Self::new(kind, StateLost(Self::new(kind, error)));
        }
        Self::new(kind, error)
    }
}

/// Returns the evidence if `error` proves corruption.
pub(crate) fn corruption(error: &io::Error) -> Option<&str> {
    match DatabaseError::within(error)? {
        DatabaseError::CorruptFile(evidence) => Some(evidence),
        _ => None,
    }
}

/// Returns the message if `run` panics.
pub(super) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(&*panic).to_owned())
}

/// Returns the text of a caught panic.
#[doc(hidden)] // public for `kontiki-sqlite`
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref().copied()).unwrap_or("no message")
}

/// Runs code of the engine, which may panic at a corrupt page.
pub(super) fn catch_engine_panic<T>(run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_panic(run)
        .map_err(|message| io::Error::other(format!("the database panicked: {message}")))?
}
