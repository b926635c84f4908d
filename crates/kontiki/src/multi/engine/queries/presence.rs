//! Asks the hosts of new replicas what they know about the group's ID.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_log::shared::{GroupId, HostId, HostIdentity};
use kontiki_raft::{Membership, StoreId, Timestamp};

use crate::{
    GroupError,
    multi::{
        HostLane,
        engine::{Reply, lifecycle::Entry},
        net::{
            peers::Peers,
            wire::{Item, Presence},
        },
        replica::{kind, placement},
    },
};

/// The replicas that a caller is about to create.
pub(crate) struct Request {
    pub(crate) group: GroupId,
    pub(crate) kind: Arc<str>,
    /// In ascending order.
    pub(crate) hosts: Vec<HostId>,
    /// The host that is to have a witness.
    pub(crate) witness: Option<HostId>,
    pub(crate) purpose: Purpose,
    pub(crate) reply: Reply,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The hosts found a new group.
    Found,
    /// The hosts join the group with this cluster ID.
    Join(u64),
}

/// What this host knows, apart from the responses.
pub(super) struct Local<'a> {
    pub(super) identity: HostIdentity,
    pub(super) peers: &'a Peers,
    pub(super) entries: &'a BTreeMap<GroupId, Entry>,
}

/// The requests that wait for responses, by query ID.
pub(super) struct PresenceQueries {
    next_id: u64,
    open: BTreeMap<u64, Query>,
}

struct Query {
    request: Request,
    responses: BTreeMap<HostId, Presence>,
    deadline: Timestamp,
}

impl PresenceQueries {
    /// `first_id` must differ on every start.
    pub(super) fn new(first_id: u64) -> Self {
        Self { next_id: first_id, open: BTreeMap::new() }
    }

    /// Returns the ID of the new query. The caller has already checked its `own` host.
    pub(super) fn open(&mut self, own: HostId, request: Request, deadline: Timestamp) -> u64 {
        let id = self.next_id;
        self.next_id = id.wrapping_add(1);
        self.open.insert(id, Query { request, responses: BTreeMap::new(), deadline });
        self.on_response(id, own, Presence::Absent);
        id
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    /// Sends an open query to the hosts that have not responded.
    pub(super) fn send(&self, id: u64, peers: &mut Peers) {
        let query = &self.open[&id];
        let Request { group, kind, witness, .. } = &query.request;
        for host in query.silent() {
            let kind = kind::of_member(kind, *witness == Some(host));
            peers.send(host, HostLane::Control, &Item::Query { id, group: *group, kind });
        }
    }

    pub(super) fn on_response(&mut self, id: u64, from: HostId, presence: Presence) {
        if let Some(query) = self.open.get_mut(&id)
            && query.request.hosts.contains(&from)
        {
            query.responses.insert(from, presence);
        }
    }

    /// Closes a query if its outcome is known: the membership that its hosts would found, or an
    /// obstacle.
    pub(super) fn take_outcome(
        &mut self,
        now: Timestamp,
        id: u64,
        local: &Local<'_>,
    ) -> Option<(Request, Result<Membership, GroupError>)> {
        let outcome = self.open.get(&id)?.outcome(now, local).transpose()?;
        Some((self.open.remove(&id)?.request, outcome))
    }
}

impl Query {
    fn silent(&self) -> impl Iterator<Item = HostId> {
        self.request.hosts.iter().copied().filter(|host| !self.responses.contains_key(host))
    }

    /// Returns `None` to keep waiting.
    fn outcome(&self, now: Timestamp, local: &Local<'_>) -> Result<Option<Membership>, GroupError> {
        let Request { hosts, witness, .. } = &self.request;
        let founders: Option<Vec<_>> =
            hosts.iter().map(|&host| Some((host, local.store_of(host)?))).collect();
        let genesis = founders.map(|founders| placement::genesis(&founders, *witness));
        self.check_responses(genesis.as_ref(), local)?;
        // Founders that are down get their replicas when they return.
        let has_quorum = 2 * self.silent().count() < hosts.len();
        if genesis.is_some()
            && has_quorum
            && !self.silent().any(|host| local.peers.is_healthy(host))
        {
            return Ok(genesis);
        }
        let unmet = hosts.iter().copied().find(|host| local.store_of(*host).is_none());
        match unmet.or(self.silent().next()) {
            Some(host) if self.deadline <= now => Err(GroupError::Unreachable(host)),
            _ => Ok(None),
        }
    }

    fn check_responses(
        &self,
        genesis: Option<&Membership>,
        local: &Local<'_>,
    ) -> Result<(), GroupError> {
        let Request { group, ref kind, purpose, .. } = self.request;
        let cluster = match purpose {
            Purpose::Found => genesis.map(|genesis| placement::cluster_id(group, kind, genesis)),
            Purpose::Join(cluster) => Some(cluster),
        };
        for (&host, &presence) in &self.responses {
            match presence {
                Presence::Deleted => return Err(GroupError::Deleted(group)),
                Presence::UnknownKind => {
                    return Err(GroupError::UnknownKind { host, kind: Arc::clone(kind) });
                }
                _ if local.is_replaceable(group, presence) => {}
                Presence::Removed(theirs) if purpose != Purpose::Join(theirs) => {
                    return Err(GroupError::AlreadyExists(group));
                }
                // Several founders may create the same group concurrently.
                Presence::Present(theirs) if cluster.is_some_and(|ours| ours != theirs) => {
                    return Err(GroupError::AlreadyExists(group));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Local<'_> {
    fn store_of(&self, host: HostId) -> Option<StoreId> {
        if host == self.identity.host {
            Some(self.identity.store)
        } else {
            self.peers.store_of(host)
        }
    }

    /// Whether another host's replica or tombstone gives way to a successor on this host.
    fn is_replaceable(&self, group: GroupId, presence: Presence) -> bool {
        let Some(entry) = self.entries.get(&group) else { return false };
        match presence {
            Presence::Removed(cluster) => cluster == entry.cluster || entry.supersedes(cluster),
            Presence::Present(cluster) => entry.supersedes(cluster),
            _ => false,
        }
    }
}
