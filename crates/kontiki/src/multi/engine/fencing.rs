//! Stops the replicas of a group that has a successor.
//!
//! A host responds to their messages with `Superseded`. It also sends that to each peer that
//! connects, because the former group may have a quorum that has no reason to contact it.

use kontiki_log::shared::GroupId;
use kontiki_raft::NodeId;

use super::Engine;
use crate::{
    Fault, GroupError, HostEvent,
    multi::{
        log_writer::LogRequest,
        net::wire::{GroupMessage, Route},
        replica::lineage,
    },
    node_logic::LogJob,
};

/// The announcements are not acknowledged, so they are repeated after this many heartbeats.
const REPEAT_TICKS: u64 = 300;

impl Engine {
    /// Reports all superseded clusters to the peers that have not received the current list since
    /// they became healthy.
    pub(super) fn announce_successors(&mut self) {
        if self.ticks.is_multiple_of(REPEAT_TICKS) {
            self.announced.clear();
        }
        let peers = &mut self.context.peers;
        for host in peers.status().into_iter().filter(|it| it.is_healthy).map(|it| it.id) {
            let Some(epoch) = peers.epoch(host) else { continue };
            if self.announced.get(&host) == Some(&epoch) {
                continue;
            }
            let mut is_sent = true;
            for (&group, entry) in &self.entries {
                let predecessors = lineage::predecessors(&entry.spec.genesis);
                for cluster in predecessors.filter(|&it| entry.supersedes(it)) {
                    let route = Route { group, cluster, from: entry.spec.node, to: NodeId(0) };
                    is_sent &= peers.send_control(host, route, GroupMessage::Superseded);
                }
            }
            self.announced.extend(is_sent.then_some((host, epoch)));
        }
    }

    /// The replica's data is kept for the operator.
    pub(super) fn on_superseded(&mut self, Route { group, cluster, .. }: Route) {
        let entry = self.entries.get_mut(&group).filter(|entry| entry.cluster == cluster);
        let Some(entry) = entry.filter(|it| !it.is_superseded && it.retirement_error().is_none())
        else {
            return;
        };
        tracing::warn!(
            group = group.0,
            "stopping a replica whose group was recovered or restored on another host",
        );
        let error = GroupError::Superseded(group);
        entry.is_superseded = true;
        entry.cancel_recovery(error.clone());
        entry.respond(false, &Err(error.clone()));
        self.setup.directory.set(group, Err(error.clone()));
        self.context.subscribers.emit(&HostEvent::ReplicaFailed { group, error });
        self.advance(group);
    }

    /// Stops a running replica, and marks its log as corrupt. It then does not vote, so the former
    /// replicas cannot elect a leader after a restart, even if they no longer reach the successor.
    pub(super) fn fence(&mut self, group: GroupId) {
        let Some(running) = self.groups.schedule(group) else { return };
        let next = running.instance.core().status().last.index.next();
        self.context.log.push(LogRequest::Job(group, LogJob::Lost(next..=next)));
        running.instance.fail(Fault::Removed);
    }
}
