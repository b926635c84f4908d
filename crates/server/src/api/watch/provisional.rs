//! Watchers that were confirmed from the local auth table, and wait for a read barrier.
//!
//! The store does not know them yet, so they cannot receive events or any other notification. Each
//! has a start revision, from which it catches up afterwards.

use std::{collections::BTreeMap, mem, sync::Arc};

use kontiki_store::WatchRequest;

use super::{Watcher, spawn};
use crate::{environment::BoxFuture, state::service::Service, status::Failure};

/// Bounds the number of watchers that are added to the store at once.
const WAITING_MAX: usize = 2048;

/// Watchers by their watch IDs.
pub(super) type Watchers = BTreeMap<i64, (Watcher, WatchRequest)>;

/// The provisional watchers of a stream.
#[derive(Default)]
pub(super) struct Provisional {
    /// A barrier covers only the requests that had arrived before it began.
    barrier: Option<BoxFuture<'static, Result<(), Failure>>>,
    covered: Watchers,
    /// These need the next barrier.
    waiting: Watchers,
}

impl Provisional {
    pub(super) fn is_empty(&self) -> bool {
        self.covered.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        WAITING_MAX <= self.waiting.len()
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.covered.contains_key(&id) || self.waiting.contains_key(&id)
    }

    pub(super) fn insert(&mut self, watcher: Watcher, request: WatchRequest) {
        self.waiting.insert(watcher.id, (watcher, request));
    }

    /// Removes a watcher, and returns whether it existed.
    pub(super) fn remove(&mut self, id: i64) -> bool {
        let removed = self.covered.remove(&id).or_else(|| self.waiting.remove(&id));
        if self.covered.is_empty() {
            self.barrier = None; // its failure must not affect later watchers
        }
        removed.is_some()
    }

    /// Waits for a barrier, and returns the watchers that it covers. Cancel safe.
    ///
    /// The barrier begins at the first poll, so that all requests that were ready before share it.
    pub(super) async fn pass_barrier(
        &mut self,
        service: &Arc<Service>,
    ) -> Result<Watchers, Failure> {
        let barrier = self.barrier.get_or_insert_with(|| {
            self.covered = mem::take(&mut self.waiting);
            let reader = Arc::clone(service);
            spawn(service, async move { reader.read_barrier().await })
        });
        let passed = barrier.await;
        self.barrier = None;
        passed.map(|()| mem::take(&mut self.covered))
    }
}
