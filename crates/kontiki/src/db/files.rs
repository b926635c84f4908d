//! Converts between backups and the files that a database has without the library.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use super::{Database, DatabaseError, Persistent, Rules, Transactional, rows::State, snapshot};
use crate::{
    Builder,
    backup::{
        BackupError, Source, StateKind, format,
        import::{IMPORTED_AT, NO_SESSIONS, of_state},
    },
    typed::FIRST_VERSION,
};

impl<A: Transactional<D>, D: Database> Builder<Persistent<A, D>> {
    /// Founds the cluster on a copy of the database at `path`, whose schema is that of `version`. Only
    /// the later migrations run. The file is not changed. Stop the program that writes to it first.
    ///
    /// The rules of [`restore_file`](Self::restore_file) apply: all seeds use the same setting, only
    /// the first imports the file, and a node whose data did not begin with it fails to start.
    #[doc(alias("adopt", "existing"))]
    pub fn import(mut self, path: impl Into<PathBuf>, version: u32) -> Self {
        let path = path.into();
        let export = self.machine.database.importer(&path);
        let release = self.machine.release;
        let open = Box::new(move |path: &Path, dir: &Path, application: &str| {
            let converted = if (FIRST_VERSION..=release).contains(&version) {
                export().and_then(|export| to_backup::<D>(export, version, dir, application))
            } else {
                let why = format!("its version must be from 1 to {release}, the last migration");
                Err(io::Error::new(io::ErrorKind::InvalidInput, why))
            };
            converted.map_err(|error| {
                io::Error::new(error.kind(), format!("cannot import {}: {error}", path.display()))
            })
        });
        self.backup = Some(Source::File { path, has_wal: true, open });
        self
    }
}

/// Returns a backup in a file of `dir` that has no name.
fn to_backup<D: Database>(
    export: impl Read,
    version: u32,
    dir: &Path,
    application: &str,
) -> io::Result<File> {
    let state =
        State { applied: IMPORTED_AT.index, version, is_decided: true, rules: Rules::SECOND };
    let header = snapshot::header::<D>(state)?;
    of_state(header.chain(export), StateKind::Database, dir, application)
}

/// Verifies a backup, and copies the [export](Database::export) in it to `to`. Returns the version of
/// its schema. Performs blocking I/O.
///
/// # Errors
///
/// Fails if the backup is corrupt or not of the database `D`, or if `to` fails. Discard the output then.
pub fn unpack_backup<D: Database>(
    backup: impl Read,
    to: &mut dyn io::Write,
) -> Result<u32, BackupError> {
    let mut reader = format::BackupReader::open(backup)?;
    let info = reader.info();
    info.check_owner(StateKind::Database, &info.application)?;
    let mut read_header = || -> Result<State, DatabaseError> {
        let mut length = NO_SESSIONS;
        reader.read_exact(&mut length)?;
        io::copy(&mut (&mut reader).take(u64::from_le_bytes(length)), &mut io::sink())?;
        snapshot::read_header::<D>(&mut reader)
    };
    let state = read_header().map_err(|error| BackupError::Rejected(io::Error::from(error).into()));
    let copied = state.and_then(|state| {
        io::copy(&mut reader, to).map(|_| state.version).map_err(BackupError::write)
    });
    // A defect of the backup explains the other errors.
    reader.finish().and(copied)
}
