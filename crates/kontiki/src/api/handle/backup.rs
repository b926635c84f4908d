//! Backups of a running node.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use kontiki_raft::Index;
use tokio::sync::oneshot;

use super::Raft;
use crate::{
    ReadError, SnapshotError, StateMachine, Status,
    backup::{BackupError, BackupInfo, PreparedBackup, StateKind, space::SpaceGuard},
    machine::snapshots::is_no_space,
    runtime::request::Request,
};

/// Enough for a database to sync, and for the node to remove the snapshot that this supersedes.
const REMOVAL_TIME: Duration = Duration::from_secs(3);

impl<S: StateMachine> Raft<S> {
    /// Streams a checksummed backup to `to`. It contains every write acknowledged before this call,
    /// and the client sessions. Works on any node. [`Builder::restore`](crate::Builder::restore)
    /// bootstraps a new cluster from it.
    ///
    /// Returns the flushed writer, so that you can sync or finish it, and the backup's description.
    ///
    /// The node writes a snapshot to its data directory, and a dedicated thread copies that file.
    /// The writer may therefore block or fail without affecting the node.
    ///
    /// ```
    /// use std::fs;
    ///
    /// use kontiki::{Raft, StateMachine, backup};
    ///
    /// async fn back_up<S: StateMachine>(raft: &Raft<S>) -> Result<(), Box<dyn std::error::Error>> {
    ///     let (file, info) = raft.backup(backup::create_file("backup.tmp")?).await?;
    ///     file.sync_all()?;
    ///     fs::rename("backup.tmp", format!("{}.backup", info.last.index))?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// The snapshot's disk space is released only when the copy ends, and the copy uses about 2 MiB
    /// of memory. Wrap an async writer in `tokio_util::io::SyncIoBridge`.
    ///
    /// Call this on a follower to keep the cost of the snapshot off the leader.
    ///
    /// A database needs free space for one copy of itself with redb, and two with SQLite. Add 80
    /// MiB, the data that is written meanwhile, and the backup file if it is on the same disk.
    /// Deleted rows are not in the backup, but can remain in the live file, the log, cached
    /// responses and full-text indexes.
    ///
    /// With [`apply_before`](crate::Builder::apply_before), the backup ends below that entry.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable, the node cannot create a snapshot, or the writer fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the copy stops once the current write returns. A restore rejects
    /// the partial output.
    #[doc(alias("export", "dump"))]
    pub async fn backup<W: Write + Send + 'static>(
        &self,
        to: W,
    ) -> Result<(W, BackupInfo), BackupError> {
        let probe = self.parts.extension.as_ref().and_then(|adapter| adapter.space_probe());
        let prepared = match self.prepare_backup().await {
            // A database does not need its previous snapshot, so the node now removes that.
            Err(BackupError::Snapshot(SnapshotError::Failed(error)))
                if probe.is_some() && is_no_space(&error) =>
            {
                tokio::time::sleep(REMOVAL_TIME).await;
                self.prepare_backup().await?
            }
            prepared => prepared?,
        };
        let (reply, response) = oneshot::channel();
        let copy = move || {
            let mut to = Cancelable { to, reply };
            let written = prepared.write_to(&mut SpaceGuard::new(&mut to, probe));
            drop(to.reply.send(written.map(|info| (to.to, info))));
        };
        // A blocked writer must not occupy the blocking pool, which the node uses too.
        let thread =
            std::thread::Builder::new().name(format!("kontiki-{}-backup", self.parts.identity.id));
        thread.spawn(copy).map_err(BackupError::write)?;
        let panicked = |_| Err(BackupError::write(io::Error::other("the writer panicked")));
        response.await.unwrap_or_else(panicked)
    }

    /// Waits for a snapshot that contains every write acknowledged before this call.
    #[doc(hidden)] // public for the simulator
    pub async fn prepare_backup(&self) -> Result<PreparedBackup, BackupError> {
        match self.parts.apply_before {
            None => drop(self.read_barrier().await.map_err(BackupError::Barrier)?),
            Some(limit) => Box::pin(self.wait_for_limit(limit)).await?,
        }
        let (reply, response) = oneshot::channel();
        self.submit(Request::Backup(reply))
            .map_err(|refused| BackupError::Snapshot(self.snapshot_error(&refused)))?;
        let snapshot = response.await.unwrap_or_else(|_| Err(SnapshotError::Stopped(self.fault())));
        let snapshot = snapshot.map_err(BackupError::Snapshot)?;
        // The node reuses its newest snapshot, which it may have received before its restart.
        check_below(self.parts.apply_before, snapshot.last.index)?;
        Ok(PreparedBackup {
            kind: StateKind::of(self.parts.extension.is_some(), snapshot.is_persistent),
            snapshot,
            cluster: self.parts.identity.cluster,
            application: Arc::clone(&self.parts.application),
        })
    }

    /// Waits until the state has every acknowledged write below `limit`, and checks that no member is
    /// known to have applied a later one.
    async fn wait_for_limit(&self, limit: Index) -> Result<(), BackupError> {
        let reached = async {
            let mut statuses = self.watch_status().await?;
            let is_decided = |status: &Status| {
                limit <= status.applied_index.next() || status.excluded_snapshot.is_some()
            };
            let reached = statuses.wait_for(is_decided).await;
            reached.map(drop).map_err(|_| ReadError::Stopped(self.fault()))
        };
        // The barrier succeeds only if the committed log ends below the limit. Otherwise, its timeout
        // bounds the wait.
        let waited = tokio::select! {
            biased;
            reached = reached => reached,
            barrier = self.read_barrier() => barrier.map(drop),
        };
        let health = self.health().await.map_err(BackupError::Barrier)?;
        let status = self.status().await.map_err(BackupError::Barrier)?;
        let reported = health.members.iter().filter_map(|member| member.applied);
        let highest =
            reported.chain(status.excluded_snapshot).fold(status.applied_index, Index::max);
        check_below(Some(limit), highest)?;
        if status.applied_index.next() < limit {
            return waited.map_err(BackupError::Barrier);
        }
        let is_unknown = |id| health.member(id).is_none_or(|member| member.applied.is_none());
        for member in &status.membership.members {
            if !member.is_witness() && is_unknown(member.id) {
                tracing::warn!(
                    member = %member.id, apply_before = %limit,
                    "this member has not reported its applied index; if it has applied the excluded \
                     entry, the backup may lack writes that it has acknowledged",
                );
            }
        }
        Ok(())
    }
}

fn check_below(limit: Option<Index>, applied: Index) -> Result<(), BackupError> {
    match limit {
        Some(limit) if limit <= applied => Err(BackupError::LimitExceeded { limit, applied }),
        _ => Ok(()),
    }
}

/// A writer that fails once the caller no longer waits for `reply`.
struct Cancelable<W, T> {
    to: W,
    reply: oneshot::Sender<T>,
}

impl<W: Write, T> Write for Cancelable<W, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.reply.is_closed() {
            return Err(io::Error::other("the backup was canceled"));
        }
        self.to.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}
