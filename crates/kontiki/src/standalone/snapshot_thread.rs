//! The thread that writes snapshot files while commands continue to apply.

use std::{io, sync::mpsc::Receiver};

use kontiki_log::Snapshots;
use kontiki_raft::SnapshotMeta;
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    SnapshotWriter,
    machine::snapshots::{Frozen, write},
};

/// Writes snapshots until the channel closes.
pub(crate) fn run_snapshots<W, E>(
    snapshots: &Snapshots,
    jobs: &Receiver<Frozen<W>>,
    events: &UnboundedSender<E>,
) where
    W: SnapshotWriter,
    E: From<io::Result<SnapshotMeta>>,
{
    while let Ok(frozen) = jobs.recv() {
        if events.send(E::from(write(snapshots, frozen))).is_err() {
            return;
        }
    }
}
