//! Lets a query's thread open its own view, so that it does not wait for the state machine.
//!
//! The state machine [revokes](DirectViews::revoke) that before anything other than a command changes its
//! copy or its right to serve. The next query then asks it for a view, which grants it again.

use std::{
    any::Any,
    sync::{Arc, PoisonError, RwLock},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{changes::acquire, threads::THREADS_MAX};
use crate::db::{Database, ViewFn, error::catch_engine_panic};

pub(in crate::db) struct DirectViews {
    /// Locked while a view is being opened.
    grant: RwLock<Option<Grant>>,
    /// Limits the views that the state machine has opened for queries.
    requested: Arc<Semaphore>,
}

struct Grant {
    /// The [`ViewFn`] of the database.
    open: Box<dyn Any + Send + Sync>,
    version: u32,
}

impl Default for DirectViews {
    fn default() -> Self {
        Self { grant: RwLock::default(), requested: Arc::new(Semaphore::new(THREADS_MAX)) }
    }
}

impl DirectViews {
    /// Call this on the state machine's thread, whose schema has `version`.
    pub(super) fn grant<D: Database>(&self, database: &D, version: u32) {
        if !self.is_granted() {
            let grant = database.viewer().map(|open| Grant { open: Box::new(open), version });
            *self.grant.write().unwrap_or_else(PoisonError::into_inner) = grant;
        }
    }

    /// Returns once no view is being opened.
    pub(in crate::db) fn revoke(&self) {
        *self.grant.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Does not block, so it can be called on the runtime.
    pub(super) fn is_granted(&self) -> bool {
        self.grant.try_read().is_ok_and(|grant| grant.is_some())
    }

    /// Returns a view and the version of its schema. After `None`, ask the state machine, which also
    /// reports any error.
    pub(super) fn open<D: Database>(&self) -> Option<(D::View, u32)> {
        let grant = self.grant.read().unwrap_or_else(PoisonError::into_inner);
        let Grant { open, version } = grant.as_ref()?;
        let open: &ViewFn<D::View> = open.downcast_ref()?;
        Some((catch_engine_panic(open).ok()?, *version))
    }

    /// Waits for the right to ask the state machine for a view.
    pub(super) async fn reserve(&self) -> OwnedSemaphorePermit {
        acquire(&self.requested).await
    }
}
