//! Handles the frames of other hosts.
//!
//! A message reaches a replica only if its group, cluster ID and node ID all match. Only an
//! invitation creates a replica, and never one that this host has had before.

use std::sync::Arc;

use kontiki_log::shared::{HostId, RegistryRecord, ReplicaSpec, ReplicaState};
use kontiki_raft::{Bytes, StoreId, Timestamp};

use super::{Engine, lifecycle::Stage};
use crate::{
    Fault,
    codec::DecodeError,
    multi::{
        HostLane,
        log_writer::LogRequest,
        net::{
            peers::Admission,
            wire::{FrameReader, GroupMessage, Invitation, Item, Route},
        },
        replica::{kind, lineage, placement},
    },
    transport::Notice,
};

/// The origin of an item.
#[derive(Clone, Copy)]
struct Sender {
    host: HostId,
    store: StoreId,
    admission: Admission,
}

impl Engine {
    pub(super) fn on_frame(&mut self, now: Timestamp, host: HostId, frame: Bytes) {
        if let Err(error) = self.read_frame(now, host, frame) {
            tracing::warn!(peer = host.0, %error, "dropping the rest of an invalid frame");
        }
    }

    fn read_frame(
        &mut self,
        now: Timestamp,
        host: HostId,
        frame: Bytes,
    ) -> Result<(), DecodeError> {
        let (header, mut reader) = FrameReader::new(frame)?;
        let admission = self.context.peers.admit(now, host, header);
        self.report_exits(now); // before the messages of a new incarnation
        let sender = Sender { host, store: header.store, admission };
        while admission != Admission::WrongStore
            && let Some(item) = reader.next_item()?
        {
            self.on_item(now, sender, item);
        }
        Ok(())
    }

    fn on_item(&mut self, now: Timestamp, sender: Sender, item: Item) {
        let (Sender { host, store, admission }, peers) = (sender, &mut self.context.peers);
        match item {
            Item::Heartbeat(_) if admission == Admission::Overtaken => {}
            Item::Heartbeat(heartbeat) => {
                if let Some(record) = peers.on_heartbeat(host, store, heartbeat) {
                    self.context.log.push(LogRequest::Record(RegistryRecord::Peer(host, record)));
                }
            }
            // If this host has replicas, the peer may be the one that met the wrong directory.
            Item::WrongStore(known) if known != self.identity.store && self.entries.is_empty() => {
                self.fail(Fault::HostStoreChanged { peer: host });
            }
            // A peer must be recorded durably before any replica depends on it.
            _ if admission == Admission::Unrecorded => {}
            Item::Address(other, address) if other != self.identity.host => {
                peers.suggest(other, address);
            }
            Item::Address(..) | Item::WrongStore(_) => {}
            Item::Query { id, group, kind } => {
                let response = Item::QueryResponse { id, presence: self.presence(group, &kind) };
                self.context.peers.send(host, HostLane::Control, &response);
            }
            Item::QueryResponse { id, presence } => {
                self.context.transfers.on_query_response(host, id);
                self.on_presence(now, id, host, presence);
            }
            Item::Question(id, question) => {
                let answer = Item::Answer(id, self.answer(now, host, &question));
                self.context.peers.send(host, HostLane::Control, &answer);
            }
            Item::Answer(id, answer) => self.on_answer(now, id, host, answer),
            Item::Group(route, message) => self.on_group_message(now, sender, route, message),
        }
    }

    fn on_group_message(
        &mut self,
        now: Timestamp,
        sender: Sender,
        route: Route,
        message: GroupMessage,
    ) {
        let peers = &mut self.context.peers;
        match message {
            GroupMessage::WakeAck(serial) => {
                return peers.on_wake_ack(sender.host, route.group, serial);
            }
            GroupMessage::Wake(serial) => {
                peers.send_control(sender.host, route.reversed(), GroupMessage::WakeAck(serial));
            }
            GroupMessage::Removed => self.queries.on_removal_confirmed(sender.host, route),
            _ => {}
        }
        let is_running = self.groups.get(route.group).is_some_and(|group| {
            let is_addressed = group.node == route.to || matches!(message, GroupMessage::Probe);
            group.cluster == route.cluster && is_addressed
        });
        match message {
            GroupMessage::Create(invitation) => self.on_invitation(sender.host, route, invitation),
            GroupMessage::Removed | GroupMessage::Deleted => self.on_retired(route, &message),
            GroupMessage::Superseded => self.on_superseded(route),
            message if is_running => self.deliver(now, sender, route, message),
            GroupMessage::Raft(_) | GroupMessage::Probe => self.on_absent(sender.host, route),
            _ => {}
        }
    }

    fn deliver(&mut self, now: Timestamp, sender: Sender, route: Route, message: GroupMessage) {
        let (Sender { host, store, admission }, from) = (sender, route.from);
        let Some(group) = self.groups.schedule(route.group) else { return };
        let peers = &mut self.context.peers;
        group.refresh(now, peers);
        if !group.admit(now, from, host, store) {
            return;
        }
        match message {
            GroupMessage::Raft(message) => group.on_message(now, from, message, &mut self.context),
            GroupMessage::Hashes(hashes) => {
                group.instance.on_notice(now, Notice::Hashes { from, hashes });
            }
            GroupMessage::Extension(extension) => {
                group.instance.on_notice(now, Notice::Extension { from, extension });
            }
            // A later frame may have withdrawn the offer.
            GroupMessage::Quiesce(offer) if admission == Admission::Current => {
                group.quiescence.on_offer(from, offer);
            }
            GroupMessage::QuiesceAck(offer) => {
                if let Some(epoch) = peers.epoch(host) {
                    group.quiescence.on_ack(from, epoch, offer);
                }
            }
            GroupMessage::Wake(_) => group.on_wake(now, from),
            GroupMessage::Probe => {
                if group.committed.as_ref().is_some_and(|(_, it)| it.has_removed(from)) {
                    peers.send_control(host, group.route_to(from), GroupMessage::Removed);
                } else if group.is_leader() {
                    group.instance.control().wake(now);
                }
            }
            GroupMessage::Missing => {
                // The node ID of an uncommitted member may yet be given to another host.
                // An invitation also discards an earlier replica, which must have been removed.
                let committed = group.committed.as_ref();
                let member = committed.and_then(|(_, it)| placement::sole_member_on(it, host));
                if let Some(member) = member.filter(|it| it.id == from) {
                    let ReplicaSpec { kind, genesis, .. } = self.entries[&route.group].spec.clone();
                    let kind = kind::of_member(&kind, member.is_witness());
                    let invitation =
                        Invitation { kind, genesis, store: member.store.unwrap_or(store) };
                    peers.send_control(host, route.reversed(), GroupMessage::Create(invitation));
                }
            }
            GroupMessage::ToReceiver(id, frame) if !group.is_witness() => {
                let transfer = ((host, id), route.reversed());
                self.context.transfers.on_frame(now, transfer, frame, &group.files, peers);
            }
            GroupMessage::ToSender(id, frame) => {
                self.context.transfers.on_response(now, host, id, frame);
            }
            GroupMessage::Quiesce(_)
            | GroupMessage::ToReceiver(..)
            | GroupMessage::WakeAck(_)
            | GroupMessage::Create(_)
            | GroupMessage::Removed
            | GroupMessage::Superseded
            | GroupMessage::Deleted => {}
        }
    }

    /// Responds to a message for a replica that is not running here.
    fn on_absent(&mut self, host: HostId, route: Route) {
        // Only an invitation shows whether the sender's group is a successor of the local one.
        let may_succeed =
            |state| state != ReplicaState::Deleted && lineage::is_successor_id(route.to);
        let response = match self.entries.get(&route.group) {
            Some(entry) if entry.supersedes(route.cluster) => GroupMessage::Superseded,
            Some(entry) if entry.cluster != route.cluster && !may_succeed(entry.state) => return,
            Some(entry) if entry.state == ReplicaState::Deleted => GroupMessage::Deleted,
            Some(entry) if route.to <= entry.spec.node => return,
            None if route.to.get() == 0 => return, // a probe
            Some(_) | None => GroupMessage::Missing,
        };
        self.context.peers.send_control(host, route.reversed(), response);
    }

    fn on_retired(&mut self, route: Route, message: &GroupMessage) {
        let entry = self.entries.get(&route.group).filter(|entry| entry.cluster == route.cluster);
        match (entry, message) {
            (Some(_), GroupMessage::Deleted) => self.retire(route.group, ReplicaState::Deleted),
            (Some(entry), _) if entry.spec.node == route.to => {
                self.retire(route.group, ReplicaState::Removed);
            }
            _ => {}
        }
    }

    fn on_invitation(&mut self, host: HostId, route: Route, invitation: Invitation) {
        let (Invitation { kind, genesis, store }, group) = (invitation, route.group);
        let is_valid = store == self.identity.store
            && 0 < route.to.get()
            && placement::cluster_id(group, &kind, &genesis) == route.cluster;
        if !is_valid || self.context.is_full || self.restoring.contains(&group) {
            return;
        }
        let is_successor = self.entries.get(&group).is_some_and(|entry| {
            entry.spec.node < route.to && lineage::supersedes(&genesis, entry.cluster)
        });
        match self.entries.get(&group) {
            Some(entry) if entry.state == ReplicaState::Deleted => self.on_absent(host, route),
            Some(entry)
                if (entry.cluster != route.cluster || route.to <= entry.spec.node)
                    && !is_successor => {}
            // A host has one replica per group, so the earlier one has been replaced.
            Some(entry) if !matches!(entry.stage, Stage::Gone) => {
                self.retire(group, ReplicaState::Removed);
            }
            _ if self.setup.machines(&kind).is_none() => {
                tracing::debug!(group = group.0, %kind, "cannot create a replica of an unknown kind");
            }
            _ => {
                self.create(ReplicaSpec {
                    group,
                    node: route.to,
                    kind: Arc::clone(&kind),
                    genesis,
                });
            }
        }
    }
}
