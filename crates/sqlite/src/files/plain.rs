//! Imports and exports ordinary SQLite files, which have none of the library's tables.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
};

use kontiki::{
    Raft, ReadError,
    backup::{BackupError, create_file},
    db::{Persistent, Transactional, unpack_backup},
};
use rusqlite::{Connection, OpenFlags, ffi};

use super::{
    advice,
    copy::{self, TemporaryCopy, copy_pages},
    location::DatabaseFile,
    verify::verify,
};
use crate::{
    MIGRATIONS, ROWS, Sqlite, View,
    errors::{corruption, extended_code, is_deterministic, rejection, to_io},
    guard::{self, clock::Clock, foreign_keys},
    quoted, rowid_name,
    writer::CREATE_ROWS,
};

/// The reason that no file was exported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The node could not confirm that its copy is up to date.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The backup is corrupt, or not of a SQLite database.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The file exists, or a write-ahead log or a journal that SQLite would apply to it.
    #[error("{} already exists; export to a new path", .0.display())]
    Exists(PathBuf),
    /// The database cannot be read, or the file cannot be written.
    #[error("cannot export the database")]
    Io(#[from] io::Error),
}

/// Writes an ordinary SQLite file with every write that was acknowledged before this call, and returns
/// the version of its schema. Works on any node, while commands continue. The file appears atomically.
///
/// # Errors
///
/// Fails if no quorum is reachable, `path` exists, or a disk fails or is full.
///
/// # Cancel safety
///
/// If the future is dropped, the export may still complete.
#[doc(alias("dump", "vacuum_into"))]
pub async fn export<A: Transactional<Sqlite>>(
    raft: &Raft<Persistent<A, Sqlite>>,
    path: impl Into<PathBuf>,
) -> Result<u32, ExportError> {
    let path = path.into();
    let (view, version) = raft.read(|machine| (machine.view(), machine.cluster_version())).await?;
    let write = move || create(&path, |file| Ok(copy::export(view?, file).map(|()| version)?));
    tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
}

/// Like [`export`], for the output of [`Raft::backup`]. It needs no node. Performs blocking I/O.
///
/// # Errors
///
/// Fails if the backup is invalid, `path` exists, or its disk fails or is full.
pub fn export_backup(backup: impl Read, path: impl AsRef<Path>) -> Result<u32, ExportError> {
    create(path.as_ref(), |file| Ok(unpack_backup::<Sqlite>(backup, file)?))
}

fn create(
    path: &Path,
    write: impl FnOnce(&mut File) -> Result<u32, ExportError>,
) -> Result<u32, ExportError> {
    // Without the application's functions, some definitions may not parse. This makes SQLite skip them.
    let setup = |db: &Connection| db.execute_batch("PRAGMA writable_schema = on");
    let target = DatabaseFile::new(path, Box::new(setup))?;
    let mut taken = ["", "-wal", "-journal"].map(|suffix| target.sibling(suffix)).into_iter();
    if let Some(existing) = taken.find(|path| path.exists()) {
        return Err(ExportError::Exists(existing));
    }
    let mut file = target.new_copy()?;
    let version = write(file.as_file_mut())?;
    let copy = TemporaryCopy::open(&target, file)?;
    drop_library_tables(copy.connection()).map_err(to_io)?;
    target.create_from(copy.close()?)?;
    Ok(version)
}

/// Cached responses may contain rows that were deleted since, so the pages are overwritten.
fn drop_library_tables(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(&format!(
        "PRAGMA secure_delete = on; DROP TABLE IF EXISTS {ROWS}; DROP TABLE IF EXISTS {MIGRATIONS}"
    ))
}

/// See [`Database::plain_exporter`](kontiki::db::Database::plain_exporter).
pub(crate) fn write(view: View, to: &mut dyn io::Write) -> io::Result<()> {
    copy::export_edited(view, to, drop_library_tables)
}

/// See [`Database::importer`](kontiki::db::Database::importer).
pub(crate) fn import(database: &DatabaseFile, path: &Path) -> io::Result<Box<dyn Read>> {
    let checked = copy_of(database, path).and_then(|copy| {
        let db = copy.connection();
        verify(db)?;
        for warning in prepare_import(db).map_err(to_io)? {
            tracing::warn!(file = %path.display(), "in the imported database, {warning}");
        }
        copy.close()
    });
    match checked {
        Ok(file) => Ok(Box::new(file.reopen()?)),
        // The advice for a corrupt member does not apply.
        Err(error) => Err(match corruption(&error) {
            Some(evidence) => {
                io::Error::new(ErrorKind::InvalidData, format!("it is corrupt: {evidence}"))
            }
            None => error,
        }),
    }
}

/// Turns a verified copy into the first state of a cluster. Returns the warnings.
fn prepare_import(db: &Connection) -> rusqlite::Result<Vec<String>> {
    drop_library_tables(db)?;
    check_replicable(db)?;
    let mut warnings = rebuild_indexes(db)?;
    warnings.extend(advice::warnings(db)?);
    db.execute_batch(CREATE_ROWS)?;
    Ok(warnings)
}

/// Another program, or another release of a function, may have computed other keys. Deleting such a
/// row would stop every node. Returns a warning for each index that stays as it is.
fn rebuild_indexes(db: &Connection) -> rusqlite::Result<Vec<String>> {
    const INDEXES: &str = "SELECT name FROM sqlite_schema WHERE type = 'index' ORDER BY name";
    let names: Vec<String> =
        db.prepare(INDEXES)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let mut warnings = Vec::new();
    for name in names {
        // Without the name of the database, a collation with this name would take precedence.
        let mut rebuild = match db.prepare(&format!("REINDEX main.{}", quoted(&name))) {
            Err(error) if is_deterministic(&error) => {
                warnings.push(format!(
                    "the index {name} cannot be rebuilt ({error}), so writes to its table can \
                     fail; register its functions and collations for each connection, and run \
                     REINDEX in a migration"
                ));
                continue;
            }
            rebuild => rebuild?,
        };
        match rebuild.execute([]) {
            Err(error) if is_deterministic(&error) => {
                return Err(rejection(&format!(
                    "cannot rebuild the index {name}: {error}; register the functions and \
                     collations that built it, or drop it and correct its table's rows"
                )));
            }
            rebuilt => rebuilt?,
        };
    }
    Ok(warnings)
}

fn copy_of(database: &DatabaseFile, path: &Path) -> io::Result<TemporaryCopy> {
    const USES_WAL: u8 = 2;
    let mut header = Vec::new();
    File::open(path)?.take(20).read_to_end(&mut header)?;
    let Some([_, _, format, _]) = header.strip_prefix(b"SQLite format 3\0") else {
        return Err(io::Error::new(ErrorKind::InvalidData, "it is not a SQLite database"));
    };
    let path = fs::canonicalize(path)?;
    let sibling = |path: &Path, suffix: &str| {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };
    let mut file = database.new_copy()?;
    // No program has it open. SQLite would create files beside it, and fail on a read-only volume.
    if *format == USES_WAL && !sibling(&path, "-wal").try_exists()? {
        io::copy(&mut File::open(path)?, &mut file)?;
        return TemporaryCopy::open(database, file);
    }
    let source =
        Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(to_io)?;
    // This starts a read without parsing the schema, which may need the application's functions.
    let begin = |db: &Connection| db.execute_batch("BEGIN; PRAGMA schema_version");
    match begin(&source) {
        // Its writer has crashed. Only the copy is rolled back.
        Err(error) if extended_code(&error) == Some(ffi::SQLITE_READONLY_ROLLBACK) => {
            io::copy(&mut File::open(&path)?, &mut file)?;
            let mut journal = create_file(sibling(file.path(), "-journal"))?;
            io::copy(&mut File::open(sibling(&path, "-journal"))?, &mut journal)?;
            Connection::open(file.path()).and_then(|copy| begin(&copy)).map_err(to_io)?;
            return TemporaryCopy::open(database, file);
        }
        begun => begun.map_err(to_io)?,
    }
    let mut copy = Connection::open(file.path()).map_err(to_io)?;
    copy_pages(&source, &mut copy, || Ok(()))?;
    copy.close().map_err(|(_, error)| to_io(error))?;
    TemporaryCopy::open(database, file)
}

/// Rejects the contents that no command may create.
fn check_replicable(db: &Connection) -> rusqlite::Result<()> {
    const ROWID_TABLES: &str =
        "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND NOT wr";
    if db.query_one("PRAGMA encoding", [], |row| row.get::<_, String>(0))? != "UTF-8" {
        return Err(rejection("its text is UTF-16; load its `.dump` into a new file first"));
    }
    guard::check_names(db)?;
    foreign_keys::check_definitions(db, true)?;
    foreign_keys::check_parents(db)?;
    Clock::default().check_definitions(db)?;
    for table in db.prepare(ROWID_TABLES)?.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        let key = if table == "sqlite_sequence" { Some("seq") } else { rowid_name(db, &table)? };
        let Some(key) = key else { continue };
        if db
            .prepare(&format!("SELECT 1 FROM {} WHERE {key} = ?", quoted(&table)))?
            .exists([i64::MAX])?
        {
            return Err(rejection(&format!(
                "the table {table} has the largest rowid, after which keys are random; change it"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_warns_about_indexes_and_definitions() {
        let db = Connection::open_in_memory().unwrap();
        db.create_collation("own", str::cmp).unwrap();
        db.execute_batch(
            "CREATE TABLE t (a DEFAULT (time('now', 'localtime')));
             CREATE INDEX by_a ON t (a COLLATE own)",
        )
        .unwrap();
        db.remove_collation("own").unwrap();
        let warnings = prepare_import(&db).unwrap();
        assert_eq!(warnings.len(), 2, "{warnings:#?}");
        assert!(warnings[0].starts_with("the index by_a cannot be rebuilt (no such collation"));
        assert!(warnings[1].starts_with("the default of t.a"));
    }
}
