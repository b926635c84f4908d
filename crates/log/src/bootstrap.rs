//! Bootstraps the log of a node whose state machine was restored from a backup.

use std::{io, path::Path, sync::Arc};

use kontiki_disk::{Disk, DiskLock};
use kontiki_raft::{EntryId, HardState, SnapshotMeta, WriteBatch};

use crate::{IdentityRequest, Log, LogError, LogOptions, identity, log::lock};

/// Initializes a data directory with an empty log that starts after entry `at`.
///
/// Use this to bootstrap a cluster from a state machine that was restored from a backup. Every
/// initial member must have the same state and use the same `at`.
///
/// # Errors
///
/// Returns the errors of [`Log::open`] and [`Log::write`], including [`LogError::Locked`] if the
/// directory is in use.
#[doc(alias = "restore", alias = "bootstrap")]
pub fn begin_after(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &IdentityRequest,
    at: EntryId,
    options: LogOptions,
) -> Result<(), LogError> {
    let (mut log, _) = Log::open(Arc::clone(disk), dir, identity, options)?;
    let membership = Arc::new(identity.genesis.clone());
    let hard_state = HardState { term: at.term, voted_for: None, commit: at.index };
    log.write(vec![WriteBatch {
        hard_state: Some(hard_state),
        reset_to: Some(SnapshotMeta { last: at, membership }),
        ..WriteBatch::default()
    }])?;
    log.close()
}

/// Returns whether `dir` is missing or holds no data of a node or a host. Files of the application
/// do not count.
///
/// # Errors
///
/// Fails if a directory cannot be listed.
pub fn is_unused_dir(disk: &dyn Disk, dir: &Path) -> Result<bool, LogError> {
    let list = |dir: &Path| match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(LogError::io("list", dir)),
    };
    let [peers, removed_peers] = crate::peers::files(dir);
    let own = [identity::file(dir), peers, removed_peers].map(|file| file.path().to_owned());
    let has_own = list(dir)?.iter().any(|name| own.contains(&dir.join(name)));
    Ok(!has_own && list(&dir.join("wal"))?.is_empty() && list(&dir.join("snapshot"))?.is_empty())
}

/// Creates the data directory `dir` if necessary, and acquires the lock that an open [`Log`] holds.
///
/// # Errors
///
/// Returns [`LogError::Locked`] if the directory is in use, or an I/O error.
pub fn lock_dir(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, LogError> {
    disk.create_dir_all(dir).map_err(LogError::io("create", dir))?;
    lock(disk, dir)
}
