//! Typed applications on an embedded database. Requires the `serde` feature.
//!
//! You write commands, queries and migrations against the database's own transaction type. The
//! library supplies exactly-once execution, the rollback of rejected commands, snapshots, backups,
//! versions and [remote clients](crate::remote).
//!
//! 1. Implement [`Protocol`] to name the types of your commands and queries.
//! 2. Implement [`Transactional`] for a database. The crates `kontiki-sqlite` and `kontiki-redb`
//!    provide one each, and [`Database`] lets you add another.
//! 3. Start a node with [`Persistent`] as its state machine.
//! 4. Call [`Raft::execute`](crate::Raft::execute) and [`Raft::query`](crate::Raft::query).
//!
//! The [guide](crate::guides::databases) has a complete program.

mod abort;
mod adapter;
mod admin;
mod apply;
pub(crate) mod control;
pub(crate) mod digest;
mod error;
mod export;
mod files;
mod inspector;
mod interrupt;
mod legacy;
mod machine;
mod migrate;
mod migrations;
mod query;
mod rehearsal;
mod retry;
mod rows;
mod runner;
mod snapshot;
mod status;
mod syncer;
mod vacuum;

use std::{collections::BTreeSet, task::Poll, time::Duration};

pub use abort::{Abort, OtherError};
pub use adapter::{
    Database, ErrorClass, ExportFn, ImportFn, RowChanges, Rows, Step, SyncFn, VerifyFn, ViewFn,
};
pub use admin::MaintenanceError;
pub use digest::Digest;
pub use error::{DatabaseError, panic_message};
pub use export::Export;
pub use files::unpack_backup;
pub use interrupt::Interrupt;
pub use machine::Persistent;
pub use migrations::Migrations;
#[doc(hidden)]
pub use rehearsal::{Rehearser, Stage};
pub use snapshot::DatabaseSnapshot;
pub use status::{Comparison, DatabaseStatus, Difference};
pub use vacuum::{Vacuum, VacuumError};

use crate::Context;
pub use crate::{
    backup::space::{SpaceProbe, space_to_keep},
    typed::{
        Constraint, Never, Protocol, QueryError, Rng, TypedMachine,
        migration_failure::MigrationFailure, rules::Rules, version_status::VersionStatus,
    },
};

/// The names of tables, or of any other parts of a database. See [`Transactional::tables_read`].
pub type Tables = BTreeSet<String>;

/// An application that keeps its state in a database of type `D`.
///
/// The functions take no `self`, because all state belongs in the database.
pub trait Transactional<D: Database>: Protocol {
    /// Changes the schema from the previous version to `version`. Version 1 starts from an empty
    /// database.
    ///
    /// Every member first tries it and rolls it back. It is then committed at the same log position on
    /// every node. It must be deterministic, and must have no effects outside of `tx`. Never change a
    /// migration that a cluster has committed. No commands or queries start meanwhile.
    ///
    /// The first node that has it also tries it alone, so that a failure is reported before the others
    /// are upgraded. That node serves no requests meanwhile.
    ///
    /// Keep the earlier migrations, because a new node runs them all. The trial fails if its result
    /// does not fit on the disk.
    ///
    /// # Errors
    ///
    /// After an error, the cluster stays at its version, reports a [`MigrationFailure`], and tries again
    /// later. An error in version 1 stops the node with [`DatabaseError::Migration`].
    fn migrate(tx: &D::Transaction, version: u32) -> Result<(), Abort<D::Error>>;

    /// Applies one command to the schema of [`Context::version`].
    ///
    /// It must be deterministic, and must not panic. It must have no effects outside of `tx`,
    /// because it runs again if a later command of the same batch is rolled back.
    ///
    /// `?` accepts an `io::Error` as invalid input if its kind is `UnexpectedEof`, `InvalidData`,
    /// `InvalidInput` or `WriteZero`, and it has no payload or a parse error of the standard
    /// library. One with a custom message stops the node, because that may be the text of a disk
    /// error. Use [`Abort::other`] for it. An `io::Error` that a helper has converted to the
    /// database's error type also counts as a disk failure.
    ///
    /// # Errors
    ///
    /// An error rolls back all changes of this command. Return every error of the database: a node
    /// that ignores a failure of its disk diverges.
    fn apply(
        tx: &D::Transaction,
        command: Self::Command,
        context: &Context,
    ) -> Result<Self::Response, Abort<D::Error, Self::Response>>;

    /// Answers a query from a consistent view with the schema of `version`. After [`Poll::Pending`],
    /// it runs again when the state changes.
    ///
    /// It runs on a blocking thread, concurrently with commands, and need not be deterministic.
    ///
    /// # Errors
    ///
    /// An error fails only this query.
    fn query(
        db: &D::Reader,
        query: &Self::Query,
        version: u32,
    ) -> Result<Poll<Self::Answer>, Abort<D::Error>>;

    /// Returns the tables on which the result of `query` depends. It is called after [`Poll::Pending`],
    /// with the same view. The query then runs again only after a command that has
    /// [written](Self::tables_written) one of them, a migration or a snapshot.
    ///
    /// The default returns `None`, so the query runs again after every command.
    fn tables_read(view: &D::View, query: &Self::Query) -> Option<Tables> {
        let _ = (view, query);
        None
    }

    /// Returns all tables that `command` may have changed, or `None` if they are unknown. While queries
    /// wait for [some tables](Self::tables_read), it is called with a view of the command's commit. No
    /// commands are applied meanwhile.
    fn tables_written(view: &D::View, command: &Self::Command) -> Option<Tables> {
        let _ = (view, command);
        None
    }

    /// Returns a key if concurrent callers of `query` may share its runs. Queries with the same key must
    /// be equal. Also implement [`tables_read`](Self::tables_read) and [`copy_answer`](Self::copy_answer).
    fn sharing_key(query: &Self::Query) -> Option<Vec<u8>> {
        let _ = query;
        None
    }

    /// Copies an answer for another caller with the same [key](Self::sharing_key). After `None`, that
    /// caller runs the query itself.
    fn copy_answer(answer: &Self::Answer) -> Option<Self::Answer> {
        let _ = answer;
        None
    }

    /// Returns whether `command` does not enlarge the database, as with a deletion. These commands
    /// are accepted when the disk is almost full, so that the application can free space.
    ///
    /// The disk is almost full once less than 64 MiB or an eighth of it is free, whichever is less.
    ///
    /// A deletion rarely shrinks the file. SQLite's free pages count as free space, but at most
    /// double it, and redb's do not count. Neither helps a log on the same disk.
    #[doc(alias = "frees_space")]
    fn needs_no_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Checks `command` on the node that accepts it. Commands that are already in the log are not
    /// checked, so a later release may refuse more.
    ///
    /// # Errors
    ///
    /// The command is not proposed, and its caller receives the reason in
    /// [`ExecuteError::Invalid`](crate::ExecuteError::Invalid).
    fn check_command(command: &Self::Command) -> Result<(), String> {
        let _ = command;
        Ok(())
    }

    /// Returns a time limit if `command` might never end, or fill the disk. The node that accepts it
    /// then rehearses it: it runs the command, rolls it back, and proposes it only if it has ended in
    /// time and fits on the disk. That node applies no commands meanwhile.
    ///
    /// A logged command is never interrupted. It can still be endless if the data changes after the
    /// rehearsal.
    fn trial_timeout(command: &Self::Command) -> Option<Duration> {
        let _ = command;
        None
    }

    /// Converts a command that an earlier release has logged as bytes. See [`Persistent::adopt`].
    /// After `None`, the node stops.
    fn convert_command(bytes: &[u8]) -> Option<Self::Command> {
        let _ = bytes;
        None
    }
}
