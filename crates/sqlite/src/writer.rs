//! The connection that applies commands, and those that depend on it.

use std::{
    cell::{Cell, OnceCell},
    io,
    sync::{Arc, OnceLock},
};

use kontiki::db::{RowChanges, Rows, Rules, SyncFn, ViewFn, space_to_keep};
use rusqlite::{
    Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, limits::Limit,
};

use crate::{
    ROWS, Sqlite, View,
    errors::to_io,
    files::{copy::copy_pages, location::DatabaseFile},
    guard::Guard,
    legacy::Quirk,
    stack::with_large_stack,
    understudy::Understudy,
    views::Pool,
    wal::{self, Wal},
};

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
    PRAGMA foreign_keys = on;";

const IN_MEMORY: &str = "
    PRAGMA cache_spill = off;
    PRAGMA temp_store = memory;
    PRAGMA max_page_count = 4294967294;";

pub(crate) const CREATE_ROWS: &str = "CREATE TABLE IF NOT EXISTS _kontiki (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;";

/// What a row of the library needs in addition to its value.
const ROW_OVERHEAD_BYTES: usize = 256;

const PERTURB: &str = "PRAGMA reverse_unordered_selects = on";

pub(crate) struct Writer {
    original: Guarded,
    /// Rules without [`Quirk::FewerFunctions`] need their own connection. It is opened at its first use.
    /// The original one stays open, so that returning to it after a failed migration cannot fail.
    third: OnceCell<Guarded>,
    rules: Rules,
    is_perturbed: bool,
    file: Arc<DatabaseFile>,
    views: Arc<Pool>,
    /// Empty while the file belongs to another program, and must stay unchanged.
    wal: Arc<OnceLock<Wal>>,
    /// Kept until the schema or the rules change, which its guard would not notice.
    understudy: Cell<Option<Understudy>>,
    /// The size of the write-ahead log's file when a rehearsal began.
    wal_bytes: Cell<Option<u64>>,
}

struct Guarded {
    connection: Connection,
    guard: Guard,
}

impl Guarded {
    /// Configures a further connection to a file that is already prepared for replication.
    fn new(mut connection: Connection, rules: Rules) -> rusqlite::Result<Self> {
        connection.busy_timeout(wal::LOCK_TIMEOUT)?;
        connection.execute_batch(SETTINGS)?;
        let guard = Guard::install(&mut connection, rules)?;
        guard.set_rules(&connection, rules);
        Ok(Self { connection, guard })
    }
}

impl Writer {
    pub(crate) fn open(file: &Arc<DatabaseFile>) -> io::Result<Self> {
        file.create()?;
        let had_wal = file.sibling("-wal").exists();
        let mut connection = file.connect_writer(OpenFlags::SQLITE_OPEN_CREATE).map_err(to_io)?;
        connection.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, had_wal).map_err(to_io)?;
        let guard = Guard::install(&mut connection, Rules::FIRST).map_err(to_io)?;
        let writer = Self::new(Guarded { connection, guard }, file, Arc::default());
        if !writer.has_data()? || writer.trusted(|db| db.table_exists(Some("main"), ROWS))? {
            // The file of another program keeps its permissions.
            file.make_private();
            writer.claim()?;
        }
        Ok(writer)
    }

    fn new(original: Guarded, file: &Arc<DatabaseFile>, wal: Arc<OnceLock<Wal>>) -> Self {
        Self {
            original,
            third: OnceCell::new(),
            rules: Rules::FIRST,
            is_perturbed: false,
            file: Arc::clone(file),
            views: Arc::new(Pool::new(Arc::clone(file))),
            wal,
            understudy: Cell::default(),
            wal_bytes: Cell::default(),
        }
    }

    fn uses_third(&self) -> bool {
        !Quirk::FewerFunctions.is_in(self.rules)
    }

    fn current(&self) -> &Guarded {
        self.third.get().filter(|_| self.uses_third()).unwrap_or(&self.original)
    }

    fn connect_third(&self) -> rusqlite::Result<()> {
        if self.uses_third() && self.third.get().is_none() {
            let connection = self.file.connect_writer(OpenFlags::empty())?;
            if self.is_perturbed {
                connection.execute_batch(PERTURB)?;
            }
            let third = Guarded::new(connection, self.rules)?;
            self.third.get_or_init(|| third);
            // The idle connection needs no cache.
            self.original.connection.release_memory()?;
        }
        Ok(())
    }

    /// See [`Guard::suspected_limit`].
    pub(crate) fn suspected_limit(&self) -> Option<&'static str> {
        self.guard().suspected_limit(&self.current().connection)
    }

    /// Returns a second writer whose uncommitted changes need no disk space.
    pub(crate) fn in_memory(&self) -> io::Result<Self> {
        let connection = self.file.connect_without_temporary_files().map_err(to_io)?;
        connection.execute_batch(IN_MEMORY).map_err(to_io)?;
        let twin = Guarded::new(connection, self.guard().rules()).map_err(to_io)?;
        Ok(Self::new(twin, &self.file, Arc::clone(&self.wal)))
    }

    pub(crate) fn understudy(&self, wrap: impl FnOnce(Self) -> Sqlite) -> io::Result<Understudy> {
        let connect = || {
            let connection = self.file.connect_writer(OpenFlags::empty())?;
            Ok(Self::new(Guarded::new(connection, self.rules)?, &self.file, Arc::clone(&self.wal)))
        };
        let understudy = match self.understudy.take().filter(|kept| !kept.is_closed()) {
            Some(kept) => kept,
            None => Understudy::new(wrap(connect().map_err(to_io)?)),
        };
        self.understudy.set(Some(understudy.clone()));
        Ok(understudy)
    }

    pub(crate) fn perturb(&mut self) -> rusqlite::Result<()> {
        self.is_perturbed = true;
        let mut all = [Some(&self.original), self.third.get()].into_iter().flatten();
        all.try_for_each(|Guarded { connection, guard }| {
            guard.trusted(|| connection.execute_batch(PERTURB))
        })
    }

    pub(crate) fn row_bytes_max(&self) -> usize {
        let limit = self.original.connection.limit(Limit::SQLITE_LIMIT_LENGTH).ok();
        let limit = limit.and_then(|bytes| usize::try_from(bytes).ok());
        limit.map_or(usize::MAX, |bytes| bytes.saturating_sub(ROW_OVERHEAD_BYTES))
    }

    /// Prepares the file for replication, unless that was done before.
    fn claim(&self) -> io::Result<&Wal> {
        if let Some(wal) = self.wal.get() {
            return Ok(wal);
        }
        let mode: String = self
            .trusted(|db| db.query_one("PRAGMA main.journal_mode = wal", [], |row| row.get(0)))?;
        if mode != "wal" {
            return Err(io::Error::other("its file system does not support a write-ahead log"));
        }
        self.trusted(|db| {
            db.execute_batch(SETTINGS)?;
            db.execute_batch(CREATE_ROWS)?;
            db.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)?;
            db.busy_timeout(wal::LOCK_TIMEOUT)
        })?;
        let wal = Wal::open(&self.file)?;
        Ok(self.wal.get_or_init(|| wal))
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.current().connection
    }

    pub(crate) fn guard(&self) -> &Guard {
        &self.current().guard
    }

    pub(crate) fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
        self.understudy.take();
        // Its temporary triggers must not outlive a table that another connection drops.
        if !self.uses_third() {
            self.third.take();
        }
        let selected = if self.uses_third() { self.third.get() } else { Some(&self.original) };
        if let Some(Guarded { connection, guard }) = selected {
            guard.set_rules(connection, rules);
        }
    }

    /// Runs statements of the library.
    pub(crate) fn trusted<T>(
        &self,
        run: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> io::Result<T> {
        let Guarded { connection, guard } = self.current();
        guard.trusted(|| run(connection)).map_err(to_io)
    }

    pub(crate) fn execute(&self, sql: &str) -> io::Result<()> {
        self.trusted(|db| db.prepare_cached(sql)?.execute([])).map(drop)
    }

    pub(crate) fn write(
        &self,
        work: impl FnOnce(&Connection) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()> {
        with_large_stack(|| self.transact(work))
    }

    fn transact(
        &self,
        work: impl FnOnce(&Connection) -> io::Result<Option<RowChanges>>,
    ) -> io::Result<()> {
        let wal = self.claim()?;
        self.begin()?;
        let Guarded { connection, guard } = self.current();
        let result = work(connection).and_then(|changes| {
            let Some(changes) = changes else { return Ok(()) };
            if guard.needs_commit() {
                self.understudy.take();
            }
            self.trusted(|db| store_rows(db, changes))?;
            self.execute(COMMIT)?;
            guard.trusted(|| wal.after_commit(connection, &self.views));
            Ok(())
        });
        result.and(self.roll_back())
    }

    fn begin(&self) -> io::Result<()> {
        self.connect_third().map_err(to_io)?;
        let Guarded { connection, guard } = self.current();
        guard.reset();
        guard.reload_statistics(connection).map_err(to_io)?;
        self.execute(BEGIN)
    }

    fn roll_back(&self) -> io::Result<()> {
        // SQLite itself rolls back after some errors.
        if self.connection().is_autocommit() {
            Ok(())
        } else {
            self.execute("ROLLBACK /* kontiki */")
        }
    }

    pub(crate) fn rehearse(
        &self,
        work: impl FnOnce(&Connection) -> io::Result<()>,
    ) -> io::Result<()> {
        with_large_stack(|| {
            let result = self.begin_rehearsal().and_then(|size_before| {
                work(self.connection())?;
                self.check_space(size_before)
            });
            result.and(self.end_rehearsal())
        })
    }

    /// Returns the size of the database.
    pub(crate) fn begin_rehearsal(&self) -> io::Result<u64> {
        self.wal_bytes.set(Some(self.claim()?.file_bytes()?));
        self.begin()?;
        self.guard().begin_rehearsal();
        self.size()
    }

    /// Rolls back, and returns the space that the rehearsal has taken.
    pub(crate) fn end_rehearsal(&self) -> io::Result<()> {
        self.roll_back()?;
        self.wal_bytes.take().map_or(Ok(()), |bytes| self.claim()?.shorten(bytes))
    }

    /// Fails unless the changes so far could be committed. The write-ahead log only needs room for the
    /// changed pages. A checkpoint needs room for the new ones again.
    pub(crate) fn check_space(&self, size_before: u64) -> io::Result<()> {
        let size = self.size()?;
        let lacks = |bytes: u64| {
            self.file.space().is_some_and(|space| space.free < bytes + space_to_keep(space))
        };
        if !lacks(2 * size) {
            return Ok(());
        }
        self.trusted(Connection::cache_flush)?;
        if lacks(size.saturating_sub(size_before)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        const PRAGMAS: [&str; 2] =
            ["PRAGMA page_count /* kontiki */", "PRAGMA page_size /* kontiki */"];
        let read = |sql| self.trusted(|db| db.prepare_cached(sql)?.query_one([], |row| row.get(0)));
        PRAGMAS.into_iter().map(|sql| read(sql).map(i64::unsigned_abs)).product()
    }

    pub(crate) fn rows(&self) -> io::Result<Rows> {
        if self.wal.get().is_none() {
            return Ok(Rows::new());
        }
        self.trusted(|db| {
            db.prepare("SELECT key, value FROM _kontiki")?
                .query_map([], |row| row.try_into())?
                .collect()
        })
    }

    pub(crate) fn has_data(&self) -> io::Result<bool> {
        self.trusted(|db| {
            db.prepare("SELECT 1 FROM sqlite_schema WHERE tbl_name != ?")?.exists([ROWS])
        })
    }

    pub(crate) fn syncer(&self) -> SyncFn {
        let wal = Arc::clone(&self.wal);
        let file = Arc::clone(&self.file);
        Box::new(move || wal.get().map_or(Ok(()), |wal| wal.sync(file.space())))
    }

    pub(crate) fn view(&self) -> io::Result<View> {
        self.views.view().map_err(to_io)
    }

    pub(crate) fn viewer(&self) -> ViewFn<View> {
        let views = Arc::clone(&self.views);
        Box::new(move || views.view().map_err(to_io))
    }

    /// Replaces the contents in one transaction. Returns `false` if the page sizes differ, which a
    /// write-ahead log does not allow.
    pub(crate) fn overwrite(&mut self, from: &Connection) -> io::Result<bool> {
        let page_size =
            |db: &Connection| db.query_one("PRAGMA page_size", [], |row| row.get::<_, u32>(0));
        self.claim()?;
        if self.trusted(page_size)? != page_size(from).map_err(to_io)? {
            return Ok(false);
        }
        self.understudy.take();
        self.third.take(); // as in `set_rules`
        copy_pages(from, &mut self.original.connection, || Ok(())).map(|()| true)
    }
}

pub(crate) fn store_rows(connection: &Connection, changes: RowChanges) -> rusqlite::Result<()> {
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
