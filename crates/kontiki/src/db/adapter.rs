//! The interface between the library and a database.

use std::{error::Error, io, ops::Deref, path::Path, sync::Arc};

use super::{Digest, Interrupt, Rules, SpaceProbe};
use crate::{Context, storage::DiskSpace};

/// The keys and values that the library keeps in a database, in any order.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Changes to the library's [`Rows`]. `Some` inserts or replaces the row with that key, and `None`
/// deletes it if it exists.
pub type RowChanges = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Makes all earlier commits durable. See [`Database::syncer`].
pub type SyncFn = Box<dyn FnMut() -> io::Result<()> + Send>;

/// Checks the database's files. See [`Database::verifier`].
pub type VerifyFn = Box<dyn FnOnce(&Interrupt) -> io::Result<()> + Send>;

/// Opens a view of the latest commit. See [`Database::viewer`].
pub type ViewFn<V> = Box<dyn Fn() -> io::Result<V> + Send + Sync>;

/// Reads a database of another program. See [`Database::importer`].
pub type ImportFn = Box<dyn FnOnce() -> io::Result<Box<dyn io::Read>> + Send>;

/// Writes a database for another program. See [`Database::plain_exporter`].
pub type ExportFn = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// An embedded database that [`Persistent`](super::Persistent) can replicate.
///
/// It holds the application's data, and one table of opaque rows for the library. Commits must be
/// atomic, but need not be durable until the next [sync](Self::syncer). After a power failure, the
/// database must open at one of its commits since that sync.
///
/// Report a full disk as [`io::ErrorKind::StorageFull`], and proof of corruption as an error from
/// [`DatabaseError::CorruptFile`](super::DatabaseError::CorruptFile). Check an implementation with
/// `testing::conformance::database`.
pub trait Database: Send + 'static {
    /// Names the format of [`export`](Self::export), in at most 255 bytes. It is stored in snapshots
    /// and backups, so it must never change.
    const ENGINE: &'static str;

    /// The error that the application's code receives from the database.
    type Error: Error + 'static;

    /// What commands and migrations write to.
    type Transaction: ?Sized;

    /// What queries read from.
    type Reader: ?Sized + 'static;

    /// An unchanging view of the database. It must not block commits or imports.
    type View: Deref<Target = Self::Reader> + Send + 'static;

    /// Runs `work` in a new transaction. If that returns changes, adds them to the transaction and
    /// commits it. Otherwise, rolls it back.
    ///
    /// # Errors
    ///
    /// Returns the error of `work` or of the database. Nothing is committed.
    fn write(
        &self,
        work: impl FnOnce(&Self::Transaction) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()>;

    /// Runs `work` in a new transaction, and discards it. This is how a migration is tried, so it should
    /// fail if committing `work` would, as for lack of space.
    ///
    /// # Errors
    ///
    /// Returns the error of `work` or of the database, which must stay usable.
    fn rehearse(&self, work: impl FnOnce(&Self::Transaction) -> io::Result<()>) -> io::Result<()> {
        self.write(|tx| work(tx).map(|()| None))
    }

    /// Called after a command has failed with a local `error`, and its transaction has ended. If the
    /// command itself can cause that error, call `rerun` with a database and a transaction in which
    /// nothing else can, and discard the transaction.
    ///
    /// Return a reason only if that proves that the command fails on every node. It is then aborted.
    /// Otherwise, the node stops.
    fn blame_command(
        &self,
        error: &io::Error,
        rerun: impl FnOnce(&Self, &Self::Transaction) -> io::Result<()>,
    ) -> Option<String> {
        drop((error, rerun));
        None
    }

    /// Called after a transaction has failed for lack of space. Gives back the space that it has taken.
    ///
    /// Returns whether the database is usable, with all of its commits. The node then repeats the entry
    /// until it fits. Otherwise, it stops.
    fn release_space(&self) -> bool {
        false
    }

    /// Called once, for an engine that cannot continue after a failed write. When a write to the
    /// database's file finds the disk full, call `wait`. Repeat the write if that returns `true`.
    fn set_space_wait(&mut self, wait: Arc<dyn Fn() -> bool + Send + Sync>) {
        drop(wait);
    }

    /// Runs a command or a migration, from [`begin_step`](Self::begin_step) to [`check`](Self::check).
    ///
    /// # Errors
    ///
    /// Returns the message of a panic that the engine has caught in a callback of the application.
    fn watch_panics<T>(run: impl FnOnce() -> T) -> Result<T, String> {
        Ok(run())
    }

    /// Sets the rules for the next transactions. Anything that changes the result of a command must
    /// depend on them, so that old entries replay unchanged. Do not change the database here.
    fn set_rules(&mut self, rules: Rules) {
        let _ = rules;
    }

    /// Called before each command and migration. An adapter can reset the state of its connection,
    /// and make statements fail once `interrupt` is set.
    ///
    /// # Errors
    ///
    /// An error stops the node.
    fn begin_step(
        &self,
        tx: &Self::Transaction,
        step: Step,
        interrupt: &Interrupt,
    ) -> io::Result<()> {
        let _ = (tx, step, interrupt);
        Ok(())
    }

    /// Called after [`begin_step`](Self::begin_step) for a command or a migration. An adapter can pass its
    /// time, and the random stream `u64::MAX`, to the database's own functions.
    fn set_context(&self, context: &Context) {
        let _ = context;
    }

    /// Called after each command and migration, with its error if it has returned one. An adapter can
    /// improve that error, or reject a command whose effects would differ between nodes.
    ///
    /// # Errors
    ///
    /// An error replaces the command's result. The default returns `error`.
    fn check(&self, tx: &Self::Transaction, error: Option<Self::Error>) -> Result<(), Self::Error> {
        let _ = tx;
        error.map_or(Ok(()), Err)
    }

    /// Returns whether the transaction must be committed before the next command, as after a change of
    /// the schema. Called after each accepted command. It must not affect any result.
    fn needs_commit(&self) -> bool {
        false
    }

    /// Sets a savepoint before a command, and returns whether it has. Without one, an abort rolls back the
    /// whole transaction, and its earlier commands run again.
    ///
    /// A node asks for savepoints only after recent aborts, so they must not affect any result.
    ///
    /// # Errors
    ///
    /// An error counts as a local failure of the command.
    fn begin_savepoint(&self, tx: &Self::Transaction) -> io::Result<bool> {
        let _ = tx;
        Ok(false)
    }

    /// Removes the savepoint, and keeps the changes of its command.
    ///
    /// # Errors
    ///
    /// See [`begin_savepoint`](Self::begin_savepoint).
    fn release_savepoint(&self, tx: &Self::Transaction) -> io::Result<()> {
        let _ = tx;
        Ok(())
    }

    /// Undoes an aborted command, and removes its savepoint. Returns `false` if the command may have had
    /// effects that only a rollback of the transaction undoes.
    ///
    /// # Errors
    ///
    /// See [`begin_savepoint`](Self::begin_savepoint).
    fn roll_back_savepoint(&self, tx: &Self::Transaction) -> io::Result<bool> {
        let _ = tx;
        Ok(false)
    }

    /// Decides whether every node gets `error` for the same command. If in doubt, return
    /// [`ErrorClass::Node`].
    fn classify(error: Self::Error) -> ErrorClass;

    /// Like [`classify`](Self::classify), for the error of a query.
    fn classify_query(error: Self::Error) -> ErrorClass {
        Self::classify(error)
    }

    /// Returns whether `error` comes from this database and may be local to the node. Called for each
    /// cause of an error that the application has wrapped.
    fn is_storage_error(error: &(dyn Error + 'static)) -> bool {
        error.is::<Self::Error>()
    }

    /// Returns the library's rows.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable.
    fn rows(&self) -> io::Result<Rows>;

    /// Returns the size of the largest value that one of the library's rows can have. A larger response
    /// reaches its caller, but is not kept for a retry.
    fn row_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns whether the database contains anything but the library's rows.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable.
    fn has_data(&self) -> io::Result<bool>;

    /// Returns a function that makes all commits before its call durable. It runs on another thread,
    /// concurrently with commits. It is dropped before an import, and requested again afterwards.
    fn syncer(&self) -> SyncFn;

    /// Returns a view of the latest commit. No commands are applied during this call.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable.
    fn view(&self) -> io::Result<Self::View>;

    /// Returns a function that is like [`view`](Self::view), but runs on any thread, concurrently with
    /// commits. It is dropped before an import. Without one, each query waits for the running command.
    fn viewer(&self) -> Option<ViewFn<Self::View>> {
        None
    }

    /// Runs a query of the application. An adapter can give it a larger stack.
    fn read<T>(view: &Self::View, query: impl FnOnce(&Self::Reader) -> T) -> T {
        query(view)
    }

    /// Makes the reads of `view` fail once `interrupt` is set, if the engine allows that.
    fn set_interrupt(view: &mut Self::View, interrupt: &Interrupt) {
        let _ = (view, interrupt);
    }

    /// Returns a function that checks the database's files for corruption. It runs on any thread,
    /// concurrently with commits. It must not report anything that a command can cause.
    fn verifier(&self) -> VerifyFn {
        Box::new(|_| Ok(()))
    }

    /// Passes the schema and the application's rows to `digest`, in bounded memory. Leave out the
    /// library's rows, and anything that may differ between nodes that have applied the same log.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable. The default always fails, so the copies are not compared.
    fn digest(view: &Self::View, digest: &mut Digest) -> io::Result<()> {
        let _ = (view, digest);
        Err(io::Error::new(io::ErrorKind::Unsupported, "the adapter does not support comparisons"))
    }

    /// Writes all of `view`, including the library's rows, in bounded memory. Every later release
    /// must be able to import the result.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable or corrupt, or `to` fails.
    fn export(view: Self::View, to: &mut dyn io::Write) -> io::Result<()>;

    /// Atomically replaces all contents with an export, to which it applies `changes`. This must also
    /// work if the old contents are corrupt.
    ///
    /// # Errors
    ///
    /// Fails if `from` fails or is invalid, or the disk is full. The old contents must stay usable.
    fn import(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()>;

    /// Returns whether [`import_and_keep`](Self::import_and_keep) is supported, and would overwrite no
    /// file that it has kept before. Otherwise, an outvoted node only reports its differences.
    fn can_keep(&self) -> bool {
        false
    }

    /// Like [`import`](Self::import), and keeps the old contents in a file with the suffix `.outvoted`.
    ///
    /// # Errors
    ///
    /// See [`import`](Self::import). The default always fails.
    fn import_and_keep(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        let _ = from;
        drop(changes);
        Err(io::Error::new(io::ErrorKind::Unsupported, "the adapter cannot keep a database"))
    }

    /// Returns a function that copies the unreplicated database at `path`, without changing it. The copy
    /// is an [export](Self::export) without any of the library's rows. The function fails if the contents
    /// cannot be replicated, and by default.
    fn importer(&self, path: &Path) -> ImportFn {
        let _ = path;
        let why = "the adapter does not support imports; see `Persistent::adopt`";
        Box::new(move || Err(io::Error::new(io::ErrorKind::Unsupported, why)))
    }

    /// Returns a function that writes `view` as an unreplicated database file, without the library's rows.
    /// It runs on any thread. The default returns `None`, for an adapter that has no such export.
    fn plain_exporter(view: Self::View) -> Option<ExportFn> {
        drop(view);
        None
    }

    /// Returns the release of the engine, if results can depend on it. Members report differences.
    #[must_use]
    fn engine_version() -> Option<String> {
        None
    }

    /// Estimates the free space needed to receive and import a snapshot of this database's size.
    fn import_bytes(&self) -> u64 {
        0
    }

    /// Describes the schema and the application's data, without the library's rows. Databases with
    /// the same logical contents must return the same lines. Only tests call this.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable.
    fn dump(view: &Self::View) -> io::Result<Vec<String>>;

    /// Returns the size and the free space of the database's disk, if they are known. Called for each
    /// batch and read.
    fn space(&self) -> Option<DiskSpace> {
        None
    }

    /// Returns a function that measures the database's disk from any thread. Snapshots, backups and
    /// comparisons use it to fail before they fill that disk. It must not keep the database open.
    fn space_probe(&self) -> SpaceProbe {
        Arc::new(|| None)
    }

    /// Changes the results that the database leaves unspecified, such as the order of unsorted rows.
    /// The simulator calls this to find commands that depend on them.
    ///
    /// # Errors
    ///
    /// Fails if the setting cannot be changed.
    fn perturb(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What the application is about to run in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// A command.
    Command,
    /// The migration to one version.
    Migration,
    /// Nothing runs, but [`Database::check`] can reject the contents of a database that is being adopted.
    Adoption,
}

/// The cause of a database error.
#[derive(Debug)]
#[non_exhaustive]
pub enum ErrorClass {
    /// The command and the replicated data have caused it, so every node aborts the command with
    /// this message.
    Command(String),
    /// It may be local to this node, like a failure of its disk. The node stops.
    Node(io::Error),
}
