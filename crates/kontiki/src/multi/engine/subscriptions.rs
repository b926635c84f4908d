//! Describes the host's current state to a new subscriber.

use kontiki_log::shared::{GroupId, ReplicaState};

use super::Engine;
use crate::{Fault, GroupError, HostEvent, multi::api::events::Subscription};

impl Engine {
    pub(super) fn subscribe(&mut self, reply: Subscription) {
        let peers = self.context.peers.healthy().into_iter();
        let mut events: Vec<_> =
            peers.map(|host| HostEvent::PeerChanged { host, is_healthy: true }).collect();
        for (&group, _) in self.entries.iter().filter(|(_, it)| it.state == ReplicaState::Live) {
            match self.setup.directory.get(group) {
                Ok(_) => {
                    events.push(HostEvent::ReplicaOpened { group });
                    events.extend(self.groups.get(group).and_then(|it| it.known_leader_event()));
                }
                Err(error) => events.extend(closed_event(group, error)),
            }
        }
        self.context.subscribers.add(reply, events);
    }
}

/// Returns the event for a replica that is not running because of `error`.
pub(super) fn closed_event(group: GroupId, error: GroupError) -> Option<HostEvent> {
    match error {
        GroupError::Stopped { fault: Fault::Shutdown, .. } => {
            Some(HostEvent::ReplicaStopped { group })
        }
        GroupError::Stopped { .. } | GroupError::Open { .. } | GroupError::Superseded(_) => {
            Some(HostEvent::ReplicaFailed { group, error })
        }
        _ => None,
    }
}
