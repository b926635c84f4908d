//! Bootstraps the log of a node whose state machine was restored from a backup.

use std::{path::Path, sync::Arc};

use kontiki_disk::Disk;
use kontiki_raft::{EntryId, HardState, SnapshotMeta, WriteBatch};

use crate::{IdentityRequest, Log, LogError, LogOptions};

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
    log.sync().map(drop)
}
