//! The network between the nodes.
//!
//! A node uses a [`TcpTransport`] unless you pass another [`Transport`]. The default transport also runs
//! over your own [`Streams`]. See the guides to [peer connections](crate::guides::peer_connections) and
//! [custom transports](crate::guides::storage_and_transports).
//!
//! Messages may be lost, delayed, duplicated or reordered. They must not be altered or delivered to
//! the wrong node.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kontiki_log::{KnownPeers, move_removed_peers};
use kontiki_raft::{
    Body, Change, Entry, EntryId, Envelope, Extension, Membership, Message, NodeId, Proposal,
    Purpose, Session, SnapshotMeta, StoreId,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tracing::Span;

pub(crate) mod channel;
pub(crate) mod guard;
pub(crate) mod isolation;
pub(crate) mod tcp;

use self::isolation::Isolation;
pub use self::tcp::{AcceptError, Discovered, Streams, TcpTransport, discover};
use crate::{
    Fault, Fence, ProposeError,
    clock::BoxFuture,
    error::with_causes,
    machine::applied_hash::AppliedHash,
    node_logic::lifecycle::enroll::Enrollment,
    storage::{SnapshotStore, SnapshotTransfer},
};
pub use crate::{error::discover::DiscoverError, node_logic::transfer::outgoing::Backlog};

/// The span for all log events of a group.
pub(crate) fn group_span(group: &str) -> Span {
    tracing::error_span!("kontiki", group)
}

/// Returns the current span if it is a group span. Long-lived tasks must not inherit a caller's
/// span.
pub(crate) fn current_group() -> Span {
    let span = Span::current();
    let is_group = span.metadata().is_some_and(|of| of.target() == module_path!());
    if is_group { span } else { Span::none() }
}

/// A pluggable network transport. See [`Builder::transport`](crate::Builder::transport).
#[doc(alias = "network")]
pub trait Transport: fmt::Debug + Send + 'static {
    /// Starts listening and connecting to peers. Called on the node's runtime.
    ///
    /// Cancel safety: dropping the future must stop everything it started.
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>>;

    /// Asks `peers` for the identity of the member at `address`, failing after the timeout
    /// `patience`. Called before [`start`](Self::start) on the first start of a
    /// [joining](crate::Builder::join) node. Peers can compute the response with
    /// [`Discovered::find`].
    ///
    /// The default implementation uses the TCP transport's discovery protocol.
    ///
    /// Cancel safety: dropping the future must release all its resources.
    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        patience: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        Box::pin(discover(peers, address, patience))
    }
}

/// A running transport.
#[doc(alias = "connections")]
pub trait Links: fmt::Debug + Send + 'static {
    /// Sends a message without blocking. If the message is dropped, call [`Inbox::unreachable`]. If
    /// it definitely was not sent, also call [`Inbox::not_sent`].
    fn send(&mut self, envelope: Envelope);

    /// Updates the set of peers and their addresses. Must not block.
    fn set_members(&mut self, membership: &Arc<Membership>);

    /// Starts sending a snapshot from [`Local::snapshots`], concurrently with messages. A new
    /// transfer replaces an earlier one to the same peer. Report each transfer's result exactly
    /// once with [`Inbox::snapshot_sent`]. Must not block.
    fn send_snapshot(&mut self, transfer: SnapshotTransfer);

    /// Cancels the transfer of `session` if it is still running. Must not block.
    fn cancel_snapshot(&mut self, to: NodeId, session: Session);

    /// Broadcasts this node's state hashes for divergence detection. The receiver passes them to
    /// [`Inbox::hashes`]. Delivery is best effort. Must not block.
    ///
    /// The default implementation does nothing, which disables divergence detection for this node.
    #[doc(alias("send_hashes", "broadcast_hashes"))]
    fn tell_hashes(&mut self, hashes: &[AppliedHash]) {
        let _ = hashes;
    }

    /// Sends an extension, such as a health report. The receiver passes it to [`Inbox::extension`].
    /// Delivery is best effort. Must not block.
    ///
    /// Returns `false` if the peer is known not to support extensions. For a peer that is merely
    /// unreachable, drop the extension and return `true`.
    ///
    /// The default implementation returns `false`. The leader then judges its peers only by their
    /// replies, so it may promote a learner that cannot apply its log, and only the leader can report
    /// the cluster's [health](crate::Raft::health). Requests at a follower also take a second round trip.
    fn send_extension(&mut self, to: NodeId, extension: &Extension) -> bool {
        let _ = (to, extension);
        false
    }

    /// Returns the send queue sizes of each peer. Polled once per second for metrics. Empty by
    /// default.
    fn backlogs(&self) -> Vec<PeerBacklog> {
        Vec::new()
    }

    /// Returns the traffic counters of each peer. Polled once per second for metrics. Empty by
    /// default.
    fn traffic(&self) -> Vec<PeerTraffic> {
        Vec::new()
    }

    /// Stops the transport. The future completes once all resources are released.
    fn close(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// The data queued for one peer that has not been written to a connection yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerBacklog {
    /// The peer's ID.
    pub peer: NodeId,
    /// Messages queued on [`Lane::Control`].
    pub control: Backlog,
    /// Messages queued on [`Lane::Append`].
    pub append: Backlog,
    /// Snapshot chunks that the peer has not written yet.
    pub snapshot: Backlog,
}

/// Traffic counters for one peer since the transport started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTraffic {
    /// The peer's ID.
    pub peer: NodeId,
    /// Bytes sent to the peer.
    pub sent_bytes: u64,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Messages dropped because the peer was disconnected or its queue was full.
    pub unsent_messages: u64,
    /// Whether [`Lane::Control`] is connected.
    pub is_connected: bool,
    /// The number of times that connection was lost.
    pub disconnections: u64,
}

/// The local node's identity and configuration, as passed to a transport.
#[derive(Clone, Debug)]
pub struct Local {
    /// The node ID.
    pub id: NodeId,
    /// The cluster ID. Reject peers with a different one.
    pub cluster: u64,
    /// The ID of the data directory.
    pub store: StoreId,
    /// The listen address.
    pub listen: String,
    /// The members and their addresses at startup. [`Links::set_members`] reports changes.
    pub membership: Arc<Membership>,
    /// The store IDs recorded for peers.
    pub known_stores: Arc<KnownStores>,
    /// The snapshot storage. If `None`, the node cannot send or receive snapshots.
    pub snapshots: Option<Arc<dyn SnapshotStore>>,
    /// The maximum size of an encoded message.
    pub message_bytes_max: usize,
}

impl Local {
    /// Checks that peer `id` has not lost its data, given the current `membership` and the store ID
    /// that the peer presented. Call this for each new connection. It may block.
    ///
    /// After [`StoreCheck::Same`], call [`Inbox::peer_store`]. Otherwise, deliver nothing from that
    /// peer. After [`StoreCheck::Changed`], also make the peer call [`Inbox::refused`] with
    /// [`Fault::StoreChanged`].
    #[must_use]
    pub fn check_peer(&self, membership: &Membership, id: NodeId, store: StoreId) -> StoreCheck {
        let known = match membership.member(id).and_then(|member| member.store) {
            None if membership.replicas().contains(&id) => {
                return self.known_stores.check(id, store);
            }
            None if membership.has_removed(id) => self.known_stores.of_removed(id),
            None => self.known_stores.known(id),
            bound => bound,
        };
        known
            .filter(|known| *known != store)
            .map_or(StoreCheck::Same, |known| StoreCheck::Changed { known })
    }

    /// Responds to the discovery request of the node at `address`, given the current `membership`.
    /// Unlike [`Discovered::find`], this considers store IDs that the membership does not record.
    ///
    /// # Errors
    ///
    /// Fails if no member has the address, or if that member has already been started.
    pub fn introduce(
        &self,
        membership: &Arc<Membership>,
        address: &str,
    ) -> Result<Discovered, DiscoverError> {
        let found = Discovered::find(self.cluster, membership, address)?;
        // A leader does not record its own store ID.
        if found.id == self.id || self.known_stores.known(found.id).is_some() {
            return Err(DiscoverError::Bound { address: address.to_owned(), id: found.id });
        }
        Ok(found)
    }
}

/// The store ID recorded for each peer. A peer that reconnects with a different ID has lost its
/// data directory, including its votes and acknowledged entries.
#[derive(Debug)]
pub struct KnownStores(Mutex<Registry>);

#[derive(Debug)]
enum Registry {
    File(KnownPeers),
    Memory { stores: BTreeMap<NodeId, StoreId>, removed: BTreeMap<NodeId, StoreId> },
}

/// The result of [`KnownStores::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a transport must handle every variant")]
pub enum StoreCheck {
    /// The store ID matches, or the peer is new.
    Same,
    /// The store ID differs from the recorded one.
    Changed {
        /// The recorded store ID.
        known: StoreId,
    },
    /// The peer is new, but its store ID could not be written to disk.
    Unrecorded,
}

impl KnownStores {
    /// Creates a registry that persists across restarts.
    #[must_use]
    pub fn in_file(peers: KnownPeers) -> Self {
        Self(Mutex::new(Registry::File(peers)))
    }

    /// Creates an in-memory registry, for nodes without a data directory.
    #[must_use]
    pub fn in_memory() -> Self {
        Self(Mutex::new(Registry::Memory { stores: BTreeMap::new(), removed: BTreeMap::new() }))
    }

    /// Returns the store ID recorded for `id`, if any.
    #[must_use]
    pub fn known(&self, id: NodeId) -> Option<StoreId> {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.store(id),
            Registry::Memory { stores, .. } => stores.get(&id).copied(),
        }
    }

    /// Returns the store ID of a removed member, whether or not its removal has been recorded.
    fn of_removed(&self, id: NodeId) -> Option<StoreId> {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.store(id).or(peers.removed_store(id)),
            Registry::Memory { stores, removed } => stores.get(&id).or(removed.get(&id)).copied(),
        }
    }

    /// Records the removals of the committed `membership`. `own` is this node. May block on disk I/O.
    #[doc(hidden)] // public for the simulator
    pub fn follow(&self, own: NodeId, membership: &Membership) {
        match &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => {
                if let Err(error) = peers.follow(own, membership) {
                    let error = with_causes(&error);
                    tracing::warn!(
                        id = %own, error,
                        "cannot delete removed members from the known peers file"
                    );
                }
            }
            Registry::Memory { stores, removed } => move_removed_peers(membership, stores, removed),
        }
    }

    /// Waits for a write that is in flight, and prevents later ones. A handshake on the blocking pool
    /// outlives its transport, and another node may own the directory by then.
    pub(crate) fn close(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Registry::Memory { stores: BTreeMap::new(), removed: BTreeMap::new() };
    }

    /// Returns whether no peers are recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.is_empty(),
            Registry::Memory { stores, .. } => stores.is_empty(),
        }
    }

    /// Compares `found` with the store ID recorded for `id`. A new peer is recorded durably, so
    /// this call may block.
    #[must_use]
    pub fn check(&self, id: NodeId, found: StoreId) -> StoreCheck {
        // An update that panicked has not changed the registry.
        let known = match &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.get_or_record(id, found),
            Registry::Memory { stores, .. } => Ok(*stores.entry(id).or_insert(found)),
        };
        match known {
            Ok(known) if known == found => StoreCheck::Same,
            Ok(known) => StoreCheck::Changed { known },
            Err(error) => {
                tracing::error!(
                    peer = %id, error = with_causes(&error),
                    "cannot record peer in the known peers file"
                );
                StoreCheck::Unrecorded
            }
        }
    }
}

/// One of the two connections to each peer. Control messages have their own, so that bulk data
/// cannot delay them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::exhaustive_enums, reason = "a transport has a queue for each")]
pub enum Lane {
    /// Heartbeats, votes, acknowledgements, read index messages and replies to forwarded proposals.
    /// These are small and latency sensitive.
    Control,
    /// Entries and proposals.
    Append,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Self; 2] = [Self::Control, Self::Append];

    /// Returns the lane for a message.
    #[must_use]
    pub fn of(message: &Message) -> Self {
        if message.is_bulk() { Self::Append } else { Self::Control }
    }
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Append => "append",
        })
    }
}

/// Returns the approximate encoded size of a message, as counted against queue limits.
#[must_use]
pub fn message_bytes(message: &Message) -> usize {
    const HEAD_BYTES: usize = 128;
    let body = match &message.body {
        Body::AppendEntries(append) => append.entries.iter().map(Entry::byte_len).sum(),
        Body::Propose(proposals) => {
            proposals.iter().map(|proposal: &Proposal| 16 + proposal.command.len()).sum()
        }
        Body::ChangeMembership { change, .. } => change.changes.iter().map(change_bytes).sum(),
        Body::ProposeReply(replies) => 32 * replies.len(),
        _ => 0, // the others have a fixed size
    };
    HEAD_BYTES + body
}

fn change_bytes(change: &Change) -> usize {
    const HEAD_BYTES: usize = 32;
    let body = match change {
        Change::AddLearner { address, context, .. }
        | Change::Replace { address, context, .. }
        | Change::Update { address, context, .. } => address.len() + context.len(),
        Change::Promote(_) | Change::Demote(_) | Change::Remove(_) => 0,
    };
    HEAD_BYTES + body
}

/// The handle through which a transport delivers messages and events to the node.
#[derive(Clone, Debug)]
pub struct Inbox {
    control: mpsc::Sender<Delivery>,
    append: mpsc::Sender<Delivery>,
    append_bytes: Arc<Semaphore>,
    notices: mpsc::UnboundedSender<Notice>,
    /// Incoming messages are dropped while this is on.
    pub(crate) isolation: Isolation,
}

/// A received message and its share of the inbox capacity.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) from: NodeId,
    pub(crate) message: Message,
    /// Released on drop.
    pub(crate) _permit: Option<OwnedSemaphorePermit>,
}

/// A transport event other than a Raft message.
#[derive(Debug)]
pub(crate) enum Notice {
    Unreachable(NodeId),
    Exited(NodeId),
    NotSent(Envelope),
    Fault(Fault),
    Refused(Fault),
    Fenced(Fence),
    Disputed(NodeId),
    Enroll(Enrollment, oneshot::Sender<Result<Arc<Membership>, ProposeError>>),
    SnapshotReceived { from: NodeId, meta: SnapshotMeta },
    SnapshotSent { to: NodeId, session: Session, sent: Option<EntryId> },
    SnapshotRefused(NodeId),
    PeerStore { id: NodeId, store: StoreId },
    Hashes { from: NodeId, hashes: Vec<AppliedHash> },
    Extension { from: NodeId, extension: Extension },
}

/// The node's end of an [`Inbox`].
#[derive(Debug)]
pub(crate) struct InboxReceiver {
    pub(crate) control: mpsc::Receiver<Delivery>,
    pub(crate) append: mpsc::Receiver<Delivery>,
    pub(crate) notices: mpsc::UnboundedReceiver<Notice>,
}

/// Capacity of the control queue. Its messages total at most a megabyte.
const CONTROL_MAX: usize = 4096;
/// Capacity of the append queue in messages.
const APPEND_MAX: usize = 4096;
/// Capacity of the append queue in bytes: two full replication windows.
const APPEND_BYTES_MAX: u32 = 32 << 20;

impl Inbox {
    pub(crate) fn new() -> (Self, InboxReceiver) {
        let (control, control_outlet) = mpsc::channel(CONTROL_MAX);
        let (append, append_outlet) = mpsc::channel(APPEND_MAX);
        let (notices, notices_outlet) = mpsc::unbounded_channel();
        let bytes = usize::try_from(APPEND_BYTES_MAX).expect("32 MiB fit in a usize");
        let append_bytes = Arc::new(Semaphore::new(bytes));
        let isolation = Isolation::default();
        let inbox = Self { control, append, append_bytes, notices, isolation };
        let outlet = InboxReceiver {
            control: control_outlet,
            append: append_outlet,
            notices: notices_outlet,
        };
        (inbox, outlet)
    }

    /// Delivers a message to the node. Waits while the queue is full, which applies backpressure to
    /// the sender.
    ///
    /// Cancel safety: if the future is dropped, the message is not delivered.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped.
    pub async fn deliver(&self, from: NodeId, message: Message) -> Result<(), Closed> {
        if self.isolation.is_on() {
            return Ok(()); // dropped, as in a network partition
        }
        let (lane, permit) = match Lane::of(&message) {
            Lane::Control => (&self.control, None),
            Lane::Append => {
                let bytes = u32::try_from(message_bytes(&message)).unwrap_or(u32::MAX);
                let permit = Arc::clone(&self.append_bytes)
                    .acquire_many_owned(bytes.min(APPEND_BYTES_MAX))
                    .await
                    .map_err(|_| Closed)?;
                (&self.append, Some(permit))
            }
        };
        lane.send(Delivery { from, message, _permit: permit }).await.map_err(|_| Closed)
    }

    /// Reports that a connection to the peer failed or a message was dropped. This hint makes the
    /// protocol retransmit sooner.
    pub fn unreachable(&self, id: NodeId) {
        self.notify(Notice::Unreachable(id));
    }

    /// Reports evidence that the peer's process has exited: all its connections closed and a new one
    /// was refused, or it reconnected as a new process. If it was the leader, this node campaigns
    /// without waiting for the election timeout.
    ///
    /// Do not report a timeout, or a peer whose messages still arrive. A wrong report is safe, but
    /// deposes the leader if a quorum makes it. A later message from the peer cancels the report, so
    /// deliver its remaining messages first.
    pub fn peer_exited(&self, id: NodeId) {
        if !self.isolation.is_on() {
            self.notify(Notice::Exited(id));
        }
    }

    /// Reports that a message was not sent and never will be. The node can then retry a forwarded
    /// proposal instead of reporting an unknown outcome. Reporting other messages is optional,
    /// because the protocol retransmits them.
    pub fn not_sent(&self, to: NodeId, message: Message) {
        if message.body.purpose() == Purpose::Propose {
            // A stopped node has already failed its requests.
            self.notify(Notice::NotSent(Envelope { to, message }));
        }
    }

    /// Reports that a peer has rejected this node's store ID. Call it for each rejected connection.
    ///
    /// The peer may be the one that is in the wrong cluster. [`Fault::StoreChanged`] therefore stops the
    /// node only on further evidence, and otherwise sets
    /// [`Status::disputed_peer`](crate::Status::disputed_peer). Any other fault stops the node at once.
    pub fn refused(&self, fault: Fault) {
        self.notify(Notice::Refused(fault));
    }

    /// Stops the node on evidence that the transport has weighed.
    pub(crate) fn stop(&self, fault: Fault) {
        self.notify(Notice::Fault(fault));
    }

    /// Stops the node because it is serving in the place of another.
    pub(crate) fn fenced(&self, cause: Fence) {
        self.notify(Notice::Fenced(cause));
    }

    /// Reports that `peer` has this cluster's ID but another history.
    pub(crate) fn disputed(&self, peer: NodeId) {
        self.notify(Notice::Disputed(peer));
    }

    /// Proposes the change, and returns the committed membership.
    pub(crate) async fn enroll(
        &self,
        enrollment: Enrollment,
    ) -> Result<Arc<Membership>, ProposeError> {
        let (reply, response) = oneshot::channel();
        self.notify(Notice::Enroll(enrollment, reply));
        response.await.unwrap_or(Err(ProposeError::Stopped(Fault::Shutdown)))
    }

    /// Reports that a snapshot from `from` is complete, verified and durable in
    /// [`Local::snapshots`].
    pub fn snapshot_received(&self, from: NodeId, meta: SnapshotMeta) {
        // A stopped node finds the snapshot when it restarts.
        self.notify(Notice::SnapshotReceived { from, meta });
    }

    /// Reports the end of a snapshot transfer. `sent` is the snapshot's last entry if the peer has
    /// stored it durably, and `None` otherwise.
    pub fn snapshot_sent(&self, to: NodeId, session: Session, sent: Option<EntryId>) {
        self.notify(Notice::SnapshotSent { to, session, sent });
    }

    /// Reports that `peer` cannot write the snapshot, before the end of its transfer is reported. The
    /// node may then send a newer one, which is smaller if data has been deleted.
    pub fn snapshot_refused(&self, peer: NodeId) {
        self.notify(Notice::SnapshotRefused(peer));
    }

    /// Delivers the state hashes that a peer sent with [`Links::tell_hashes`].
    pub fn hashes(&self, from: NodeId, hashes: Vec<AppliedHash>) {
        if !self.isolation.is_on() {
            self.notify(Notice::Hashes { from, hashes });
        }
    }

    /// Delivers an extension that a peer sent with [`Links::send_extension`].
    pub fn extension(&self, from: NodeId, extension: Extension) {
        if !self.isolation.is_on() {
            self.notify(Notice::Extension { from, extension });
        }
    }

    /// Reports a peer's store ID. Call this for each new connection until the membership records
    /// the ID.
    pub fn peer_store(&self, id: NodeId, store: StoreId) {
        self.notify(Notice::PeerStore { id, store });
    }

    fn notify(&self, notice: Notice) {
        drop(self.notices.send(notice)); // the node may have stopped
    }
}

/// The error returned when delivering a message to a stopped node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped")]
pub struct Closed;
