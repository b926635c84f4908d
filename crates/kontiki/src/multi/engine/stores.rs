//! Corrects the record of a peer that was first met while it ran on the wrong data directory.
//!
//! A membership names the data directory of each member, and a replica rejects messages from any
//! other. The record of a peer protects only the members whose directory is not named yet.

use kontiki_log::shared::{HostId, ReplicaState};
use kontiki_raft::{Member, StoreId};

use super::Engine;
use crate::multi::replica::{group::Group, placement};

impl Engine {
    pub(super) fn correct_peer_stores(&mut self) {
        for host in self.context.peers.replaced() {
            if self.is_misrecorded(host) {
                tracing::warn!(peer = host.0, "accepting a different data directory for a host");
                self.context.peers.forget_store(host);
            }
        }
    }

    /// Whether a peer's recorded data directory should give way to the one that it presents.
    fn is_misrecorded(&self, host: HostId) -> bool {
        let peers = &self.context.peers;
        let is_named =
            |store: Option<StoreId>| store.is_some_and(|it| peers.is_member_store(host, it));
        let mut groups = self.groups.iter().map(|(_, group)| group);
        if is_named(peers.presented_store(host)) {
            return !groups.any(|group| has_unnamed_voter(group, host));
        }
        // The membership of a replica that has never opened is unknown.
        let mut live = self.entries.values().filter(|entry| entry.state == ReplicaState::Live);
        !is_named(peers.store_of(host))
            && live.all(|entry| entry.has_run)
            && !groups.any(|group| placement::member_on(&group.membership, host).is_some())
    }
}

fn has_unnamed_voter(group: &Group, host: HostId) -> bool {
    let is_unnamed_voter = |it: &Member| it.store.is_none() && group.membership.is_voter(it.id);
    placement::member_on(&group.membership, host).is_some_and(is_unnamed_voter)
}
