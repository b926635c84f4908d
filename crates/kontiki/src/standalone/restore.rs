//! Decides whether a starting node restores its configured backup.

use std::{io, sync::Arc, time::Duration};

use kontiki_log::IdentityRequest;
use kontiki_raft::{Membership, NodeId};

use super::start::{blocking, random, setting};
use crate::{
    Builder, Raft, StartError, StateMachine,
    backup::{self, BackupError, ReadSeek, Restore, Source, StateKind},
    node_logic::lifecycle::lineage::cluster_hash,
    targets,
};

const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(20);

impl<S: StateMachine> Builder<S> {
    /// Validates the settings of a restore, and drops one that the node's data makes obsolete.
    pub(super) async fn check_restore(&mut self) -> Result<(), StartError> {
        let Some(source) = &self.backup else { return Ok(()) };
        // Several initial members could not agree on a cluster ID that was never used before.
        if self.join.is_some() || 1 < self.bootstrap.len() {
            return Err(setting(
                "a restore bootstraps a cluster of one node; use `seeds`, or list only this node in \
                 `bootstrap`, then add the other nodes as new members that `join`",
            ));
        }
        if self.data_dir.is_none() {
            return Err(setting("a restore requires a data directory; set `data_dir`"));
        }
        // With `bootstrap`, `restore` checks that the data comes from its backup.
        let is_optional = self.seeds.is_some() || matches!(source, Source::Lazy(_));
        if is_optional && !self.is_restoring().await? && self.stored_identity().await?.is_some() {
            self.skip_restore();
        }
        Ok(())
    }

    pub(super) fn skip_restore(&mut self) {
        if self.backup.take().is_some() {
            tracing::info!(
                target: targets::START,
                "the cluster already exists, so this node ignores the file to restore or import",
            );
        }
    }

    /// Whether a restore into the data directory was interrupted.
    pub(super) async fn is_restoring(&mut self) -> Result<bool, StartError> {
        let Some(dir) = self.data_dir.clone() else { return Ok(false) };
        let disk = Arc::clone(&self.disk);
        blocking(move || backup::is_interrupted(&*disk, &dir)).await?
    }

    /// The identity of a seed that restores a backup. Seeds with empty logs could elect one of
    /// themselves, so it starts as the only member, and they join.
    pub(super) fn restoring_seed(&self, address: &str) -> Result<IdentityRequest, StartError> {
        let genesis = Membership::of_voters([(NodeId(1), address)]);
        let cluster = cluster_hash(&genesis, &self.cluster_token);
        let new_store = kontiki_raft::StoreId(random()?);
        Ok(IdentityRequest { cluster, node: NodeId(1), genesis, new_store })
    }

    /// Opens the backup, if this node restores one.
    pub(super) async fn take_restore(&mut self) -> Result<Option<Restore>, StartError> {
        let application = Arc::clone(&self.application);
        let backup: Box<dyn ReadSeek> = match self.backup.take() {
            None => return Ok(None),
            Some(Source::Open(backup)) => backup,
            Some(Source::Lazy(open)) => {
                let dir = self.data_dir.clone().expect("the settings were validated");
                let name = Arc::clone(&application);
                let file = match blocking(move || open(&dir, &name)).await? {
                    Err(error)
                        if error.kind() == io::ErrorKind::NotFound && self.seeds.is_some() =>
                    {
                        let why =
                            format!("{error}; this node is the first seed, so it needs the file");
                        Err(io::Error::new(error.kind(), why))
                    }
                    opened => opened,
                };
                let file = file.map_err(BackupError::read)?;
                Box::new(io::BufReader::new(file))
            }
        };
        let is_persistent = self.machine.durable_applied().is_some();
        let kind = StateKind::of(self.extension.is_some(), is_persistent);
        Ok(Some(Restore { backup, new_cluster: random()?, kind, application }))
    }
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
            tracing::info!(target: targets::START, "waiting for the seeds to receive the restored data");
        }
        tokio::time::sleep(MEMBERSHIP_INTERVAL).await;
    }
}
