//! Exports and imports pass through a temporary copy of the database, which is verified.

use std::{fs::File, io};

use kontiki::db::{RowChanges, space_to_keep};
use rusqlite::{
    Connection, OpenFlags,
    backup::{Backup, StepResult},
};
use tempfile::NamedTempFile;

use super::{erase::Pages, location::DatabaseFile, verify::verify};
use crate::{View, errors::to_io, stack::with_large_stack, writer::store_rows};

/// An export checks the free space after this many pages.
const STEP_PAGES: i32 = 64;

pub(crate) struct TemporaryCopy {
    connection: Connection,
    file: NamedTempFile,
}

impl TemporaryCopy {
    /// It needs neither a journal nor durability.
    pub(crate) fn open(database: &DatabaseFile, file: NamedTempFile) -> io::Result<Self> {
        let connection = database.connect_to(file.path(), OpenFlags::empty()).map_err(to_io)?;
        connection
            .execute_batch("PRAGMA synchronous = off; PRAGMA journal_mode = off")
            .map_err(to_io)?;
        Ok(Self { connection, file })
    }

    /// Stores and verifies an export, and applies `changes` to it.
    pub(crate) fn receive(
        database: &DatabaseFile,
        from: &mut dyn io::Read,
        changes: RowChanges,
    ) -> io::Result<Self> {
        let mut file = database.new_copy()?;
        io::copy(from, &mut file)?;
        let copy = Self::open(database, file)?;
        verify(&copy.connection)?;
        store_rows(&copy.connection, changes).map_err(to_io)?;
        Ok(copy)
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(crate) fn close(self) -> io::Result<NamedTempFile> {
        self.connection.close().map_err(|(_, error)| to_io(error))?;
        Ok(self.file)
    }
}

/// The export is a database file. `VACUUM INTO` would be smaller, but cannot run within a view.
pub(crate) fn export(view: View, to: &mut dyn io::Write) -> io::Result<()> {
    export_edited(view, to, |_| Ok(()))
}

/// Like [`export`], with the changes that `edit` makes to the copy.
pub(crate) fn export_edited(
    view: View,
    to: &mut dyn io::Write,
    edit: fn(&Connection) -> rusqlite::Result<()>,
) -> io::Result<()> {
    let scan = view.begin_scan();
    let database = view.file();
    let free_min = database.space().map_or(0, space_to_keep);
    let mut copy = TemporaryCopy::open(database, database.new_copy()?)?;
    copy_pages(&view, &mut copy.connection, || {
        if database.space().is_some_and(|space| space.free < free_min) {
            let message = "a copy of the database would fill its disk; free space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    })?;
    drop((view, scan)); // the write-ahead log can shrink again
    with_large_stack(|| edit(&copy.connection).map_err(to_io))?;
    let is_verified = with_large_stack(|| verify(&copy.connection))?;
    let pages = is_verified.then(|| Pages::list(&copy.connection)).transpose()?;
    let closed = copy.close()?;
    let file = File::open(closed.path())?;
    match pages {
        Some(pages) => pages.copy_erased(file, to)?,
        None => drop(io::copy(&mut { file }, to)?),
    }
    // The copy was never synced. XFS would write it to the disk if it were freed in steps.
    drop(closed);
    Ok(())
}

/// Replaces the contents of `to` in one transaction, unless `check` fails on the way.
pub(crate) fn copy_pages(
    from: &Connection,
    to: &mut Connection,
    check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let backup = Backup::new(from, to).map_err(to_io)?;
    loop {
        match backup.step(STEP_PAGES).map_err(to_io)? {
            StepResult::Done => return Ok(()),
            StepResult::More => check()?,
            _ => {
                return Err(io::Error::other(
                    "the database is locked; check that no other process uses it",
                ));
            }
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{fs, io, path::Path, sync::Arc};

    use kontiki::{Disk as _, RealDisk, db::Database as _, storage::DiskFile};

    use crate::Sqlite;

    /// On XFS, shortening a file that was never synced writes it to the disk.
    #[test]
    fn the_temporary_copy_of_an_export_is_freed_at_once() {
        /// Opens the copy. Freeing it in steps would keep a second handle until this one is closed.
        struct Reader<'a>(&'a Path, Option<Arc<dyn DiskFile>>);

        fn is_copy_in(dir: &Path, path: &Path) -> bool {
            path.starts_with(dir) && path.to_string_lossy().contains("-kontiki-copy-")
        }

        impl io::Write for Reader<'_> {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                if self.1.is_none() {
                    let mut paths = fs::read_dir(self.0)?.map(|entry| entry.unwrap().path());
                    self.1 =
                        Some(RealDisk.open(&paths.find(|path| is_copy_in(self.0, path)).unwrap())?);
                }
                Ok(bytes.len())
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }

        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        let database = Sqlite::open(dir.join("db")).unwrap();
        database.write(|_| Ok(Some(vec![(vec![1], Some(vec![0; 2 << 20]))]))).unwrap();
        let mut reader = Reader(&dir, None);
        Sqlite::export(database.view().unwrap(), &mut reader).unwrap();
        let handles = fs::read_dir("/proc/self/fd").unwrap();
        let targets = handles.filter_map(|handle| fs::read_link(handle.ok()?.path()).ok());
        assert_eq!(targets.filter(|path| is_copy_in(&dir, path)).count(), 1);
    }
}
