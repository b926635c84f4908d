//! Replicates a SQLite database with [Kontiki](kontiki).
//!
//! [`Db`] is a ready application: give it a directory, an address, seeds and SQL migrations. The
//! [guide](https://docs.rs/kontiki/latest/kontiki/guides/sql/) has complete programs.
//!
//! For full control, implement [`Transactional<Sqlite>`](kontiki::db::Transactional) instead, as in the
//! [guide to databases](https://docs.rs/kontiki/latest/kontiki/guides/databases/).
//!
//! SQLite is bundled, so building this crate requires a C compiler. Use the re-exported [`rusqlite`] and
//! [`kontiki`].
//!
//! This crate accepts rusqlite 0.43 and 0.44, so a program can also depend on sqlx, diesel or
//! `rusqlite_migration`. Those crates cannot write to the replicated database.

mod bytecode;
mod describe;
mod digest;
mod dump;
mod errors;
mod files;
mod footprint;
mod guard;
mod legacy;
mod math;
mod panics;
pub mod sql;
mod stack;
mod tokens;
mod understudy;
mod views;
mod wal;
mod writer;

use std::{
    error::Error,
    fmt, io, panic,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

pub use kontiki;
#[cfg(feature = "tls")]
pub use kontiki::tls::Secret;
use kontiki::{
    Context, Disk as _, RealDisk,
    db::{
        self, Database, Digest, ErrorClass, ExportFn, ImportFn, Interrupt, Never, RowChanges, Rows,
        Rules, SpaceProbe, Step, SyncFn, VerifyFn, ViewFn,
    },
    storage::DiskSpace,
};
pub use rusqlite;
use rusqlite::{Connection, OpenFlags, ffi};

use crate::{
    errors::{
        corrupt, corruption, extended_code, is_deterministic, is_full, is_misuse, is_out_of_memory,
        to_io,
    },
    files::{
        copy::{self, TemporaryCopy},
        location::{DatabaseFile, OldFile},
        plain, verify,
    },
    stack::with_large_stack,
    understudy::Understudy,
    writer::Writer,
};
pub use crate::{
    files::plain::{ExportError, export, export_backup},
    guard::foreign_keys::without_foreign_keys,
    sql::handle::Db,
    views::View,
};

/// Rolls back a command or a migration, or ends a query. `R` is the command's response.
pub type Abort<R = Never> = db::Abort<rusqlite::Error, R>;

/// The table of the library's rows.
const ROWS: &str = "_kontiki";

/// The table in which a [`Db`] records its migrations.
const MIGRATIONS: &str = "_kontiki_migrations";

/// SQLite checks for an interrupt after this many steps of a statement.
const INTERRUPT_STEPS: i32 = 1_000;

/// One node's copy of a SQLite database.
///
/// A command or a migration that uses any of the following is aborted. Queries can use all
/// functions, and pragmas such as `integrity_check`.
///
/// - `changes()`, `total_changes()`, and functions that describe the SQLite release. The method
///   `Connection::changes` is safe.
/// - `random()`, `randomblob()`, `CURRENT_TIMESTAMP` and `'now'`, unless the application uses
///   [`Db`] or sets `TIME_AND_RANDOMNESS_SINCE`
/// - The current time in an index, a check or a generated column, and the modifiers `localtime` and
///   `utc`
/// - Transactions, savepoints, `ATTACH`, temporary tables and triggers, and pragmas that do more
///   than describe or check the schema
/// - Deferred foreign keys, and those to the internal tables of a full-text index
/// - The rowid 9223372036854775807, `dbstat`, the library's table
///   `_kontiki`, and tables named like the `pragma_` functions that the library reads
///
/// `last_insert_rowid()` is 0 at the start of each command. The mathematical functions `ceil`, `ceiling`,
/// `floor`, `trunc` and `sqrt` are available, unless you register your own. Commands can use these, and set
/// `sqlite_sequence`, once the cluster has [`Rules::THIRD`].
///
/// Under [`Rules::FOURTH`], a panic in a function or a collation is a panic of its command. rusqlite
/// hides those, so this crate adds to the process's panic hook. In a program without symbols, a panic
/// that the command catches itself counts too.
///
/// SQLite runs on a stack of 64 MiB on Unix with x86-64 or AArch64. On other platforms, set
/// `RUST_MIN_STACK=67108864`, or a long `LIKE` pattern can overflow the stack.
///
/// If no temporary directory is writable at startup, SQLite keeps the temporary data of large
/// statements in memory. Set `SQLITE_TMPDIR` to a directory on the data volume to avoid that.
///
/// The node stops if another program locks the file for a minute.
pub struct Sqlite {
    /// The evidence if the file is too corrupt to open. Only an import then succeeds.
    writer: Result<Writer, String>,
    file: Arc<DatabaseFile>,
}

impl Sqlite {
    /// Opens the database at `path`, or creates it and its directory. Performs blocking I/O.
    ///
    /// A database of another program stays unchanged until it is adopted. A corrupt one opens, so that
    /// its node can fetch a copy.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a SQLite database, or its file system does not support SQLite's
    /// write-ahead log.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::open_with(path, |_| Ok(()))
    }

    /// Like [`open`](Self::open), and calls `setup` for each connection. Use it to register
    /// deterministic functions or to set the cache size. It must not change the database.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open). Also returns the error of `setup`.
    pub fn open_with(
        path: impl AsRef<Path>,
        setup: impl Fn(&Connection) -> rusqlite::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let file = Arc::new(DatabaseFile::new(path.as_ref(), Box::new(setup))?);
        Self::open_file(Arc::clone(&file)).map_err(|error| {
            let path = file.path.display();
            io::Error::new(error.kind(), format!("cannot open the database {path}: {error}"))
        })
    }

    fn open_file(file: Arc<DatabaseFile>) -> io::Result<Self> {
        RealDisk.create_dir_all(file.dir())?;
        file.remove_copies()?;
        file.finish_replacement()?;
        let writer = match Writer::open(&file) {
            Ok(writer) => Ok(writer),
            Err(error) => match corruption(&error).cloned() {
                Some(evidence) if file.was_database() => Err(evidence),
                Some(evidence) => return Err(io::Error::new(error.kind(), evidence)),
                None => return Err(error),
            },
        };
        Ok(Self { writer, file })
    }

    fn writer(&self) -> io::Result<&Writer> {
        self.writer.as_ref().map_err(|evidence| corrupt(evidence.clone()))
    }

    fn understudy(&self) -> io::Result<Understudy> {
        let file = Arc::clone(&self.file);
        self.writer()?.understudy(|writer| Self { writer: Ok(writer), file })
    }

    /// Replaces a file whose pages cannot be overwritten, or must be kept.
    fn replace_file(&mut self, copy: TemporaryCopy, old_file: OldFile) -> io::Result<()> {
        self.file.begin_replacement(copy.close()?, old_file)?;
        let old = std::mem::replace(&mut self.writer, Err("its replacement has failed".to_owned()));
        // Nothing shows that an unreadable file was this node's own.
        let is_unreadable = old.map(drop).is_err() && old_file == OldFile::Deleted;
        let kept = if is_unreadable { self.file.quarantine() } else { Ok(()) };
        let opened = kept
            .and_then(|()| self.file.finish_replacement())
            .and_then(|()| Writer::open(&self.file));
        // The old contents are gone, so the node must not retry as it does for a full disk.
        self.writer = Ok(opened.map_err(io::Error::other)?);
        Ok(())
    }
}

impl Database for Sqlite {
    const ENGINE: &'static str = "sqlite";

    type Error = rusqlite::Error;
    type Transaction = Connection;
    type Reader = Connection;
    type View = View;

    fn write(
        &self,
        work: impl FnOnce(&Connection) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()> {
        self.writer()?.write(work)
    }

    fn rehearse(&self, work: impl FnOnce(&Connection) -> io::Result<()>) -> io::Result<()> {
        self.writer()?.rehearse(work)
    }

    /// SQLite reports an exhausted `AUTOINCREMENT` sequence and too many segments of a full-text index
    /// as a full disk. No hook sees what causes that.
    fn blame_command(
        &self,
        error: &io::Error,
        rerun: impl FnOnce(&Self, &Connection) -> io::Result<()>,
    ) -> Option<String> {
        // A command that has filled the disk might not fit in memory either.
        if !is_full(error) || self.file.space().is_some_and(is_low) {
            return None;
        }
        let writer = self.writer.as_ref().ok()?;
        let reason = writer.suspected_limit()?;
        let twin = Self { writer: Ok(writer.in_memory().ok()?), file: Arc::clone(&self.file) };
        let mut result = Ok(());
        let discarded = twin.write(|tx| {
            result = rerun(&twin, tx);
            Ok(None)
        });
        (discarded.is_ok() && is_full(&result.err()?)).then(|| reason.to_owned())
    }

    fn release_space(&self) -> bool {
        let connection = self.file.connect(OpenFlags::empty());
        // The transaction proves that the failed one has ended, and keeps other writers out.
        let usable = self.write(|_| {
            if let Ok(connection) = &connection {
                drop(wal::cut_uncommitted(&self.file, connection)); // a retry reuses the space
            }
            Ok(None)
        });
        usable.is_ok()
    }

    fn watch_panics<T>(run: impl FnOnce() -> T) -> Result<T, String> {
        panics::watch(run)
    }

    fn set_rules(&mut self, rules: Rules) {
        if let Ok(writer) = &mut self.writer {
            writer.set_rules(rules);
        }
    }

    fn begin_step(&self, tx: &Connection, step: Step, interrupt: &Interrupt) -> io::Result<()> {
        self.writer()?.guard().begin(tx, step, interrupt).map_err(to_io)
    }

    fn set_context(&self, context: &Context) {
        if let Ok(writer) = &self.writer {
            writer.guard().clock.begin(context);
        }
    }

    fn check(&self, tx: &Connection, error: Option<rusqlite::Error>) -> rusqlite::Result<()> {
        let Ok(writer) = &self.writer else { unreachable!("only the writer starts transactions") };
        error.iter().for_each(panics::on_error);
        writer.guard().check(tx, error)
    }

    /// Reading the schema again within the transaction would leave a stale instance of each virtual table
    /// in it, which may write at the commit.
    fn needs_commit(&self) -> bool {
        self.writer.as_ref().is_ok_and(|writer| writer.guard().needs_commit())
    }

    fn begin_savepoint(&self, tx: &Connection) -> io::Result<bool> {
        self.writer()?.guard().begin_savepoint(tx).map_err(to_io)
    }

    fn release_savepoint(&self, tx: &Connection) -> io::Result<()> {
        self.writer()?.guard().release_savepoint(tx).map_err(to_io)
    }

    fn roll_back_savepoint(&self, tx: &Connection) -> io::Result<bool> {
        self.writer()?.guard().roll_back_savepoint(tx).map_err(to_io)
    }

    fn classify(error: rusqlite::Error) -> ErrorClass {
        if is_deterministic(&error) {
            ErrorClass::Command(error.to_string())
        } else {
            ErrorClass::Node(to_io(error))
        }
    }

    fn classify_query(error: rusqlite::Error) -> ErrorClass {
        if extended_code(&error) == Some(ffi::SQLITE_READONLY) {
            ErrorClass::Command("a query cannot write; use a command".to_owned())
        } else if is_out_of_memory(&error) {
            // It would exhaust the memory of the next member too.
            let remedy = "read fewer rows or smaller values, or add an index";
            ErrorClass::Command(format!("it has run out of memory; {remedy}"))
        } else if is_misuse(&error) {
            ErrorClass::Command(error.to_string())
        } else {
            Self::classify(error)
        }
    }

    fn is_storage_error(error: &(dyn Error + 'static)) -> bool {
        let is_local = |error: &rusqlite::Error| !is_deterministic(error) && !is_misuse(error);
        // A transparent wrapper shows only the source of rusqlite's error.
        let bare = error.downcast_ref().map(|code| rusqlite::Error::SqliteFailure(*code, None));
        error.downcast_ref().or(bare.as_ref()).is_some_and(is_local)
    }

    fn rows(&self) -> io::Result<Rows> {
        self.writer()?.rows()
    }

    fn row_bytes_max(&self) -> usize {
        self.writer.as_ref().map_or(usize::MAX, Writer::row_bytes_max)
    }

    fn has_data(&self) -> io::Result<bool> {
        self.writer()?.has_data()
    }

    fn syncer(&self) -> SyncFn {
        match &self.writer {
            Ok(writer) => writer.syncer(),
            Err(_) => Box::new(|| Ok(())), // it has no commits
        }
    }

    fn view(&self) -> io::Result<View> {
        self.writer()?.view()
    }

    fn viewer(&self) -> Option<ViewFn<View>> {
        self.writer.as_ref().ok().map(Writer::viewer)
    }

    fn read<T>(view: &View, query: impl FnOnce(&Connection) -> T) -> T {
        let answer = panics::watch(|| with_large_stack(|| query(view)));
        answer.unwrap_or_else(|message| panic::resume_unwind(Box::new(message)))
    }

    fn set_interrupt(view: &mut View, interrupt: &Interrupt) {
        view.set_interrupt(interrupt);
    }

    /// It uses a new connection, whose cache hides nothing.
    fn verifier(&self) -> VerifyFn {
        let file = Arc::clone(&self.file);
        Box::new(move |interrupt| {
            let mut connection = file.connect(OpenFlags::empty()).map_err(to_io)?;
            views::set_interrupt(&mut connection, Some(interrupt));
            let verified = with_large_stack(|| verify::verify(&connection));
            interrupt.check().and(verified).map(drop)
        })
    }

    fn digest(view: &View, digest: &mut Digest) -> io::Result<()> {
        let _scan = view.begin_scan();
        with_large_stack(|| digest::digest(view, digest))
    }

    fn export(view: View, to: &mut dyn io::Write) -> io::Result<()> {
        copy::export(view, to)
    }

    fn import(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        let copy = with_large_stack(|| TemporaryCopy::receive(&self.file, from, changes))?;
        match self.writer.as_mut().map_or(Ok(false), |writer| writer.overwrite(copy.connection())) {
            Ok(true) => Ok(()),
            Err(error) if corruption(&error).is_none() => Err(error),
            Ok(false) | Err(_) => self.replace_file(copy, OldFile::Deleted),
        }
    }

    fn can_keep(&self) -> bool {
        self.file.can_keep()
    }

    fn import_and_keep(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        let copy = with_large_stack(|| TemporaryCopy::receive(&self.file, from, changes))?;
        self.replace_file(copy, OldFile::Kept)
    }

    fn importer(&self, path: &Path) -> ImportFn {
        let file = Arc::clone(&self.file);
        let path = path.to_owned();
        Box::new(move || with_large_stack(|| plain::import(&file, &path)))
    }

    fn plain_exporter(view: View) -> Option<ExportFn> {
        Some(Box::new(move |to| plain::write(view, to)))
    }

    fn engine_version() -> Option<String> {
        Some(rusqlite::version().to_owned())
    }

    /// The snapshot, the temporary copy and the write-ahead log.
    fn import_bytes(&self) -> u64 {
        self.file.path.metadata().map_or(0, |file| 3 * file.len())
    }

    fn dump(view: &View) -> io::Result<Vec<String>> {
        with_large_stack(|| dump::dump(view)).map_err(to_io)
    }

    /// Deletions do not shrink the file, so its free pages count too. They count for at most half,
    /// because each write needs disk space for the write-ahead log first.
    fn space(&self) -> Option<DiskSpace> {
        let mut space = self.file.space()?;
        if is_low(space) {
            let sql =
                "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size";
            let read =
                |writer: &Writer| writer.trusted(|db| db.query_one(sql, [], |row| row.get(0)));
            let reusable = self.writer().and_then(read).map_or(0, i64::unsigned_abs);
            space.free += reusable.min(space.free);
        }
        Some(space)
    }

    fn space_probe(&self) -> SpaceProbe {
        let file = Arc::clone(&self.file);
        Arc::new(move || file.space())
    }

    fn perturb(&mut self) -> io::Result<()> {
        self.writer.as_mut().map_err(|evidence| corrupt(evidence.clone()))?.perturb().map_err(to_io)
    }
}

/// Whether the disk has less than twice the library's reserve.
fn is_low(space: DiskSpace) -> bool {
    space.free < (128 << 20).min(space.capacity / 4)
}

fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Quotes an identifier.
fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns a name for the rowid of `table`, unless its columns hide all of them.
fn rowid_name(db: &Connection, table: &str) -> rusqlite::Result<Option<&'static str>> {
    let select = db.prepare(&format!("SELECT * FROM {}", quoted(table)))?;
    // This comparison ignores the case, like SQLite.
    Ok(["_rowid_", "rowid", "oid"].into_iter().find(|name| select.column_index(name).is_err()))
}

impl fmt::Debug for Sqlite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqlite").field("path", &self.file.path).finish_non_exhaustive()
    }
}

/// Runs the code blocks of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/databases.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/sql.md")]
struct SqlGuide;
