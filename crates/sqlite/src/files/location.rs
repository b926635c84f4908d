//! The files of a database.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Once,
};

use kontiki::{Disk as _, RealDisk, storage::DiskSpace};
use rusqlite::{Connection, OpenFlags};
use tempfile::NamedTempFile;

/// rusqlite's default of 16 is too small for the library's statements and an application's.
const CACHED_STATEMENTS: usize = 128;

/// The suffix of a complete copy that is about to become the database.
const REPLACEMENT: &str = "-kontiki-next";

/// The same for a copy whose predecessor is kept as [`OUTVOTED`].
const KEEPING_REPLACEMENT: &str = "-kontiki-next-keep";

const OUTVOTED: &str = ".outvoted";

/// The suffixes of the files that belong to a database.
const SUFFIXES: [&str; 6] = ["", "-wal", "-shm", "-journal", ".corrupt", ".corrupt-wal"];

/// What happens to a database that is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldFile {
    Deleted,
    Kept,
}

/// Makes the files of the database `name` in `dir` private, and the entries `others`.
pub(crate) fn make_private(dir: &Path, name: &str, others: &[&str]) {
    let own = SUFFIXES.map(|suffix| format!("{name}{suffix}"));
    let names: Vec<&str> = own.iter().map(String::as_str).chain(others.iter().copied()).collect();
    RealDisk.make_private(dir, &names);
}

pub(crate) type Setup = dyn Fn(&Connection) -> rusqlite::Result<()> + Send + Sync;

/// The location of a database, and how to connect to it.
pub(crate) struct DatabaseFile {
    pub(crate) path: PathBuf,
    setup: Box<Setup>,
    has_temporary_dir: bool,
}

impl DatabaseFile {
    pub(crate) fn new(path: &Path, setup: Box<Setup>) -> io::Result<Self> {
        warn_about_old_sqlite();
        // A replacement must reach the target of a link, next to which SQLite keeps its other files.
        let target = path.is_symlink().then(|| fs::canonicalize(path).ok()).flatten();
        let path = std::path::absolute(target.as_deref().unwrap_or(path))?;
        Ok(Self { path, setup, has_temporary_dir: has_temporary_dir() })
    }

    /// Returns the path of the database with `suffix` appended.
    pub(crate) fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(suffix);
        path.into()
    }

    pub(crate) fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(crate) fn space(&self) -> Option<DiskSpace> {
        RealDisk.space(self.dir()).ok()
    }

    /// Creates an empty database, unless it exists. SQLite would make it readable by everyone, and
    /// gives its other files the same mode.
    pub(crate) fn create(&self) -> io::Result<()> {
        match RealDisk.create(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.map(drop),
        }
    }

    pub(crate) fn make_private(&self) {
        make_private(self.dir(), &self.path.file_name().unwrap_or_default().to_string_lossy(), &[]);
    }

    pub(crate) fn connect(&self, flags: OpenFlags) -> rusqlite::Result<Connection> {
        self.connect_to(&self.path, flags)
    }

    /// Connects to the database or a copy of it, with the application's functions and collations.
    pub(crate) fn connect_to(&self, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
        let connection = self.open(path, flags, self.has_temporary_dir)?;
        crate::math::register(&connection)?;
        Ok(connection)
    }

    /// Connects without the library's functions, because a writer's depend on its rules.
    pub(crate) fn connect_writer(&self, flags: OpenFlags) -> rusqlite::Result<Connection> {
        self.open(&self.path, flags, self.has_temporary_dir)
    }

    /// Changing `temp_store` later would drop the temporary objects of the application's setup.
    pub(crate) fn connect_without_temporary_files(&self) -> rusqlite::Result<Connection> {
        self.open(&self.path, OpenFlags::empty(), false)
    }

    fn open(
        &self,
        path: &Path,
        flags: OpenFlags,
        has_temporary_dir: bool,
    ) -> rusqlite::Result<Connection> {
        let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        // On macOS, a plain `fsync` leaves the data in the drive's cache. This setting also covers the
        // header of the write-ahead log, so `fullfsync` would add nothing for its commits.
        connection.execute_batch("PRAGMA checkpoint_fullfsync = on")?;
        if !has_temporary_dir {
            connection.execute_batch("PRAGMA temp_store = memory")?;
        }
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

    /// Durably gives `copy` this path, unless it exists.
    pub(crate) fn create_from(&self, copy: NamedTempFile) -> io::Result<()> {
        RealDisk.open(copy.path())?.sync_data()?;
        copy.persist_noclobber(&self.path)?;
        RealDisk.sync_dir(self.dir())
    }

    /// Whether an unreadable file has been a database, and is not some other file. No connection may be
    /// open, because closing the file would release its locks.
    pub(crate) fn was_database(&self) -> bool {
        let mut header = [0; 512];
        File::open(&self.path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
            && (header.starts_with(b"SQLite format 3\0") || header == [0; 512])
    }

    /// Durably decides that `copy` replaces the database. The database and its write-ahead log cannot
    /// be replaced in one step, so [`finish_replacement`](Self::finish_replacement) also runs at startup.
    pub(crate) fn begin_replacement(&self, copy: NamedTempFile, old: OldFile) -> io::Result<()> {
        RealDisk.open(copy.path())?.sync_data()?;
        let suffix = if old == OldFile::Kept { KEEPING_REPLACEMENT } else { REPLACEMENT };
        copy.persist(self.sibling(suffix))?;
        RealDisk.sync_dir(self.dir()).map_err(io::Error::other)
    }

    /// Keeps the files of a database that is too corrupt to open.
    pub(crate) fn quarantine(&self) -> io::Result<()> {
        // The first file that was kept is the most likely to have rows that no other member has.
        let mut names = (1_u32..u32::MAX).map(|number| format!(".corrupt-{number}"));
        let mut suffix = ".corrupt".to_owned();
        while self.sibling(&suffix).try_exists()?
            && let Some(next) = names.next()
        {
            suffix = next;
        }
        self.rename_to(&suffix)
    }

    /// Whether a replacement can keep the database without overwriting an earlier one.
    pub(crate) fn can_keep(&self) -> bool {
        self.sibling(OUTVOTED).try_exists().is_ok_and(|exists| !exists)
    }

    fn rename_to(&self, suffix: &str) -> io::Result<()> {
        if_present(fs::rename(self.sibling("-wal"), self.sibling(&format!("{suffix}-wal"))))?;
        if_present(fs::rename(&self.path, self.sibling(suffix)))
    }

    pub(crate) fn finish_replacement(&self) -> io::Result<()> {
        let mut replacement = self.sibling(KEEPING_REPLACEMENT);
        if replacement.try_exists()? {
            // An interrupted attempt may have renamed either file, or both.
            self.rename_to(OUTVOTED)?;
        } else {
            replacement = self.sibling(REPLACEMENT);
        }
        if !replacement.try_exists()? {
            return Ok(());
        }
        for suffix in ["-wal", "-shm", "-journal"] {
            if_present(fs::remove_file(self.sibling(suffix)))?;
        }
        RealDisk.sync_dir(self.dir())?;
        fs::rename(replacement, &self.path)?;
        RealDisk.sync_dir(self.dir())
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

fn if_present(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Whether SQLite can create the temporary files of large statements, which it cannot on a read-only
/// root file system. Its choice of a directory is not visible, so this makes it use one.
fn has_temporary_dir() -> bool {
    const SPILL: &str = "PRAGMA cache_size = 1; CREATE TABLE probe AS SELECT zeroblob(200000)";
    Connection::open("").and_then(|temporary| temporary.execute_batch(SPILL)).is_ok()
}

/// A program can link the system's SQLite instead of the bundled one.
fn warn_about_old_sqlite() {
    static WARNING: Once = Once::new();
    if has_wal_reset_bug(rusqlite::version_number()) {
        WARNING.call_once(|| {
            tracing::warn!(
                version = rusqlite::version(),
                "this release of SQLite can corrupt a database during a checkpoint (the WAL-reset \
                 bug); use the bundled SQLite, or upgrade to 3.51.3 or later"
            );
        });
    }
}

/// The fix was backported to 3.44.6 and 3.50.7.
fn has_wal_reset_bug(version: i32) -> bool {
    !matches!(version, 3_044_006..3_045_000 | 3_050_007..3_051_000 | 3_051_003..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_with_the_wal_reset_bug_are_recognized() {
        for version in [3_037_002, 3_044_005, 3_045_000, 3_050_006, 3_051_000, 3_051_002] {
            assert!(has_wal_reset_bug(version), "{version}");
        }
        for version in [3_044_006, 3_050_007, 3_051_003, 3_053_000] {
            assert!(!has_wal_reset_bug(version), "{version}");
        }
    }

    #[test]
    fn a_replacement_that_keeps_the_old_files_completes_after_a_crash_at_any_step() {
        let renames = [("-wal", ".outvoted-wal"), ("", ".outvoted")];
        for done in 0..=renames.len() {
            let dir = tempfile::tempdir().unwrap();
            let file = DatabaseFile::new(&dir.path().join("db"), Box::new(|_| Ok(()))).unwrap();
            let copy = file.new_copy().unwrap();
            fs::write(copy.path(), "new").unwrap();
            fs::write(&file.path, "old").unwrap();
            fs::write(file.sibling("-wal"), "frames").unwrap();
            assert!(file.can_keep());
            file.begin_replacement(copy, OldFile::Kept).unwrap();
            for (from, to) in &renames[..done] {
                fs::rename(file.sibling(from), file.sibling(to)).unwrap();
            }
            file.finish_replacement().unwrap();
            file.finish_replacement().unwrap();
            let read = |suffix| fs::read_to_string(file.sibling(suffix)).unwrap_or_default();
            let contents = ["", "-wal", ".outvoted", ".outvoted-wal"].map(read);
            assert_eq!(contents, ["new", "", "old", "frames"]);
            assert!(!file.can_keep());
        }
    }

    #[test]
    fn a_second_corrupt_file_does_not_overwrite_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let file = DatabaseFile::new(&dir.path().join("db"), Box::new(|_| Ok(()))).unwrap();
        for contents in ["first", "second"] {
            fs::write(&file.path, contents).unwrap();
            file.quarantine().unwrap();
        }
        let read = |suffix| fs::read_to_string(file.sibling(suffix)).unwrap();
        assert_eq!([".corrupt", ".corrupt-1"].map(read), ["first", "second"]);
    }

    #[test]
    fn checkpoints_flush_the_cache_of_the_drive() {
        let dir = tempfile::tempdir().unwrap();
        let file = DatabaseFile::new(&dir.path().join("db"), Box::new(|_| Ok(()))).unwrap();
        let db = file.connect(OpenFlags::SQLITE_OPEN_CREATE).unwrap();
        assert_eq!(db.query_one("PRAGMA checkpoint_fullfsync", [], |row| row.get(0)), Ok(true));
    }
}
