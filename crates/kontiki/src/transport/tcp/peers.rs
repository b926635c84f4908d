//! Who is connected and who is to be: the table that all tasks of the transport share.
//!
//! Members have lanes for as long as they are members, and a little longer. A *stranger* is a
//! node of this cluster that our membership does not name: it has just been added, or leads by a
//! membership that has not reached us yet. What it says is delivered, and it has lanes, to the
//! address that it says itself, for as long as it is connected to us.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use kontiki_raft::{Membership, NodeId};

use super::{
    Shared,
    accept::Incoming,
    handshake::{Channel, Hello, Introduction, Refusal},
    lane::{LaneSender, WayBack},
    places::Places,
};
use crate::{Backlog, DiscoverError, Discovered, Lane};

/// The table. One lock guards all of it; nothing is done under the lock that waits.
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
    /// As the membership has it, or a stranger says.
    address: String,
    places: Arc<Places>,
    standing: Standing,
    /// What it does beyond the version of the protocol, as it has said last.
    level: u64,
    /// In the order of [`Lane::ALL`].
    lanes: [LaneSender; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Member,
    /// It was a member. The number tells one leave from the next.
    Leaving(u64),
    Stranger,
}

/// Nodes at a time that the membership does not name. A joiner meets the members that it does
/// not know yet, a member meets joiners: a handful at most.
const STRANGERS_MAX: usize = 16;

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

    /// A peer has said at which level it is.
    pub(super) fn set_level(&mut self, id: NodeId, level: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.level = level;
        }
    }

    /// The level of a peer, 0 if it has not said any.
    pub(super) fn level(&self, id: NodeId) -> u64 {
        self.peers.get(&id).map_or(0, |peer| peer.level)
    }

    /// The lanes for control messages to all peers.
    pub(super) fn control_lanes(&self) -> impl Iterator<Item = &LaneSender> {
        self.peers.values().map(|Peer { lanes: [control, _], .. }| control)
    }

    /// Whether a peer can be sent control messages. `None` if there is no such peer.
    pub(super) fn is_connected(&self, id: NodeId) -> Option<bool> {
        self.peers.get(&id).map(|Peer { lanes: [control, _], .. }| control.is_connected())
    }

    /// What waits in the lanes.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (NodeId, [Backlog; 2])> {
        self.peers.iter().map(|(id, peer)| (*id, peer.lanes.each_ref().map(LaneSender::backlog)))
    }

    /// Where `id` may be.
    pub(super) fn places(&self, id: NodeId) -> Option<Arc<Places>> {
        self.peers.get(&id).map(|peer| Arc::clone(&peer.places))
    }

    /// A peer has just connected, so it is up: no need to wait with connecting to it.
    pub(super) fn wake_lanes(&self, id: NodeId) {
        if let Some(peer) = self.peers.get(&id) {
            peer.lanes.iter().for_each(LaneSender::wake);
        }
    }

    /// A peer listens on a connection that it has made.
    pub(super) fn offer(&mut self, id: NodeId, lane: Lane, way_back: WayBack, level: u64) {
        self.set_level(id, level);
        if let Some(lane) = self.lane(id, lane) {
            lane.offer(way_back);
        }
    }

    /// Who is at `address`, as far as this node knows.
    pub(super) fn introduce(&self, cluster: u64, address: &str) -> Introduction {
        match Discovered::find(cluster, &self.membership, address) {
            Ok(Discovered { cluster, id, membership }) => {
                Introduction::Member { cluster, id, membership }
            }
            Err(DiscoverError::Bound { id, .. }) => Introduction::Bound { cluster, id },
            Err(_) => Introduction::Unknown { cluster },
        }
    }
}

impl Shared {
    /// Connects to who is new, parts from who is gone, and goes where who has moved is now.
    pub(super) fn set_members(self: &Arc<Self>, membership: &Arc<Membership>) {
        let mut table = self.table();
        table.membership = Arc::clone(membership);
        for member in &membership.members {
            if member.id != self.local.id {
                self.set_peer(&mut table, member.id, &member.address, Standing::Member);
            }
        }
        let replicas = membership.replicas();
        let mut leaving = Vec::new();
        let Table { peers, next_leave, .. } = &mut *table;
        for (id, peer) in peers {
            if peer.standing == Standing::Member && !replicas.contains(id) {
                peer.standing = Standing::Leaving(*next_leave);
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

    /// The last word to a former member is out, or will never be.
    pub(super) fn end_leave(&self, id: NodeId, leave: u64) {
        let mut table = self.table();
        let is_connected = table.incoming.has(id);
        let Some(peer) = table.peers.get_mut(&id) else { return };
        if peer.standing != Standing::Leaving(leave) {
            return; // it has come back
        }
        if is_connected {
            peer.standing = Standing::Stranger;
        } else {
            table.peers.remove(&id);
        }
    }

    /// Sees to it that a node which is let in can be answered.
    pub(super) fn meet(self: &Arc<Self>, hello: &Hello, from: IpAddr) -> Result<(), Refusal> {
        let mut table = self.table();
        let id = hello.from;
        let told = answer_address(&hello.listen, from);
        match table.peers.get(&id) {
            Some(peer) if peer.standing != Standing::Stranger => {
                // It may have moved, and nobody could tell the cluster without an answer to it.
                if let Some(told) = told {
                    peer.places.tell(&told);
                }
                return Ok(());
            }
            Some(_) => {}
            None => {
                let is_stranger = |peer: &&Peer| peer.standing == Standing::Stranger;
                if STRANGERS_MAX <= table.peers.values().filter(is_stranger).count() {
                    return Err(Refusal::TooManyStrangers { id });
                }
            }
        }
        let address = told.ok_or(Refusal::NotAMember { id })?;
        self.set_peer(&mut table, id, &address, Standing::Stranger);
        Ok(())
    }

    /// A connection has ended. A stranger is forgotten with its last one.
    pub(super) fn part(&self, hello: &Hello, serial: u64) {
        let mut table = self.table();
        table.incoming.remove(hello.from, hello.channel, serial);
        if let Channel::Messages(lane) = hello.channel
            && let Some(lane) = table.lane(hello.from, lane)
        {
            lane.withdraw();
        }
        let is_stranger =
            table.peers.get(&hello.from).is_some_and(|peer| peer.standing == Standing::Stranger);
        if is_stranger && !table.incoming.has(hello.from) {
            table.peers.remove(&hello.from);
        }
    }

    fn set_peer(
        self: &Arc<Self>,
        table: &mut Table,
        id: NodeId,
        address: &str,
        standing: Standing,
    ) {
        if let Some(peer) = table.peers.get_mut(&id)
            && peer.address == address
        {
            peer.standing = standing;
            return;
        }
        let is_free = |place: &&str| {
            let members = &table.membership.members;
            let is_own = self.advertised.as_deref() == Some(*place);
            !is_own && *place != address && members.iter().all(|member| *member.address != **place)
        };
        let others = self.others.iter().map(String::as_str);
        let places = Places::new(address, others.filter(is_free));
        let lanes = Lane::ALL.map(|lane| {
            let (sender, task) = LaneSender::new(self, id, (address, &places), lane);
            self.spawn(task.run());
            sender
        });
        // The tasks of lanes to another address end when they have sent what they have.
        let address = address.to_owned();
        table.peers.insert(id, Peer { address, places, standing, level: 0, lanes });
    }
}

/// Where to connect to a node that says that it listens at `listen` and connects from `from`.
fn answer_address(listen: &str, from: IpAddr) -> Option<String> {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.port() == 0 => None,
        // It listens on all its addresses; this is one of them.
        Ok(address) if address.ip().is_unspecified() => {
            Some(SocketAddr::new(from, address.port()).to_string())
        }
        Ok(address) => Some(address.to_string()),
        Err(_) => (!listen.is_empty()).then(|| listen.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_raft::StoreId;

    use super::*;

    #[test]
    fn a_stranger_is_answered_where_it_listens() {
        let from = IpAddr::from([10, 0, 0, 7]);
        let told = |listen| answer_address(listen, from);
        assert_eq!(told("10.0.0.9:7001").as_deref(), Some("10.0.0.9:7001"));
        assert_eq!(told("n7.example:7001").as_deref(), Some("n7.example:7001"));
        assert_eq!(told("0.0.0.0:7001").as_deref(), Some("10.0.0.7:7001"));
        assert_eq!(told("[::]:7001").as_deref(), Some("10.0.0.7:7001"));
        assert_eq!(told(""), None);
        assert_eq!(told("10.0.0.9:0"), None);
    }

    /// While a member is replaced at its own address there are two of them, and the one that
    /// asks is the new one.
    #[test]
    fn the_newest_member_without_a_store_is_who_asks() {
        let voters = [(NodeId(1), "a"), (NodeId(2), "b"), (NodeId(4), "b")];
        let mut membership = Membership::of_voters(voters);
        membership.members[1].store = Some(StoreId(7));
        let table = Table::new(Arc::new(membership.clone()));
        match table.introduce(9, "b") {
            Introduction::Member { cluster: 9, id: NodeId(4), membership: told } => {
                assert_eq!(*told, membership);
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(table.introduce(9, "c"), Introduction::Unknown { cluster: 9 });

        membership.members[2].store = Some(StoreId(8));
        let table = Table::new(Arc::new(membership));
        assert_eq!(table.introduce(9, "b"), Introduction::Bound { cluster: 9, id: NodeId(4) });
    }
}
