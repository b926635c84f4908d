//! Replicates a SQLite database with [Kontiki](kontiki).
//!
//! Implement [`Transactional<Sqlite>`](kontiki::db::Transactional), whose functions receive a
//! [`rusqlite::Connection`]. Then start a node with
//! [`Persistent::new(application, Sqlite::open(path)?)`](kontiki::db::Persistent::new).
//!
//! [Kontiki's guide](https://docs.rs/kontiki/latest/kontiki/guides/databases/) has a complete program,
//! and lists the SQL that commands cannot use. SQLite is bundled, so building this crate requires a C
//! compiler. Use the re-exported [`rusqlite`].

mod dump;
mod guard;
mod views;
mod wal;

use std::{
    fmt,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{
    Disk as _, DiskSpace, RealDisk,
    db::{self, Database, ErrorClass, Never, RowChanges, Rows, SyncFn},
};
pub use rusqlite;
use rusqlite::{
    Connection, ErrorCode, OpenFlags,
    backup::{Backup, StepResult},
    ffi,
};
use tempfile::NamedTempFile;

pub use crate::views::View;
use crate::{guard::Guard, views::Pool, wal::Wal};

/// Rolls back a command or a migration, or ends a query. `R` is the command's response.
pub type Abort<R = Never> = db::Abort<rusqlite::Error, R>;

/// The table of the library's rows.
const ROWS: &str = "_kontiki";

// A cached statement is not authorized again. The comments keep applications from reusing these.
const BEGIN: &str = "BEGIN IMMEDIATE /* kontiki */";
const COMMIT: &str = "COMMIT /* kontiki */";
const PUT_ROW: &str = "INSERT OR REPLACE INTO _kontiki VALUES (?1, ?2) /* kontiki */";
const DELETE_ROW: &str = "DELETE FROM _kontiki WHERE key = ?1 /* kontiki */";

/// Commits are not synced, except for the write-ahead log's header. The `wal` module does the rest.
const SETTINGS: &str = "
    PRAGMA synchronous = normal;
    PRAGMA wal_autocheckpoint = 0;
    PRAGMA journal_size_limit = 33554432;
    PRAGMA foreign_keys = on;
    CREATE TABLE IF NOT EXISTS _kontiki (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;";

/// rusqlite's default of 16 is too small for the library's statements and an application's.
const CACHED_STATEMENTS: usize = 128;

type Setup = dyn Fn(&Connection) -> rusqlite::Result<()> + Send + Sync;

/// One node's copy of a SQLite database.
pub struct Sqlite {
    connection: Connection,
    guard: Guard,
    file: Arc<DatabaseFile>,
    views: Arc<Pool>,
    wal: Arc<Wal>,
}

/// The location of a database, and how to connect to it.
struct DatabaseFile {
    path: PathBuf,
    setup: Box<Setup>,
}

impl Sqlite {
    /// Opens the database at `path`, or creates it and its directory. Performs blocking I/O.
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
        let file = DatabaseFile { path: std::path::absolute(path)?, setup: Box::new(setup) };
        let file = Arc::new(file);
        Self::open_file(Arc::clone(&file)).map_err(|error| {
            let path = file.path.display();
            io::Error::new(error.kind(), format!("cannot open the database {path}: {error}"))
        })
    }

    fn open_file(file: Arc<DatabaseFile>) -> io::Result<Self> {
        RealDisk.create_dir_all(file.dir())?;
        file.remove_copies()?;
        let mut connection = file.connect(OpenFlags::SQLITE_OPEN_CREATE).map_err(to_io)?;
        let mode = connection.query_one("PRAGMA journal_mode = wal", [], |row| row.get(0));
        if mode.map_err(to_io).map(|mode: String| mode != "wal")? {
            return Err(io::Error::other("its file system does not support a write-ahead log"));
        }
        connection.execute_batch(SETTINGS).map_err(to_io)?;
        connection.busy_timeout(wal::LOCK_TIMEOUT).map_err(to_io)?;
        let guard = Guard::install(&mut connection).map_err(to_io)?;
        let wal = Arc::new(Wal::open(&file.path)?);
        let views = Arc::new(Pool::new(Arc::clone(&file)));
        Ok(Self { connection, guard, file, views, wal })
    }

    /// Runs one of the library's statements.
    fn execute(&self, sql: &str) -> io::Result<()> {
        let execute = || self.connection.prepare_cached(sql)?.execute([]);
        self.guard.trusted(execute).map(drop).map_err(to_io)
    }

    fn commit(&self, changes: RowChanges) -> io::Result<()> {
        self.guard.trusted(|| store_rows(&self.connection, changes)).map_err(to_io)?;
        self.execute(COMMIT)?;
        self.guard.trusted(|| self.wal.after_commit(&self.connection));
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
        self.guard.reset();
        self.execute(BEGIN)?;
        let result = work(&self.connection).and_then(|it| it.map_or(Ok(()), |it| self.commit(it)));
        // SQLite itself rolls back after some errors.
        if self.connection.is_autocommit() {
            return result;
        }
        let rolled_back = self.execute("ROLLBACK /* kontiki */");
        result.and(rolled_back)
    }

    fn check(&self, tx: &Connection, error: Option<rusqlite::Error>) -> rusqlite::Result<()> {
        self.guard.check(tx, error)
    }

    fn classify(error: rusqlite::Error) -> ErrorClass {
        if is_deterministic(&error) {
            ErrorClass::Command(error.to_string())
        } else {
            ErrorClass::Node(to_io(error))
        }
    }

    fn rows(&self) -> io::Result<Rows> {
        let read = || {
            let mut select = self.connection.prepare("SELECT key, value FROM _kontiki")?;
            select.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()
        };
        self.guard.trusted(read).map_err(to_io)
    }

    fn has_data(&self) -> io::Result<bool> {
        let sql = "SELECT EXISTS (SELECT * FROM sqlite_schema WHERE tbl_name != ?1)";
        self.connection.query_one(sql, [ROWS], |row| row.get(0)).map_err(to_io)
    }

    fn syncer(&self) -> SyncFn {
        let wal = Arc::clone(&self.wal);
        let file = Arc::clone(&self.file);
        Box::new(move || wal.sync(file.space().is_some_and(is_low)))
    }

    fn view(&self) -> io::Result<View> {
        self.views.view().map_err(to_io)
    }

    /// The export is a database file. `VACUUM INTO` would be smaller, but may renumber rowids.
    fn export(view: View, to: &mut dyn io::Write) -> io::Result<()> {
        let file = view.file().new_copy()?;
        let mut copy = open_copy(file.path()).map_err(to_io)?;
        copy_pages(&view, &mut copy)?;
        drop(view); // the write-ahead log can shrink again
        copy.close().map_err(|(_, error)| to_io(error))?;
        io::copy(&mut File::open(file.path())?, to).map(drop)
    }

    fn import(&mut self, from: &mut dyn io::Read, changes: RowChanges) -> io::Result<()> {
        let mut file = self.file.new_copy()?;
        io::copy(from, &mut file)?;
        let copy = open_copy(file.path()).map_err(to_io)?;
        store_rows(&copy, changes).map_err(to_io)?;
        copy_pages(&copy, &mut self.connection)
    }

    fn dump(view: &View) -> io::Result<Vec<String>> {
        dump::dump(view).map_err(to_io)
    }

    /// Deletions do not shrink the file, so its free pages count too. They count for at most half,
    /// because each write needs disk space for the write-ahead log first.
    fn space(&self) -> Option<DiskSpace> {
        let mut space = self.file.space()?;
        if is_low(space) {
            let sql =
                "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size";
            let read = || self.connection.query_one(sql, [], |row| row.get::<_, i64>(0));
            let reusable = self.guard.trusted(read).map_or(0, i64::unsigned_abs);
            space.free += reusable.min(space.free);
        }
        Some(space)
    }

    fn perturb(&mut self) -> io::Result<()> {
        let reverse = || self.connection.execute_batch("PRAGMA reverse_unordered_selects = on");
        self.guard.trusted(reverse).map_err(to_io)
    }
}

impl DatabaseFile {
    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn space(&self) -> Option<DiskSpace> {
        RealDisk.space(self.dir()).ok()
    }

    fn connect(&self, flags: OpenFlags) -> rusqlite::Result<Connection> {
        let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(&self.path, flags)?;
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        (self.setup)(&connection)?;
        Ok(connection)
    }

    /// The start of the names of this database's temporary copies.
    fn copy_prefix(&self) -> String {
        format!("{}-kontiki-copy-", self.path.file_name().unwrap_or_default().to_string_lossy())
    }

    /// The copy is on the database's disk, because the system's temporary directory may be in memory.
    fn new_copy(&self) -> io::Result<NamedTempFile> {
        tempfile::Builder::new().prefix(&self.copy_prefix()).tempfile_in(self.dir())
    }

    /// Deletes the copies that a killed process has left.
    fn remove_copies(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.dir())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&self.copy_prefix()) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Whether the disk has less than twice the library's reserve.
fn is_low(space: DiskSpace) -> bool {
    space.free < (128 << 20).min(space.capacity / 4)
}

/// Opens a temporary copy, which needs neither a journal nor durability.
fn open_copy(path: &Path) -> rusqlite::Result<Connection> {
    let copy = Connection::open(path)?;
    copy.execute_batch("PRAGMA synchronous = off; PRAGMA journal_mode = off")?;
    Ok(copy)
}

/// Replaces the contents of `to` in one transaction.
fn copy_pages(from: &Connection, to: &mut Connection) -> io::Result<()> {
    match Backup::new(from, to).and_then(|backup| backup.step(-1)).map_err(to_io)? {
        StepResult::Done => Ok(()),
        _ => Err(io::Error::other("the database is locked; check that no other process uses it")),
    }
}

fn store_rows(connection: &Connection, changes: RowChanges) -> rusqlite::Result<()> {
    let mut put = connection.prepare_cached(PUT_ROW)?;
    let mut delete = connection.prepare_cached(DELETE_ROW)?;
    for (key, value) in changes {
        match value {
            Some(value) => put.execute((key, value))?,
            None => delete.execute([key])?,
        };
    }
    Ok(())
}

/// Whether the statement and the data have caused `error`, and not this machine.
fn is_deterministic(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{SqlInputError, SqliteFailure, UnwindingPanic};
    match error {
        // A command can cause this by deleting a row that a full-text index does not have.
        SqliteFailure(error, _) if error.extended_code.get() == ffi::SQLITE_CORRUPT_VTAB => true,
        SqliteFailure(error, _) | SqlInputError { error, .. } => matches!(
            error.code,
            // `Unknown` is SQLITE_ERROR, as for invalid SQL, a missing table or an overflow.
            ErrorCode::Unknown
                | ErrorCode::ConstraintViolation
                | ErrorCode::TooBig
                | ErrorCode::TypeMismatch
                | ErrorCode::ParameterOutOfRange
                | ErrorCode::AuthorizationForStatementDenied
        ),
        UnwindingPanic => false,
        // rusqlite's own checks of parameters, rows and types.
        _ => true,
    }
}

fn to_io(error: rusqlite::Error) -> io::Error {
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => io::ErrorKind::StorageFull,
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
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
