//! Confirms that this host's discarded replica was moved to a given host.
//!
//! A tombstone does not record why its replica was discarded. The move is confirmed once the target
//! has a replica of the group that reports the removal of ours as committed.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{NodeId, Timestamp};

use super::{Engine, Reply};
use crate::{
    GroupError,
    multi::{
        HostLane,
        net::wire::{GroupMessage, Item, Presence, Route},
    },
};

/// A caller that waits for the confirmation.
pub(super) struct Departure {
    query: u64,
    /// The route of a probe from the discarded replica.
    route: Route,
    target: HostId,
    deadline: Timestamp,
    reply: Reply,
}

impl Engine {
    pub(super) fn confirm_departure(
        &mut self,
        now: Timestamp,
        group: GroupId,
        target: HostId,
        reply: Reply,
    ) {
        let entry = &self.entries[&group];
        let route = Route { group, cluster: entry.cluster, from: entry.spec.node, to: NodeId(0) };
        let (query, deadline) = (self.setup.random(), now + self.setup.settings.request_timeout);
        self.departures.push(Departure { query, route, target, deadline, reply });
    }

    /// Asks the targets, and fails the callers whose deadline has passed.
    pub(super) fn poll_departures(&mut self, now: Timestamp) {
        let peers = &mut self.context.peers;
        for departure in self.departures.extract_if(.., |it| it.deadline <= now) {
            drop(departure.reply.send(Err(match peers.is_healthy(departure.target) {
                true => GroupError::Moved(departure.route.group),
                false => GroupError::Unreachable(departure.target),
            })));
        }
        for &Departure { query, route, target, .. } in &self.departures {
            let (group, kind) = (route.group, Arc::clone(&self.entries[&route.group].spec.kind));
            peers.send(target, HostLane::Control, &Item::Query { id: query, group, kind });
            peers.send_control(target, route, GroupMessage::Probe);
        }
    }

    /// Fails the caller if the target has no replica of the group.
    pub(super) fn on_target_presence(&mut self, query: u64, presence: Presence) {
        let has_failed = |it: &mut Departure| {
            it.query == query && presence != Presence::Present(it.route.cluster)
        };
        for Departure { route, reply, .. } in self.departures.extract_if(.., has_failed) {
            drop(reply.send(Err(match presence {
                Presence::Deleted => GroupError::Deleted(route.group),
                _ => GroupError::Moved(route.group),
            })));
        }
    }

    /// A replica on `host` has reported that the removal of `route.to` is committed.
    pub(super) fn on_removal_confirmed(&mut self, host: HostId, route: Route) {
        let probe = Route { to: NodeId(0), ..route.reversed() };
        for departure in self.departures.extract_if(.., |it| (it.target, it.route) == (host, probe))
        {
            drop(departure.reply.send(Ok(())));
        }
    }
}
