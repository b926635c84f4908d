//! The queries that hosts send each other.
//!
//! Each submodule tracks one kind of query, and cannot see the engine. This module connects them to
//! the engine, and answers the queries of other hosts.

mod departures;
mod presence;
mod surveys;

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId, RegistryRecord, ReplicaState};
use kontiki_raft::{NodeId, Timestamp};
use tokio::sync::oneshot;

pub(super) use self::presence::{Purpose, Request};
use self::{
    departures::Departures,
    presence::{Local, PresenceQueries},
    surveys::Surveys,
};
use super::{Engine, Reply};
use crate::multi::{
    log_writer::LogRequest,
    net::{
        survey::{Answer, Finding, Findings, Question},
        wire::{Presence, Route},
    },
};

/// The queries of this host that wait for responses.
pub(super) struct Queries {
    presence: PresenceQueries,
    departures: Departures,
    surveys: Surveys,
}

impl Queries {
    /// `first_id` must differ on every start.
    pub(super) fn new(first_id: u64) -> Self {
        Self {
            presence: PresenceQueries::new(first_id),
            departures: Departures::default(),
            surveys: Surveys::default(),
        }
    }

    /// A replica on `host` has reported that the removal of `route.to` is committed.
    pub(super) fn on_removal_confirmed(&mut self, host: HostId, route: Route) {
        self.departures.on_removal_confirmed(host, route);
    }
}

impl Engine {
    pub(super) fn begin_query(&mut self, now: Timestamp, request: Request) {
        let deadline = now + self.setup.settings.request_timeout;
        let id = self.queries.presence.open(self.identity.host, request, deadline);
        self.queries.presence.send(id, &mut self.context.peers);
        self.maybe_complete_query(now, id);
    }

    pub(super) fn confirm_departure(
        &mut self,
        now: Timestamp,
        group: GroupId,
        target: HostId,
        reply: Reply,
    ) {
        let entry = &self.entries[&group];
        let route = Route { group, cluster: entry.cluster, from: entry.spec.node, to: NodeId(0) };
        let deadline = now + self.setup.settings.request_timeout;
        self.queries.departures.open(self.setup.random(), route, target, deadline, reply);
    }

    pub(super) fn begin_survey(
        &mut self,
        now: Timestamp,
        question: Question,
        reply: oneshot::Sender<Findings>,
    ) {
        let id = self.setup.random();
        let own_answer = self.answer(now, self.identity.host, &question);
        let deadline = now + self.setup.settings.request_timeout;
        self.queries.surveys.open(id, question, deadline, reply);
        self.on_answer(now, id, self.identity.host, own_answer);
        self.queries.surveys.send(id, &mut self.context.peers);
    }

    /// Repeats all queries, because frames can be lost, and enforces their deadlines.
    pub(super) fn retry_queries(&mut self, now: Timestamp) {
        for id in self.queries.presence.ids() {
            self.queries.presence.send(id, &mut self.context.peers);
            self.maybe_complete_query(now, id);
        }
        let kind_of = |group| Arc::clone(&self.entries[&group].spec.kind);
        self.queries.departures.poll(now, &mut self.context.peers, kind_of);
        self.queries.surveys.retry(now, &mut self.context.peers);
    }

    pub(super) fn on_presence(
        &mut self,
        now: Timestamp,
        id: u64,
        from: HostId,
        presence: Presence,
    ) {
        self.queries.departures.on_presence(id, presence);
        self.queries.presence.on_response(id, from, presence);
        self.maybe_complete_query(now, id);
    }

    pub(super) fn on_answer(&mut self, now: Timestamp, id: u64, from: HostId, answer: Answer) {
        self.queries.surveys.on_answer(now, id, from, answer, &self.context.peers);
    }

    fn maybe_complete_query(&mut self, now: Timestamp, id: u64) {
        let local =
            Local { identity: self.identity, peers: &self.context.peers, entries: &self.entries };
        if let Some((request, genesis)) = self.queries.presence.take_outcome(now, id, &local) {
            self.on_query_outcome(request, genesis);
        }
    }

    /// Answers another host's presence query.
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

    /// Answers a survey, which this host may have started itself.
    pub(super) fn answer(&mut self, now: Timestamp, from: HostId, question: &Question) -> Answer {
        let finding = match *question {
            Question::Locate(group) => match (self.entries.get(&group), self.groups.get(group)) {
                (Some(entry), _) if entry.state == ReplicaState::Deleted => Finding::Deleted,
                (_, Some(running)) => Finding::Placed(running.placement()),
                (_, None) => Finding::Nothing,
            },
            Question::Replace { lost, ref kinds } => self.replace_members(now, lost, from, kinds),
            Question::Forget { host, is_confirmed } => self.forget_host(host, is_confirmed),
        };
        let finding = match finding {
            Finding::Nothing if question.subject().is_some() => {
                self.reopening_group().map_or(Finding::Nothing, Finding::Opening)
            }
            finding => finding,
        };
        let mut peers = self.context.peers.listed();
        peers.retain(|&host| {
            Some(host) != question.subject() || self.context.peers.is_healthy(host)
        });
        Answer { peers, finding }
    }

    fn forget_host(&mut self, host: HostId, is_confirmed: bool) -> Finding {
        let peers = &mut self.context.peers;
        if let Some((group, _)) = self.groups.iter().find(|(_, group)| group.has_member_on(host)) {
            return Finding::AlreadyPlaced(group, host);
        }
        if host == self.identity.host || peers.is_healthy(host) {
            return Finding::Running;
        }
        if is_confirmed && let Some(record) = peers.forget(host) {
            self.context.log.push(LogRequest::Record(RegistryRecord::Peer(host, record)));
        }
        if is_confirmed && peers.is_recording(host) {
            Finding::InProgress
        } else {
            Finding::Nothing
        }
    }
}
