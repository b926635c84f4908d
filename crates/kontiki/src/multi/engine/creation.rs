//! Creates groups, after asking their hosts whether the ID is free.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId, ReplicaSpec, ReplicaState};
use kontiki_raft::{Membership, Timestamp};

use super::{
    Engine, Reply,
    queries::{Purpose, Request},
};
use crate::{
    GroupError,
    multi::{
        net::wire::{GroupMessage, Invitation, Route},
        replica::{kind, placement},
    },
};

impl Engine {
    /// The request's hosts include this host.
    pub(super) fn begin_creation(&mut self, now: Timestamp, request: Request) {
        let group = request.group;
        let error = match self.entries.get(&group).map(|entry| entry.state) {
            Some(ReplicaState::Deleted) => GroupError::Deleted(group),
            Some(_) => GroupError::AlreadyExists(group),
            None if self.context.is_full => GroupError::NoSpace,
            None => return self.begin_query(now, request),
        };
        drop(request.reply.send(Err(error)));
    }

    pub(super) fn check_target(
        &mut self,
        now: Timestamp,
        group: GroupId,
        host: HostId,
        is_witness: bool,
        reply: Reply,
    ) {
        let entry = &self.entries[&group];
        let kind = kind::of_group(&entry.spec.kind).into();
        let witness = is_witness.then_some(host);
        let purpose = Purpose::Join(entry.cluster);
        self.begin_query(now, Request { group, kind, hosts: vec![host], witness, purpose, reply });
    }

    pub(super) fn check_vacancy(
        &mut self,
        now: Timestamp,
        group: GroupId,
        kind: Arc<str>,
        host: HostId,
        reply: Reply,
    ) {
        // The restored group will have a cluster ID that no host knows.
        let purpose = Purpose::Join(self.setup.random());
        self.begin_query(
            now,
            Request { group, kind, hosts: vec![host], witness: None, purpose, reply },
        );
    }

    /// Completes a request once its hosts have agreed to `genesis`, or have failed to.
    pub(super) fn on_query_outcome(
        &mut self,
        request: Request,
        genesis: Result<Membership, GroupError>,
    ) {
        let Request { group, kind, purpose, reply, .. } = request;
        if purpose != Purpose::Found {
            return drop(reply.send(genesis.map(drop)));
        }
        match genesis.and_then(|genesis| self.found(group, kind, genesis)) {
            Ok(()) => self.open(group, false, reply),
            Err(error) => drop(reply.send(Err(error))),
        }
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
