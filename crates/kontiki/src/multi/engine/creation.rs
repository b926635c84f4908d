//! Creates groups, after asking their hosts whether the ID is free.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_log::shared::{GroupId, HostId, ReplicaSpec, ReplicaState};
use kontiki_raft::{Membership, Timestamp};

use super::{Engine, Reply};
use crate::{
    GroupError,
    multi::{
        HostLane,
        net::wire::{GroupMessage, Invitation, Item, Presence, Route},
        replica::{group::Group, kind, placement},
    },
};

/// The questions that this host has asked other hosts.
pub(super) struct Queries {
    next_id: u64,
    open: BTreeMap<u64, Query>,
}

/// The hosts of new replicas, and the one among them that is to have a witness.
type Targets<'a> = (&'a [HostId], Option<HostId>);

struct Query {
    group: GroupId,
    kind: Arc<str>,
    /// The hosts in ascending order, with their responses.
    hosts: Vec<(HostId, Option<Presence>)>,
    /// The host that is to have a witness.
    witness: Option<HostId>,
    /// The cluster ID of the existing group, or `None` for a creation.
    existing: Option<u64>,
    deadline: Timestamp,
    reply: Reply,
}

impl Queries {
    /// `first_id` must differ on every start.
    pub(super) fn new(first_id: u64) -> Self {
        Self { next_id: first_id, open: BTreeMap::new() }
    }
}

impl Engine {
    /// `hosts` is sorted and includes this host.
    pub(super) fn begin_creation(
        &mut self,
        now: Timestamp,
        (group, kind): (GroupId, Arc<str>),
        hosts: Targets<'_>,
        reply: Reply,
    ) {
        let error = match self.entries.get(&group).map(|entry| entry.state) {
            Some(ReplicaState::Deleted) => GroupError::Deleted(group),
            Some(_) => GroupError::AlreadyExists(group),
            None if self.context.is_full => GroupError::NoSpace,
            None => return self.ask(now, (group, kind), hosts, None, reply),
        };
        drop(reply.send(Err(error)));
    }

    pub(super) fn check_target(
        &mut self,
        now: Timestamp,
        group: GroupId,
        (host, is_witness): (HostId, bool),
        reply: Reply,
    ) {
        let entry = &self.entries[&group];
        let (kind, existing) = (kind::of_group(&entry.spec.kind).into(), Some(entry.cluster));
        self.ask(now, (group, kind), (&[host], is_witness.then_some(host)), existing, reply);
    }

    pub(super) fn check_vacancy(
        &mut self,
        now: Timestamp,
        group: (GroupId, Arc<str>),
        host: HostId,
        reply: Reply,
    ) {
        // The restored group will have a cluster ID that no host knows.
        let unknown = Some(self.setup.random());
        self.ask(now, group, (&[host], None), unknown, reply);
    }

    fn ask(
        &mut self,
        now: Timestamp,
        (group, kind): (GroupId, Arc<str>),
        (hosts, witness): Targets<'_>,
        existing: Option<u64>,
        reply: Reply,
    ) {
        let own = |host: HostId| (host == self.identity.host).then_some(Presence::Absent);
        let hosts = hosts.iter().map(|&host| (host, own(host))).collect();
        let deadline = now + self.setup.settings.request_timeout;
        let id = self.queries.next_id;
        self.queries.next_id = id.wrapping_add(1);
        self.queries
            .open
            .insert(id, Query { group, kind, hosts, witness, existing, deadline, reply });
        self.send_query(id);
        self.evaluate(now, id);
    }

    fn send_query(&mut self, id: u64) {
        let Query { group, kind, hosts, witness, .. } = &self.queries.open[&id];
        for (host, _) in hosts.iter().filter(|(_, presence)| presence.is_none()) {
            let kind = kind::of_member(kind, *witness == Some(*host));
            let item = Item::Query { id, group: *group, kind };
            self.context.peers.send(*host, HostLane::Control, &item);
        }
    }

    pub(super) fn retry_queries(&mut self, now: Timestamp) {
        for id in self.queries.open.keys().copied().collect::<Vec<_>>() {
            self.send_query(id);
            self.evaluate(now, id);
        }
    }

    pub(super) fn presence(&self, group: GroupId, kind: &str) -> Presence {
        match self.entries.get(&group).map(|entry| (entry.state, entry.cluster)) {
            Some((ReplicaState::Deleted, _)) => Presence::Deleted,
            _ if self.setup.machines(kind).is_none() => Presence::UnknownKind,
            // The restored group will have a cluster ID that no host knows.
            _ if self.restoring.contains(&group) => Presence::Present(0),
            Some((ReplicaState::Live, cluster)) => Presence::Present(cluster),
            Some((ReplicaState::Removed, cluster)) => Presence::Removed(cluster),
            None => Presence::Absent,
        }
    }

    pub(super) fn on_presence(
        &mut self,
        now: Timestamp,
        id: u64,
        from: HostId,
        presence: Presence,
    ) {
        let Some(query) = self.queries.open.get_mut(&id) else { return };
        for (_, response) in query.hosts.iter_mut().filter(|(host, _)| *host == from) {
            *response = Some(presence);
        }
        self.evaluate(now, id);
    }

    /// Completes a query if its outcome is known.
    fn evaluate(&mut self, now: Timestamp, id: u64) {
        let Some(result) = self.outcome(now, &self.queries.open[&id]).transpose() else { return };
        let Query { group, kind, existing, reply, .. } =
            self.queries.open.remove(&id).expect("above");
        if existing.is_some() {
            return drop(reply.send(result.map(drop)));
        }
        match result.and_then(|genesis| self.found(group, kind, genesis)) {
            Ok(()) => self.open(group, false, reply),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    /// Returns the membership that the query's hosts would found, or `None` to keep waiting.
    fn outcome(&self, now: Timestamp, query: &Query) -> Result<Option<Membership>, GroupError> {
        let (Query { group, kind, hosts, existing, .. }, peers) = (query, &self.context.peers);
        let own = |host: HostId| (host == self.identity.host).then_some(self.identity.store);
        let store_of = |host: HostId| own(host).or_else(|| peers.store_of(host));
        let founders = hosts.iter().map(|&(host, _)| Some((host, store_of(host)?)));
        let genesis =
            founders.collect::<Option<Vec<_>>>().map(|it| placement::genesis(&it, query.witness));
        let cluster =
            existing.or(genesis.as_ref().map(|it| placement::cluster_id(*group, kind, it)));
        self.check_witness_support(query)?;
        for &(host, presence) in hosts {
            match presence {
                Some(Presence::Deleted) => return Err(GroupError::Deleted(*group)),
                Some(Presence::UnknownKind) => {
                    return Err(GroupError::UnknownKind { host, kind: Arc::clone(kind) });
                }
                Some(presence) if self.is_replaceable(*group, presence) => {}
                Some(Presence::Removed(theirs)) if *existing != Some(theirs) => {
                    return Err(GroupError::AlreadyExists(*group));
                }
                // Several founders may create the same group concurrently.
                Some(Presence::Present(theirs)) if cluster.is_some_and(|ours| ours != theirs) => {
                    return Err(GroupError::AlreadyExists(*group));
                }
                _ => {}
            }
        }
        let silent: Vec<HostId> = hosts.iter().filter(|it| it.1.is_none()).map(|it| it.0).collect();
        // Founders that are down get their replicas when they return.
        let has_quorum = 2 * silent.len() < hosts.len();
        if genesis.is_some() && has_quorum && !silent.iter().any(|host| peers.is_healthy(*host)) {
            return Ok(genesis);
        }
        let unmet = hosts.iter().map(|it| it.0).find(|host| store_of(*host).is_none());
        match unmet.or(silent.first().copied()) {
            Some(host) if query.deadline <= now => Err(GroupError::Unreachable(host)),
            _ => Ok(None),
        }
    }

    /// An earlier version would treat a witness as a data replica.
    fn check_witness_support(&self, query: &Query) -> Result<(), GroupError> {
        let group = self.groups.get(query.group);
        if query.witness.is_none() && !group.is_some_and(|it| it.membership.has_witness()) {
            return Ok(());
        }
        if let Some(witness) = query.witness
            && query.hosts.contains(&(witness, Some(Presence::UnknownKind)))
        {
            return Err(GroupError::Outdated(witness));
        }
        // A data replica can still be moved away from an outdated host.
        let members = group.filter(|_| query.witness.is_some()).into_iter().flat_map(Group::others);
        let mut hosts = members.map(|it| it.1).chain(query.hosts.iter().map(|it| it.0));
        let outdated = hosts.find(|host| self.context.peers.was_outdated(*host));
        outdated.map_or(Ok(()), |host| Err(GroupError::Outdated(host)))
    }

    /// Whether another host's replica or tombstone gives way to a successor on this host.
    fn is_replaceable(&self, group: GroupId, presence: Presence) -> bool {
        let Some(entry) = self.entries.get(&group) else { return false };
        presence == Presence::Removed(entry.cluster)
            || matches!(presence, Presence::Present(it) | Presence::Removed(it) if entry.supersedes(it))
    }

    /// Creates this host's founding replica, and invites the other founders.
    fn found(
        &mut self,
        group: GroupId,
        kind: Arc<str>,
        genesis: Membership,
    ) -> Result<(), GroupError> {
        let cluster = placement::cluster_id(group, &kind, &genesis);
        match self.entries.get(&group) {
            // Another call or another founder has created it in the meantime.
            Some(entry) if entry.cluster == cluster => return Ok(()),
            Some(_) => return Err(GroupError::AlreadyExists(group)),
            None if self.restoring.contains(&group) => {
                return Err(GroupError::AlreadyExists(group));
            }
            None => {}
        }
        let node = placement::member_on(&genesis, self.identity.host).expect("it was validated").id;
        let genesis = Arc::new(genesis);
        for member in genesis.members.iter().filter(|member| member.id != node) {
            let Some((host, store)) = placement::host_of(member).zip(member.store) else {
                continue;
            };
            let kind = kind::of_member(&kind, member.is_witness());
            let invitation = Invitation { kind, genesis: Arc::clone(&genesis), store };
            let route = Route { group, cluster, from: node, to: member.id };
            self.context.peers.send_control(host, route, GroupMessage::Create(invitation));
        }
        self.create(ReplicaSpec { group, node, kind, genesis });
        Ok(())
    }
}
