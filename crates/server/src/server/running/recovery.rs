//! Detects a failure of a running server, and restarts it with a repaired store.

use crate::server::{RunningServer, Server, StoreOrigin, run_blocking, store::move_aside};
use std::{sync::Arc, time::Duration};

use kontiki::with_causes;

use kontiki_store::Store;

use tokio::time;

use crate::{
    error::{RecoverError, ServerFault, StartError},
    state::{machine::Signals, service::Service},
    storage::repair::{self, Repair, Source},
};

/// The interval between checks for a failure of the store's background thread.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl RunningServer {
    /// Waits until the Raft node or the store fails, or the member is removed, and returns the
    /// cause.
    ///
    /// A corrupt store is reported only once the log or another member is known to have its data.
    /// Until then, the server keeps running, and serves the intact data if it can.
    ///
    /// A failed server no longer serves requests. Call [`recover`](Self::recover) or
    /// [`shutdown`](Self::shutdown). Only a restart can determine what reached the disk.
    pub async fn failed(&self) -> ServerFault {
        tokio::select! {
            fault = self.raft.stopped() => ServerFault::Raft(fault),
            fatal = store_failed(&self.service.store) => ServerFault::Store(fatal),
            fatal = repair_due(&self.service.signals) => ServerFault::Store(fatal),
            () = removed(&self.service) => ServerFault::Removed,
        }
    }

    /// Restarts the server after store corruption or divergence. The store is quarantined and
    /// resynchronized from the Raft log or from peers. If `fault` reports corruption that
    /// [`failed`](Self::failed) has not returned, this first waits until another copy is known.
    ///
    /// Also restarts a server whose disk or memory has no space for both its outdated store and the
    /// store from a received snapshot, or that ran out of memory while its peers kept the data. The
    /// outdated store is deleted.
    ///
    /// # Errors
    ///
    /// Returns the original fault if it is not repairable, or the error that prevented the restart.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the server stopped.
    #[doc(alias = "repair")]
    pub async fn recover(self, fault: ServerFault) -> Result<Self, RecoverError> {
        let fault = self.confirm(fault).await;
        let outgrown = match &fault {
            ServerFault::Store(fatal) => repair::fresh_snapshot_from(fatal),
            ServerFault::Raft(fault) => repair::received_snapshot(fault),
            _ => None,
        };
        if outgrown.is_some() || repair::needs_store_space(&fault) {
            let origin =
                outgrown.map_or(StoreOrigin::Found, |first| StoreOrigin::Outgrown { first });
            return Box::pin(self.replace_store(fault, origin)).await.map_err(RecoverError::Start);
        }
        let Some(damage) = repair::damage_of(&fault) else {
            if matches!(fault, ServerFault::Removed) {
                // Stop gracefully: it may still be the leader, or be serving the removal request.
                drop(self.shutdown().await);
            }
            return Err(RecoverError::Fault(fault));
        };
        self.raise_corrupt().await;
        let planned = self.service.signals.repair.borrow().clone();
        let (config, options) = (self.config.clone(), self.options.clone());
        let disk = Arc::clone(&self.disk);
        if let Err(error) = self.shutdown().await {
            tracing::debug!(error = with_causes(&error), "shutdown before store repair failed");
        }
        let data_dir = config.data_dir.clone();
        let relies_on_log = planned.as_ref().is_some_and(|it| it.source == Source::Log);
        let moved = run_blocking(move || {
            let quarantine = || {
                // The log may have been purged between the decision and the shutdown.
                if relies_on_log && repair::is_log_purged(&data_dir)? {
                    return Ok(false);
                }
                move_aside(&data_dir, &damage).map(|()| true)
            };
            quarantine().map_err(|source| StartError::Damaged {
                damage,
                source: source.after(&fault, &data_dir),
            })
        });
        let is_moved = moved.await.map_err(RecoverError::Start)?;
        let origin = if is_moved { StoreOrigin::Quarantined } else { StoreOrigin::Found };
        let started = Box::pin(Server::start_inner(config, options, disk, origin)).await;
        let server = started.map_err(RecoverError::Start)?;
        if !is_moved {
            server.service.signals.store_fault.send_replace(planned.map(|it| it.damage));
        }
        Ok(server)
    }

    /// Subjects corruption that the caller reports to the same rule as any other.
    async fn confirm(&self, fault: ServerFault) -> ServerFault {
        let Service { signals, readiness, .. } = &*self.service;
        let ServerFault::Store(fatal) = &fault else { return fault };
        let Some(damage) = repair::damage(fatal) else { return fault };
        if signals.repair.borrow().is_some() {
            return fault;
        }
        readiness.fail();
        signals.store_fault.send_replace(Some(damage));
        self.failed().await
    }

    /// Restarts with an empty store, into which the Raft node restores its latest snapshot.
    async fn replace_store(
        self,
        fault: ServerFault,
        origin: StoreOrigin,
    ) -> Result<Self, StartError> {
        let cause = match &fault {
            // The text of this fault would advise checking the disk.
            ServerFault::Store(fatal) => with_causes(fatal),
            other => with_causes(other),
        };
        tracing::warn!(cause, "deleting the outdated store to make space for a snapshot");
        let (config, options) = (self.config.clone(), self.options.clone());
        let disk = Arc::clone(&self.disk);
        drop(self.shutdown().await); // it reports `fault` again
        let (path, store_disk) = (config.data_dir.clone(), Arc::clone(&disk));
        run_blocking(move || {
            repair::clear_store(store_disk, &path)
                .map_err(|source| StartError::DataDir { path, source })
        })
        .await?;
        Server::start_inner(config, options, disk, origin).await
    }

    /// Announces the CORRUPT alarm before a repair. On failure, it is announced after the restart.
    async fn raise_corrupt(&self) {
        let service = &self.service;
        service.readiness.begin_repair();
        service.registry.change_own_alarms(|alarms| alarms.corrupt = true);
        let proposed = service.announce(false);
        let timeout = service.settings.timing.election_timeout;
        if !matches!(time::timeout(timeout, proposed).await, Ok(Ok(_))) {
            tracing::warn!("cannot announce the CORRUPT alarm; retrying after the restart");
        }
    }
}

/// Polls until the store fails, except from corruption. Background flush and compaction errors would
/// otherwise go unnoticed until the next write.
pub(in crate::server) async fn store_failed(store: &Store) -> kontiki_store::Fatal {
    let mut ticks = time::interval(STORE_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if let Err(fatal) = store.check()
            && repair::damage(&fatal).is_none()
        {
            return fatal;
        }
    }
}

/// Waits until the store is corrupt and may be quarantined.
async fn repair_due(signals: &Signals) -> kontiki_store::Fatal {
    let mut repairs = signals.repair.subscribe();
    loop {
        if let Some(Repair { damage, .. }) = repairs.borrow_and_update().clone() {
            return damage;
        }
        if repairs.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until this server is removed from the cluster.
async fn removed(service: &Service) {
    while !service.registry.is_removed() {
        service.signals.removed.notified().await;
    }
}
