//! Shrinks the file of a database, without changing anything that a command can observe.
//!
//! A plain `VACUUM` renumbers the rows of some tables. `VACUUM INTO` keeps them, so its result is
//! corrected where it differs, and then overwrites the database in one transaction.

use std::{io, path::Path, time::Duration};

use kontiki::{
    db::{Vacuum, space_to_keep},
    storage::DiskSpace,
};
use rusqlite::{Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_DEFENSIVE};

use super::{
    copy::{TemporaryCopy, copy_pages},
    location::DatabaseFile,
};
use crate::{
    INTERRUPT_STEPS, Sqlite,
    errors::{rejection, to_io},
    quoted, rowid_name,
    stack::with_large_stack,
    wal::LOCK_TIMEOUT,
};

/// Once its last `AUTOINCREMENT` table is dropped, only the original has the table of sequences. The
/// name of the temporary table is reserved.
const COPY_SEQUENCES: &str = "
    CREATE TABLE copy._kontiki_reset (id INTEGER PRIMARY KEY AUTOINCREMENT);
    DROP TABLE copy._kontiki_reset;
    INSERT INTO copy.sqlite_sequence (rowid, name, seq) SELECT rowid, * FROM main.sqlite_sequence";

/// The copy lists its tables first. Commands can read that order, and SQLite loads the schema in it.
const COPY_SCHEMA: &str = "
    PRAGMA writable_schema = on;
    UPDATE copy.sqlite_schema SET rowid = -rowid;
    INSERT INTO copy.sqlite_schema (rowid, type, name, tbl_name, rootpage, sql)
        SELECT old.rowid, old.type, old.name, old.tbl_name, new.rootpage, old.sql
        FROM main.sqlite_schema AS old JOIN copy.sqlite_schema AS new USING (type, name)";

const HAS_SAME_SCHEMA: &str = "SELECT sum(0 < rowid) = sum(rowid < 0)
    AND sum(0 < rowid) = (SELECT count(*) FROM main.sqlite_schema) FROM copy.sqlite_schema";

const ROWID_TABLES: &str = "SELECT name FROM pragma_table_list
    WHERE schema = 'main' AND type IN ('table', 'shadow') AND NOT wr AND name != 'sqlite_schema'";

impl Vacuum for Sqlite {
    fn compact(&self, is_canceled: impl Fn() -> bool + Clone + Send + 'static) -> io::Result<()> {
        let writer = self.writer()?;
        with_large_stack(|| {
            compact(&self.file, self.file.space(), is_canceled)?;
            // As after an import, the writer must read the schema again before its next command.
            let guard = writer.guard();
            writer.trusted(|db| {
                guard.set_rules(db, guard.rules());
                Ok(())
            })?;
            // The connection for transactions cannot do that, so it is closed.
            self.understudy().map(|understudy| understudy.end(false))
        })
    }

    fn truncate_files(&self, patience: Duration) -> io::Result<bool> {
        let release = || {
            let db = connect_durably(&self.file)?;
            db.busy_timeout(patience)?;
            db.query_one("PRAGMA main.wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, bool>(0))
        };
        with_large_stack(release).map(|is_busy| !is_busy).map_err(to_io)
    }
}

/// Connects to the database, with the writer's guarantees whatever the application has set.
fn connect_durably(file: &DatabaseFile) -> rusqlite::Result<Connection> {
    let db = file.connect(OpenFlags::empty())?;
    db.execute_batch("PRAGMA synchronous = normal; PRAGMA wal_autocheckpoint = 0")?;
    db.busy_timeout(LOCK_TIMEOUT)?;
    Ok(db)
}

/// Nothing else may write meanwhile. `space` is that of the database's disk.
fn compact(
    file: &DatabaseFile,
    space: Option<DiskSpace>,
    is_canceled: impl Fn() -> bool + Clone + Send + 'static,
) -> io::Result<()> {
    let mut db = connect_durably(file).map_err(to_io)?;
    let size = Size::of(&db).map_err(to_io)?;
    let free_min = space.map_or(0, space_to_keep);
    // The contents are written to the copy, and then to the write-ahead log, which adds a header to each page.
    let needed = 2 * size.used_bytes() + size.used_bytes() / 16 + free_min;
    if let Some(DiskSpace { free, .. }) = space.filter(|space| space.free < needed) {
        return Err(no_space(&format!("it needs {needed} bytes of free space, but has {free}")));
    }
    let compacted = file.new_copy()?;
    write_copy(file, compacted.path(), size, is_canceled.clone()).map_err(to_io)?;
    let copy = TemporaryCopy::open(file, compacted)?;
    if size.pages <= Size::of(copy.connection()).map_err(to_io)?.pages {
        return Ok(());
    }
    copy_pages(copy.connection(), &mut db, || {
        // The log keeps growing meanwhile.
        if file.space().is_some_and(|space| space.free < free_min) {
            return Err(no_space("its disk is almost full"));
        }
        if is_canceled() { Err(io::Error::other("the operation was interrupted")) } else { Ok(()) }
    })
}

fn no_space(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, reason)
}

#[derive(Clone, Copy)]
struct Size {
    page_bytes: u32,
    pages: u32,
    free_pages: u32,
}

impl Size {
    fn of(db: &Connection) -> rusqlite::Result<Self> {
        let pragma = |name| db.pragma_query_value(Some("main"), name, |row| row.get(0));
        Ok(Self {
            page_bytes: pragma("page_size")?,
            pages: pragma("page_count")?,
            free_pages: pragma("freelist_count")?,
        })
    }

    fn used_bytes(self) -> u64 {
        u64::from(self.pages.saturating_sub(self.free_pages)) * u64::from(self.page_bytes)
    }
}

/// Writes the compact database to the empty file at `to`.
fn write_copy(
    file: &DatabaseFile,
    to: &Path,
    size: Size,
    is_canceled: impl Fn() -> bool + Send + 'static,
) -> rusqlite::Result<()> {
    let mut db = file.connect(OpenFlags::empty())?;
    db.progress_handler(INTERRUPT_STEPS, Some(is_canceled))?;
    db.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, false)?;
    // The copy would take a page size from the application's setup, and not fit the write-ahead log.
    db.pragma_update(Some("main"), "page_size", size.page_bytes)?;
    // This connection writes only to the copy, which inherits the setting.
    db.execute_batch("PRAGMA synchronous = off")?;
    let path = [to.as_os_str().as_encoded_bytes()];
    db.execute("VACUUM INTO CAST(? AS TEXT)", path)?;
    db.execute("ATTACH CAST(? AS TEXT) AS copy", path)?;
    db.execute_batch("PRAGMA copy.synchronous = off; PRAGMA copy.journal_mode = off")?;
    let has_sequences = |schema| db.table_exists(Some(schema), "sqlite_sequence");
    if has_sequences("main")? && !has_sequences("copy")? {
        db.execute_batch(COPY_SEQUENCES)?;
    }
    check_rowids(&db)?;
    db.execute_batch(COPY_SCHEMA)?;
    if !db.query_one(HAS_SAME_SCHEMA, [], |row| row.get::<_, bool>(0))? {
        return Err(rejection("SQLite would change its schema"));
    }
    db.execute_batch("DELETE FROM copy.sqlite_schema WHERE rowid < 0")
}

/// SQLite does not promise to keep rowids. New ones would be 1 to N, so the first or the last would differ.
fn check_rowids(db: &Connection) -> rusqlite::Result<()> {
    for table in db.prepare(ROWID_TABLES)?.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        let Some(key) = rowid_name(db, &table)? else { continue };
        let name = quoted(&table);
        let bounds = |schema: &str| {
            let sql = format!(
                "SELECT (SELECT min({key}) FROM {schema}.{name}), (SELECT max({key}) FROM {schema}.{name})"
            );
            db.query_one(&sql, [], |row| <(Option<i64>, Option<i64>)>::try_from(row))
        };
        if bounds("main")? != bounds("copy")? {
            return Err(rejection(&format!("SQLite would change the rowids of the table {table}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::Relaxed},
        },
    };

    use kontiki::db::Database as _;

    use super::*;

    /// Returns a database that is half empty.
    fn database(dir: &Path) -> Sqlite {
        let db = Connection::open(dir.join("db")).unwrap();
        db.execute_batch(crate::writer::CREATE_ROWS).unwrap();
        db.execute_batch(
            "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 600)
             SELECT i, randomblob(3000) FROM n; DELETE FROM t WHERE i % 2",
        )
        .unwrap();
        Sqlite::open_with(dir.join("db"), |db| db.execute_batch("PRAGMA page_size = 8192")).unwrap()
    }

    fn dump(database: &Sqlite) -> Vec<String> {
        Sqlite::dump(&database.view().unwrap()).unwrap()
    }

    fn bytes(dir: &Path) -> u64 {
        fs::read_dir(dir).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }

    #[test]
    fn a_disk_without_room_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let database = database(dir.path());
        let with_free = |free| {
            let space = DiskSpace { capacity: 8 << 20, free };
            compact(&database.file, Some(space), || false)
        };
        let before = bytes(dir.path());
        let error = with_free(3 << 20).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().ends_with("but has 3145728"), "{error}");
        assert_eq!(bytes(dir.path()), before);
        with_free(4 << 20).unwrap();
    }

    #[test]
    fn a_view_keeps_its_rows_and_delays_only_the_release() {
        let dir = tempfile::tempdir().unwrap();
        let database = database(dir.path());
        let rows = dump(&database);
        let before = bytes(dir.path());
        let view = database.view().unwrap();
        database.compact(|| false).unwrap();
        assert!(!database.truncate_files(Duration::ZERO).unwrap());
        assert_eq!(Sqlite::dump(&view).unwrap(), rows);
        drop(view);
        assert!(database.truncate_files(Duration::ZERO).unwrap());
        assert!(bytes(dir.path()) < before * 6 / 10);
        assert_eq!(dump(&database), rows);
    }

    #[test]
    fn an_interrupt_or_a_crash_at_any_step_keeps_the_contents() {
        let dir = tempfile::tempdir().unwrap();
        let database = database(dir.path());
        let rows = dump(&database);
        for steps in 0.. {
            let crashed = Arc::new(tempfile::tempdir().unwrap());
            let save_files = {
                let from = dir.path().to_owned();
                let to = Arc::clone(&crashed);
                move || {
                    for name in fs::read_dir(&from).unwrap().map(|file| file.unwrap().file_name()) {
                        fs::copy(from.join(&name), to.path().join(name)).unwrap();
                    }
                }
            };
            let calls = Arc::new(AtomicUsize::new(0));
            let save_at_interrupt = save_files.clone();
            let result = database.compact(move || {
                let is_due = calls.fetch_add(1, Relaxed) == steps;
                is_due.then(&save_at_interrupt).is_some()
            });
            if result.is_ok() {
                save_files();
            }
            assert_eq!(dump(&database), rows);
            assert_eq!(dump(&Sqlite::open(crashed.path().join("db")).unwrap()), rows);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "a copy was left");
            if result.is_ok() {
                assert!(4 < steps, "{steps}");
                break;
            }
        }
    }

    #[test]
    fn changed_rowids_are_noticed() {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(
            "CREATE TABLE t (a); INSERT INTO t (rowid, a) VALUES (1, 0), (3, 0);
             ATTACH ':memory:' AS copy; CREATE TABLE copy.t AS SELECT * FROM t",
        )
        .unwrap();
        assert!(check_rowids(&db).unwrap_err().to_string().ends_with("rowids of the table t"));
    }
}
