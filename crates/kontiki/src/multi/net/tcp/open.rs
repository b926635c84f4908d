//! Tracks which peers have an open connection, in either direction.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use kontiki_log::shared::HostId;

#[derive(Debug, Default)]
pub(super) struct OpenConnections(Mutex<BTreeMap<HostId, Arc<()>>>);

impl OpenConnections {
    /// Counts a connection until the returned token is dropped.
    pub(super) fn register(&self, host: HostId) -> Arc<()> {
        let mut tokens = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tokens.retain(|_, token| is_held(token));
        Arc::clone(tokens.entry(host).or_default())
    }

    pub(super) fn contains(&self, host: HostId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&host).is_some_and(is_held)
    }
}

fn is_held(token: &Arc<()>) -> bool {
    1 < Arc::strong_count(token)
}
