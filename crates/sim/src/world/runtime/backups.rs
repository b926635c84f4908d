//! Takes backups through the production [`Raft`](kontiki::Raft) handle, and checks what they cover.

use std::{
    io,
    task::{Poll, Waker},
    time::Duration,
};

use kontiki::{
    SnapshotError,
    backup::{BackupError, BackupInfo, PreparedBackup, verify},
    clock::BoxFuture,
};
use kontiki_raft::{Index, NodeId};

use crate::{
    kernel::{nanos, poll_once},
    report::trace::Failure,
    world::{Checked, World},
};

/// A backup file.
#[derive(Clone, Debug)]
pub(crate) struct CompletedBackup {
    pub(crate) info: BackupInfo,
    pub(crate) bytes: Vec<u8>,
}

/// A backup in progress.
pub(super) struct BackupCall {
    /// The highest index that was acknowledged before the call.
    floor: Index,
    /// The time that the copying thread takes to start.
    delay: Duration,
    stage: Stage,
}

enum Stage {
    /// The call is polled again only once the node has completed its read barrier.
    Preparing {
        call: BoxFuture<'static, Result<PreparedBackup, BackupError>>,
        is_past_barrier: bool,
    },
    Prepared {
        backup: PreparedBackup,
        write_at: u64,
    },
}

impl BackupCall {
    pub(super) fn on_barrier(&mut self) {
        if let Stage::Preparing { is_past_barrier, .. } = &mut self.stage {
            *is_past_barrier = true;
        }
    }
}

impl World {
    /// Starts a backup on a running node, unless it has one in progress.
    pub(crate) fn begin_backup(&mut self, id: NodeId, delay: Duration) -> Result<(), Failure> {
        let (now, floor, is_paused) = (self.now, self.requests.floor(), self.is_paused(id));
        let Ok(process) = self.process(id) else { return Ok(()) };
        if is_paused || process.calls.backup.is_some() {
            return Ok(());
        }
        let raft = process.node.raft().clone();
        let mut call = Box::pin(async move { raft.prepare_backup().await });
        if let Poll::Ready(result) = poll_once(&mut call, &process.calls.barrier_waker()) {
            return Err(self.failure(format!("{id} did not queue a backup: {result:?}")));
        }
        let stage = Stage::Preparing { call, is_past_barrier: false };
        process.calls.backup = Some(BackupCall { floor, delay, stage });
        process.node.accept_requests(process.clock.at(now));
        self.finish(id).map_err(|broken| self.failure(broken))
    }

    /// Advances the node's backup after a turn of its driver.
    pub(super) fn poll_backup(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        let Some(BackupCall { floor, delay, mut stage }) = process.calls.backup.take() else {
            return Ok(());
        };
        if let Stage::Preparing { call, is_past_barrier: true } = &mut stage {
            match poll_once(call, Waker::noop()) {
                Poll::Pending => process.node.accept_requests(process.clock.at(now)),
                Poll::Ready(Ok(backup)) => {
                    stage = Stage::Prepared { backup, write_at: now + nanos(delay) };
                }
                // The cluster may lack a quorum, and the disk may lack space.
                Poll::Ready(Err(_)) => return Ok(()),
            }
        }
        match stage {
            Stage::Prepared { backup, write_at } if write_at <= now => {
                self.write_backup(id, backup, floor)
            }
            stage => {
                process.calls.backup = Some(BackupCall { floor, delay, stage });
                Ok(())
            }
        }
    }

    fn write_backup(&mut self, id: NodeId, backup: PreparedBackup, floor: Index) -> Checked {
        let mut bytes = Vec::new();
        let info = match backup.write_to(&mut bytes) {
            Ok(info) => info,
            Err(BackupError::Snapshot(SnapshotError::Failed(error)))
                if error.kind() != io::ErrorKind::NotFound
                    && (self.disk(id).has_failed() || self.is_damaged(id)) =>
            {
                return Ok(());
            }
            Err(error) => return Err(format!("{id} cannot write a prepared backup: {error}")),
        };
        let last = info.last;
        if last.index < floor {
            return Err(format!(
                "stale backup: {id} wrote a backup at {last}, but index {floor} was acknowledged \
                 before it was requested"
            ));
        }
        if self.invariants.snapshot_meta(last.index).is_none_or(|meta| meta.last != last) {
            return Err(format!("{id} wrote a backup at {last}, which is not committed"));
        }
        match verify(&bytes[..]) {
            Ok(found) if found == info => self.backups.push(CompletedBackup { info, bytes }),
            other => return Err(format!("the backup of {id} at {last} reads back as {other:?}")),
        }
        Ok(())
    }
}
