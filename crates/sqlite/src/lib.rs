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
mod errors;
mod file;
mod functions;
mod guard;
mod views;
mod wal;

use std::{fmt, fs::File, io, path::Path, sync::Arc};

use kontiki::{
    Disk as _, DiskSpace, RealDisk,
    db::{self, Database, ErrorClass, Never, RowChanges, Rows, SyncFn},
};
pub use rusqlite;
use rusqlite::{
    Connection, OpenFlags,
    backup::{Backup, StepResult},
};

pub use crate::views::View;
use crate::{
    errors::{is_deterministic, to_io},
    file::DatabaseFile,
    guard::Guard,
    views::Pool,
    wal::Wal,
};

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

/// One node's copy of a SQLite database.
pub struct Sqlite {
    connection: Connection,
    guard: Guard,
    file: Arc<DatabaseFile>,
    views: Arc<Pool>,
    wal: Arc<Wal>,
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

impl fmt::Debug for Sqlite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqlite").field("path", &self.file.path).finish_non_exhaustive()
    }
}

/// Runs the code blocks of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/databases.md")]
struct Guide;
