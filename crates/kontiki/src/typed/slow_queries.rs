//! The remote queries and rehearsals that a node has been running for a while. Their clients ask for them,
//! to tell a slow request from a lost message.

use std::{
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{encoding, structure};
use crate::machine::applied_hash::mix;

/// Longer than a query waits for a change, and shorter than a client waits before its first probe.
const SLOW_AFTER: Duration = Duration::from_millis(1_100);

/// Identifies equal queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueryKey(u64);

impl QueryKey {
    pub(crate) fn of<Q: Serialize + DeserializeOwned>(query: &Q) -> Self {
        Self(structure::digest(&encoding::response(query)))
    }

    pub(crate) fn of_command(session: u64, sequence: u64) -> Self {
        Self(mix(mix(session) ^ sequence))
    }
}

#[derive(Default)]
pub(crate) struct SlowQueries(Mutex<Vec<QueryKey>>);

struct Listed<'a>(&'a SlowQueries, QueryKey);

impl SlowQueries {
    pub(crate) fn contains(&self, key: QueryKey) -> bool {
        self.keys().contains(&key)
    }

    pub(crate) async fn track<T>(&self, key: QueryKey, query: impl Future<Output = T>) -> T {
        let mut query = pin!(query);
        if let Ok(answer) = timeout(SLOW_AFTER, &mut query).await {
            return answer;
        }
        self.keys().push(key);
        let _listed = Listed(self, key);
        query.await
    }

    fn keys(&self) -> MutexGuard<'_, Vec<QueryKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        let mut keys = self.0.keys();
        if let Some(position) = keys.iter().position(|key| *key == self.1) {
            keys.swap_remove(position);
        }
    }
}
