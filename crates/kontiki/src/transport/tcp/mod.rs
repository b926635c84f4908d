//! The default transport: framed messages over TCP.
//!
//! Each node opens one connection per peer and [`Lane`] for sending, and receives on the
//! connections that its peers open. Urgent messages thus never queue behind large ones, and each
//! side reconnects independently. Each snapshot uses a dedicated connection. With one-way
//! connectivity, a node sends on its inbound connections and asks the peer to fetch snapshots.
//! `docs/internals/peer-protocol.md` specifies the wire format.
//!
//! The connections are sockets, or [`Streams`] that the application supplies. Without a secret or
//! certificates, traffic is neither encrypted nor authenticated, so the node listens only on loopback
//! unless the application trusts its network.

mod accept;
mod addresses;
mod bulk;
mod connector;
mod discover;
pub(crate) mod handshake;
pub(crate) mod http_clients;
mod identity;
pub(crate) mod keepalive;
pub(crate) mod lane;
mod listener;
pub(crate) mod outage;
pub(crate) mod outdated;
mod peers;
pub(crate) mod stream;
mod supplied;
#[cfg(test)]
mod tests;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use kontiki_raft::{Body, Bytes, Envelope, Extension, Membership, NodeId, Session, StoreId};
use tokio::{sync::oneshot, task::JoinSet};
use tracing::Instrument;

use crate::{
    clock::BoxFuture,
    codec::{encode_extension, encode_hashes},
    error::with_causes,
    machine::applied_hash::AppliedHash,
    node_logic::lifecycle::dispute::Responses,
    storage::SnapshotTransfer,
    transport::{
        DiscoverError, Inbox, Lane, Links, Local, PeerBacklog, PeerTraffic, StoreCheck, Transport,
        current_group, guard::Guard,
    },
};
use handshake::{Channel, HandshakeError, Hello, Introduction, Refusal};
use lane::NotQueued;
use outdated::OutdatedPeers;
use peers::Table;
use traffic::Traffic;

#[cfg(feature = "tls")]
pub(crate) use connector::Security;
pub(crate) use connector::{Connector, Endpoint};
pub(crate) use handshake::ADDRESS_BYTES_MAX;
pub(crate) use listener::{Arrival, Listener};

pub use discover::{Discovered, discover};
pub use supplied::{AcceptError, Streams};

/// The default transport: framed messages over TCP.
///
/// As a value, for wrapping it in another transport, it has no secret or TLS. It therefore listens
/// only on loopback, unless you call its [`trust_network`](Self::trust_network).
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpTransport {
    trusts_network: bool,
}

impl TcpTransport {
    /// Creates a transport that listens on the builder's address and connects to the addresses in
    /// the membership.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// See [`Builder::trust_network`](crate::Builder::trust_network), which does not affect this value.
    #[must_use]
    pub fn trust_network(self) -> Self {
        Self { trusts_network: true }
    }
}

impl Transport for TcpTransport {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        Box::pin(async move {
            let mut connector = Connector::default();
            if self.trusts_network {
                connector.trust_network();
            }
            let listener = connector.bind(&local.listen).await?;
            TcpLinks::run(listener, Vec::new(), local, inbox, Hints::default())
        })
    }
}

/// The TCP transport with additional settings from the builder.
#[derive(Debug)]
pub(crate) struct ConfiguredTcp {
    /// A listener that is already bound.
    pub(crate) socket: Option<Listener>,
    /// Listeners on further addresses.
    pub(crate) others: Vec<Listener>,
    pub(crate) hints: Hints,
}

/// Settings that the membership does not provide.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hints {
    /// The address advertised to peers, regardless of the membership.
    pub(crate) advertised: Option<String>,
    /// Fallback addresses for peers that may have moved.
    pub(crate) others: Vec<String>,
    pub(crate) connector: Connector,
    pub(crate) guard: Arc<Guard>,
    /// The membership with which the node first started.
    pub(crate) initial: Arc<Membership>,
    /// The hash of the cluster token, if nodes may ask to join.
    pub(crate) token_to_join: Option<u64>,
    /// See [`Details::origin`](crate::node_logic::lifecycle::report::Details::origin).
    pub(crate) origin: Option<Bytes>,
    pub(crate) snapshot_buffer_bytes: Option<usize>,
}

impl ConfiguredTcp {
    /// Starts listening, if it has not done so already.
    pub(crate) async fn bind(&mut self, address: &str) -> io::Result<()> {
        if self.socket.is_none() {
            self.socket = Some(self.hints.connector.listen(address).await?);
        }
        Ok(())
    }
}

impl Transport for ConfiguredTcp {
    fn start(
        mut self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        Box::pin(async move {
            self.bind(&local.listen).await?;
            let socket = self.socket.ok_or(io::ErrorKind::NotConnected)?;
            TcpLinks::run(socket, self.others, local, inbox, self.hints)
        })
    }

    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        patience: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        let own = [address.to_owned()];
        Box::pin(async move {
            let connector = &self.hints.connector;
            let found = discover::discover_any(peers, &own, patience, connector).await;
            found.map(|(discovered, _)| discovered)
        })
    }
}

/// State shared by all tasks of a transport.
#[derive(Debug)]
struct Shared {
    local: Local,
    inbox: Inbox,
    /// The advertised address, if configured.
    advertised: Option<Arc<str>>,
    /// See [`Hints`].
    others: Vec<String>,
    connector: Connector,
    guard: Arc<Guard>,
    initial: Arc<Membership>,
    token_to_join: Option<u64>,
    origin: Option<Bytes>,
    responses: Mutex<Responses>,
    /// The listener's address, for peers whose membership does not include this node.
    bound: String,
    /// Random, to distinguish this process from another with the same node ID.
    incarnation: u64,
    started_at: Instant,
    times: Timeouts,
    table: Mutex<Table>,
    traffic: Traffic,
    receiving: bulk::Receiving,
    invited: bulk::Invited,
    /// All tasks but those of incoming connections. `None` when the transport is closed.
    tasks: Mutex<Option<JoinSet<()>>>,
    /// The messages about inbound connections that have been logged, with their origin.
    logged: Mutex<BTreeSet<(Option<IpAddr>, String)>>,
    outdated: OutdatedPeers,
}

/// Timeouts and intervals.
#[derive(Clone, Copy, Debug)]
struct Timeouts {
    /// How long lanes to a removed member stay open, so that it can catch up and learn of its
    /// removal. A few round trips would suffice.
    grace: Duration,
    /// Idle timeout of a snapshot transfer.
    idle: Duration,
    /// Keepalive interval of a busy snapshot receiver. Well below `idle`.
    alive: Duration,
    /// The interval between pings on a lane.
    ping: Duration,
}

const TIMEOUTS: Timeouts = Timeouts {
    grace: Duration::from_secs(5),
    idle: Duration::from_secs(30),
    alive: Duration::from_secs(5),
    ping: keepalive::PING_INTERVAL,
};

impl Shared {
    /// Builds the handshake request for `to`.
    fn hello(&self, to: NodeId, channel: Channel) -> Hello {
        let Local { id, cluster, store, .. } = self.local;
        let listen = self.own_address();
        Hello { cluster, from: id, to, store, incarnation: self.incarnation, channel, listen }
    }

    /// The address that this node announces to its peers.
    fn own_address(&self) -> Arc<str> {
        match (&self.advertised, self.table().membership.member(self.local.id)) {
            (Some(advertised), _) => Arc::clone(advertised),
            (None, Some(member)) => Arc::clone(&member.address),
            (None, None) => self.bound.as_str().into(),
        }
    }

    /// Validates a peer's handshake request.
    async fn admit(&self, hello: &Hello) -> Result<(), Refusal> {
        hello.greeting().check(self.local.cluster, self.local.id)?;
        self.check_store(hello.from, hello.store).await
    }

    /// Checks that the store ID of `id` has not changed. The membership is authoritative. If it has
    /// no store ID for a member, the first one seen is persisted on the blocking pool. Store IDs of
    /// non-members are compared but not persisted.
    async fn check_store(&self, id: NodeId, found: StoreId) -> Result<(), Refusal> {
        let membership = Arc::clone(&self.table().membership);
        let is_recorded = membership.member(id).is_some_and(|member| member.store.is_some());
        let check = if is_recorded {
            self.local.check_peer(&membership, id, found)
        } else {
            let local = self.local.clone();
            let check =
                tokio::task::spawn_blocking(move || local.check_peer(&membership, id, found));
            check.await.unwrap_or(StoreCheck::Unrecorded)
        };
        match check {
            StoreCheck::Same if is_recorded => {}
            StoreCheck::Same => self.inbox.peer_store(id, found),
            StoreCheck::Changed { known } => {
                self.inbox.disputed(id);
                return Err(Refusal::StoreChanged { id, known, found });
            }
            StoreCheck::Unrecorded => return Err(Refusal::Unrecorded),
        }
        Ok(())
    }

    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // Each update of the table is a single call, so a panic cannot leave it inconsistent.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task that ends with the transport.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tasks) = &mut *tasks {
            while tasks.try_join_next().is_some() {} // reap finished tasks
            tasks.spawn(task.instrument(current_group()));
        }
    }

    /// Returns whether `text` has yet to be logged for this origin, and notes that it now is.
    fn is_unlogged(&self, from: Option<IpAddr>, text: String) -> bool {
        /// Number of logged messages to remember. The set is cleared when full.
        const LOGGED_MAX: usize = 64;
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if LOGGED_MAX <= logged.len() {
            logged.clear();
        }
        logged.insert((from, text))
    }

    /// Logs the response to a node without data once, because it asks several times per second.
    fn report_introduction(&self, address: &str, introduction: &Introduction) {
        const MESSAGE: &str = "a node without data has asked for its identity";
        let (id, result) = match introduction {
            Introduction::Member { id, .. } => (Some(id), "it is a new member"),
            Introduction::Unknown { .. } => (None, "no member has that address"),
            Introduction::Bound { id, .. } => (
                Some(id),
                "the member at that address already has data; if that is lost, replace the member",
            ),
        };
        // With the ID, a later loss at the same address is logged again.
        if self.is_unlogged(None, format!("{address} {id:?} {result}")) {
            tracing::info!(%address, result, "{MESSAGE}");
        } else {
            tracing::debug!(%address, result, "{MESSAGE}");
        }
    }

    /// Logs a rejection once per address and reason, because rejected peers retry every second.
    fn report_refused(&self, from: Option<IpAddr>, error: &HandshakeError) {
        let text = with_causes(error);
        let address = from.map(tracing::field::display);
        // Only the dialer knows whether it had a reason to expect another member here.
        if error.is_wrong_node() || !self.is_unlogged(from, text.clone()) {
            tracing::debug!(address, error = text, "rejected peer connection");
        } else if error.is_disconnect() {
            tracing::info!(address, error = text, "connection closed during the peer handshake",);
        } else {
            tracing::error!(address, error = text, "rejected peer connection");
        }
    }
}

/// The running transport.
struct TcpLinks {
    shared: Arc<Shared>,
    /// The latest snapshot transfer to each peer.
    transfers: BTreeMap<NodeId, Transfer>,
}

/// An outgoing snapshot transfer.
struct Transfer {
    session: Session,
    unsent: Arc<bulk::Unsent>,
    /// Dropped to cancel.
    _keep: oneshot::Sender<()>,
}

impl fmt::Debug for TcpLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpLinks").field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl TcpLinks {
    fn run(
        listener: Listener,
        others: Vec<Listener>,
        local: Local,
        inbox: Inbox,
        hints: Hints,
    ) -> io::Result<Box<dyn Links>> {
        let incarnation = getrandom::u64().map_err(io::Error::other)?;
        let links = Self::start(listener, local, inbox, incarnation, TIMEOUTS, hints)?;
        for listener in others {
            links.shared.spawn(accept::run(listener, Arc::clone(&links.shared)));
        }
        Ok(Box::new(links))
    }

    fn start(
        listener: Listener,
        local: Local,
        inbox: Inbox,
        incarnation: u64,
        times: Timeouts,
        hints: Hints,
    ) -> io::Result<Self> {
        let membership = Arc::clone(&local.membership);
        let shared = Arc::new(Shared {
            local,
            inbox,
            advertised: hints.advertised.map(Into::into),
            others: hints.others,
            connector: hints.connector,
            guard: hints.guard,
            initial: hints.initial,
            token_to_join: hints.token_to_join,
            origin: hints.origin,
            responses: Mutex::default(),
            bound: listener.address()?,
            incarnation,
            started_at: Instant::now(),
            times,
            table: Mutex::new(Table::new(Arc::clone(&membership))),
            traffic: Traffic::default(),
            receiving: bulk::Receiving::new(hints.snapshot_buffer_bytes),
            invited: bulk::Invited::default(),
            tasks: Mutex::new(Some(JoinSet::new())),
            logged: Mutex::default(),
            outdated: OutdatedPeers::default(),
        });
        shared.set_members(&membership);
        shared.spawn(Arc::clone(&shared.guard).keep_saved());
        if shared.token_to_join.is_some() {
            shared.spawn(Arc::clone(&shared).keep_address_recorded());
        }
        shared.spawn(accept::run(listener, Arc::clone(&shared)));
        Ok(Self { shared, transfers: BTreeMap::new() })
    }

    fn take_tasks(&self) -> Option<JoinSet<()>> {
        self.shared.tasks.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Links for TcpLinks {
    fn send(&mut self, envelope: Envelope) {
        let Envelope { to, message } = envelope;
        let table = self.shared.table();
        let Some(lane) = table.lane(to, Lane::of(&message)) else {
            tracing::debug!(
                peer = %to,
                "dropping a message for an unknown peer"
            );
            self.shared.inbox.not_sent(to, message);
            return;
        };
        let mut sent = lane.send(message);
        if let Err(NotQueued::Unconnected(message)) = sent {
            sent = match (Lane::of(&message), table.lane(to, Lane::Append)) {
                // Fall back to the append lane. Lanes connect independently, and a delayed message
                // is better than a lost one.
                (Lane::Control, Some(other)) => other.send(message),
                _ => Err(NotQueued::Unconnected(message)),
            };
        }
        if sent.is_err() {
            self.shared.traffic.with(to).unsent();
        }
        match sent {
            Ok(()) => {}
            Err(NotQueued::Unconnected(message)) => {
                // Heartbeats on the control lane still succeed, so the leader would not notice the
                // loss.
                if matches!(&message.body, Body::AppendEntries(append) if !append.entries.is_empty())
                {
                    self.shared.inbox.unreachable(to);
                }
                self.shared.inbox.not_sent(to, message);
            }
            Err(NotQueued::Full(message)) => {
                self.shared.inbox.unreachable(to);
                self.shared.inbox.not_sent(to, message);
            }
        }
    }

    fn set_members(&mut self, membership: &Arc<Membership>) {
        self.shared.set_members(membership);
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        let (keep, cancelled) = oneshot::channel();
        let SnapshotTransfer { to, session, .. } = transfer;
        let unsent = Arc::new(bulk::Unsent::default());
        let task = bulk::send(Arc::clone(&self.shared), transfer, Arc::clone(&unsent), cancelled);
        self.transfers.insert(to, Transfer { session, unsent, _keep: keep });
        self.shared.spawn(task);
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        if self.transfers.get(&to).is_some_and(|transfer| transfer.session == session) {
            self.transfers.remove(&to);
        }
    }

    fn tell_hashes(&mut self, hashes: &[AppliedHash]) {
        let mut encoded = Vec::new();
        encode_hashes(hashes, &mut encoded);
        let encoded = Bytes::from(encoded);
        let table = self.shared.table();
        for lane in table.data_node_lanes() {
            lane.send_frame(encoded.clone());
        }
    }

    fn send_extension(&mut self, to: NodeId, extension: &Extension) -> bool {
        let table = self.shared.table();
        if let Some(lane) = table.lane(to, Lane::Control) {
            let mut encoded = Vec::new();
            encode_extension(extension, &mut encoded);
            lane.send_frame(encoded.into());
        }
        true
    }

    fn backlogs(&self) -> Vec<PeerBacklog> {
        let table = self.shared.table();
        let backlogs = table.backlogs().map(|(peer, [control, append])| {
            let transfer = self.transfers.get(&peer);
            let snapshot = transfer.map(|transfer| transfer.unsent.backlog()).unwrap_or_default();
            PeerBacklog { peer, control, append, snapshot }
        });
        backlogs.collect()
    }

    fn traffic(&self) -> Vec<PeerTraffic> {
        self.shared.traffic.of(&self.shared.table())
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(mut tasks) = self.take_tasks() {
                tasks.shutdown().await;
            }
            self.shared.receiving.close().await;
            self.shared.guard.save().await;
        })
    }
}

impl Drop for TcpLinks {
    fn drop(&mut self) {
        // Break the reference cycle between the tasks and the shared state.
        drop(self.take_tasks());
    }
}
