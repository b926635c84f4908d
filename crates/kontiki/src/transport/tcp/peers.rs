//! The peer table shared by all tasks of the transport.
//!
//! Members keep their lanes until shortly after their removal. A *non-member* is a node of this
//! cluster that is missing from the local membership, such as a new member or a leader with a newer
//! membership. Its messages are delivered, and it has lanes to its advertised address while it
//! stays connected.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use kontiki_raft::{Membership, NodeId, StoreId};

use super::{
    Shared,
    accept::Incoming,
    addresses::PeerAddresses,
    handshake::{Channel, HandshakeError, Hello, Introduction, Refusal},
    lane::LaneSender,
};
use crate::{
    node_logic::lifecycle::join::overlap,
    transport::{Backlog, DiscoverError, Discovered, Lane, Local},
};

/// The peer table. Its lock is never held across blocking operations.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) membership: Arc<Membership>,
    pub(super) incoming: Incoming,
    peers: BTreeMap<NodeId, Peer>,
    next_leave: u64,
}

/// A node that we send to.
#[derive(Debug)]
struct Peer {
    /// From the membership, or from a non-member's handshake.
    address: String,
    addresses: Arc<PeerAddresses>,
    standing: PeerState,
    /// The process that last connected under this ID.
    incarnation: Option<u64>,
    /// The store ID of the latest handshake.
    store: Option<StoreId>,
    /// In the order of [`Lane::ALL`].
    lanes: [LaneSender; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerState {
    Member,
    /// A removed member in its grace period. The number identifies the removal.
    Leaving(u64),
    NonMember,
}

/// Maximum number of connected non-members. Only a few are expected, while nodes join.
const NON_MEMBERS_MAX: usize = 16;

impl Table {
    pub(super) fn new(membership: Arc<Membership>) -> Self {
        Self { membership, incoming: Incoming::default(), peers: BTreeMap::new(), next_leave: 0 }
    }

    pub(super) fn lane(&self, id: NodeId, lane: Lane) -> Option<&LaneSender> {
        let [control, append] = &self.peers.get(&id)?.lanes;
        Some(match lane {
            Lane::Control => control,
            Lane::Append => append,
        })
    }

    /// Records the store ID with which a peer was admitted.
    pub(super) fn set_store(&mut self, id: NodeId, store: StoreId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.store = Some(store);
        }
    }

    /// Disconnects the peers that were admitted before the membership recorded another store ID for
    /// them. They may have lost their votes, and their next handshake is rejected.
    fn evict_impostors(&mut self) {
        for member in &self.membership.members {
            let admitted = self.peers.get(&member.id).and_then(|peer| peer.store);
            if admitted.zip(member.store).is_some_and(|(admitted, store)| admitted != store) {
                self.peers.remove(&member.id);
                self.incoming.close(member.id);
            }
        }
    }

    /// The lanes for control messages to the members that have a state.
    pub(super) fn data_node_lanes(&self) -> impl Iterator<Item = &LaneSender> {
        let peers = self.peers.iter().filter(|&(&id, _)| !self.membership.is_witness(id));
        peers.map(|(_, Peer { lanes: [control, _], .. })| control)
    }

    /// Whether any connection to or from `id` is open.
    pub(super) fn has_connection(&self, id: NodeId) -> bool {
        let has_lane = |peer: &Peer| peer.lanes.iter().any(LaneSender::is_connected);
        self.incoming.has(id) || self.peers.get(&id).is_some_and(has_lane)
    }

    /// Whether a peer can be sent control messages. `None` if there is no such peer.
    pub(super) fn is_connected(&self, id: NodeId) -> Option<bool> {
        self.peers.get(&id).map(|Peer { lanes: [control, _], .. }| control.is_connected())
    }

    /// The queue sizes of all lanes.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (NodeId, [Backlog; 2])> {
        self.peers.iter().map(|(id, peer)| (*id, peer.lanes.each_ref().map(LaneSender::backlog)))
    }

    /// The candidate addresses of `id`.
    pub(super) fn addresses(&self, id: NodeId) -> Option<Arc<PeerAddresses>> {
        self.peers.get(&id).map(|peer| Arc::clone(&peer.addresses))
    }

    /// Ends the reconnect backoff for a peer that has just connected.
    pub(super) fn wake_lanes(&self, id: NodeId) {
        if let Some(peer) = self.peers.get(&id) {
            peer.lanes.iter().for_each(LaneSender::wake);
        }
    }

    /// Looks up the member at `address` for a discovery request.
    pub(super) fn introduce(&self, local: &Local, address: &str) -> Introduction {
        let cluster = local.cluster;
        match local.introduce(&self.membership, address) {
            Ok(Discovered { cluster, id, membership }) => {
                Introduction::Member { cluster, id, membership }
            }
            Err(DiscoverError::Bound { id, .. }) => Introduction::Bound { cluster, id },
            Err(_) => Introduction::Unknown { cluster },
        }
    }
}

impl Shared {
    /// Updates the lanes for added, removed and moved members.
    pub(super) fn set_members(self: &Arc<Self>, membership: &Arc<Membership>) {
        let mut table = self.table();
        table.membership = Arc::clone(membership);
        table.evict_impostors();
        for member in &membership.members {
            if member.id != self.local.id {
                self.set_peer(&mut table, member.id, &member.address, PeerState::Member);
            }
        }
        for peer in table.peers.values() {
            peer.addresses.forget_former(|place| self.is_taken(membership, place));
        }
        let replicas = membership.replicas();
        let mut leaving = Vec::new();
        let Table { peers, next_leave, .. } = &mut *table;
        for (id, peer) in peers {
            if peer.standing == PeerState::Member && !replicas.contains(id) {
                peer.standing = PeerState::Leaving(*next_leave);
                leaving.push((*id, *next_leave));
                *next_leave += 1;
            }
        }
        drop(table);
        for (id, leave) in leaving {
            let shared = Arc::clone(self);
            self.spawn(async move {
                tokio::time::sleep(shared.times.grace).await;
                shared.end_leave(id, leave);
            });
        }
    }

    /// Ends the grace period of a removed member.
    pub(super) fn end_leave(&self, id: NodeId, leave: u64) {
        let mut table = self.table();
        let is_connected = table.incoming.has(id);
        let Some(peer) = table.peers.get_mut(&id) else { return };
        if peer.standing != PeerState::Leaving(leave) {
            return; // it is a member again
        }
        if is_connected {
            peer.standing = PeerState::NonMember;
        } else {
            table.peers.remove(&id);
        }
    }

    /// Ensures that there are lanes to an accepted peer.
    pub(super) fn meet(
        self: &Arc<Self>,
        hello: &Hello,
        from: Option<IpAddr>,
    ) -> Result<(), Refusal> {
        let mut table = self.table();
        let id = hello.from;
        let advertised = answer_address(&hello.listen, from);
        if let Some(peer) = table.peers.get_mut(&id)
            && peer.incarnation.replace(hello.incarnation).is_some_and(|it| it != hello.incarnation)
        {
            self.inbox.peer_exited(id);
        }
        match table.peers.get(&id) {
            Some(peer) if peer.standing != PeerState::NonMember => {
                // A peer that moved needs responses before it can update its address in the
                // membership.
                if let Some(advertised) = advertised {
                    peer.addresses.set_advertised(&advertised);
                }
                table.set_store(id, hello.store);
                return Ok(());
            }
            Some(_) => {}
            None => {
                let is_non_member = |peer: &&Peer| peer.standing == PeerState::NonMember;
                if NON_MEMBERS_MAX <= table.peers.values().filter(is_non_member).count() {
                    return Err(Refusal::TooManyNonMembers { id });
                }
            }
        }
        let address = advertised.ok_or(Refusal::NotAMember { id })?;
        self.set_peer(&mut table, id, &address, PeerState::NonMember);
        table.set_store(id, hello.store);
        Ok(())
    }

    /// Unregisters a connection. A non-member is removed with its last connection.
    pub(super) fn part(&self, hello: &Hello, serial: u64) {
        let mut table = self.table();
        table.incoming.remove(hello.from, hello.channel, serial);
        if let Channel::Messages(lane) = hello.channel
            && let Some(lane) = table.lane(hello.from, lane)
        {
            lane.withdraw();
        }
        let is_non_member =
            table.peers.get(&hello.from).is_some_and(|peer| peer.standing == PeerState::NonMember);
        if is_non_member && !table.incoming.has(hello.from) {
            table.peers.remove(&hello.from);
        }
    }

    /// Whether `place` is the address of a member, or of this node.
    fn is_taken(&self, membership: &Membership, place: &str) -> bool {
        self.advertised.as_deref() == Some(place)
            || membership.members.iter().any(|member| overlap(&member.address, place))
    }

    /// Whether `error` only shows that a replacement runs at the address of its predecessor.
    pub(super) fn is_replacement(&self, error: &HandshakeError) -> bool {
        let HandshakeError::Refused(Refusal::WrongNode { wanted, found }) = *error else {
            return false;
        };
        let own = (found == self.local.id).then(|| self.own_address());
        let table = self.table();
        let address = |id| table.membership.member(id).map(|member| Arc::clone(&member.address));
        address(wanted)
            .zip(own.or_else(|| address(found)))
            .is_some_and(|(old, new)| overlap(&old, &new))
            || table.membership.has_removed(wanted)
    }

    fn set_peer(
        self: &Arc<Self>,
        table: &mut Table,
        id: NodeId,
        address: &str,
        standing: PeerState,
    ) {
        if let Some(peer) = table.peers.get_mut(&id)
            && peer.address == address
        {
            peer.standing = standing;
            return;
        }
        let is_free =
            |place: &&str| !overlap(place, address) && !self.is_taken(&table.membership, place);
        let others = self.others.iter().map(String::as_str);
        let addresses = PeerAddresses::new(&self.connector, address, others.filter(is_free));
        // An operator may update the address first, and restart the member later.
        if let Some(earlier) = table.peers.get(&id) {
            addresses.inherit(&earlier.addresses);
        }
        let lanes = Lane::ALL.map(|lane| {
            let (sender, task) = LaneSender::new(self, id, (address, &addresses), lane);
            self.spawn(task.run());
            sender
        });
        // Lanes to a previous address drain their queues and exit.
        let address = address.to_owned();
        // Its inbound connections stay open.
        let store = table.peers.get(&id).and_then(|peer| peer.store);
        let peer = Peer { address, addresses, standing, incarnation: None, store, lanes };
        table.peers.insert(id, peer);
    }
}

/// The address to dial for a node that advertises `listen` and connects from `from`.
fn answer_address(listen: &str, from: Option<IpAddr>) -> Option<String> {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.port() == 0 => None,
        // For a wildcard listener, use the connection's source address.
        Ok(address) if address.ip().is_unspecified() => {
            Some(SocketAddr::new(from?, address.port()).to_string())
        }
        Ok(address) => Some(address.to_string()),
        Err(_) => (!listen.is_empty()).then(|| listen.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_member_is_dialed_at_its_listen_address() {
        let from = IpAddr::from([10, 0, 0, 7]);
        let advertised = |listen| answer_address(listen, Some(from));
        assert_eq!(advertised("10.0.0.9:7001").as_deref(), Some("10.0.0.9:7001"));
        assert_eq!(advertised("n7.example:7001").as_deref(), Some("n7.example:7001"));
        assert_eq!(advertised("0.0.0.0:7001").as_deref(), Some("10.0.0.7:7001"));
        assert_eq!(advertised("[::]:7001").as_deref(), Some("10.0.0.7:7001"));
        assert_eq!(answer_address("0.0.0.0:7001", None), None);
        assert_eq!(advertised(""), None);
        assert_eq!(advertised("10.0.0.9:0"), None);
    }

    /// While a member is replaced, two members share its address. A discovery request comes from
    /// the new one.
    #[test]
    fn discovery_returns_the_newest_member_without_a_store_id() {
        let voters = [(NodeId(1), "a"), (NodeId(2), "b"), (NodeId(4), "b")];
        let mut membership = Membership::of_voters(voters);
        membership.members[1].store = Some(StoreId(7));
        let table = Table::new(Arc::new(membership.clone()));
        let local = Local {
            id: NodeId(1),
            cluster: 9,
            store: StoreId(1),
            listen: String::new(),
            membership: Arc::clone(&table.membership),
            known_stores: Arc::new(crate::transport::KnownStores::in_memory()),
            snapshots: None,
            message_bytes_max: 0,
        };
        assert_eq!(table.introduce(&local, "a"), Introduction::Bound { cluster: 9, id: NodeId(1) });
        match table.introduce(&local, "b") {
            Introduction::Member { cluster: 9, id: NodeId(4), membership: received } => {
                assert_eq!(*received, membership);
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(table.introduce(&local, "c"), Introduction::Unknown { cluster: 9 });

        membership.members[2].store = Some(StoreId(8));
        let table = Table::new(Arc::new(membership));
        assert_eq!(table.introduce(&local, "b"), Introduction::Bound { cluster: 9, id: NodeId(4) });
    }
}
