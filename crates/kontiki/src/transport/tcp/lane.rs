//! Outbound connections. One task per peer and lane connects, batches queued messages into writes,
//! and reconnects after failures.
//!
//! Nothing is queued while disconnected, because the messages would be stale on reconnect.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use kontiki_raft::{Bytes, Message, NodeId};
use tokio::{
    io::AsyncWriteExt,
    sync::{
        Notify, mpsc,
        oneshot::{self, error::TryRecvError},
    },
    time::{Instant, sleep, timeout},
};

use super::{
    Shared,
    accept::{self, Source},
    addresses::{PeerAddresses, Race},
    bulk,
    handshake::{self, Channel, HandshakeError, Welcome},
    keepalive::{self, Keepalive, PING},
    outage::Outage,
    outdated::Outdated,
    stream::{Reader, Stream, Writer, split},
    traffic::PeerCounts,
};
use crate::{
    codec::{self, frame},
    node_logic::lifecycle::{history::History, lineage::Lineage},
    platform::lock,
    transport::{Backlog, Lane, message_bytes},
};

/// The event loop's end of a lane's queue.
#[derive(Debug)]
pub(super) struct LaneSender {
    queue: mpsc::Sender<Message>,
    /// Frames other than Raft messages.
    frames: mpsc::Sender<Bytes>,
    gauge: Arc<LaneState>,
    queue_bytes_max: usize,
}

/// State shared by both ends of the queue.
#[derive(Debug, Default)]
pub(super) struct LaneState {
    is_connected: AtomicBool,
    queued_bytes: AtomicUsize,
    /// Ends the reconnect backoff when the peer is known to be up.
    peer_is_up: Notify,
    /// The latest inbound connection on which the peer listens. Used if dialing fails.
    reverse_path: Mutex<Option<ReversePath>>,
}

/// The write half of an inbound connection.
#[derive(Debug)]
pub(super) struct ReversePath {
    /// The receiving task sends its pings through this while the lane does not hold it.
    pub(super) writer: Arc<tokio::sync::Mutex<Writer>>,
    /// Its sender is dropped when the connection has ended.
    pub(super) ended: oneshot::Receiver<()>,
}

/// Why a message was not queued. It was not sent.
#[derive(Debug)]
pub(super) enum NotQueued {
    /// Disconnected. This was already reported; reporting it per message would trigger useless
    /// retransmissions.
    Unconnected(Message),
    /// The queue is full.
    Full(Message),
}

/// The sending task of one lane.
#[derive(Debug)]
pub(super) struct LaneTask {
    shared: Arc<Shared>,
    peer: NodeId,
    address: String,
    addresses: Arc<PeerAddresses>,
    lane: Lane,
    queue: mpsc::Receiver<Message>,
    frames: mpsc::Receiver<Bytes>,
    gauge: Arc<LaneState>,
    counts: Arc<PeerCounts>,
    /// Encoded frames for the next write.
    out: Vec<u8>,
    /// The last connection error, to avoid logging it repeatedly.
    last_error: String,
    /// Whether the fallback to the inbound connection has been logged.
    has_warned: bool,
    backoff: Backoff,
    outage: Outage,
}

/// The first frame on a lane, followed by the sender's [level](handshake::LEVEL). The sender also
/// reads from this connection.
pub(super) const LISTENS: &[u8] = b"listens";
/// A transport-level frame that asks the peer to connect and fetch a snapshot.
pub(super) const FETCH: &[u8] = b"fetch";
/// A transport-level frame with what the sender knows about its cluster's lineage. It precedes all
/// messages on a connection, and follows each change.
pub(super) const LINEAGE: &[u8] = b"lineage";
/// A transport-level frame with the positions of the sender's memberships. It precedes all messages on
/// a connection, and follows each change.
pub(super) const HISTORY: &[u8] = b"history";
/// Queue capacity per lane. Larger than the replication window.
const QUEUE_MAX: usize = 1024;
/// Queue capacity for other frames. It exceeds a follower's read requests in flight. Frames are
/// repeated, so a drop only causes a delay.
const FRAMES_MAX: usize = 32;
/// Byte limit per lane: two replication windows. A single larger message is also accepted.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// Flush threshold, about the size of a socket buffer.
const WRITE_BYTES: usize = 256 << 10;
/// The capacity that the write buffer keeps. It holds the largest usual message.
const KEPT_BYTES: usize = 2 << 20;
/// Time limit for the handshake reply.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial backoff. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

impl LaneSender {
    pub(super) fn new(
        shared: &Arc<Shared>,
        peer: NodeId,
        (address, addresses): (&str, &Arc<PeerAddresses>),
        lane: Lane,
    ) -> (Self, LaneTask) {
        let gauge = Arc::new(LaneState::default());
        let (queue, outlet) = mpsc::channel(QUEUE_MAX);
        let (frames, frames_outlet) = mpsc::channel(FRAMES_MAX);
        let task = LaneTask {
            shared: Arc::clone(shared),
            peer,
            address: address.to_owned(),
            addresses: Arc::clone(addresses),
            lane,
            queue: outlet,
            frames: frames_outlet,
            gauge: Arc::clone(&gauge),
            counts: shared.traffic.with(peer),
            out: Vec::new(),
            last_error: String::new(),
            has_warned: false,
            backoff: Backoff::new(shared.incarnation ^ peer.get()),
            outage: Outage::default(),
        };
        let queue_bytes_max = QUEUE_BYTES_MAX.min(2 * shared.local.message_bytes_max);
        (Self { queue, frames, gauge, queue_bytes_max }, task)
    }

    /// Ends the reconnect backoff.
    pub(super) fn wake(&self) {
        self.gauge.peer_is_up.notify_one();
    }

    /// Registers an inbound connection on which the peer listens.
    pub(super) fn offer(&self, reverse_path: ReversePath) {
        *lock(&self.gauge.reverse_path) = Some(reverse_path);
        self.wake();
    }

    /// Releases the inbound connection if it has closed.
    pub(super) fn withdraw(&self) {
        let mut reverse_path = lock(&self.gauge.reverse_path);
        if reverse_path
            .as_mut()
            .is_some_and(|way| way.ended.try_recv() == Err(TryRecvError::Closed))
        {
            *reverse_path = None;
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.gauge.is_connected.load(Ordering::Relaxed)
    }

    /// The current queue size.
    pub(super) fn backlog(&self) -> Backlog {
        let count = self.queue.max_capacity() - self.queue.capacity();
        let bytes = self.gauge.queued_bytes.load(Ordering::Relaxed);
        let [count, bytes] = [count, bytes].map(|size| u64::try_from(size).unwrap_or(u64::MAX));
        Backlog { count, bytes }
    }

    /// Queues a frame. Returns `false` if the lane is disconnected or full.
    pub(super) fn send_frame(&self, payload: Bytes) -> bool {
        self.is_connected() && self.frames.try_send(payload).is_ok()
    }

    /// Queues a message, or returns it on failure.
    pub(super) fn send(&self, message: Message) -> Result<(), NotQueued> {
        if !self.gauge.is_connected.load(Ordering::Relaxed) {
            return Err(NotQueued::Unconnected(message));
        }
        let bytes = message_bytes(&message);
        let queued_bytes = self.gauge.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let has_capacity = queued_bytes == 0 || queued_bytes + bytes <= self.queue_bytes_max;
        let refused = if has_capacity {
            self.queue.try_send(message).map_err(mpsc::error::TrySendError::into_inner)
        } else {
            Err(message)
        };
        refused.map_err(|message| {
            self.gauge.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            NotQueued::Full(message)
        })
    }
}

impl LaneTask {
    /// Keeps the lane connected until the sender is dropped.
    pub(super) async fn run(mut self) {
        loop {
            let started = Instant::now();
            let connected = self.connect().await;
            // Such a peer accepts every attempt and dials back, so the two would wake each other.
            let is_foreign =
                matches!(connected, Err(HandshakeError::Lineage(_) | HandshakeError::Outdated(_)));
            let end = match connected {
                Ok((reader, mut writer, received)) => {
                    let ended = listen(Arc::clone(&self.shared), self.peer, reader, received);
                    let end = self.run_connection(&mut writer, ended).await;
                    self.outage.on_closed(Instant::now(), true);
                    end
                }
                Err(error) => {
                    self.detect_exit(started, &error);
                    self.report(&error);
                    self.answer().await
                }
            };
            if matches!(end, Err(LaneClosed)) || self.queue.is_closed() {
                return;
            }
            let pause =
                self.outage.take_delay(Instant::now()).unwrap_or_else(|| self.backoff.next());
            tokio::select! {
                () = sleep(pause) => {}
                () = self.gauge.peer_is_up.notified(), if !is_foreign => {}
            }
        }
    }

    /// Notifies the node if a failed connection attempt shows that the peer's process has exited.
    fn detect_exit(&mut self, started: Instant, error: &HandshakeError) {
        if let HandshakeError::Io(error) = error
            && self.lane == Lane::Control
            && self.outage.on_failed(started, Instant::now(), error)
            && !self.shared.table().has_connection(self.peer)
        {
            self.outage.on_exit_reported();
            self.shared.inbox.peer_exited(self.peer);
        }
    }

    /// Sends on an inbound connection if the peer listens on it. A firewall may allow connections
    /// in one direction only.
    async fn answer(&mut self) -> Result<(), LaneClosed> {
        let Some(ReversePath { writer, ended }) = lock(&self.gauge.reverse_path).take() else {
            return Ok(());
        };
        if !std::mem::replace(&mut self.has_warned, true) {
            let (peer, address, lane) = (self.peer, &self.address, self.lane);
            tracing::warn!(
                %peer, %address, %lane,
                "cannot connect to peer; using its inbound connections instead. Check that its \
                 peer port is reachable, because other members may need to connect to it",
            );
        }
        let ended = async { drop(ended.await) };
        let end = self.run_connection(&mut *writer.lock().await, ended).await;
        self.outage.on_closed(Instant::now(), false);
        end
    }

    /// Sends until the connection ends.
    async fn run_connection(
        &mut self,
        writer: &mut Writer,
        ended: impl Future<Output = ()>,
    ) -> Result<(), LaneClosed> {
        self.backoff.reset();
        let (peer, lane) = (self.peer, self.lane);
        tracing::debug!(%peer, %lane, "connected");
        self.last_error.clear();
        self.gauge.is_connected.store(true, Ordering::Relaxed);
        // The connection must also be able to end during a write that is blocked.
        let end = tokio::select! {
            biased;
            end = self.pump(writer) => end,
            () = ended => Err(io::ErrorKind::ConnectionReset.into()),
        };
        self.gauge.is_connected.store(false, Ordering::Relaxed);
        if lane == Lane::Control {
            self.counts.disconnected();
        }
        self.discard();
        match end {
            Ok(()) => return Err(LaneClosed),
            Err(error) => tracing::debug!(
                %peer, %lane, %error, "connection lost",
            ),
        }
        self.shared.inbox.unreachable(self.peer);
        Ok(())
    }

    async fn connect(&self) -> Result<(Reader, Writer, BytesMut), HandshakeError> {
        let channel = Channel::Messages(self.lane);
        let mut race = self.addresses.race();
        if self.lane == Lane::Control && self.outage.awaits_evidence(Instant::now()) {
            race.stop_at_last_address();
        }
        let (mut stream, received) = dial_with(&self.shared, self.peer, race, channel).await?;
        let mut out = Vec::new();
        put_listens(&mut out);
        stream.write_all(&out).await?;
        stream.flush().await?;
        let (reader, writer) = split(stream);
        Ok((reader, writer, received))
    }

    /// Sends queued messages until the connection fails. Returns `Ok` when the queue closes.
    async fn pump(&mut self, writer: &mut Writer) -> io::Result<()> {
        let mut pings = keepalive::ticks(self.shared.times.ping);
        let mut messages = Vec::new();
        let mut record = self.shared.guard.subscribe();
        record.mark_changed();
        let mut summary = self.shared.guard.subscribe_history();
        summary.mark_changed();
        loop {
            tokio::select! {
                biased;
                Ok(()) = record.changed() => {
                    let lineage = record.borrow_and_update().lineage;
                    put_lineage(&mut self.out, lineage);
                }
                Ok(()) = summary.changed() => {
                    let history = summary.borrow_and_update().history;
                    // A history without marks proves nothing, and the receiver keeps none.
                    if history != History::default() {
                        put_history(&mut self.out, history);
                    }
                }
                // These come first, so that a busy queue does not starve them.
                Some(payload) = self.frames.recv() => {
                    frame::put_frame(&mut self.out, |out| out.extend_from_slice(&payload));
                }
                count = self.queue.recv_many(&mut messages, QUEUE_MAX) => if count == 0 {
                    return Ok(());
                },
                _ = pings.tick() => keepalive::put_ping(&mut self.out),
            }
            let bytes = messages.iter().map(message_bytes).sum();
            self.gauge.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            for message in messages.drain(..) {
                self.encode(&message);
                if WRITE_BYTES <= self.out.len() {
                    writer.write_all(&self.out).await?;
                    self.counts.sent(self.out.len());
                    self.out.clear();
                }
            }
            writer.write_all(&self.out).await?;
            writer.flush().await?;
            self.counts.sent(self.out.len());
            self.out.clear();
            self.out.shrink_to(KEPT_BYTES);
        }
    }

    fn encode(&mut self, message: &Message) {
        let start = self.out.len();
        frame::put_frame(&mut self.out, |out| codec::encode(message, out));
        let bytes = self.out.len() - start - frame::HEADER_BYTES;
        if self.shared.local.message_bytes_max < bytes {
            let peer = self.peer;
            tracing::error!(
                %peer, bytes, "dropping a message that exceeds the size limit",
            );
            self.out.truncate(start);
        }
    }

    /// Discards the messages queued for a failed connection.
    fn discard(&mut self) {
        self.out.clear();
        // Account for each message separately, because the node may be enqueuing concurrently.
        while let Ok(message) = self.queue.try_recv() {
            self.gauge.queued_bytes.fetch_sub(message_bytes(&message), Ordering::Relaxed);
            self.counts.unsent();
            self.shared.inbox.not_sent(self.peer, message);
        }
    }

    /// Logs a connection error once, and acts on a refusal.
    fn report(&mut self, error: &HandshakeError) {
        let peer = self.peer;
        match error {
            HandshakeError::Refused(refusal) => self.shared.on_rejected(peer, refusal),
            HandshakeError::Outdated(_) => return self.shared.outdated.on_refused(peer.get()),
            _ => {}
        }
        let text = crate::error::with_causes(error);
        let (address, lane) = (&self.address, self.lane);
        if text == self.last_error || self.shared.is_replacement(error) {
            tracing::debug!(
                %peer, %address, %lane, error = text, "cannot connect to peer",
            );
        } else if let HandshakeError::Io(error) = error
            && error.kind() != io::ErrorKind::PermissionDenied
        {
            tracing::info!(
                %peer, %address, %lane, error = text, "cannot connect to peer; retrying",
            );
        } else if error.is_wrong_node() {
            tracing::warn!(
                %peer, %address, %lane, error = text, "the address leads to another member; retrying",
            );
        } else {
            tracing::error!(
                %peer, %address, %lane, error = text, "peer handshake failed",
            );
        }
        self.last_error = text;
    }
}

/// The lane has been closed.
struct LaneClosed;

/// A transport-level frame that is not delivered to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkFrame {
    /// See [`LISTENS`].
    Listens { level: u64 },
    /// See [`FETCH`].
    Fetch,
    /// See [`LINEAGE`].
    Lineage(Lineage),
    /// See [`HISTORY`].
    History(History),
    /// See [`PING`].
    Ping,
}

impl LinkFrame {
    pub(super) fn decode(payload: &Bytes) -> Option<Self> {
        if *payload == *FETCH {
            return Some(Self::Fetch);
        }
        if *payload == *PING {
            return Some(Self::Ping);
        }
        if payload.starts_with(LINEAGE) {
            let mut reader = codec::Reader(payload.slice(LINEAGE.len()..));
            return Lineage::decode(&mut reader).ok().map(Self::Lineage);
        }
        if payload.starts_with(HISTORY) {
            let mut reader = codec::Reader(payload.slice(HISTORY.len()..));
            return History::decode(&mut reader).ok().map(Self::History);
        }
        if !payload.starts_with(LISTENS) {
            return None;
        }
        let mut reader = codec::Reader(payload.slice(LISTENS.len()..));
        Some(Self::Listens { level: reader.number().unwrap_or(0) })
    }
}

pub(super) fn put_listens(out: &mut Vec<u8>) {
    frame::put_frame(out, |out| {
        out.extend_from_slice(LISTENS);
        codec::put(out, handshake::LEVEL);
    });
}

pub(super) fn put_lineage(out: &mut Vec<u8>, lineage: Lineage) {
    frame::put_frame(out, |out| {
        out.extend_from_slice(LINEAGE);
        lineage.encode(out);
    });
}

pub(super) fn put_history(out: &mut Vec<u8>, history: History) {
    frame::put_frame(out, |out| {
        out.extend_from_slice(HISTORY);
        history.encode(out);
    });
}

/// Delivers messages received on an outbound connection. The peer sends only pings, unless it cannot
/// connect to this node.
async fn listen(shared: Arc<Shared>, peer: NodeId, mut reader: Reader, mut received: BytesMut) {
    let last_active_ms = AtomicU64::new(0);
    let mut on_fetch = || bulk::start_fetch(&shared, peer);
    let keepalive = Keepalive::new(shared.times.ping);
    let source = Source { from: peer, last_active_ms: &last_active_ms, keepalive: &keepalive };
    accept::receive(&mut reader, &mut received, source, &shared, &mut on_fetch).await;
}

/// Exponential backoff with jitter, so that nodes do not reconnect in lockstep.
#[derive(Debug)]
pub(super) struct Backoff {
    pause: Duration,
    random: u64,
}

impl Backoff {
    pub(super) fn new(seed: u64) -> Self {
        Self { pause: BACKOFF_MIN, random: seed }
    }

    /// Resets the delay after a successful attempt.
    pub(super) fn reset(&mut self) {
        self.pause = BACKOFF_MIN;
    }

    /// Returns a delay between 50% and 100% of the current backoff.
    pub(super) fn next(&mut self) -> Duration {
        // xorshift64 is sufficient for jitter.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let share = u32::from(self.random.to_le_bytes()[0]);
        let pause = self.pause;
        self.pause = (2 * pause).min(BACKOFF_MAX);
        pause / 2 + pause * share / (2 * 255)
    }
}

/// Connects to a peer and verifies its identity. Also returns any input that followed the welcome.
pub(super) async fn dial(
    shared: &Shared,
    peer: NodeId,
    addresses: &Arc<PeerAddresses>,
    channel: Channel,
) -> Result<(Stream, BytesMut), HandshakeError> {
    dial_with(shared, peer, addresses.race(), channel).await
}

async fn dial_with(
    shared: &Shared,
    peer: NodeId,
    mut race: Race,
    channel: Channel,
) -> Result<(Stream, BytesMut), HandshakeError> {
    let hello = shared.hello(peer, channel);
    let addresses = Arc::clone(race.addresses());
    let mut refused = None;
    loop {
        let (at, stream) = match race.next().await {
            Ok(connected) => connected,
            Err(error) => return Err(refused.unwrap_or(HandshakeError::Io(error))),
        };
        let mut received = BytesMut::new();
        let greeted = timeout(HANDSHAKE_TIMEOUT, async {
            let mut stream =
                shared.connector.connect(stream, &at, &addresses.texts_at(&at)).await?;
            let welcome = handshake::greet(&mut stream, &hello, &mut received).await?;
            Ok((stream, welcome))
        });
        let error = match greeted.await {
            Ok(Ok((stream, welcome))) => match verify(shared, peer, welcome).await {
                Ok(()) => {
                    addresses.found(at);
                    return Ok((stream, received));
                }
                Err(error) => error,
            },
            // The kernel resets the connections that an exiting process has not accepted yet.
            Ok(Err(error @ HandshakeError::Io(_))) if race.stops_at(&at) => return Err(error),
            Ok(Err(error)) => error,
            Err(_) => {
                refused = refused.or(Some(io::Error::from(io::ErrorKind::TimedOut).into()));
                continue;
            }
        };
        if let HandshakeError::Refused(refusal) = &error {
            // Anyone may use an address that the cluster has given up.
            if addresses.is_former(&at) && refusal.reveals_stranger(peer) {
                continue;
            }
            addresses.refused(&at);
            shared.redirect(&addresses, refusal);
            if channel == Channel::Messages(Lane::Control) {
                shared.claim(peer, &addresses, refusal).await;
            }
            // A fallback address is only a guess, and often leads to another member.
            if error.is_wrong_node() && !addresses.is_recorded(&at) {
                continue;
            }
        }
        // Try the other addresses. If all fail, a rejection is the most informative error.
        refused = Some(error);
    }
}

/// Checks the node that has accepted a connection to `peer`.
async fn verify(shared: &Shared, peer: NodeId, welcome: Welcome) -> Result<(), HandshakeError> {
    let Welcome { store, level, lineage } = welcome;
    if level < handshake::LEVEL_MIN {
        return Err(Outdated.into());
    }
    shared.outdated.on_accepted(peer.get());
    // The store comes first: a wiped node has another lineage too, and must be told that it is wiped.
    shared.check_store(peer, store).await.map_err(HandshakeError::Refused)?;
    shared.on_lineage(peer, Lineage::of_welcome(lineage))?;
    shared.on_accepted(peer);
    shared.table().set_store(peer, store);
    Ok(())
}
