//! Periodic work for replicas and peers that make no progress on their own.

use kontiki_log::shared::{HostId, ReplicaState};
use kontiki_raft::NodeId;

use super::{Engine, lifecycle::Stage};
use crate::{
    GroupError,
    multi::wire::{GroupMessage, Route},
};

impl Engine {
    pub(super) fn maintain(&mut self) {
        std::mem::take(&mut self.failed_cleanups).into_iter().for_each(|id| self.clean(id));
        self.probe_for_stopped();
        for host in self.context.peers.replaced() {
            if !self.may_depend_on(host) {
                self.context.peers.forget_store(host);
            }
        }
        if self.context.is_full {
            self.reject_waiting_for_space();
        }
    }

    /// A stopped replica pins its part of the log until it learns of its removal.
    fn probe_for_stopped(&mut self) {
        let (entries, peers) = (&self.entries, &mut self.context.peers);
        self.stopped.retain(|group| matches!(entries[group].stage, Stage::Stopped));
        let hosts = peers.healthy();
        for &group in &self.stopped {
            let (cluster, from) = (entries[&group].cluster, entries[&group].spec.node);
            let route = Route { group, cluster, from, to: NodeId(0) };
            for &host in &hosts {
                peers.send_control(host, route, GroupMessage::Probe);
            }
        }
    }

    /// Whether any replica here may have counted a vote or an acknowledgement from `host`.
    fn may_depend_on(&self, host: HostId) -> bool {
        let mut live = self.entries.iter().filter(|(_, entry)| entry.state == ReplicaState::Live);
        live.any(|(&id, _)| self.groups.get(id).is_none_or(|group| group.has_route_to(host)))
    }

    /// Fails the callers that wait for a new replica. It still opens once there is space.
    fn reject_waiting_for_space(&mut self) {
        for entry in self.entries.values_mut() {
            if matches!(entry.stage, Stage::Loading { is_new: true }) {
                entry.respond(false, &Err(GroupError::NoSpace));
            }
        }
    }
}
