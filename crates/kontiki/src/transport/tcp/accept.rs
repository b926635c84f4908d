//! Accepts peer connections and delivers their messages to the node, with one task per connection.
//!
//! Connections are unidentified until the handshake completes, so handshakes are limited in time,
//! size and number. Afterwards, an invalid frame closes the connection.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use kontiki_raft::NodeId;
use tokio::{
    io::{self, AsyncRead, AsyncWriteExt as _},
    sync::{Mutex, Semaphore, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::Instrument;

use super::{
    Arrival, Listener, Shared, bulk,
    handshake::{self, Channel, HandshakeError, HandshakeRequest, Hello, Refusal, Reply, Welcome},
    http_clients::{HttpRejection, is_from_etcd, is_http},
    identity::Inquiry,
    keepalive::Keepalive,
    lane::{LinkFrame, ReversePath, put_history},
    listener::Origin,
    outdated::Outdated,
    stream::{Reader, Stream, Writer, split},
    traffic::PeerCounts,
};
use crate::{
    codec::{
        self, DecodeError,
        frame::{FrameError, missing_bytes, take_frame},
    },
    error::with_causes,
    node_logic::lifecycle::lineage::Conflict,
    transport::{Lane, current_group},
};

/// Inbound connections, at most one per peer and channel.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    connections: BTreeMap<(NodeId, Channel), Connection>,
    next_serial: u64,
}

#[derive(Debug)]
struct Connection {
    serial: u64,
    incarnation: u64,
    /// Time of the last received data, as [`Shared::uptime_ms`].
    last_active_ms: Arc<AtomicU64>,
    /// Dropped to end the connection.
    _keep: oneshot::Sender<()>,
}

/// A connection's own view of its entry in [`Incoming`].
#[derive(Debug)]
struct Registration {
    serial: u64,
    last_active_ms: Arc<AtomicU64>,
    /// Resolves when a newer connection takes over.
    replaced: oneshot::Receiver<()>,
}

/// Connection limit: three per peer, with headroom for non-members.
const CONNECTIONS_MAX: usize = 256;
/// Time limit for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Read buffer size, large enough to receive many messages per system call.
const READ_BYTES: usize = 64 << 10;
/// With less room, a read gets a new buffer.
const READ_BYTES_MIN: usize = 4 << 10;
/// The largest frame whose space is reserved at once. Appends usually have about half of this.
const RESERVED_BYTES_MAX: usize = 2 << 20;

/// The start of a TLS handshake record.
const TLS_RECORD: [u8; 2] = [0x16, 3];

const PEERS_ONLY: &str = "this is a Raft peer port; connect to the client port instead";
/// The response to an HTTP or gRPC client. HTTP/2's code 1 is `PROTOCOL_ERROR`.
const WRONG_PORT: HttpRejection =
    HttpRejection { body: PEERS_ONLY, goaway_code: 1, goaway_reason: PEERS_ONLY };

/// Why a connection has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    #[error("closed by the peer")]
    Eof,
    #[error("replaced by a newer connection")]
    Replaced,
    #[error("the node has stopped")]
    Closed,
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("invalid frame")]
    Frame(#[from] FrameError),
    #[error("invalid message")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Lineage(#[from] Conflict),
    #[error("one of the nodes has a membership from before the cluster grew")]
    RolledBack,
    #[error(transparent)]
    Outdated(#[from] Outdated),
}

/// Accepts connections until it is cancelled.
pub(super) async fn run(listener: Listener, shared: Arc<Shared>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {} // reap finished tasks
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok(arrival) => {
                let shared = Arc::clone(&shared);
                let connection = async move {
                    serve(arrival, &shared).await;
                    drop(permit);
                };
                connections.spawn(connection.instrument(current_group()));
            }
            Err(error) => {
                // Most likely out of file descriptors. Back off until some are released.
                tracing::warn!(%error, "cannot accept a connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// An accepted peer connection. Unregisters itself on drop.
#[derive(Debug)]
struct AcceptedPeer {
    shared: Arc<Shared>,
    hello: Hello,
    serial: u64,
}

impl AcceptedPeer {
    fn enter(
        shared: &Arc<Shared>,
        hello: Hello,
        address: Origin,
    ) -> Result<(Self, Registration), Refusal> {
        let registration = shared.table().incoming.register(&hello, shared.uptime_ms())?;
        let accepted = Self { shared: Arc::clone(shared), hello, serial: registration.serial };
        shared.meet(&accepted.hello, address.ip())?;
        Ok((accepted, registration))
    }
}

impl Drop for AcceptedPeer {
    fn drop(&mut self) {
        self.shared.part(&self.hello, self.serial);
    }
}

async fn serve(arrival: Arrival, shared: &Arc<Shared>) {
    let address = arrival.origin;
    let mut received = BytesMut::new();
    let welcome = async {
        arrival.tune()?;
        let stream = arrival.stream;
        // A plaintext client would not get past the TLS handshake.
        if let Stream::Left(socket) = &stream {
            let mut start = [0; 32];
            let count = socket.peek(&mut start).await?;
            if is_http(&start[..count]) {
                received.extend_from_slice(&start[..count]);
                return Ok((stream, Handshake::Stray(http_error(&received))));
            }
        }
        let mut stream = shared.connector.accept(stream, address.ip()).await?;
        match welcome(&mut stream, address, &mut received, shared).await {
            Err(_) if is_http(&received) => Ok((stream, Handshake::Stray(http_error(&received)))),
            // From a plaintext response, a TLS client concludes that this port does not use TLS.
            Err(_) if received.starts_with(&TLS_RECORD) => {
                Ok((stream, Handshake::Stray(HandshakeError::Encrypted)))
            }
            accepted => accepted.map(|accepted| (stream, accepted)),
        }
    };
    match timeout(HANDSHAKE_TIMEOUT, welcome).await {
        Ok(Ok((stream, Handshake::Peer(accepted, registration)))) => {
            run_channel(stream, received, accepted, registration, address).await;
        }
        Ok(Ok((stream, Handshake::Inquiry(inquiry)))) => respond(stream, inquiry, shared).await,
        Ok(Ok((_, Handshake::Served))) => {}
        Ok(Ok((mut stream, Handshake::Stray(error)))) => {
            shared.report_refused(address.ip(), &error);
            drop(timeout(HANDSHAKE_TIMEOUT, WRONG_PORT.send(&mut stream, &received)).await);
        }
        Ok(Err(error)) => shared.report_refused(address.ip(), &error),
        Err(_) => {
            let error = io::Error::new(io::ErrorKind::TimedOut, "handshake timed out");
            shared.report_refused(address.ip(), &error.into());
        }
    }
}

fn http_error(request: &[u8]) -> HandshakeError {
    if is_from_etcd(request) { HandshakeError::EtcdPeer } else { HandshakeError::HttpClient }
}

/// Receives from an accepted peer until its connection ends.
async fn run_channel(
    stream: Stream,
    received: BytesMut,
    accepted: AcceptedPeer,
    registration: Registration,
    address: Origin,
) {
    let shared = &Arc::clone(&accepted.shared);
    let (from, channel) = (accepted.hello.from, accepted.hello.channel);
    tracing::debug!(peer = %from, %channel, %address, "accepted");
    shared.table().wake_lanes(from);
    let Registration { last_active_ms, replaced, .. } = registration;
    let end = tokio::select! {
        biased;
        _ = replaced => End::Replaced,
        end = async {
            match channel {
                Channel::Messages(lane) => {
                    let keepalive = &Keepalive::new(shared.times.ping);
                    let source = Source { from, last_active_ms: &last_active_ms, keepalive };
                    run_lane(stream, received, source, lane, shared).await
                }
                Channel::Snapshot => {
                    bulk::receive(stream, received, from, shared).await;
                    End::Eof
                }
                Channel::Fetch => {
                    shared.invited.arrived(from, (stream, received));
                    End::Eof
                }
            }
        } => end,
    };
    drop(accepted);
    match end {
        End::Frame(_) | End::Decode(_) | End::Lineage(_) => {
            let error = with_causes(&end);
            tracing::error!(
                peer = %from, %channel, %address, error, "connection closed",
            );
        }
        // A rollback is logged once, as a fence or a dispute, and so is an outdated peer.
        End::Eof
        | End::Replaced
        | End::Closed
        | End::RolledBack
        | End::Outdated(_)
        | End::Io(_) => {
            let error = with_causes(&end);
            tracing::debug!(
                peer = %from, %channel, %address, error, "connection closed",
            );
        }
    }
}

/// Receives messages, and offers the other direction to the lane that sends to the same peer.
async fn run_lane(
    stream: Stream,
    mut received: BytesMut,
    source: Source<'_>,
    lane: Lane,
    shared: &Shared,
) -> End {
    let (mut reader, writer) = split(stream);
    let checked = tokio::select! {
        biased;
        checked = check_level(&mut reader, &mut received, source, shared) => checked,
        error = source.keepalive.expired() => Err(End::Io(error)),
    };
    if let Err(end) = checked {
        if matches!(end, End::Outdated(_)) {
            shared.outdated.on_refused(source.from.get());
            // The peer was welcomed, so it would reconnect without a backoff.
            drop(timeout(OUTDATED_DELAY, io::copy(&mut reader, &mut io::sink())).await);
        }
        return end;
    }
    shared.outdated.on_accepted(source.from.get());
    let writer = Arc::new(Mutex::new(writer));
    let (_keep, ended) = oneshot::channel::<()>();
    if let Some(lane) = shared.table().lane(source.from, lane) {
        lane.offer(ReversePath { writer: Arc::clone(&writer), ended });
    }
    // A peer that has connected sends its snapshots itself.
    let mut on_fetch = || {};
    let end = tokio::select! {
        biased;
        end = receive(&mut reader, &mut received, source, shared, &mut on_fetch) => end,
        error = source.keepalive.echo(&writer) => End::Io(error),
    };
    if matches!(end, End::RolledBack) {
        // A peer that misses it connects again.
        drop(timeout(HISTORY_TIMEOUT, return_history(&mut reader, &writer, shared)).await);
    }
    end
}

/// How long the connection of an outdated peer stays open. Its input is discarded.
const OUTDATED_DELAY: Duration = Duration::from_secs(1);

/// Reads the first frame of a lane, which has the level that a hello lacks.
async fn check_level(
    reader: &mut Reader,
    received: &mut BytesMut,
    source: Source<'_>,
    shared: &Shared,
) -> Result<(), End> {
    loop {
        if let Some(payload) = take_frame(received, shared.local.message_bytes_max)? {
            return match LinkFrame::decode(&payload) {
                Some(LinkFrame::Listens { level }) if handshake::LEVEL_MIN <= level => Ok(()),
                _ => Err(Outdated.into()),
            };
        }
        read_more(reader, received, source, shared, &shared.traffic.with(source.from)).await?;
    }
}

/// How long a rolled-back peer has to read the history that fences it.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the local history to a peer that has dialed this node, and discards that peer's messages.
async fn return_history(
    reader: &mut Reader,
    writer: &Mutex<Writer>,
    shared: &Shared,
) -> io::Result<()> {
    let mut frame = Vec::new();
    put_history(&mut frame, shared.guard.summary().history);
    let mut writer = writer.lock().await;
    writer.write_all(&frame).await?;
    writer.flush().await?;
    // Closing a socket with unread data resets the connection, which could lose the frame.
    io::copy(reader, &mut io::sink()).await.map(drop)
}

/// What the remote endpoint turned out to be.
enum Handshake {
    Peer(AcceptedPeer, Registration),
    /// The response may take longer than a handshake is allowed to.
    Inquiry(Inquiry),
    /// A discovery request was answered.
    Served,
    /// The client uses another protocol, and has probably connected to the wrong port.
    Stray(HandshakeError),
}

async fn respond(mut stream: Stream, inquiry: Inquiry, shared: &Shared) {
    let response = shared.on_inquiry(inquiry).await;
    // A node that gets no response asks again.
    drop(timeout(HANDSHAKE_TIMEOUT, handshake::send(&mut stream, &response)).await);
}

/// Performs the handshake.
async fn welcome(
    stream: &mut Stream,
    address: Origin,
    received: &mut BytesMut,
    shared: &Arc<Shared>,
) -> Result<Handshake, HandshakeError> {
    let hello = match handshake::listen(stream, received).await? {
        HandshakeRequest::Hello(hello) => hello,
        HandshakeRequest::Inquiry(inquiry) => return Ok(Handshake::Inquiry(inquiry)),
        HandshakeRequest::WhoAmI { address } => {
            let introduction = shared.table().introduce(&shared.local, &address);
            shared.report_introduction(&address, &introduction);
            handshake::send(stream, &introduction.encode()).await?;
            return Ok(Handshake::Served);
        }
    };
    let admitted = match shared.admit(&hello).await {
        Ok(()) => AcceptedPeer::enter(shared, hello, address),
        Err(refusal) => Err(refusal),
    };
    match admitted {
        Ok((accepted, registration)) => {
            let lineage = shared.guard.record().lineage.id;
            let welcome = Welcome { store: shared.local.store, level: handshake::LEVEL, lineage };
            handshake::send(stream, &Reply::Welcome(welcome).encode()).await?;
            Ok(Handshake::Peer(accepted, registration))
        }
        Err(refusal) => {
            handshake::send(stream, &Reply::Refused(refusal.clone()).encode()).await?;
            Err(HandshakeError::Refused(refusal))
        }
    }
}

/// The sender on a connection, and the records of its activity.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source<'a> {
    pub(super) from: NodeId,
    pub(super) last_active_ms: &'a AtomicU64,
    pub(super) keepalive: &'a Keepalive,
}

/// Delivers messages to the node until the connection ends or falls silent. Calls `on_fetch` when
/// the peer asks this node to fetch a snapshot.
pub(super) async fn receive<R: AsyncRead + Unpin>(
    stream: &mut R,
    received: &mut BytesMut,
    source: Source<'_>,
    shared: &Shared,
    on_fetch: &mut (dyn FnMut() + Send),
) -> End {
    tokio::select! {
        biased;
        result = receive_all(stream, received, source, shared, on_fetch) => {
            let Err(end) = result;
            end
        }
        error = source.keepalive.expired() => End::Io(error),
    }
}

async fn receive_all<R: AsyncRead + Unpin>(
    stream: &mut R,
    received: &mut BytesMut,
    source: Source<'_>,
    shared: &Shared,
    on_fetch: &mut (dyn FnMut() + Send),
) -> Result<Infallible, End> {
    let from = source.from;
    let counts = shared.traffic.with(from);
    loop {
        while let Some(payload) = take_frame(received, shared.local.message_bytes_max)? {
            if let Some(frame) = LinkFrame::decode(&payload) {
                match frame {
                    LinkFrame::Lineage(lineage) => shared.on_lineage(from, lineage)?,
                    LinkFrame::History(history) => {
                        if !shared.on_history(from, &history) {
                            return Err(End::RolledBack);
                        }
                    }
                    LinkFrame::Fetch => on_fetch(),
                    LinkFrame::Listens { .. } | LinkFrame::Ping => {}
                }
                continue;
            }
            if codec::is_hashes(&payload) {
                shared.inbox.hashes(from, codec::decode_hashes(payload)?);
                continue;
            }
            if codec::is_extension(&payload) {
                shared.inbox.extension(from, codec::decode_extension(payload)?);
                continue;
            }
            let message = codec::decode(payload)?;
            shared.inbox.deliver(from, message).await.map_err(|_| End::Closed)?;
        }
        read_more(stream, received, source, shared, &counts).await?;
    }
}

/// Appends further input to `received`, and records the activity.
async fn read_more<R: AsyncRead + Unpin>(
    stream: &mut R,
    received: &mut BytesMut,
    source: Source<'_>,
    shared: &Shared,
    counts: &PeerCounts,
) -> Result<(), End> {
    make_room(received);
    match source.keepalive.read(stream, received).await? {
        0 => return Err(End::Eof),
        bytes => counts.received(bytes),
    }
    source.last_active_ms.store(shared.uptime_ms(), Ordering::Relaxed);
    Ok(())
}

/// Makes room for the rest of a frame at once, so that its start is moved only once.
fn make_room(received: &mut BytesMut) {
    let missing = missing_bytes(received);
    // The frame length is untrusted, so a larger frame grows as it arrives.
    if missing.is_some_and(|bytes| RESERVED_BYTES_MAX < received.len().saturating_add(bytes)) {
        return received.reserve(READ_BYTES);
    }
    let wanted = missing.unwrap_or(READ_BYTES_MIN);
    if wanted <= received.capacity() - received.len() || received.try_reclaim(wanted) {
        return;
    }
    let mut larger = BytesMut::with_capacity(received.len() + missing.unwrap_or(0) + READ_BYTES);
    larger.extend_from_slice(received);
    *received = larger;
}

impl Incoming {
    /// Registers a connection, replacing an older one from the same process.
    fn register(&mut self, hello: &Hello, now_ms: u64) -> Result<Registration, Refusal> {
        for other in self.of(hello.from) {
            let idle_ms = now_ms.saturating_sub(other.last_active_ms.load(Ordering::Relaxed));
            hello.greeting().check_beside(other.incarnation, Duration::from_millis(idle_ms))?;
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        let last_active_ms = Arc::new(AtomicU64::new(now_ms));
        let (keep, replaced) = oneshot::channel();
        let connection = Connection {
            serial,
            incarnation: hello.incarnation,
            last_active_ms: Arc::clone(&last_active_ms),
            _keep: keep,
        };
        self.connections.insert((hello.from, hello.channel), connection);
        Ok(Registration { serial, last_active_ms, replaced })
    }

    /// Whether node `id` has an inbound connection.
    pub(super) fn has(&self, id: NodeId) -> bool {
        self.of(id).next().is_some()
    }

    /// The connections of one node.
    fn of(&self, id: NodeId) -> impl Iterator<Item = &Connection> {
        self.connections.iter().filter(move |((from, _), _)| *from == id).map(|(_, it)| it)
    }

    /// Ends the connections of node `id`.
    pub(super) fn close(&mut self, id: NodeId) {
        self.connections.retain(|(from, _), _| *from != id);
    }

    /// Unregisters a closed connection unless it has been replaced.
    pub(super) fn remove(&mut self, from: NodeId, channel: Channel, serial: u64) {
        if self.connections.get(&(from, channel)).is_some_and(|other| other.serial == serial) {
            self.connections.remove(&(from, channel));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_raft::StoreId;

    #[test]
    fn room_is_made_for_the_rest_of_a_frame_up_to_a_limit() {
        let room = |length: u32| {
            let mut received = BytesMut::from(&[length.to_le_bytes(), [0; 4], [7; 4]].concat()[..]);
            let before = received.clone();
            make_room(&mut received);
            assert_eq!(received, before);
            received.capacity() - received.len()
        };
        assert!(500_000 <= room(500_000));
        assert!(room(u32::MAX) <= 2 * READ_BYTES);
    }

    fn hello(incarnation: u64, lane: Lane) -> Hello {
        Hello {
            cluster: 1,
            from: NodeId(2),
            to: NodeId(1),
            store: StoreId(3),
            incarnation,
            channel: Channel::Messages(lane),
            listen: "".into(),
        }
    }

    #[test]
    fn a_reconnect_replaces_the_old_connection() {
        let mut incoming = Incoming::default();
        let mut old = incoming.register(&hello(7, Lane::Control), 0).unwrap();
        let mut new = incoming.register(&hello(7, Lane::Control), 10).unwrap();
        assert_eq!(old.replaced.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(new.replaced.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        // Closing the old connection late must not unregister the new one.
        incoming.remove(NodeId(2), Channel::Messages(Lane::Control), old.serial);
        assert_eq!(new.replaced.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[test]
    fn a_second_process_is_rejected_while_the_first_is_active() {
        let mut incoming = Incoming::default();
        let first = incoming.register(&hello(7, Lane::Control), 0).unwrap();
        first.last_active_ms.store(5_000, Ordering::Relaxed);
        let refusal = incoming.register(&hello(8, Lane::Append), 5_500).unwrap_err();
        assert_eq!(refusal, Refusal::AlreadyConnected { id: NodeId(2) });
        // The first process has become idle. A machine that crashes does not close its connections.
        incoming.register(&hello(8, Lane::Append), 6_000).unwrap();
    }
}
