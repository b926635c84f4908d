//! A transport over in-process channels, which is also the reference implementation of the
//! transport traits.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki_raft::{
    Envelope, Extension, Membership, Message, NodeId, Session, SnapshotMeta, StoreId,
};
use tokio::{
    sync::{Notify, mpsc},
    task::{JoinSet, spawn_blocking},
    time::timeout,
};

use crate::{
    Fault,
    clock::BoxFuture,
    machine::applied_hash::AppliedHash,
    platform::lock,
    storage::{Reception, SnapshotTransfer},
    transport::{DiscoverError, Discovered, Inbox, Lane, Links, Local, StoreCheck, Transport},
};

/// Capacity of each lane. Further messages are dropped.
const QUEUE_MAX: usize = 1024;

/// Connects nodes in one process, without sockets. Pass a clone to
/// [`Builder::transport`](crate::Builder::transport) of each node. Addresses are arbitrary names.
#[doc(alias("in-memory", "router"))]
#[derive(Clone, Default)]
pub struct ChannelTransport(Arc<Network>);

#[derive(Default)]
struct Network {
    /// The running nodes, by cluster ID and node ID.
    endpoints: Mutex<BTreeMap<(u64, NodeId), Arc<Endpoint>>>,
    /// The links that drop everything, as sender and receiver.
    blocked: Mutex<BTreeSet<(NodeId, NodeId)>>,
    membership_changed: Notify,
}

struct Endpoint {
    local: Local,
    inbox: Inbox,
    membership: Mutex<Arc<Membership>>,
    control: mpsc::Sender<(Arc<Self>, Message)>,
    append: mpsc::Sender<(Arc<Self>, Message)>,
    /// Held while a snapshot is received.
    receiving: tokio::sync::Mutex<()>,
}

struct ChannelLinks {
    network: Arc<Network>,
    own: Arc<Endpoint>,
    receivers: JoinSet<()>,
    senders: JoinSet<()>,
    /// The latest snapshot transfer to each peer, and whether it is canceled.
    transfers: BTreeMap<NodeId, (Session, Arc<AtomicBool>)>,
}

impl ChannelTransport {
    /// Creates a network without nodes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Drops everything that node `from` sends to node `to`.
    #[doc(alias = "partition")]
    pub fn block(&self, from: u64, to: u64) {
        lock(&self.0.blocked).insert((NodeId(from), NodeId(to)));
    }

    /// Restores all links.
    pub fn heal(&self) {
        lock(&self.0.blocked).clear();
    }
}

impl Transport for ChannelTransport {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        Box::pin(async move {
            let (network, key) = (self.0, (local.cluster, local.id));
            let (control, control_queue) = mpsc::channel(QUEUE_MAX);
            let (append, append_queue) = mpsc::channel(QUEUE_MAX);
            let membership = Mutex::new(Arc::clone(&local.membership));
            let receiving = tokio::sync::Mutex::default();
            let own = Arc::new(Endpoint { local, inbox, membership, control, append, receiving });
            let mut endpoints = lock(&network.endpoints);
            if endpoints.contains_key(&key) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            endpoints.insert(key, Arc::clone(&own));
            drop(endpoints);
            network.membership_changed.notify_waiters();
            let mut receivers = JoinSet::new();
            for queue in [control_queue, append_queue] {
                receivers.spawn(Arc::clone(&own).receive(queue));
            }
            let (senders, transfers) = (JoinSet::new(), BTreeMap::new());
            let links = ChannelLinks { network, own, receivers, senders, transfers };
            Ok(Box::new(links) as Box<dyn Links>)
        })
    }

    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        patience: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        Box::pin(async move {
            let wait = async {
                loop {
                    let changed = self.0.membership_changed.notified();
                    if self.0.find(peers, address).is_ok() {
                        return;
                    }
                    changed.await;
                }
            };
            timeout(patience, wait).await.unwrap_or_default();
            self.0.find(peers, address)
        })
    }
}

impl Network {
    fn route(&self, from: &Local, to: NodeId) -> Option<Arc<Endpoint>> {
        if lock(&self.blocked).contains(&(from.id, to)) {
            return None;
        }
        lock(&self.endpoints).get(&(from.cluster, to)).cloned()
    }

    /// Asks the running `peers` for the member at `address`. The highest node ID wins.
    fn find(&self, peers: &[String], address: &str) -> Result<Discovered, DiscoverError> {
        let endpoints = lock(&self.endpoints);
        let asked = endpoints.values().filter(|peer| peers.contains(&peer.local.listen));
        let found = asked
            .map(|peer| Discovered::find(peer.local.cluster, &lock(&peer.membership), address));
        found.max_by_key(|found| found.as_ref().map(|it| it.id).ok()).unwrap_or_else(|| {
            let (peers, why) = (peers.join(", "), "none is running".to_owned());
            Err(DiscoverError::Unreachable { peers, why })
        })
    }

    /// Copies a snapshot chunk by chunk. Blocks.
    fn copy_snapshot(
        &self,
        from: &Local,
        transfer: SnapshotTransfer,
        is_canceled: &AtomicBool,
    ) -> io::Result<(Arc<Endpoint>, SnapshotMeta)> {
        let to = self.route(from, transfer.to).ok_or(io::ErrorKind::NotConnected)?;
        let check_link = || match self.route(from, transfer.to) {
            Some(now) if Arc::ptr_eq(&now, &to) && !is_canceled.load(Ordering::Relaxed) => Ok(()),
            _ => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
        };
        let stores = from.snapshots.as_ref().zip(to.local.snapshots.as_ref());
        let (own, theirs) = stores.ok_or(io::ErrorKind::Unsupported)?;
        let mut source = own.source(transfer.last)?;
        let offer = source.offer().clone();
        let receiving = to.receiving.blocking_lock();
        check_link()?;
        if let Reception::Wanted(mut sink) = theirs.receive(&offer)? {
            for number in sink.next_chunk()..offer.chunk_count {
                check_link()?;
                sink.put(number, &source.chunk(number)?)?;
            }
            sink.finish()?;
        }
        drop(receiving);
        Ok((to, offer.meta))
    }
}

impl Endpoint {
    /// Passes the messages of one lane to the node.
    async fn receive(self: Arc<Self>, mut queue: mpsc::Receiver<(Arc<Self>, Message)>) {
        let mut admitted: BTreeSet<(NodeId, StoreId)> = BTreeSet::new();
        while let Some((sender, message)) = queue.recv().await {
            let peer = (sender.local.id, sender.local.store);
            if admitted.contains(&peer) || self.admit(&sender).await {
                admitted.insert(peer);
                if self.inbox.deliver(peer.0, message).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Rejects a peer that has another data directory than before.
    async fn admit(&self, sender: &Self) -> bool {
        let (local, membership) = (self.local.clone(), Arc::clone(&lock(&self.membership)));
        let (id, ours) = (sender.local.id, sender.local.store);
        match spawn_blocking(move || local.check_peer(&membership, id, ours)).await {
            Ok(StoreCheck::Same) => {
                self.inbox.peer_store(id, ours);
                return true;
            }
            Ok(StoreCheck::Changed { known }) => {
                self.inbox.disputed(id);
                sender.inbox.refused(Fault::StoreChanged { peer: self.local.id, known, ours });
            }
            Ok(StoreCheck::Unrecorded) | Err(_) => {}
        }
        false
    }
}

impl Links for ChannelLinks {
    fn send(&mut self, Envelope { to, message }: Envelope) {
        let peer = self.network.route(&self.own.local, to);
        let slot = peer.as_ref().and_then(|peer| match Lane::of(&message) {
            Lane::Control => peer.control.try_reserve().ok(),
            Lane::Append => peer.append.try_reserve().ok(),
        });
        match slot {
            Some(slot) => slot.send((Arc::clone(&self.own), message)),
            None => {
                self.own.inbox.not_sent(to, message);
                self.own.inbox.unreachable(to);
            }
        }
    }

    fn set_members(&mut self, membership: &Arc<Membership>) {
        *lock(&self.own.membership) = Arc::clone(membership);
        self.network.membership_changed.notify_waiters();
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        let SnapshotTransfer { to, session, .. } = transfer;
        let is_canceled = Arc::new(AtomicBool::new(false));
        if let Some((_, earlier)) = self.transfers.insert(to, (session, Arc::clone(&is_canceled))) {
            earlier.store(true, Ordering::Relaxed);
        }
        while self.senders.try_join_next().is_some() {} // reap finished transfers
        let (network, own) = (Arc::clone(&self.network), Arc::clone(&self.own));
        self.senders.spawn_blocking(move || {
            let copied = network.copy_snapshot(&own.local, transfer, &is_canceled).ok();
            own.inbox.snapshot_sent(to, session, copied.as_ref().map(|(_, meta)| meta.last));
            if let Some((peer, meta)) = copied {
                peer.inbox.snapshot_received(own.local.id, meta);
            }
        });
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        if let Some((_, is_canceled)) = self.transfers.get(&to).filter(|it| it.0 == session) {
            is_canceled.store(true, Ordering::Relaxed);
        }
    }

    fn tell_hashes(&mut self, hashes: &[AppliedHash]) {
        let (local, members) = (&self.own.local, lock(&self.own.membership).replicas());
        let peers = members.into_iter().filter(|id| *id != local.id);
        for peer in peers.filter_map(|id| self.network.route(local, id)) {
            peer.inbox.hashes(local.id, hashes.to_vec());
        }
    }

    fn send_extension(&mut self, to: NodeId, extension: &Extension) -> bool {
        let local = &self.own.local;
        if let Some(peer) = self.network.route(local, to) {
            // A sender that has lost its data must not report in the name of the member.
            let recorded = lock(&peer.membership).member(local.id).and_then(|it| it.store);
            let known = recorded.or_else(|| peer.local.known_stores.known(local.id));
            if known.is_none_or(|known| known == local.store) {
                peer.inbox.extension(local.id, extension.clone());
            }
        }
        true
    }

    fn close(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        self.disconnect();
        Box::pin(async move {
            self.receivers.shutdown().await;
            while self.senders.join_next().await.is_some() {}
            drop(self.own.receiving.lock().await);
        })
    }
}

impl ChannelLinks {
    fn disconnect(&self) {
        lock(&self.network.endpoints).retain(|_, endpoint| !Arc::ptr_eq(endpoint, &self.own));
        for (_, is_canceled) in self.transfers.values() {
            is_canceled.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for ChannelLinks {
    fn drop(&mut self) {
        self.disconnect();
    }
}

impl fmt::Debug for ChannelTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelTransport").finish_non_exhaustive()
    }
}

impl fmt::Debug for ChannelLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelLinks").field("id", &self.own.local.id).finish_non_exhaustive()
    }
}
