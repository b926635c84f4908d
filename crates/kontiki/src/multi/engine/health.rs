//! Reports the failure, exit and return of other hosts to the groups.

use kontiki_log::shared::HostId;
use kontiki_raft::{Input, Role, Timestamp};

use super::Engine;
use crate::{HostEvent, multi::replica::group::Group};

impl Engine {
    /// Reports exits to the groups that are awake. A quiescent follower learns of one in
    /// [`Group::refresh`], when the wake queue, a request or a pre-vote reaches it.
    pub(super) fn report_exits(&mut self, now: Timestamp) {
        for host in self.context.peers.take_exits() {
            self.report_exit(now, host, |group| !group.is_quiescent());
        }
    }

    fn report_exit(&mut self, now: Timestamp, host: HostId, is_selected: fn(&Group) -> bool) {
        let selected = self.groups.iter().filter(|(_, group)| is_selected(group));
        let members = selected
            .filter_map(|(id, group)| Some((id, group.others().find(|it| it.1 == host)?.0)));
        for (id, member) in members.collect::<Vec<_>>() {
            if let Some(group) = self.groups.schedule(id) {
                group.on_member_exited(now, member);
            }
        }
    }

    /// Tells the groups about hosts that have failed or returned.
    pub(super) fn on_health_changes(&mut self, now: Timestamp) {
        for (host, is_healthy) in self.context.peers.take_changes() {
            self.context.subscribers.emit(&HostEvent::PeerChanged { host, is_healthy });
            if !self.context.peers.is_healthy(host) {
                // A quiescent leader has no timer that would make it rely on its witness.
                self.report_exit(now, host, leads_with_witness);
            }
            let member_on = |group: &Group| group.others().find(|(_, it)| *it == host);
            // Any host may know of the removal of a replica that has no leader.
            let is_affected =
                |it: &Group| member_on(it).is_some() || (is_healthy && it.is_orphan());
            let affected = self.groups.iter().filter(|(_, group)| is_affected(group));
            for (id, member) in affected.map(|(id, it)| (id, member_on(it))).collect::<Vec<_>>() {
                let Some(group) = self.groups.get_mut(id) else { continue };
                if group.is_quiescent() {
                    if group.must_wake_for(host, is_healthy, &self.context.peers) {
                        self.wakes.push(id);
                    }
                } else if let Some((member, _)) = member.filter(|_| !is_healthy)
                    && let Some(group) = self.groups.schedule(id)
                {
                    group.instance.handle(now, Input::PeerUnreachable { id: member });
                }
            }
        }
    }
}

/// Reads the role from the core, because a message in this turn may have deposed the leader.
fn leads_with_witness(group: &Group) -> bool {
    group.membership.has_witness() && group.instance.core().status().soft_state.role == Role::Leader
}
