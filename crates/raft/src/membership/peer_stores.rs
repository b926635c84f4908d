//! The store IDs of peers, until a leader records them in the membership (pitfall M7).

use std::collections::BTreeMap;

use super::history::History;
use crate::{Index, Membership, NodeId, StoreId};

/// The maximum number of store IDs waiting to be recorded. It exceeds any realistic member count.
const PEER_STORES_MAX: usize = 64;

/// The first store ID seen for each peer whose member record has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerStores(BTreeMap<NodeId, StoreId>);

impl PeerStores {
    pub(super) fn insert(
        &mut self,
        id: NodeId,
        store: StoreId,
        memberships: &History,
        commit_index: Index,
    ) {
        if !is_recorded(memberships.current(), id) && self.len() < PEER_STORES_MAX {
            self.0.entry(id).or_insert(store);
            self.forget_settled(memberships, commit_index);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `current` with any unrecorded store IDs added, or `None` if there are none.
    pub(super) fn added_to(&self, current: &Membership) -> Option<Membership> {
        let is_new = |id| self.0.contains_key(&id);
        if !current.members.iter().any(|member| member.store.is_none() && is_new(member.id)) {
            return None;
        }
        let mut next = current.clone();
        for member in next.members.iter_mut().filter(|member| member.store.is_none()) {
            member.store = self.0.get(&member.id).copied();
        }
        Some(next)
    }

    /// Drops the store IDs of peers that are recorded or removed in a committed membership.
    /// Unknown peers are kept, because a peer may connect before the entry that adds it arrives.
    pub(crate) fn forget_settled(&mut self, memberships: &History, commit_index: Index) {
        if memberships.current_at().index <= commit_index {
            let current = memberships.current();
            self.0.retain(|&id, _| !is_recorded(current, id) && !current.has_removed(id));
        }
    }
}

fn is_recorded(membership: &Membership, id: NodeId) -> bool {
    membership.member(id).is_some_and(|member| member.store.is_some())
}
