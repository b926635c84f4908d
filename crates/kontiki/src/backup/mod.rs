//! Backup and restore.
//!
//! [`Raft::backup`](crate::Raft::backup) streams the state of a running node to a writer.
//! [`Builder::restore`](crate::Builder::restore) bootstraps a new cluster from that backup, and
//! [`verify`] checks one without restoring it. `docs/library/recovery.md` describes the procedure,
//! and `docs/internals/library-formats.md#backup-file` the file format.
//!
//! A program without seeds typically restores a backup only when a command line option asks for it:
//!
//! ```rust
//! use std::{error::Error, fs::File, path::Path};
//!
//! use kontiki::{Raft, StateMachine};
//!
//! /// `backup` comes from a command line option, such as `--restore`.
//! async fn start<S: StateMachine>(machine: S, backup: Option<&Path>) -> Result<Raft<S>, Box<dyn Error>> {
//!     let mut builder = Raft::builder(1, machine)
//!         .application_name("orders")
//!         .data_dir("/var/lib/orders")
//!         .bootstrap([(1, "127.0.0.1:7000")]);
//!     if let Some(path) = backup {
//!         builder = builder.restore(File::open(path)?);
//!     }
//!     Ok(builder.start().await?)
//! }
//! ```

pub(crate) mod format;
pub(crate) mod import;
mod marker;
pub(crate) mod origin;
mod restore;
mod source;
pub(crate) mod space;
mod sqlite_wal;

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use kontiki_disk::{Disk as _, RealDisk};
use kontiki_raft::EntryId;

pub(crate) use restore::{ReadSeek, Source, has_failed, is_complete, is_interrupted};
#[doc(hidden)] // public for the simulator
pub use restore::{Restore, Target};
pub(crate) use source::HeldSnapshot;
#[doc(hidden)] // public for the simulator
pub use source::PreparedBackup;

pub use crate::{error::backup::BackupError, state_kind::StateKind};

/// The description of a backup, which is stored in its header.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The ID of the cluster that was backed up.
    pub cluster: u64,
    /// The last log entry whose effects the backup contains.
    pub last: EntryId,
    /// The kind of state machine that wrote the state.
    pub kind: StateKind,
    /// The [name of the application](crate::Builder::application_name). Empty if none was set.
    pub application: String,
}

impl BackupInfo {
    /// Checks that the backup belongs to this kind of state machine and this application.
    pub(crate) fn check_owner(
        &self,
        kind: StateKind,
        application: &str,
    ) -> Result<(), BackupError> {
        if self.application != application {
            let (found, expected) = (self.application.clone(), application.to_owned());
            return Err(BackupError::WrongApplication { found, expected });
        }
        if self.kind != kind {
            return Err(BackupError::WrongKind { found: self.kind, expected: kind });
        }
        Ok(())
    }
}

/// Creates a file for a backup, in place of any existing one. Unlike [`File::create`], it makes the file
/// accessible only to its owner. On Windows, it inherits the access control list of its directory.
///
/// # Errors
///
/// Fails if the file cannot be replaced or created.
pub fn create_file(path: impl AsRef<Path>) -> io::Result<File> {
    let path = path.as_ref();
    // Another user may have an existing file open.
    match RealDisk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    RealDisk.create(path)?;
    File::options().read(true).write(true).open(path)
}

/// Reads a whole backup, verifies its checksums, and returns its description. This blocks, and
/// uses about 1 MiB of memory.
///
/// The checksums detect corruption, but not tampering.
///
/// # Errors
///
/// Fails if `backup` is unreadable, truncated or corrupt, is not a backup, or needs a newer
/// release.
pub fn verify(backup: impl Read) -> Result<BackupInfo, BackupError> {
    format::BackupReader::open(backup)?.finish()
}
