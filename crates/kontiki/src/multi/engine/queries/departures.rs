//! Confirms that this host's discarded replica was moved to a given host.
//!
//! A tombstone does not record why its replica was discarded. The move is confirmed once the target
//! has a replica of the group that reports the removal of ours as committed.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{NodeId, Timestamp};

use crate::{
    GroupError,
    multi::{
        HostLane,
        engine::Reply,
        net::{
            peers::Peers,
            wire::{GroupMessage, Item, Presence, Route},
        },
    },
};

#[derive(Default)]
pub(super) struct Departures(Vec<Departure>);

/// A caller that waits for the confirmation.
struct Departure {
    query: u64,
    /// The route of a probe from the discarded replica.
    route: Route,
    target: HostId,
    deadline: Timestamp,
    reply: Reply,
}

impl Departures {
    /// `query` identifies the target's responses. `route` starts at the discarded replica.
    pub(super) fn open(
        &mut self,
        query: u64,
        route: Route,
        target: HostId,
        deadline: Timestamp,
        reply: Reply,
    ) {
        self.0.push(Departure { query, route, target, deadline, reply });
    }

    /// Asks the targets, and fails the callers whose deadline has passed.
    pub(super) fn poll(
        &mut self,
        now: Timestamp,
        peers: &mut Peers,
        kind_of: impl Fn(GroupId) -> Arc<str>,
    ) {
        for departure in self.0.extract_if(.., |departure| departure.deadline <= now) {
            drop(departure.reply.send(Err(match peers.is_healthy(departure.target) {
                true => GroupError::Moved(departure.route.group),
                false => GroupError::Unreachable(departure.target),
            })));
        }
        for &Departure { query, route, target, .. } in &self.0 {
            let item = Item::Query { id: query, group: route.group, kind: kind_of(route.group) };
            peers.send(target, HostLane::Control, &item);
            peers.send_control(target, route, GroupMessage::Probe);
        }
    }

    /// Fails the caller if the target has no replica of the group.
    pub(super) fn on_presence(&mut self, query: u64, presence: Presence) {
        let has_failed = |departure: &mut Departure| {
            departure.query == query && presence != Presence::Present(departure.route.cluster)
        };
        for Departure { route, reply, .. } in self.0.extract_if(.., has_failed) {
            drop(reply.send(Err(match presence {
                Presence::Deleted => GroupError::Deleted(route.group),
                _ => GroupError::Moved(route.group),
            })));
        }
    }

    /// A replica on `host` has reported that the removal of `route.to` is committed.
    pub(super) fn on_removal_confirmed(&mut self, host: HostId, route: Route) {
        let probe = Route { to: NodeId(0), ..route.reversed() };
        let is_confirmed =
            |departure: &mut Departure| departure.target == host && departure.route == probe;
        for departure in self.0.extract_if(.., is_confirmed) {
            drop(departure.reply.send(Ok(())));
        }
    }
}
