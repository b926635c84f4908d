//! The sending half: one task for each peer and lane, which connects, sends what is queued in as
//! few writes as possible, and connects again when the connection breaks.
//!
//! While there is no connection nothing is queued: messages that wait for a peer to come back
//! are stale when it does, and the protocol sends better ones.

use std::{
    io,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use kontiki_raft::{Bytes, Message, NodeId};
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    sync::{
        Notify, mpsc,
        oneshot::{self, error::TryRecvError},
    },
    time::{sleep, timeout},
};

use super::{
    Shared, accept, bulk,
    handshake::{self, Channel, HandshakeError, Refusal},
    places::Places,
    stream::{Reader, Stream, Writer, split},
    traffic::PeerCounts,
};
use crate::{
    Backlog, Fault, Lane,
    codec::{self, frame},
    message_bytes, targets,
};

/// The queue of one lane, as the node loop sees it.
#[derive(Debug)]
pub(super) struct LaneSender {
    queue: mpsc::Sender<Message>,
    hashes: mpsc::Sender<Bytes>,
    gauge: Arc<Gauge>,
    queue_bytes_max: usize,
}

/// What both ends of a queue know.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    is_connected: AtomicBool,
    queued_bytes: AtomicUsize,
    /// Wakes the task when the peer has been heard of: it need not wait any longer.
    peer_is_up: Notify,
    /// The newest connection of the peer on which it listens, for when it cannot be reached.
    way_back: Mutex<Option<WayBack>>,
}

/// The other direction of a connection that the peer has made.
#[derive(Debug)]
pub(super) struct WayBack {
    pub(super) writer: Writer,
    /// Its sender is dropped when the connection has ended.
    pub(super) ended: oneshot::Receiver<()>,
}

/// Why a message was not queued. It was not sent.
#[derive(Debug)]
pub(super) enum NotQueued {
    /// There is no connection. The node was told when it broke: to tell it again for each message
    /// would make it send again, for nothing.
    Unconnected(Message),
    /// There is no room.
    Full(Message),
}

/// The sending task of one lane.
#[derive(Debug)]
pub(super) struct LaneTask {
    shared: Arc<Shared>,
    peer: NodeId,
    address: String,
    places: Arc<Places>,
    lane: Lane,
    queue: mpsc::Receiver<Message>,
    /// What this node has made of the log, encoded.
    hashes: mpsc::Receiver<Bytes>,
    gauge: Arc<Gauge>,
    counts: Arc<PeerCounts>,
    /// Encoded frames on their way into one write.
    out: Vec<u8>,
    /// The last reason for having no connection, so that it is said once and not every second.
    last_error: String,
    /// It was said that the peer cannot be reached and is answered.
    has_warned: bool,
    backoff: Backoff,
}

/// A peer from this level on answers on a connection that was made to it …
pub(super) const WAY_BACK_LEVEL: u64 = 3;
/// … when it was told this, in a frame of its own, which is no message. From [`FETCH_LEVEL`] on the
/// level of who listens follows.
pub(super) const LISTENS: &[u8] = b"listens";
/// A peer from this level on connects to us for a snapshot …
const FETCH_LEVEL: u64 = 4;
/// … when it hears this on its own connection.
pub(super) const FETCH: &[u8] = b"fetch";
/// Messages that wait in one lane. Above the window of the protocol.
const QUEUE_MAX: usize = 1024;
/// Encoded hashes that wait. There are some every second, and what is lost is made up for.
const HASHES_MAX: usize = 4;
/// A peer below this level does not know what hashes are.
const HASHES_LEVEL: u64 = 2;
/// Bytes that wait in one lane, beside a single larger message: two windows of the protocol.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// One write takes as much as has been encoded when this is passed. A socket buffer's worth.
const WRITE_BYTES: usize = 256 << 10;
/// Who accepts a connection says who they are within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the first failed attempt; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Data that the peer has not acknowledged for this long ends the connection. Without it the
/// kernel would go on for a quarter of an hour, at ever longer intervals.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

impl LaneSender {
    pub(super) fn new(
        shared: &Arc<Shared>,
        peer: NodeId,
        (address, places): (&str, &Arc<Places>),
        lane: Lane,
    ) -> (Self, LaneTask) {
        let gauge = Arc::new(Gauge::default());
        let (queue, outlet) = mpsc::channel(QUEUE_MAX);
        let (hashes, hashes_outlet) = mpsc::channel(HASHES_MAX);
        let task = LaneTask {
            shared: Arc::clone(shared),
            peer,
            address: address.to_owned(),
            places: Arc::clone(places),
            lane,
            queue: outlet,
            hashes: hashes_outlet,
            gauge: Arc::clone(&gauge),
            counts: shared.traffic.with(peer),
            out: Vec::new(),
            last_error: String::new(),
            has_warned: false,
            backoff: Backoff::new(shared.life ^ peer.get()),
        };
        let queue_bytes_max = QUEUE_BYTES_MAX.min(2 * shared.local.message_bytes_max);
        (Self { queue, hashes, gauge, queue_bytes_max }, task)
    }

    /// Connects at once, if the task waits before it tries again.
    pub(super) fn wake(&self) {
        self.gauge.peer_is_up.notify_one();
    }

    /// The peer listens on a connection that it has made.
    pub(super) fn offer(&self, way_back: WayBack) {
        *lock(&self.gauge.way_back) = Some(way_back);
        self.wake();
    }

    /// Lets go of a connection that has ended.
    pub(super) fn withdraw(&self) {
        let mut way_back = lock(&self.gauge.way_back);
        if way_back.as_mut().is_some_and(|way| way.ended.try_recv() == Err(TryRecvError::Closed)) {
            *way_back = None;
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.gauge.is_connected.load(Ordering::Relaxed)
    }

    /// What waits for the task.
    pub(super) fn backlog(&self) -> Backlog {
        let count = self.queue.max_capacity() - self.queue.capacity();
        let bytes = self.gauge.queued_bytes.load(Ordering::Relaxed);
        let [count, bytes] = [count, bytes].map(|size| u64::try_from(size).unwrap_or(u64::MAX));
        Backlog { count, bytes }
    }

    /// Queues encoded hashes if there is a connection, and room.
    pub(super) fn send_hashes(&self, encoded: Bytes) {
        if self.gauge.is_connected.load(Ordering::Relaxed) {
            drop(self.hashes.try_send(encoded));
        }
    }

    /// Asks a peer of this level to connect to us for a snapshot, if there is a way to ask it.
    pub(super) fn ask_to_fetch(&self, level: u64) -> bool {
        FETCH_LEVEL <= level
            && self.gauge.is_connected.load(Ordering::Relaxed)
            && self.hashes.try_send(Bytes::from_static(FETCH)).is_ok()
    }

    /// Queues a message, or gives it back.
    pub(super) fn send(&self, message: Message) -> Result<(), NotQueued> {
        if !self.gauge.is_connected.load(Ordering::Relaxed) {
            return Err(NotQueued::Unconnected(message));
        }
        let bytes = message_bytes(&message);
        let queued_bytes = self.gauge.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let has_room = queued_bytes == 0 || queued_bytes + bytes <= self.queue_bytes_max;
        let refused = if has_room {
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
            let end = match self.connect().await {
                Ok((reader, writer, received)) => {
                    let ended = listen(Arc::clone(&self.shared), self.peer, reader, received);
                    self.converse(writer, pin!(ended)).await
                }
                Err(error) => {
                    self.report(&error);
                    self.answer().await
                }
            };
            if matches!(end, Err(Gone)) || self.queue.is_closed() {
                return;
            }
            let pause = self.backoff.next();
            tokio::select! {
                () = sleep(pause) => {}
                () = self.gauge.peer_is_up.notified() => {}
            }
        }
    }

    /// Sends on a connection that the peer has made, if it listens there: a firewall may let it reach
    /// us, and not us the peer.
    async fn answer(&mut self) -> Result<(), Gone> {
        let Some(WayBack { writer, ended }) = lock(&self.gauge.way_back).take() else {
            return Ok(());
        };
        if !std::mem::replace(&mut self.has_warned, true) {
            let (peer, address, lane) = (self.peer, &self.address, self.lane);
            tracing::warn!(
                target: targets::TCP_LANE,
                %peer, %address, %lane,
                "this peer cannot be reached, and is answered on the connections that it makes: open \
                 its peer port, for others may have to reach it",
            );
        }
        let ended = async { drop(ended.await) };
        self.converse(writer, pin!(ended)).await
    }

    /// Sends until the connection ends.
    async fn converse(
        &mut self,
        writer: Writer,
        ended: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<(), Gone> {
        self.backoff.reset();
        let (peer, lane) = (self.peer, self.lane);
        tracing::debug!(target: targets::TCP_LANE, %peer, %lane, "connected");
        self.last_error.clear();
        self.gauge.is_connected.store(true, Ordering::Relaxed);
        let end = self.pump(writer, ended).await;
        self.gauge.is_connected.store(false, Ordering::Relaxed);
        if lane == Lane::Control {
            self.counts.disconnected();
        }
        self.discard();
        match end {
            Ok(()) => return Err(Gone),
            Err(error) => tracing::debug!(
                target: targets::TCP_LANE,
                %peer, %lane, %error, "connection lost",
            ),
        }
        self.shared.inbox.unreachable(self.peer);
        Ok(())
    }

    async fn connect(&self) -> Result<(Reader, Writer, BytesMut), HandshakeError> {
        let channel = Channel::Messages(self.lane);
        let (mut stream, received) = dial(&self.shared, self.peer, &self.places, channel).await?;
        let level = self.shared.table().level(self.peer);
        if WAY_BACK_LEVEL <= level {
            let mut out = Vec::new();
            frame::put_frame(&mut out, |out| {
                out.extend_from_slice(LISTENS);
                if FETCH_LEVEL <= level {
                    codec::put(out, handshake::LEVEL);
                }
            });
            stream.write_all(&out).await?;
            stream.flush().await?;
        }
        let (reader, writer) = split(stream);
        Ok((reader, writer, received))
    }

    /// Sends what is queued until the connection breaks. `Ok` when there is no sender any more.
    async fn pump(
        &mut self,
        mut writer: Writer,
        mut ended: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> io::Result<()> {
        let mut messages = Vec::new();
        loop {
            tokio::select! {
                biased;
                count = self.queue.recv_many(&mut messages, QUEUE_MAX) => if count == 0 {
                    return Ok(());
                },
                Some(hashes) = self.hashes.recv() => {
                    if HASHES_LEVEL <= self.shared.table().level(self.peer) {
                        frame::put_frame(&mut self.out, |out| out.extend_from_slice(&hashes));
                    }
                }
                () = ended.as_mut() => return Err(io::ErrorKind::ConnectionReset.into()),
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
            self.out.shrink_to(2 * WRITE_BYTES);
        }
    }

    fn encode(&mut self, message: &Message) {
        let start = self.out.len();
        frame::put_frame(&mut self.out, |out| codec::encode(message, out));
        let bytes = self.out.len() - start - frame::HEADER_BYTES;
        if self.shared.local.message_bytes_max < bytes {
            let peer = self.peer;
            tracing::error!(
                target: targets::TCP_LANE,
                %peer, bytes, "a message is larger than any may be, and is dropped",
            );
            self.out.truncate(start);
        }
    }

    /// Drops what the broken connection has left behind.
    fn discard(&mut self) {
        self.out.clear();
        // Taken off one by one: the node may be adding at this very moment.
        while let Ok(message) = self.queue.try_recv() {
            self.gauge.queued_bytes.fetch_sub(message_bytes(&message), Ordering::Relaxed);
            self.counts.unsent();
            self.shared.inbox.not_sent(self.peer, message);
        }
    }

    /// Says once why there is no connection. If we are the reason, the node stops.
    fn report(&mut self, error: &HandshakeError) {
        let (peer, local) = (self.peer, &self.shared.local);
        if let HandshakeError::Refused(Refusal::StoreChanged { id, known, found }) = error
            && *id == local.id
        {
            let (known, ours) = (*known, *found);
            self.shared.inbox.refused(Fault::StoreChanged { peer, known, ours });
        }
        let text = crate::error::with_causes(error);
        let (address, lane) = (&self.address, self.lane);
        if text == self.last_error {
            tracing::debug!(
                target: targets::TCP_LANE,
                %peer, %address, %lane, error = text, "cannot connect",
            );
        } else if let HandshakeError::Io(_) = error {
            tracing::info!(
                target: targets::TCP_LANE,
                %peer, %address, %lane, error = text, "cannot connect, trying on",
            );
        } else if error.is_passing() {
            tracing::warn!(
                target: targets::TCP_LANE,
                %peer, %address, %lane, error = text, "cannot talk to a peer yet",
            );
        } else {
            tracing::error!(
                target: targets::TCP_LANE,
                %peer, %address, %lane, error = text, "cannot talk to a peer",
            );
        }
        self.last_error = text;
    }
}

/// The node has parted from the peer.
struct Gone;

fn lock(way_back: &Mutex<Option<WayBack>>) -> MutexGuard<'_, Option<WayBack>> {
    way_back.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What is said between messages, and not to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Aside {
    /// See [`LISTENS`].
    Listens { level: u64 },
    /// See [`FETCH`].
    Fetch,
}

impl Aside {
    pub(super) fn decode(payload: &Bytes) -> Option<Self> {
        if *payload == *FETCH {
            return Some(Self::Fetch);
        }
        if !payload.starts_with(LISTENS) {
            return None;
        }
        let mut told = codec::Reader(payload.slice(LISTENS.len()..));
        Some(Self::Listens { level: told.number().unwrap_or(WAY_BACK_LEVEL) })
    }
}

/// Hands what the peer says on our connection to the node, until it ends. It says something there
/// only if it cannot reach us.
async fn listen(shared: Arc<Shared>, peer: NodeId, mut reader: Reader, mut received: BytesMut) {
    let heard_ms = AtomicU64::new(0);
    let mut aside = |word| match word {
        Aside::Fetch => bulk::start_fetch(&shared, peer),
        Aside::Listens { .. } => {} // we know: the connection is ours
    };
    accept::receive(&mut reader, &mut received, peer, &heard_ms, &shared, &mut aside).await;
}

/// Pauses between attempts: longer and longer, and never quite the same, so that nodes that lost
/// each other at the same moment do not meet again and again at the same moment.
#[derive(Debug)]
pub(super) struct Backoff {
    pause: Duration,
    random: u64,
}

impl Backoff {
    pub(super) fn new(seed: u64) -> Self {
        Self { pause: BACKOFF_MIN, random: seed }
    }

    /// An attempt has succeeded.
    pub(super) fn reset(&mut self) {
        self.pause = BACKOFF_MIN;
    }

    /// How long to wait: between half of the pause and all of it.
    pub(super) fn next(&mut self) -> Duration {
        // xorshift64: what is asked of it is only to be different.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let share = u32::from(self.random.to_le_bytes()[0]);
        let pause = self.pause;
        self.pause = (2 * pause).min(BACKOFF_MAX);
        pause / 2 + pause * share / (2 * 255)
    }
}

/// Connects to a peer and makes sure that it is the right one. Returns what it has said already,
/// beside its welcome.
pub(super) async fn dial(
    shared: &Shared,
    peer: NodeId,
    places: &Arc<Places>,
    channel: Channel,
) -> Result<(Stream, BytesMut), HandshakeError> {
    let hello = shared.hello(peer, channel);
    let mut race = places.race();
    let mut refused = None;
    loop {
        let (at, stream) = match race.next().await {
            Ok(connected) => connected,
            Err(error) => return Err(refused.unwrap_or(HandshakeError::Io(error))),
        };
        tune(&stream)?;
        let mut received = BytesMut::new();
        let greeted = timeout(HANDSHAKE_TIMEOUT, async {
            let mut stream = shared.protection.connect(stream, places).await?;
            let (store, level) = handshake::greet(&mut stream, &hello, &mut received).await?;
            Ok((stream, store, level))
        });
        match greeted.await {
            Ok(Ok((stream, store, level))) => {
                places.found(at);
                shared.check_store(peer, store).await.map_err(HandshakeError::Refused)?;
                shared.table().set_level(peer, level);
                return Ok((stream, received));
            }
            // Another place may be the right one. If none is, this says more than a closed port.
            Ok(Err(error)) => refused = Some(error),
            Err(_) => refused = refused.or(Some(io::Error::from(io::ErrorKind::TimedOut).into())),
        }
    }
}

/// Small messages leave at once, and a peer that is silently gone is noticed.
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
    Ok(())
}
