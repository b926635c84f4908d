//! Maintenance for replicas and peers that make no progress on their own, or that hold disk space.

use std::time::Duration;

use kontiki_log::shared::{GroupId, HostId, ReplicaState};
use kontiki_raft::{Index, NodeId, Timestamp};

use super::{Engine, lifecycle::Stage};
use crate::{
    GroupError,
    multi::{
        log_writer::{Hold, LogRequest},
        net::wire::{GroupMessage, Route},
    },
    node_logic::PurgeUrgency,
};

/// The log repeats a required purge every second. It has ended if no reminder arrives for this long.
const PURGE_REMINDER_TIMEOUT: Duration = Duration::from_secs(3);

/// A state machine counts as blocked once a job has taken this long. It cannot retry a snapshot.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);

impl Engine {
    pub(super) fn maintain(&mut self) {
        std::mem::take(&mut self.failed_cleanups).into_iter().for_each(|id| self.clean(id));
        self.probe_for_stopped();
        self.announce_successors();
        for host in self.context.peers.replaced() {
            if !self.may_depend_on(host) {
                self.context.peers.forget_store(host);
            }
        }
        if self.context.is_full {
            self.reject_waiting_for_space();
        }
    }

    /// A stopped replica keeps its entries in the log until it learns of its removal.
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

    /// The log needs the space of a group's entries up to `upto`.
    pub(super) fn on_compact(
        &mut self,
        now: Timestamp,
        id: GroupId,
        upto: Index,
        urgency: PurgeUrgency,
    ) {
        let Some(group) = self.schedule(now, id) else { return };
        group.instance.compact(now, upto, urgency);
        if urgency != PurgeUrgency::Optional && group.instance.lacks_snapshot_space(upto) {
            // Without a new attempt, the last failure does not show that the disk is still full.
            if group.instance.busy_since().is_none_or(|since| now < since + BLOCKED_AFTER) {
                self.purge_blocked_until = now + PURGE_REMINDER_TIMEOUT;
            }
            self.context.log.push(LogRequest::Oversized(id));
        }
    }

    /// The log has started or stopped to hold back the entries of a group.
    pub(super) fn on_held(&mut self, now: Timestamp, id: GroupId, hold: Hold) {
        let Some(group) = self.schedule(now, id) else { return };
        if hold == Hold::Lasting && group.hold != hold {
            tracing::warn!(
                group = id.0,
                "the log is at its size limit, and this replica has not purged; it accepts no \
                 entries until its state machine has caught up and its snapshot is written",
            );
        }
        group.hold = hold;
        // A received snapshot is restored only once the log is durable up to its end.
        if hold != Hold::None && group.instance.awaits_snapshot() {
            self.context.log.push(LogRequest::Release(id));
        }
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
