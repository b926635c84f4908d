//! Decides whether a starting node restores its configured backup, ignores it, or fails.

use std::{fs::File, io, path::Path, sync::Arc, time::Duration};

use kontiki_disk::Disk;
use kontiki_log::{Identity, IdentityRequest, is_unused_dir, lock_dir};
use kontiki_raft::{Membership, NodeId};

use super::{
    restore_variable::RESTORE,
    start::{blocking, random, setting},
};
use crate::{
    Builder, LogFailure, Raft, StartError, StateMachine,
    backup::{
        self, BackupError, ReadSeek, Restore, Source, StateKind,
        origin::{Origin, Recorded},
    },
    node_logic::lifecycle::lineage::cluster_hash,
};

const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(20);

impl<S: StateMachine> Builder<S> {
    /// Validates the settings of a restore, and drops one that the node's data makes obsolete.
    pub(super) async fn check_restore(&mut self) -> Result<(), StartError> {
        let Some(source) = &self.backup else { return Ok(()) };
        let is_file = !matches!(source, Source::Open(_));
        // An operator's variable may outlast the program's switch from `bootstrap` to `join`.
        let may_stay = self.has_pinned_backup() && self.stored_identity().await?.is_some();
        // Several initial members could not agree on a cluster ID that was never used before.
        if (self.join.is_some() || 1 < self.bootstrap.len()) && !may_stay {
            return Err(setting(
                "a restore bootstraps a cluster of one node; use `seeds`, or list only this node in \
                 `bootstrap`, then add the other nodes as new members that `join`",
            ));
        }
        if self.data_dir.is_none() {
            return Err(setting("a restore requires a data directory; set `data_dir`"));
        }
        // With `bootstrap`, `restore` checks that the data comes from its backup.
        let is_optional = self.seeds.is_some() || is_file;
        if !is_optional || self.is_restoring().await? {
            return Ok(());
        }
        // A custom log may not report its identity.
        let has_identity = self.stored_identity().await?.is_some();
        if has_identity || self.in_data_dir(backup::is_complete).await? {
            self.check_origin().await?;
        }
        if has_identity {
            self.backup = None;
            log_skipped();
        }
        Ok(())
    }

    /// Fails unless the data directory began with the configured file, so that the operator does not
    /// take the data of a rehearsal for that of the file.
    async fn check_origin(&mut self) -> Result<(), StartError> {
        let recorded = self.in_data_dir(|disk, dir| Ok(Recorded::read(disk, dir))).await?;
        let Some(recorded) = recorded.transpose() else {
            // The releases without that record have ignored the variable, so it has restored nothing.
            return if self.has_pinned_backup() { Err(self.other_origin()) } else { Ok(()) };
        };
        let Some(found) = self.origin_of_backup().await? else { return Ok(()) };
        // An unreadable record matters only while the file exists.
        if recorded.map_err(|error| StartError::Log(error.into()))?.origin == found {
            return Ok(());
        }
        Err(self.other_origin())
    }

    fn has_pinned_backup(&self) -> bool {
        matches!(self.backup, Some(Source::Pinned { .. }))
    }

    pub(super) fn other_origin(&self) -> StartError {
        let dir = self.data_dir.clone().expect("the settings were validated");
        let input = match &self.backup {
            Some(Source::Pinned { .. }) => {
                return setting(format!(
                    "the node in {} or its cluster has data that did not begin with the backup in \
                     {RESTORE}. To keep that data, remove the variable; to replace it, stop all nodes, \
                     move their data directories and databases away, and give all of them the same value",
                    dir.display()
                ));
            }
            Some(Source::File { path, .. }) => path.display().to_string(),
            _ => "the backup".to_owned(),
        };
        BackupError::OtherOrigin { input, dir }.into()
    }

    /// Returns `None` without a backup, or if its file is missing.
    pub(super) async fn origin_of_backup(&mut self) -> Result<Option<Origin>, StartError> {
        let Some(mut source) = self.backup.take() else { return Ok(None) };
        let (origin, source) = blocking(move || (Origin::of(&mut source), source)).await?;
        self.backup = Some(source);
        Ok(origin.map_err(BackupError::read)?)
    }

    /// Records the origin of a new node that does not restore a backup itself. It then receives its data
    /// from the cluster, and must still restart with the same settings and file.
    async fn record_origin(&mut self, of_cluster: Option<Origin>) -> Result<(), StartError> {
        if self.data_dir.is_none() || self.stored_identity().await?.is_some() {
            return Ok(());
        }
        let own = self.origin_of_backup().await?;
        // The file may have arrived while the node was looking for its cluster.
        if own.is_some() && of_cluster.is_some() && own != of_cluster {
            return Err(self.other_origin());
        }
        let is_of_cluster = of_cluster.is_some();
        let origin = Recorded { origin: of_cluster.or(own).unwrap_or_default(), is_of_cluster };
        if self.backup.take().is_some() {
            log_skipped();
        }
        self.in_data_dir(move |disk, dir| {
            // The directory may have lost its identity file, or its custom log may not report one.
            if backup::is_complete(disk, dir)? || backup::is_interrupted(disk, dir)? {
                return Ok(());
            }
            let write = || -> Result<(), LogFailure> {
                let _lock = lock_dir(disk, dir)?;
                if is_unused_dir(disk, dir)? {
                    origin.write(disk, dir)?;
                }
                Ok(())
            };
            write().map_err(StartError::Log)
        })
        .await
    }

    /// Whether an earlier restore into the data directory must be repeated.
    pub(super) async fn is_restoring(&mut self) -> Result<bool, StartError> {
        if self.data_dir.is_none() {
            return Ok(false);
        }
        if self.in_data_dir(backup::is_interrupted).await? {
            return Ok(true);
        }
        // A custom log gets its identity before the state machine can reject the state.
        if self.backup.is_some()
            && let Some(Identity { cluster, .. }) = self.stored_identity().await?
        {
            return self.in_data_dir(move |disk, dir| backup::has_failed(disk, dir, cluster)).await;
        }
        Ok(false)
    }

    /// Runs `work` on the blocking pool. The node must have a data directory.
    async fn in_data_dir<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&dyn Disk, &Path) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let dir = self.data_dir.clone().expect("the settings were validated");
        let disk = Arc::clone(&self.disk);
        blocking(move || work(&*disk, &dir)).await?
    }

    /// The identity of a seed that restores a backup. Seeds with empty logs could elect one of
    /// themselves, so it starts as the only member, and they join.
    pub(super) fn restoring_seed(&self, address: &str) -> Result<IdentityRequest, StartError> {
        let genesis = Membership::of_voters([(NodeId(1), address)]);
        let cluster = cluster_hash(&genesis, &self.cluster_token);
        let new_store = kontiki_raft::StoreId(random()?);
        Ok(IdentityRequest { cluster, node: NodeId(1), genesis, new_store })
    }

    /// Opens the backup, if this node restores one. Otherwise, records the origin of a new node.
    /// `reported` is the one that its seeds have reported.
    pub(super) async fn take_restore(
        &mut self,
        id: NodeId,
        reported: Option<Origin>,
    ) -> Result<Option<Restore>, StartError> {
        let is_founder = self.is_founder(id);
        if self.backup.is_none() || !is_founder {
            self.record_origin(if is_founder { Some(Origin::default()) } else { reported }).await?;
            return Ok(None);
        }
        // The contents of a pipe are unknown.
        let found = self.origin_of_backup().await?;
        let origin =
            Some(Recorded { is_of_cluster: found.is_some(), origin: found.unwrap_or_default() });
        let application = Arc::clone(&self.application);
        let backup: Box<dyn ReadSeek> = match self.backup.take() {
            None => return Ok(None),
            Some(Source::Open(backup)) => backup,
            Some(Source::File { path, open, .. }) => {
                let dir = self.data_dir.clone().expect("the settings were validated");
                let name = Arc::clone(&application);
                let opened = blocking(move || open(&path, &dir, &name)).await?;
                self.buffered(opened)?
            }
            Some(Source::Pinned { path, checksum }) => {
                let opened = blocking(move || checksum.open(&path)).await?;
                self.buffered(opened)?
            }
        };
        let is_persistent = self.machine.durable_applied().is_some();
        let kind = StateKind::of(self.extension.is_some(), is_persistent);
        Ok(Some(Restore { backup, new_cluster: random()?, kind, application, origin }))
    }

    fn buffered(&self, opened: io::Result<File>) -> Result<Box<dyn ReadSeek>, BackupError> {
        match opened {
            Ok(file) => Ok(Box::new(io::BufReader::new(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.seeds.is_some() => {
                let why = format!("{error}; this node is the first seed, so it needs the file");
                Err(BackupError::read(io::Error::new(error.kind(), why)))
            }
            Err(error) => Err(BackupError::read(error)),
        }
    }
}

fn log_skipped() {
    tracing::info!(
        "the cluster already exists, so this node ignores the file to restore or import",
    );
}

/// Waits until a restored cluster has a majority of its `seeds` as voters, or the node stops. Until
/// then, an acknowledged write could be lost with one disk.
pub(super) async fn wait_for_voters<S: StateMachine>(raft: &Raft<S>, seeds: usize) {
    let mut has_logged = false;
    while let Ok(status) = raft.status().await {
        let membership = &status.membership;
        let voters = membership.voters().count();
        // All seeds have been members, and none is catching up, so an operator has removed them.
        let has_shrunk =
            voters == membership.members.len() && (seeds as u64) < membership.next_id.get();
        if seeds < 2 * voters || has_shrunk {
            return;
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!("waiting for the seeds to receive the restored data");
        }
        tokio::time::sleep(MEMBERSHIP_INTERVAL).await;
    }
}
