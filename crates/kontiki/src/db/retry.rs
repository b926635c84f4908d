//! Retries a failed migration for the requests that need it.

use std::{future::pending, sync::Arc};

use tokio::time::sleep;

use super::{Database, MigrationFailure, Persistent, Transactional, control::Shared};
use crate::{Raft, Retry, api::client_session::RETRY_BACKOFF};

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Waits until a migration has failed on a member, with every write that was acknowledged before this
    /// call. If the data may have changed since the last failure, the cluster tries again without its
    /// backoff. Concurrent calls share that attempt.
    ///
    /// It never returns if the migration succeeds or only waits for members, or if the node stops.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[doc(hidden)] // public for the simulator
    pub async fn failed_migration(&self) -> MigrationFailure {
        // The caller may have corrected the data through another node.
        while let Err(error) = self.read_barrier().await {
            if error.retry() != Retry::Safe {
                return pending().await;
            }
            sleep(RETRY_BACKOFF).await;
        }
        let shared = self.shared();
        let mut status = shared.status.subscribe();
        let required = shared.update(|coordinator| coordinator.upgrade.request_retry());
        let _request = Request(Arc::clone(&shared));
        loop {
            let failure =
                shared.with(|coordinator| coordinator.upgrade.failure_since(required).cloned());
            if let Some(failure) = failure {
                return failure;
            }
            status.changed().await.expect("`shared` has the sender");
        }
    }
}

/// Withdraws a request for a retry when it is dropped.
struct Request(Arc<Shared>);

impl Drop for Request {
    fn drop(&mut self) {
        self.0.with(|coordinator| coordinator.upgrade.retries.withdraw());
    }
}
