//! Presents a state from outside the library as a backup, so that a restore can found a cluster on it.

use std::{
    fs::{self, File},
    io::{self, Read, Seek as _},
    path::Path,
};

use kontiki_disk::{Disk as _, RealDisk};
use kontiki_raft::EntryId;

use super::{BackupInfo, StateKind, create_file, format};

/// The position of an imported state.
pub(crate) const IMPORTED_AT: EntryId = EntryId::new(1, 1);

/// The length of an empty session table, with which the payload of a backup starts.
pub(crate) const NO_SESSIONS: [u8; 8] = [0; 8];

/// Returns a backup of `state` in a file of `dir` that has no name.
pub(crate) fn of_state(
    state: impl Read,
    kind: StateKind,
    dir: &Path,
    application: &str,
) -> io::Result<File> {
    let application = application.to_owned();
    let info = BackupInfo { cluster: 0, last: IMPORTED_AT, kind, application };
    RealDisk.create_dir_all(dir)?;
    let path = dir.join("import");
    let mut file = create_file(&path)?;
    fs::remove_file(path)?;
    let written = format::write(&info, &mut NO_SESSIONS.chain(state), &mut file);
    written.map_err(|error| io::Error::other(crate::with_causes(&error)))?;
    file.rewind()?;
    Ok(file)
}

/// Like [`of_state`], for a file in the state machine's own format.
pub(crate) fn of_snapshot(
    path: &Path,
    kind: StateKind,
    dir: &Path,
    application: &str,
) -> io::Result<File> {
    let converted = match kind {
        StateKind::InMemory | StateKind::Persistent => {
            File::open(path).and_then(|file| of_state(file, kind, dir, application))
        }
        StateKind::Typed | StateKind::Database => {
            let why = format!("`import_snapshot` does not support {kind}");
            Err(io::Error::new(io::ErrorKind::InvalidInput, why))
        }
    };
    converted.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot import {}: {error}", path.display()))
    })
}
