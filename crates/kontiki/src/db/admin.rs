//! The methods that inspect and repair a replicated database.

use std::{any::Any, io, sync::Arc};

use tokio::time::{Instant, sleep};

use super::{
    Comparison, Database, DatabaseStatus, Persistent, Transactional, VersionStatus,
    control::{Shared, record::Note},
    digest::Scope,
};
use crate::{
    ProposeError, Raft, ReadError, Retry, StateMachine,
    api::client_session::{DEFAULT_TIMEOUT, RETRY_BACKOFF, deadline_after},
    typed::execute::Client,
};

/// The error returned when a comparison, a replacement or an export of a database cannot complete.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MaintenanceError {
    /// The node has stopped, was removed or is overloaded.
    #[error(transparent)]
    Node(#[from] ReadError),
    /// The cluster did not accept the request.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// No other voter is known to have a usable copy. This node's copy is unchanged.
    ///
    /// An outvoted node also needs a leader from the majority that has outvoted it.
    #[error(
        "cannot replace the database: no other voter is serving, or the leader's copy is in doubt; \
         check the members' health, or transfer the leadership"
    )]
    NoSource,
    /// The disk has no room for a second copy. This node's copy is unchanged.
    #[error("cannot replace the database: a second copy does not fit on the disk; free space")]
    NoSpace,
    /// The state machine is not [`Persistent`].
    #[error("the application has no database")]
    NoDatabase,
    /// The adapter does not implement [`Database::plain_exporter`].
    #[error("cannot export the database: its engine has no plain file format; take a backup")]
    NoExport,
    /// This node's copy is corrupt or outvoted.
    #[error("cannot read the database: {0}")]
    Unreadable(Arc<io::Error>),
}

impl<S: StateMachine> Raft<S> {
    /// Like [`database_status`](Self::database_status), for code that is generic over the state
    /// machine. Returns `None` unless that is [`Persistent`].
    #[must_use]
    pub fn try_database_status(&self) -> Option<DatabaseStatus> {
        Some(self.try_shared().ok()?.status.borrow().clone())
    }

    /// Returns the cluster's application version, and the members that hold back the next one. It needs no
    /// quorum. Returns `None` unless the state machine is [`Typed`](crate::Typed) or [`Persistent`].
    #[must_use]
    pub fn version_status(&self) -> Option<VersionStatus> {
        Some(match self.try_database_status() {
            Some(status) => {
                VersionStatus { version: status.version, waits_for: status.migration_waits_for }
            }
            None => self.extension()?.downcast_ref::<Client>()?.version_status(),
        })
    }

    /// Like [`compare_databases`](Self::compare_databases), for code that is generic over the state
    /// machine.
    ///
    /// # Errors
    ///
    /// Also fails if that is not [`Persistent`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the comparison may still run.
    pub async fn try_compare_databases(&self) -> Result<Comparison, MaintenanceError> {
        let shared = self.try_shared()?;
        let status = || shared.status.borrow().clone();
        let request = Note::Compare { scope: Scope::Contents, verifies: true }.encode();
        // Frequent calls would otherwise keep restarting the scans.
        let earlier = status().comparison;
        let is_running = || shared.with(|coordinator| coordinator.comparisons.is_running());
        self.wait_for_status(&shared, || !is_running() || status().comparison != earlier).await?;
        let deadline = deadline_after(DEFAULT_TIMEOUT);
        loop {
            let restores = restores(&shared);
            let at = match self.downgrade().propose(request.clone()).await {
                Ok(at) => at.index,
                Err(error) if error.retry() == Retry::No || deadline <= Instant::now() => {
                    return Err(error.into());
                }
                Err(_) => {
                    self.status().await?; // the node may have stopped
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
            };
            let result = || status().comparison.filter(|latest| at <= latest.at);
            // A snapshot skips the other members' digests.
            self.wait_for_status(&shared, || {
                result().is_some() || restores != self::restores(&shared)
            })
            .await?;
            if let Some(result) = result() {
                return Ok(result);
            }
        }
    }

    /// Like [`replace_database`](Self::replace_database), for code that is generic over the state machine.
    ///
    /// # Errors
    ///
    /// Also fails if that is not [`Persistent`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the replacement may still complete.
    pub async fn try_replace_database(&self) -> Result<(), MaintenanceError> {
        let shared = self.try_shared()?;
        let before = shared.update(|coordinator| {
            coordinator.repair.request();
            coordinator.repair.restores()
        });
        let failure = || shared.with(|coordinator| coordinator.repair.failure());
        self.wait_for_status(&shared, || before != restores(&shared) || failure().is_some())
            .await?;
        failure().map_or(Ok(()), Err)
    }

    async fn wait_for_status(
        &self,
        shared: &Shared,
        is_done: impl Fn() -> bool,
    ) -> Result<(), ReadError> {
        let mut status = shared.status.subscribe();
        self.while_member(async {
            while !is_done() && status.changed().await.is_ok() {}
            Ok(())
        })
        .await
    }

    fn try_shared(&self) -> Result<Arc<Shared>, MaintenanceError> {
        let client = self.extension().and_then(|extension| extension.downcast_ref::<Client>());
        let database = client.and_then(|client| client.database.clone());
        let database = database.map(|shared| shared as Arc<dyn Any + Send + Sync>);
        database.and_then(|shared| shared.downcast().ok()).ok_or(MaintenanceError::NoDatabase)
    }
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Returns the database's version, and any failed migration, differences between the members'
    /// copies, or corruption. It needs no quorum, and does not wait for a running command.
    #[must_use]
    pub fn database_status(&self) -> DatabaseStatus {
        self.shared().status.borrow().clone()
    }

    /// Compares the schema and all rows of the members' databases at one log position, and checks their
    /// files for corruption. Each member reads its whole database, while commands continue.
    ///
    /// A member that takes ten seconds and four times as long as this one is reported as missing.
    ///
    /// Statistics and the internal tables of full-text indexes are not compared.
    ///
    /// A member that a majority has [outvoted](crate::guides::databases#copies-that-differ) then
    /// repairs itself.
    ///
    /// # Errors
    ///
    /// Fails if no quorum is reachable for 30 seconds, or the node stops or is removed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the comparison may still run.
    #[doc(alias("hashkv", "verify", "checksum"))]
    pub async fn compare_databases(&self) -> Result<Comparison, MaintenanceError> {
        self.try_compare_databases().await
    }

    /// Replaces this node's database with a copy of the leader's, and returns once that is durable. A
    /// leader transfers its leadership first. The node votes meanwhile, but serves no requests.
    ///
    /// **Rows that only this node has are lost.** Take a [`backup`](Self::backup) here to keep them.
    ///
    /// # Errors
    ///
    /// Fails if no other voter is serving, the copy does not fit, or the node stops or is removed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the replacement may still complete.
    #[doc(alias("resync", "repair"))]
    pub async fn replace_database(&self) -> Result<(), MaintenanceError> {
        self.try_replace_database().await
    }

    pub(super) fn shared(&self) -> Arc<Shared> {
        self.try_shared().expect("`configure` has set the state")
    }
}

fn restores(shared: &Shared) -> u64 {
    shared.with(|coordinator| coordinator.repair.restores())
}
