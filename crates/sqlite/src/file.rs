//! The files of a database.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kontiki::{Disk as _, DiskSpace, RealDisk};
use rusqlite::{Connection, OpenFlags};
use tempfile::NamedTempFile;

/// rusqlite's default of 16 is too small for the library's statements and an application's.
const CACHED_STATEMENTS: usize = 128;

type Setup = dyn Fn(&Connection) -> rusqlite::Result<()> + Send + Sync;

/// The location of a database, and how to connect to it.
pub(crate) struct DatabaseFile {
    pub(crate) path: PathBuf,
    pub(crate) setup: Box<Setup>,
}

impl DatabaseFile {
    pub(crate) fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(crate) fn space(&self) -> Option<DiskSpace> {
        RealDisk.space(self.dir()).ok()
    }

    pub(crate) fn connect(&self, flags: OpenFlags) -> rusqlite::Result<Connection> {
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
    pub(crate) fn new_copy(&self) -> io::Result<NamedTempFile> {
        tempfile::Builder::new().prefix(&self.copy_prefix()).tempfile_in(self.dir())
    }

    /// Deletes the copies that a killed process has left.
    pub(crate) fn remove_copies(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.dir())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&self.copy_prefix()) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
