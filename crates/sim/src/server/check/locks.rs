//! Mutual exclusion for locks and elections.

use std::collections::BTreeMap;

use kontiki_server::proto::mvccpb::KeyValue;

use super::{Model, State};
use crate::world::Checked;

/// By lease, the lock that its client was granted and has not begun to release.
#[derive(Default)]
pub(crate) struct Locks(BTreeMap<i64, &'static str>);

pub(super) fn queue_head<'a>(state: &'a State, name: &[u8]) -> Option<&'a KeyValue> {
    state.keys.values().filter(|kv| kv.key.starts_with(name)).min_by_key(|kv| kv.create_revision)
}

impl Locks {
    pub(crate) fn on_release(&mut self, lease: i64) {
        self.0.remove(&lease);
    }

    /// Every holder with a live lease must be first in its queue. This excludes a second holder,
    /// and fails even if no other client happens to be waiting.
    pub(super) fn check(&self, state: &State) -> Checked {
        for (lease, name) in self.0.iter().filter(|(lease, _)| state.leases.contains(lease)) {
            let head = queue_head(state, name.as_bytes()).map(|kv| kv.lease);
            if head != Some(*lease) {
                return Err(format!(
                    "a holder lost {name} without releasing it: lease {lease} is live, and the \
                     queue starts with {head:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Model {
    pub(crate) fn on_lock_granted(&mut self, name: &'static str, lease: i64) -> Checked {
        self.locks.0.insert(lease, name);
        self.locks.check(self.current())
    }
}
