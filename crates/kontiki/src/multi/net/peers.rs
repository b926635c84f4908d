//! The other hosts: their addresses and health, and the frames that are being filled for them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use kontiki_log::shared::{GroupId, HostId, PeerRecord};
use kontiki_raft::{Body, Entry, Membership, Message, StoreId, Timestamp};

use super::{
    backlog::Backlog,
    wire::{GroupMessage, Header, Heartbeat, Item, Load, Route},
};
use crate::multi::{HostLane, Network, PeerStatus, replica::placement};

/// A frame is sent as soon as it reaches this size.
const FRAME_BYTES: usize = 256 << 10;

/// Messages wait in the [`Backlog`] while the append lane has this much queued.
const APPEND_QUEUE_BYTES: usize = 1 << 20;

/// The interval between checks of a lane with a backlog. It doubles while the lane stays full.
const BACKLOG_POLL_MIN: Duration = Duration::from_millis(1);
const BACKLOG_POLL_MAX: Duration = Duration::from_millis(16);

/// The approximate size of a message or a proposal, excluding its payload.
const OVERHEAD_BYTES: usize = 64;

/// The maximum number of wake notices that accompany one heartbeat.
const WAKES_MAX: usize = 512;

/// The number of a peer's incarnations that are remembered, to recognize their delayed frames.
const INCARNATIONS_MAX: usize = 8;

/// The address in the record of a forgotten host. The record keeps its data directory.
const FORGOTTEN: &str = "forgotten";

pub(crate) struct Peers {
    network: Box<dyn Network>,
    store: StoreId,
    incarnation: u64,
    peers: BTreeMap<HostId, Peer>,
    next_wake: u64,
    /// Health changes that the groups have not been told about.
    changes: Vec<(HostId, bool)>,
    /// Exits that the groups have not been told about.
    exits: Vec<HostId>,
    /// The data directories that any membership on this host has named since it started.
    member_stores: BTreeSet<(HostId, StoreId)>,
}

#[derive(Default)]
struct Peer {
    address: Option<Arc<str>>,
    /// Whether the application set the address, which then overrides the advertised one.
    is_configured: bool,
    /// The durable record of the first contact. Nothing is accepted from a peer without one.
    record: Option<PeerRecord>,
    is_recording: bool,
    /// The data directory that it has presented instead of the recorded one.
    presented_store: Option<StoreId>,
    incarnation: Option<u64>,
    recent_incarnations: VecDeque<u64>,
    /// The incarnation that has apparently exited, and the first epoch after it.
    exit: Option<(u64, u64)>,
    /// The highest sequence number received from this incarnation.
    received: u64,
    heard_at: Timestamp,
    is_stalled: bool,
    is_healthy: bool,
    /// Counts its failures. Quiescence that relied on an earlier epoch is void.
    epoch: u64,
    accepts_quiescence: bool,
    load: Option<Load>,
    frames: [Vec<u8>; 3],
    backlog: Backlog,
    backlog_poll: Duration,
    /// The most free space that the append lane has had.
    append_capacity: usize,
    sent: u64,
    /// Unacknowledged wake notices, with their serial numbers.
    wakes: BTreeMap<GroupId, (Route, u64)>,
}

/// The result of checking a frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Current,
    /// A later control frame has arrived before this one.
    Overtaken,
    Unrecorded,
    WrongStore,
}

impl Peers {
    pub(crate) fn new(network: Box<dyn Network>, store: StoreId, incarnation: u64) -> Self {
        let (peers, changes, exits) = (BTreeMap::new(), Vec::new(), Vec::new());
        let member_stores = BTreeSet::new();
        Self { network, store, incarnation, peers, next_wake: 0, changes, exits, member_stores }
    }

    pub(crate) fn configure(&mut self, host: HostId, address: &str) {
        self.set_address(host, address.into());
        self.peers.entry(host).or_default().is_configured = true;
    }

    /// Uses an address from a third host, unless the peer is healthy or has a configured one.
    pub(crate) fn suggest(&mut self, host: HostId, address: Arc<str>) {
        if self.peers.get(&host).is_none_or(|peer| !peer.is_configured && !peer.is_healthy) {
            self.set_address(host, address);
        }
    }

    fn set_address(&mut self, host: HostId, address: Arc<str>) {
        let peer = self.peers.entry(host).or_default();
        if peer.address.as_ref().is_none_or(|known| *known != address) {
            self.network.set_address(host, &address);
            peer.address = Some(address);
        }
    }

    /// A peer's record is durable.
    pub(crate) fn on_recorded(&mut self, host: HostId, record: PeerRecord) {
        let peer = self.peers.entry(host).or_default();
        let address = Some(Arc::clone(&record.address))
            .filter(|it| !peer.is_configured && **it != *FORGOTTEN);
        (peer.record, peer.is_recording) = (Some(record), false);
        if let Some(address) = address {
            self.set_address(host, address);
        }
    }

    pub(crate) fn store_of(&self, host: HostId) -> Option<StoreId> {
        Some(self.peers.get(&host).filter(|it| !it.is_forgotten())?.record.as_ref()?.store)
    }

    /// Disconnects from a peer. Returns a record to make durable. Call this again until the peer
    /// [is not being recorded](Self::is_recording).
    pub(crate) fn forget(&mut self, host: HostId) -> Option<PeerRecord> {
        let peer = self.peers.get_mut(&host).filter(|peer| !peer.is_recording)?;
        self.network.remove(host);
        let Some(record) = peer.record.take() else {
            self.peers.remove(&host);
            return None;
        };
        let forgotten = PeerRecord { store: record.store, address: FORGOTTEN.into() };
        let (is_recording, epoch) = (record != forgotten, peer.epoch);
        *peer =
            Peer { record: Some(record), is_recording, epoch, sent: peer.sent, ..Peer::default() };
        is_recording.then_some(forgotten)
    }

    pub(crate) fn is_recording(&self, host: HostId) -> bool {
        self.peers.get(&host).is_some_and(|peer| peer.is_recording)
    }

    /// Returns all peers except forgotten ones.
    pub(crate) fn listed(&self) -> Vec<HostId> {
        self.peers.iter().filter(|(_, it)| !it.is_forgotten()).map(|(&host, _)| host).collect()
    }

    pub(crate) fn load(&self, host: HostId) -> Option<Load> {
        self.peers.get(&host)?.load
    }

    pub(crate) fn presented_store(&self, host: HostId) -> Option<StoreId> {
        self.peers.get(&host)?.presented_store
    }

    pub(crate) fn add_member_stores(&mut self, membership: &Membership) {
        let members = membership.members.iter();
        self.member_stores.extend(members.filter_map(|it| placement::host_of(it).zip(it.store)));
    }

    pub(crate) fn is_member_store(&self, host: HostId, store: StoreId) -> bool {
        self.member_stores.contains(&(host, store))
    }

    /// The peers that have presented another data directory and are no longer heard from with the
    /// recorded one.
    pub(crate) fn replaced(&self) -> Vec<HostId> {
        let is_replaced = |peer: &Peer| peer.presented_store.is_some() && !peer.is_healthy;
        self.peers.iter().filter(|(_, peer)| is_replaced(peer)).map(|(&host, _)| host).collect()
    }

    /// Makes the next heartbeat from `host` count as the first contact.
    pub(crate) fn forget_store(&mut self, host: HostId) {
        if let Some(peer) = self.peers.get_mut(&host) {
            (peer.record, peer.incarnation, peer.presented_store) = (None, None, None);
        }
    }

    /// Returns a healthy peer's epoch.
    pub(crate) fn epoch(&self, host: HostId) -> Option<u64> {
        self.peers.get(&host).filter(|peer| peer.is_healthy).map(|peer| peer.epoch)
    }

    pub(crate) fn is_healthy(&self, host: HostId) -> bool {
        self.epoch(host).is_some()
    }

    pub(super) fn is_connected(&self, host: HostId, lane: HostLane) -> bool {
        self.network.room(host, lane).is_some()
    }

    /// Returns when a peer was last heard from, unless it has failed since `epoch`.
    pub(crate) fn seen_in(&self, host: HostId, epoch: u64) -> Option<Timestamp> {
        self.peers.get(&host).filter(|peer| peer.epoch == epoch).map(|peer| peer.heard_at)
    }

    pub(crate) fn accepts_quiescence(&self, host: HostId) -> bool {
        self.peers.get(&host).is_some_and(|peer| peer.accepts_quiescence)
    }

    pub(crate) fn healthy(&self) -> Vec<HostId> {
        self.peers.iter().filter(|(_, peer)| peer.is_healthy).map(|(&host, _)| host).collect()
    }

    pub(crate) fn status(&self) -> Vec<PeerStatus> {
        let status = |(&id, peer): (&HostId, &Peer)| PeerStatus {
            id,
            address: peer.address.as_deref().unwrap_or_default().to_owned(),
            is_healthy: peer.is_healthy && self.network.room(id, HostLane::Control).is_some(),
        };
        self.peers.iter().filter(|(_, peer)| !peer.is_forgotten()).map(status).collect()
    }

    pub(crate) fn take_changes(&mut self) -> Vec<(HostId, bool)> {
        std::mem::take(&mut self.changes)
    }

    pub(crate) fn take_exits(&mut self) -> Vec<HostId> {
        std::mem::take(&mut self.exits)
    }

    /// Handles the network's evidence that a peer's process has exited.
    pub(crate) fn on_exited(&mut self, host: HostId) {
        if self.peers.get_mut(&host).is_some_and(|peer| peer.mark_exited(host, &mut self.changes)) {
            self.exits.push(host);
        }
    }

    /// Whether the process that was healthy in `epoch` has apparently exited.
    pub(crate) fn has_exited_since(&self, host: HostId, epoch: u64) -> bool {
        self.peers.get(&host).and_then(|peer| peer.exit).is_some_and(|(_, next)| epoch < next)
    }

    /// Checks a frame's sender, and records it as evidence that the peer is alive.
    pub(crate) fn admit(&mut self, now: Timestamp, host: HostId, header: Header) -> Admission {
        let peer = self.peers.entry(host).or_default();
        let Some(record) = &peer.record else { return Admission::Unrecorded };
        if record.store != header.store {
            if peer.presented_store.replace(header.store).is_none() {
                tracing::error!(
                    peer = host.0,
                    "rejecting a host whose data directory was wiped or replaced; start it with \
                     its original directory, or under a new host ID",
                );
            }
            return Admission::WrongStore;
        }
        if peer.remember(header.incarnation) && peer.mark_exited(host, &mut self.changes) {
            self.exits.push(host);
        }
        peer.exit.take_if(|(exited, _)| *exited == header.incarnation);
        if peer.incarnation.replace(header.incarnation) != Some(header.incarnation) {
            peer.set_health(host, false, &mut self.changes);
            (peer.received, peer.is_stalled, peer.presented_store) = (0, false, None);
        }
        peer.heard_at = now;
        peer.set_health(host, !peer.is_stalled, &mut self.changes);
        let is_overtaken = header.sequence <= peer.received;
        peer.received = peer.received.max(header.sequence);
        if is_overtaken { Admission::Overtaken } else { Admission::Current }
    }

    /// Handles the heartbeat of an admitted or unrecorded peer. Returns a record to make durable.
    pub(crate) fn on_heartbeat(
        &mut self,
        host: HostId,
        store: StoreId,
        heartbeat: Heartbeat,
    ) -> Option<PeerRecord> {
        if !self.peers.get(&host)?.is_configured {
            self.set_address(host, Arc::clone(&heartbeat.address));
        }
        let peer = self.peers.get_mut(&host)?;
        peer.accepts_quiescence = heartbeat.accepts_quiescence;
        peer.load = Some(heartbeat.load);
        peer.is_stalled = heartbeat.is_stalled;
        let is_healthy = peer.incarnation.is_some() && !peer.is_stalled;
        peer.set_health(host, is_healthy, &mut self.changes);
        let record = PeerRecord { store, address: heartbeat.address };
        let is_new = peer.record.as_ref() != Some(&record) && !peer.is_recording;
        peer.is_recording |= is_new;
        is_new.then_some(record)
    }

    /// Marks the peers that have been silent for `timeout` as failed.
    pub(crate) fn expire(&mut self, now: Timestamp, timeout: Duration) {
        for (&host, peer) in &mut self.peers {
            if peer.heard_at + timeout <= now {
                peer.set_health(host, false, &mut self.changes);
            }
        }
    }

    /// Sends each peer a heartbeat, its unacknowledged wake notices and, if `shares_addresses` is
    /// set, the addresses of the healthy hosts.
    pub(crate) fn send_heartbeats(&mut self, heartbeat: &Heartbeat, shares_addresses: bool) {
        let shared = self.peers.iter().filter(|(_, peer)| shares_addresses && peer.is_healthy);
        let addresses: Vec<Item> = shared
            .filter_map(|(&host, peer)| Some(Item::Address(host, peer.address.clone()?)))
            .collect();
        for host in self.peers.keys().copied().collect::<Vec<_>>() {
            let peer = &self.peers[&host];
            let mut items = vec![Item::Heartbeat(heartbeat.clone())];
            let known = peer.record.as_ref().filter(|_| peer.presented_store.is_some());
            items.extend(known.map(|record| Item::WrongStore(record.store)));
            let wake =
                |&(route, serial): &(Route, u64)| Item::Group(route, GroupMessage::Wake(serial));
            items.extend(peer.wakes.values().take(WAKES_MAX).map(wake));
            for item in items.iter().chain(&addresses) {
                self.send(host, HostLane::Control, item);
            }
        }
    }

    /// Sends a wake notice with the next heartbeats, until it is acknowledged.
    pub(crate) fn queue_wake(&mut self, host: HostId, route: Route) {
        if let Some(peer) = self.peers.get_mut(&host) {
            self.next_wake += 1;
            peer.wakes.insert(route.group, (route, self.next_wake));
        }
    }

    /// Withdraws a wake notice that a new offer or acknowledgement has made obsolete.
    pub(crate) fn cancel_wake(&mut self, host: HostId, group: GroupId) {
        if let Some(peer) = self.peers.get_mut(&host) {
            peer.wakes.remove(&group);
        }
    }

    pub(crate) fn on_wake_ack(&mut self, host: HostId, group: GroupId, serial: u64) {
        let Some(Peer { wakes, .. }) = self.peers.get_mut(&host) else { return };
        if wakes.get(&group).is_some_and(|(_, pending)| *pending == serial) {
            wakes.remove(&group);
        }
    }

    /// Sends a group's control message. Returns `false` if it was dropped.
    pub(crate) fn send_control(
        &mut self,
        host: HostId,
        route: Route,
        message: GroupMessage,
    ) -> bool {
        self.send(host, HostLane::Control, &Item::Group(route, message))
    }

    /// Sends a Raft message on its lane. Returns the message if it was dropped.
    pub(crate) fn send_raft(
        &mut self,
        host: HostId,
        route: Route,
        message: Message,
    ) -> Option<Message> {
        let bulk_bytes = message.is_bulk().then(|| size_of_bulk(&message.body));
        let item = Item::Group(route, GroupMessage::Raft(message));
        let dropped = match bulk_bytes {
            Some(bytes) => self.send_bulk(host, route.group, item, bytes),
            None => (!self.send(host, HostLane::Control, &item)).then_some(item),
        };
        let Item::Group(_, GroupMessage::Raft(message)) = dropped? else { return None };
        Some(message)
    }

    /// Adds an item to the append lane or to its backlog. Returns the item if it was dropped.
    fn send_bulk(
        &mut self,
        host: HostId,
        group: GroupId,
        item: Item,
        bytes: usize,
    ) -> Option<Item> {
        let free_bytes = self.network.room(host, HostLane::Append);
        let Some((peer, free_bytes)) = self.peers.get_mut(&host).zip(free_bytes) else {
            return Some(item);
        };
        peer.append_capacity = peer.append_capacity.max(free_bytes);
        if peer.backlog.is_empty() && peer.can_append(free_bytes) {
            return (!self.send(host, HostLane::Append, &item)).then_some(item);
        }
        if !peer.backlog.has_space(group, bytes, peer.append_capacity) {
            return Some(item);
        }
        peer.backlog.push(group, item, bytes);
        None
    }

    /// Moves items from a peer's backlog to its append lane, as far as they fit.
    fn drain_backlog(&mut self, host: HostId) {
        while let Some(peer) = self.peers.get_mut(&host) {
            let Some(free_bytes) = self.network.room(host, HostLane::Append) else {
                peer.backlog = Backlog::default();
                return;
            };
            if !peer.can_append(free_bytes) {
                peer.backlog_poll =
                    (peer.backlog_poll * 2).clamp(BACKLOG_POLL_MIN, BACKLOG_POLL_MAX);
                return;
            }
            peer.backlog_poll = Duration::ZERO;
            let Some(item) = peer.backlog.pop() else { return };
            self.send(host, HostLane::Append, &item);
        }
    }

    /// Adds an item to a peer's frame. Returns `false` if the lane is disconnected or full.
    pub(crate) fn send(&mut self, host: HostId, lane: HostLane, item: &Item) -> bool {
        let Some(peer) = self.peers.get_mut(&host) else { return false };
        let frame = &mut peer.frames[lane as usize];
        if self.network.room(host, lane).is_none_or(|free_bytes| free_bytes <= frame.len()) {
            return false;
        }
        if frame.is_empty() {
            let is_control = lane == HostLane::Control;
            peer.sent += u64::from(is_control);
            let sequence = if is_control { peer.sent } else { 0 };
            Header { store: self.store, incarnation: self.incarnation, sequence }.encode(frame);
        }
        item.encode(frame);
        if FRAME_BYTES <= frame.len() {
            self.network.send(host, lane, std::mem::take(frame));
        }
        true
    }

    /// Returns when to call [`flush`](Self::flush) again, because messages wait for a lane.
    pub(crate) fn next_flush(&self, now: Timestamp) -> Option<Timestamp> {
        let waiting = self.peers.values().filter(|peer| !peer.backlog.is_empty());
        waiting.map(|peer| now + peer.backlog_poll).min()
    }

    /// Sends all partly filled frames.
    pub(crate) fn flush(&mut self) {
        let waiting = self.peers.iter().filter(|(_, peer)| !peer.backlog.is_empty());
        for host in waiting.map(|(&host, _)| host).collect::<Vec<_>>() {
            self.drain_backlog(host);
        }
        for (&host, peer) in &mut self.peers {
            for (lane, frame) in HostLane::ALL.into_iter().zip(&mut peer.frames) {
                if !frame.is_empty() {
                    self.network.send(host, lane, std::mem::take(frame));
                }
            }
        }
    }
}

/// The approximate size of an append request or of forwarded proposals.
fn size_of_bulk(body: &Body) -> usize {
    let payload: usize = match body {
        Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
        Body::Propose(all) => all.iter().map(|it| OVERHEAD_BYTES + it.command.len()).sum(),
        _ => 0,
    };
    OVERHEAD_BYTES + payload
}

impl Peer {
    fn is_forgotten(&self) -> bool {
        self.address.is_none() && self.record.as_ref().is_some_and(|it| *it.address == *FORGOTTEN)
    }

    /// Whether the append lane, with `free_bytes` available, may take another item.
    fn can_append(&self, free_bytes: usize) -> bool {
        let unsent = self.frames[HostLane::Append as usize].len();
        unsent < free_bytes
            && self.append_capacity.saturating_sub(free_bytes) + unsent < APPEND_QUEUE_BYTES
    }

    /// Returns whether this is the first frame from `incarnation`.
    fn remember(&mut self, incarnation: u64) -> bool {
        let is_new = !self.recent_incarnations.contains(&incarnation);
        if is_new {
            self.recent_incarnations.truncate(INCARNATIONS_MAX - 1);
            self.recent_incarnations.push_front(incarnation);
        }
        is_new
    }

    /// Records the exit of the current incarnation. Returns `false` if there is none, or if its
    /// exit is already known.
    fn mark_exited(&mut self, host: HostId, changes: &mut Vec<(HostId, bool)>) -> bool {
        let Some(incarnation) = self.incarnation else { return false };
        self.set_health(host, false, changes);
        self.exit.replace((incarnation, self.epoch)).is_none_or(|(known, _)| known != incarnation)
    }

    fn set_health(&mut self, host: HostId, is_healthy: bool, changes: &mut Vec<(HostId, bool)>) {
        if std::mem::replace(&mut self.is_healthy, is_healthy) == is_healthy {
            return;
        }
        if is_healthy {
            tracing::info!(peer = host.0, "host is reachable");
        } else {
            tracing::warn!(
                peer = host.0,
                "host is unreachable, has restarted or has a stalled disk"
            );
            self.epoch += 1;
        }
        changes.push((host, is_healthy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Disconnected;

    impl Network for Disconnected {
        fn set_address(&mut self, _: HostId, _: &str) {}

        fn remove(&mut self, _: HostId) {}

        fn room(&self, _: HostId, _: HostLane) -> Option<usize> {
            None
        }

        fn send(&mut self, _: HostId, _: HostLane, _: Vec<u8>) {}
    }

    /// A delayed frame may acknowledge a quiescence that the current process knows nothing of.
    #[test]
    fn each_change_of_incarnation_starts_an_epoch_but_only_a_new_one_is_an_exit() {
        let host = HostId(2);
        let store = StoreId(7);
        let mut peers = Peers::new(Box::new(Disconnected), StoreId(1), 1);
        peers.on_recorded(host, PeerRecord { store, address: "b:1".into() });
        let epochs = [10, 10, 20, 10, 20].map(|incarnation| {
            peers.admit(Timestamp(0), host, Header { store, incarnation, sequence: 0 });
            peers.epoch(host)
        });
        assert_eq!(epochs, [0, 0, 1, 2, 3].map(Some));
        assert_eq!(peers.take_exits(), [host]);
    }
}
