//! The transport traits, and the inbox through which a transport delivers messages.
//!
//! Messages may be lost, delayed, duplicated or reordered. They must not be altered or delivered to
//! the wrong node.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kontiki_log::{KnownPeers, PeerError};
use kontiki_raft::{
    Body, Change, Entry, EntryId, Envelope, Membership, Message, NodeId, Proposal, Purpose,
    Session, SnapshotMeta, StoreId,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::Span;

pub(crate) mod isolation;
mod snapshots;
pub(crate) mod tcp;

pub use snapshots::{
    CHUNK_BYTES_MAX, Reception, SnapshotOffer, SnapshotSink, SnapshotSource, SnapshotStore,
    SnapshotTransfer,
};

use crate::{
    AppliedHash, BoxFuture, DiscoverError, Discovered, Fault, Isolation, error::with_causes,
};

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

/// A way to reach other nodes. Plugged in with
/// [`Builder::transport`](crate::Builder::transport).
pub trait Transport: fmt::Debug + Send + 'static {
    /// Starts to listen and to connect. Called on the runtime that the node runs on.
    ///
    /// Cancel safety: what was started is stopped again.
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>>;

    /// Asks `peers` which member is at `address`, for a node that [joins](crate::Builder::join) and
    /// does not know its id yet. Called before [`start`](Self::start), and only if the node has
    /// never run. Peers can answer with [`Discovered::find`]. Gives up after `patience`.
    ///
    /// By default peers are asked as the default transport does it: over TCP.
    ///
    /// Cancel safety: nothing is left when the future is dropped.
    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        patience: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        Box::pin(crate::discover(peers, address, patience))
    }
}

/// A transport at work.
pub trait Links: fmt::Debug + Send + 'static {
    /// Sends a message, or drops it and tells [`Inbox::unreachable`], and [`Inbox::not_sent`] if
    /// it is certain that it was not sent. Never blocks.
    fn send(&mut self, envelope: Envelope);

    /// The membership in force has changed to this: whom to connect to, and where. Never blocks.
    fn set_members(&mut self, membership: &Arc<Membership>);

    /// Starts to send a snapshot of [`Local::snapshots`], beside all messages. For each call
    /// [`Inbox::snapshot_sent`] is told once how it ended. Another one to the same peer takes
    /// the place of the first. Never blocks.
    fn send_snapshot(&mut self, transfer: SnapshotTransfer);

    /// Ends the transfer of this session, if it has not ended yet. Never blocks.
    fn cancel_snapshot(&mut self, to: NodeId, session: Session);

    /// Tells all other members what this node has made of the log, so that one that has come to
    /// another state is found: there [`Inbox::hashes`] is told. Some may be lost. Never blocks.
    ///
    /// A transport that does not carry them leaves this node out of the comparison.
    fn tell_hashes(&mut self, hashes: &[AppliedHash]) {
        let _ = hashes;
    }

    /// What waits to be sent to each peer, for whoever measures. Asked once a second; a transport
    /// that does not know says nothing.
    fn backlogs(&self) -> Vec<PeerBacklog> {
        Vec::new()
    }

    /// What has gone to each peer and come from it, for whoever measures. Asked once a second; a
    /// transport that does not know says nothing.
    fn traffic(&self) -> Vec<PeerTraffic> {
        Vec::new()
    }

    /// Stops everything that was started. When the future is done nothing is left.
    fn close(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// What waits to be sent to one peer, and was not taken to be written to its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerBacklog {
    /// Which peer.
    pub peer: NodeId,
    /// Messages of [`Lane::Control`].
    pub control: Backlog,
    /// Messages of [`Lane::Append`].
    pub append: Backlog,
    /// Chunks of a snapshot that it has not written yet.
    pub snapshot: Backlog,
}

/// What has gone to one peer and come from it since the transport was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTraffic {
    /// Which peer.
    pub peer: NodeId,
    /// Bytes that were written to connections with it.
    pub sent_bytes: u64,
    /// Bytes that have come from it.
    pub received_bytes: u64,
    /// Messages that were dropped, for want of a connection or because too much waited.
    pub unsent_messages: u64,
    /// Whether there is a connection for [`Lane::Control`].
    pub is_connected: bool,
    /// How often that one was lost.
    pub disconnections: u64,
}

/// How much waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// How many messages or chunks.
    pub count: u64,
    /// What they take, about.
    pub bytes: u64,
}

/// Who this node is, for those who want to be sure.
#[derive(Clone, Debug)]
pub struct Local {
    /// Its id.
    pub id: NodeId,
    /// Its cluster: nodes of another one are refused.
    pub cluster: u64,
    /// Its data directory.
    pub store: StoreId,
    /// Where it listens.
    pub listen: String,
    /// Everyone, with addresses, until [`Links::set_members`] says otherwise.
    pub membership: Arc<Membership>,
    /// The data directories of its peers.
    pub known_stores: Arc<KnownStores>,
    /// Where snapshots are read and written. Without it none is sent or received.
    pub snapshots: Option<Arc<dyn SnapshotStore>>,
    /// No message is larger than this, encoded.
    pub message_bytes_max: usize,
}

/// The data directories that the peers were seen with: one that comes back with another was
/// wiped, and has forgotten what it promised (pitfall M7).
#[derive(Debug)]
pub struct KnownStores(Mutex<Registry>);

#[derive(Debug)]
enum Registry {
    File(KnownPeers),
    Memory(BTreeMap<NodeId, StoreId>),
}

/// What [`KnownStores::check`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a transport that overlooks one must not compile")]
pub enum StoreCheck {
    /// The peer has the data directory that it always had, or was not seen before.
    Same,
    /// It had another one before.
    Changed {
        /// Which.
        known: StoreId,
    },
    /// It was not seen before, and cannot be remembered: the disk refuses.
    Unrecorded,
}

impl KnownStores {
    /// Remembered in a file, over restarts.
    #[must_use]
    pub fn in_file(peers: KnownPeers) -> Self {
        Self(Mutex::new(Registry::File(peers)))
    }

    /// Remembered until this process ends, for nodes without a data directory.
    #[must_use]
    pub fn in_memory() -> Self {
        Self(Mutex::new(Registry::Memory(BTreeMap::new())))
    }

    /// The data directory that `id` was seen with first, if it is remembered.
    #[must_use]
    pub fn known(&self, id: NodeId) -> Option<StoreId> {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.store(id),
            Registry::Memory(stores) => stores.get(&id).copied(),
        }
    }

    /// Drops the peers removed by the committed `membership`. `own` is this node. May block on disk
    /// I/O.
    pub(crate) fn follow(&self, own: NodeId, membership: &Membership) {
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
            Registry::Memory(stores) => stores.retain(|&id, _| !membership.has_removed(id)),
        }
    }

    /// Whether no peer is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => peers.is_empty(),
            Registry::Memory(stores) => stores.is_empty(),
        }
    }

    /// Whether `id` may come with the data directory `found`. Remembers a peer that is seen for
    /// the first time, durably before this returns: so it may block.
    #[must_use]
    pub fn check(&self, id: NodeId, found: StoreId) -> StoreCheck {
        // An update that panicked has not changed the registry.
        match &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Registry::File(peers) => match peers.check_or_remember(id, found) {
                Ok(()) => StoreCheck::Same,
                Err(PeerError::StoreChanged(changed)) => {
                    StoreCheck::Changed { known: changed.known }
                }
                Err(error) => {
                    tracing::error!(
                        peer = %id, error = with_causes(&error),
                        "cannot record peer in the known peers file"
                    );
                    StoreCheck::Unrecorded
                }
            },
            Registry::Memory(stores) => match *stores.entry(id).or_insert(found) {
                known if known == found => StoreCheck::Same,
                known => StoreCheck::Changed { known },
            },
        }
    }
}

/// One of the two connections to each peer. Control messages have their own, so that bulk data
/// cannot delay them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::exhaustive_enums, reason = "a transport has a queue for each")]
pub enum Lane {
    /// Heartbeats, votes, acknowledgements, read indexes, answers to what was passed on: small,
    /// and late ones cost leaders, or keep clients waiting.
    Control,
    /// Entries and proposals.
    Append,
}

impl Lane {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Control, Self::Append];

    /// The lane of a message.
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

/// What a message takes of every bound, in bytes. About its encoded size.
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

/// Where a transport puts what arrives.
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
    pub(crate) _room: Option<OwnedSemaphorePermit>,
}

/// A transport event other than a Raft message.
#[derive(Debug)]
pub(crate) enum Notice {
    Unreachable(NodeId),
    NotSent(Envelope),
    Fault(Fault),
    SnapshotReceived { from: NodeId, meta: SnapshotMeta },
    SnapshotSent { to: NodeId, session: Session, sent: Option<EntryId> },
    PeerStore { id: NodeId, store: StoreId },
    Hashes { from: NodeId, hashes: Vec<AppliedHash> },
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

    /// Hands a message to the node. Waits while the node has too much to do: that is how
    /// back-pressure reaches the sender.
    ///
    /// Cancel safety: when the future is dropped the message is not delivered.
    ///
    /// # Errors
    ///
    /// When the node has stopped.
    pub async fn deliver(&self, from: NodeId, message: Message) -> Result<(), Closed> {
        if self.isolation.is_on() {
            return Ok(()); // dropped, as in a network partition
        }
        let (lane, room) = match Lane::of(&message) {
            Lane::Control => (&self.control, None),
            Lane::Append => {
                let bytes = u32::try_from(message_bytes(&message)).unwrap_or(u32::MAX);
                let room = Arc::clone(&self.append_bytes)
                    .acquire_many_owned(bytes.min(APPEND_BYTES_MAX))
                    .await
                    .map_err(|_| Closed)?;
                (&self.append, Some(room))
            }
        };
        lane.send(Delivery { from, message, _room: room }).await.map_err(|_| Closed)
    }

    /// A connection to this peer broke, or a message to it was dropped. A hint: the protocol
    /// sends again sooner than it would otherwise.
    pub fn unreachable(&self, id: NodeId) {
        // The node may have stopped.
        drop(self.notices.send(Notice::Unreachable(id)));
    }

    /// This message was certainly not sent to this peer, and will not be. What was passed on to the
    /// leader for a client can then be tried again, instead of being unknown when it is not
    /// answered. Other messages are repeated anyway, and need not be spoken of.
    pub fn not_sent(&self, to: NodeId, message: Message) {
        if message.body.purpose() == Purpose::Propose {
            // A stopped node has already failed its requests.
            drop(self.notices.send(Notice::NotSent(Envelope { to, message })));
        }
    }

    /// A peer knows this node by another data directory. The node stops.
    pub fn refused(&self, fault: Fault) {
        // The node may have stopped already.
        drop(self.notices.send(Notice::Fault(fault)));
    }

    /// A snapshot from this peer is whole, verified and durable in [`Local::snapshots`].
    pub fn snapshot_received(&self, from: NodeId, meta: SnapshotMeta) {
        // A stopped node finds the snapshot when it restarts.
        drop(self.notices.send(Notice::SnapshotReceived { from, meta }));
    }

    /// The transfer of this session has ended: `sent` is the last entry of the snapshot if the
    /// peer has all of it, durably.
    pub fn snapshot_sent(&self, to: NodeId, session: Session, sent: Option<EntryId>) {
        // The node may have stopped.
        drop(self.notices.send(Notice::SnapshotSent { to, session, sent }));
    }

    /// This peer has told what it has made of the log, by [`Links::tell_hashes`].
    pub fn hashes(&self, from: NodeId, hashes: Vec<AppliedHash>) {
        if !self.isolation.is_on() {
            // The node may have stopped.
            drop(self.notices.send(Notice::Hashes { from, hashes }));
        }
    }

    /// A peer was met with this data directory. Told for each new connection, until the
    /// membership says which one it is.
    pub fn peer_store(&self, id: NodeId, store: StoreId) {
        // The node may have stopped.
        drop(self.notices.send(Notice::PeerStore { id, store }));
    }
}

/// The node has stopped: there is nobody to deliver to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped")]
pub struct Closed;
