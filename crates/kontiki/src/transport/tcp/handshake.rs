//! The connection handshake, which identifies and validates both peers.
//!
//! The connecting node sends [`Hello`]. The peer replies with its store ID, or with a rejection
//! that both sides log. A node without an identity sends [`HandshakeRequest::WhoAmI`] instead and receives
//! an [`Introduction`]. Every protocol version starts with the magic number and the version, so
//! that a mismatch can be reported.

use std::{fmt, io, sync::Arc};

use bytes::{Bytes, BytesMut};
use kontiki_raft::{Membership, NodeId, StoreId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{identity::Inquiry, outdated::Outdated};
pub(crate) use crate::node_logic::lifecycle::admission::Refusal;
use crate::{
    codec::{
        DecodeError, Reader,
        frame::{FrameError, put_frame, take_frame},
        put, put_bytes, put_membership,
    },
    node_logic::lifecycle::{admission::Greeting, lineage::Conflict},
    transport::Lane,
};

const MAGIC: [u8; 8] = *b"kontiki\0";

/// The peer protocol version, which covers the handshake and all later messages.
pub(crate) const VERSION: u8 = 3;

/// The supported extensions of version 3. Sent in the welcome, and after
/// [`LISTENS`](super::lane::LISTENS). Release 0.1.5 turns checks off for a peer that sends less.
pub(crate) const LEVEL: u64 = 6;

/// The level of release 0.1.4. A peer below it is refused.
pub(crate) const LEVEL_MIN: u64 = 6;

/// Maximum size of a handshake request or of the reply to a hello.
const HANDSHAKE_BYTES_MAX: usize = 512;
/// Maximum size of an introduction, which includes a membership with application contexts.
const INTRODUCTION_BYTES_MAX: usize = 1 << 20;
/// Longer addresses are omitted. Any DNS name fits.
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;

/// The first message on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeRequest {
    /// Opens a channel from a node with an identity.
    Hello(Hello),
    /// Requests the cluster and node IDs of a newly added node.
    WhoAmI {
        /// The node's peer address.
        address: Arc<str>,
    },
    /// Concerns the identity of either node.
    Inquiry(Inquiry),
}

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Channel {
    /// Messages, one frame each.
    Messages(Lane),
    /// One snapshot.
    Snapshot,
    /// One snapshot in the reverse direction, at the invitation of the accepting node.
    Fetch,
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Messages(lane) => lane.fmt(f),
            Self::Snapshot => f.write_str("snapshot"),
            Self::Fetch => f.write_str("fetch"),
        }
    }
}

/// Identifies the connecting node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) cluster: u64,
    pub(crate) from: NodeId,
    /// The node expected at this address.
    pub(crate) to: NodeId,
    /// The data directory of `from`.
    pub(crate) store: StoreId,
    /// Random per process, to distinguish a reconnect from a second process.
    pub(crate) incarnation: u64,
    pub(crate) channel: Channel,
    /// The address of `from`, for peers whose membership does not include it.
    pub(crate) listen: Arc<str>,
}

/// The response to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// Accepted.
    Welcome(Welcome),
    /// Rejected.
    Refused(Refusal),
}

/// Describes a node that has accepted a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    pub(crate) store: StoreId,
    /// See [`LEVEL`].
    pub(crate) level: u64,
    /// Sent as 0 if it is unknown.
    pub(crate) lineage: Option<u64>,
}

/// The response to a discovery request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Introduction {
    /// The newest member at that address that has no data directory yet.
    Member { cluster: u64, id: NodeId, membership: Arc<Membership> },
    /// No member has that address.
    Unknown { cluster: u64 },
    /// The member at that address has a data directory already.
    Bound { cluster: u64, id: NodeId },
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("the remote endpoint does not use the Kontiki peer protocol")]
    Magic,
    #[error(
        "the remote endpoint does not use the Kontiki peer protocol; it is an HTTP or gRPC client, \
         which must connect to the client port"
    )]
    HttpClient,
    #[error(
        "the remote endpoint does not use the Kontiki peer protocol; it is probably an etcd member \
         that still has this address, and must be stopped"
    )]
    EtcdPeer,
    #[error(
        "the remote endpoint does not use the Kontiki peer protocol; it uses TLS or a secret, and \
         this node does not"
    )]
    Encrypted,
    #[error("peer protocol version mismatch: the peer uses {theirs}, this node uses {VERSION}")]
    Version { theirs: u8 },
    #[error("the remote endpoint does not use the Kontiki peer protocol")]
    Frame(#[from] FrameError),
    #[error("the remote endpoint does not use the Kontiki peer protocol")]
    Malformed(#[from] DecodeError),
    #[error(transparent)]
    Refused(Refusal),
    #[error(transparent)]
    Lineage(#[from] Conflict),
    #[error(transparent)]
    Outdated(#[from] Outdated),
}

impl HandshakeError {
    /// Whether another member of the same cluster has responded.
    pub(crate) fn is_wrong_node(&self) -> bool {
        matches!(self, Self::Refused(Refusal::WrongNode { .. }))
    }

    /// Whether the connection just ended, as it does when the peer restarts or a port is probed.
    pub(crate) fn is_disconnect(&self) -> bool {
        use std::io::ErrorKind::{
            BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, TimedOut, UnexpectedEof,
        };
        // Windows reports a write to a closed connection as aborted.
        let ended =
            [BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, TimedOut, UnexpectedEof];
        matches!(self, Self::Io(error) if ended.contains(&error.kind()))
    }
}

/// Sends `hello` and returns the peer's welcome. Further input remains in `received`.
pub(crate) async fn greet<S>(
    stream: &mut S,
    hello: &Hello,
    received: &mut BytesMut,
) -> Result<Welcome, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    send(stream, &hello.encode()).await?;
    match Reply::decode(read_handshake(stream, received, HANDSHAKE_BYTES_MAX).await?)? {
        Reply::Welcome(welcome) => Ok(welcome),
        Reply::Refused(refusal) => Err(HandshakeError::Refused(refusal)),
    }
}

/// Encodes the request for the identity of the member at `address`.
pub(crate) fn who_am_i(address: &str) -> Vec<u8> {
    let mut request = vec![WHO_AM_I];
    put_address(&mut request, address);
    request
}

/// Sends a request that opens no channel, and returns the response.
pub(crate) async fn ask<S>(stream: &mut S, request: &[u8]) -> Result<Reader, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    send(stream, request).await?;
    read_handshake(stream, &mut BytesMut::new(), INTRODUCTION_BYTES_MAX).await
}

/// Reads the handshake request. Further input remains in `received`.
///
/// Replies to a version mismatch directly.
pub(crate) async fn listen<S>(
    stream: &mut S,
    received: &mut BytesMut,
) -> Result<HandshakeRequest, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let word = read_handshake(stream, received, HANDSHAKE_BYTES_MAX).await;
    if let Err(HandshakeError::Version { .. }) = &word {
        send(stream, &[]).await?;
    }
    Ok(HandshakeRequest::decode(word?)?)
}

/// Sends an encoded request or response.
pub(crate) async fn send<S>(stream: &mut S, message: &[u8]) -> io::Result<()>
where
    S: AsyncWrite + Unpin,
{
    let mut out = Vec::with_capacity(HANDSHAKE_BYTES_MAX);
    put_frame(&mut out, |buf| buf.extend([&MAGIC[..], &[VERSION], message].concat()));
    stream.write_all(&out).await?;
    stream.flush().await
}

/// Reads one frame and returns the payload after the magic number and the version.
async fn read_handshake<S>(
    stream: &mut S,
    received: &mut BytesMut,
    bytes_max: usize,
) -> Result<Reader, HandshakeError>
where
    S: AsyncRead + Unpin,
{
    loop {
        if let Some(payload) = take_frame(received, bytes_max)? {
            return check_preamble(payload);
        }
        if stream.read_buf(received).await? == 0 {
            return Err(HandshakeError::Io(io::ErrorKind::UnexpectedEof.into()));
        }
    }
}

fn check_preamble(payload: Bytes) -> Result<Reader, HandshakeError> {
    let mut reader = Reader(payload);
    if reader.array()? != MAGIC {
        return Err(HandshakeError::Magic);
    }
    match reader.u8()? {
        VERSION => Ok(reader),
        theirs => Err(HandshakeError::Version { theirs }),
    }
}

const HELLO: u8 = 0;
const WHO_AM_I: u8 = 1;

impl HandshakeRequest {
    fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let word = match reader.u8()? {
            HELLO => Self::Hello(Hello::decode(&mut reader)?),
            WHO_AM_I => Self::WhoAmI { address: address(&mut reader)? },
            tag => Self::Inquiry(Inquiry::decode(tag, &mut reader)?),
        };
        reader.finish()?;
        Ok(word)
    }
}

impl Hello {
    pub(crate) fn greeting(&self) -> Greeting {
        let Self { cluster, from, to, incarnation, .. } = *self;
        Greeting { cluster, from, to, incarnation }
    }

    fn encode(&self) -> Vec<u8> {
        let mut buf = vec![HELLO];
        for number in
            [self.cluster, self.from.get(), self.to.get(), self.store.get(), self.incarnation]
        {
            put(&mut buf, number);
        }
        buf.push(match self.channel {
            Channel::Messages(Lane::Control) => 0,
            Channel::Messages(Lane::Append) => 1,
            Channel::Snapshot => 2,
            Channel::Fetch => 3,
        });
        put_address(&mut buf, &self.listen);
        buf
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: reader.number()?,
            from: NodeId(reader.number()?),
            to: NodeId(reader.number()?),
            store: StoreId(reader.number()?),
            incarnation: reader.number()?,
            channel: match reader.u8()? {
                0 => Channel::Messages(Lane::Control),
                1 => Channel::Messages(Lane::Append),
                2 => Channel::Snapshot,
                3 => Channel::Fetch,
                tag => return Err(DecodeError::Tag { what: "channel", tag }),
            },
            listen: address(reader)?,
        })
    }
}

/// Omits an overlong address, which would be unusable anyway.
fn put_address(buf: &mut Vec<u8>, address: &str) {
    let reported = if address.len() <= ADDRESS_BYTES_MAX { address } else { "" };
    put_bytes(buf, reported.as_bytes());
}

fn address(reader: &mut Reader) -> Result<Arc<str>, DecodeError> {
    let address = reader.text()?;
    if ADDRESS_BYTES_MAX < address.len() {
        return Err(DecodeError::Range);
    }
    Ok(address)
}

impl Introduction {
    /// The responder's cluster ID.
    pub(crate) fn cluster(&self) -> u64 {
        match self {
            Self::Member { cluster, .. }
            | Self::Unknown { cluster }
            | Self::Bound { cluster, .. } => *cluster,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut buf = Vec::new();
        match self {
            Self::Member { cluster, id, membership } => {
                buf.push(0);
                put(&mut buf, *cluster);
                put(&mut buf, id.get());
                put_membership(&mut buf, membership);
            }
            Self::Unknown { cluster } => {
                buf.push(1);
                put(&mut buf, *cluster);
            }
            Self::Bound { cluster, id } => {
                buf.push(2);
                put(&mut buf, *cluster);
                put(&mut buf, id.get());
            }
        }
        buf
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let tag = reader.u8()?;
        let cluster = reader.number()?;
        let introduction = match tag {
            0 => {
                let id = NodeId(reader.number()?);
                Self::Member { cluster, id, membership: Arc::new(reader.membership()?) }
            }
            1 => Self::Unknown { cluster },
            2 => Self::Bound { cluster, id: NodeId(reader.number()?) },
            tag => return Err(DecodeError::Tag { what: "introduction", tag }),
        };
        reader.finish()?;
        Ok(introduction)
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        let (tag, numbers): (u8, [u64; 3]) = match *self {
            Self::Welcome(Welcome { store, level, lineage }) => {
                (0, [store.get(), level, lineage.unwrap_or(0)])
            }
            Self::Refused(ref refusal) => match *refusal {
                Refusal::Cluster { dialer, acceptor } => (1, [dialer, acceptor, 0]),
                Refusal::WrongNode { wanted, found } => (2, [wanted.get(), found.get(), 0]),
                Refusal::SameId { id } => (3, [id.get(), 0, 0]),
                Refusal::NotAMember { id } => (4, [id.get(), 0, 0]),
                Refusal::AlreadyConnected { id } => (5, [id.get(), 0, 0]),
                Refusal::StoreChanged { id, known, found } => {
                    (6, [id.get(), known.get(), found.get()])
                }
                Refusal::Unrecorded => (7, [0; 3]),
                Refusal::TooManyNonMembers { id } => (8, [id.get(), 0, 0]),
            },
        };
        let mut buf = vec![tag];
        numbers.into_iter().for_each(|number| put(&mut buf, number));
        buf
    }

    fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let tag = reader.u8()?;
        let numbers = [reader.number()?, reader.number()?, reader.number()?];
        reader.finish()?;
        let [a, b, c] = numbers;
        Ok(Self::Refused(match tag {
            0 => {
                let lineage = Some(c).filter(|id| *id != 0);
                return Ok(Self::Welcome(Welcome { store: StoreId(a), level: b, lineage }));
            }
            1 => Refusal::Cluster { dialer: a, acceptor: b },
            2 => Refusal::WrongNode { wanted: NodeId(a), found: NodeId(b) },
            3 => Refusal::SameId { id: NodeId(a) },
            4 => Refusal::NotAMember { id: NodeId(a) },
            5 => Refusal::AlreadyConnected { id: NodeId(a) },
            6 => Refusal::StoreChanged { id: NodeId(a), known: StoreId(b), found: StoreId(c) },
            7 => Refusal::Unrecorded,
            8 => Refusal::TooManyNonMembers { id: NodeId(a) },
            tag => return Err(DecodeError::Tag { what: "reply", tag }),
        }))
    }
}

/// Whether `payload` can be decoded as any request or response of a handshake, or as a link frame
/// after the same preamble. Every decoder runs.
#[cfg(feature = "testing")]
pub fn is_handshake(payload: Bytes) -> bool {
    let Ok(Reader(body)) = check_preamble(payload) else { return false };
    let reader = || Reader(body.clone());
    HandshakeRequest::decode(reader()).is_ok()
        | Reply::decode(reader()).is_ok()
        | Introduction::decode(reader()).is_ok()
        | super::identity::is_response(&body)
        | super::lane::LinkFrame::decode(&body).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(channel: Channel) -> Hello {
        Hello {
            cluster: u64::MAX,
            from: NodeId(1),
            to: NodeId(2),
            store: StoreId(0xfeed),
            incarnation: 77,
            channel,
            listen: "n1.example:7001".into(),
        }
    }

    /// Runs a handshake in which the acceptor sends `reply`. Returns the dialer's result and the
    /// request that the acceptor received.
    async fn run_connection(reply: &Reply) -> (Result<Welcome, HandshakeError>, HandshakeRequest) {
        let hello = hello(Channel::Messages(Lane::Append));
        let (mut dialer, mut acceptor) = tokio::io::duplex(1024);
        let serve = async {
            let incoming = listen(&mut acceptor, &mut BytesMut::new()).await.unwrap();
            send(&mut acceptor, &reply.encode()).await.unwrap();
            incoming
        };
        let mut received = BytesMut::new();
        tokio::join!(greet(&mut dialer, &hello, &mut received), serve)
    }

    #[tokio::test]
    async fn a_welcome_carries_the_store_id_and_level() {
        let welcome = Welcome { store: StoreId(5), level: 9, lineage: Some(3) };
        let (greeted, incoming) = run_connection(&Reply::Welcome(welcome)).await;
        assert_eq!(greeted.unwrap(), welcome);
        assert_eq!(incoming, HandshakeRequest::Hello(hello(Channel::Messages(Lane::Append))));
    }

    #[tokio::test]
    async fn a_discovery_request_receives_an_introduction() {
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "a"), (NodeId(2), "b")]));
        for reported in [
            Introduction::Member { cluster: 5, id: NodeId(2), membership },
            Introduction::Unknown { cluster: u64::MAX },
            Introduction::Bound { cluster: 0, id: NodeId(2) },
        ] {
            let (mut dialer, mut acceptor) = tokio::io::duplex(1024);
            let serve = async {
                let incoming = listen(&mut acceptor, &mut BytesMut::new()).await.unwrap();
                send(&mut acceptor, &reported.encode()).await.unwrap();
                incoming
            };
            let request = who_am_i("here:1");
            let (answer, incoming) = tokio::join!(ask(&mut dialer, &request), serve);
            assert_eq!(incoming, HandshakeRequest::WhoAmI { address: "here:1".into() });
            assert_eq!(Introduction::decode(answer.unwrap()).unwrap(), reported);
        }
    }

    /// Pitfall D15: a corrupt handshake message causes an error, never a panic.
    #[test]
    fn corrupt_handshake_messages_are_rejected() {
        for channel in [Channel::Messages(Lane::Control), Channel::Snapshot] {
            damage(&hello(channel).encode(), |reader| HandshakeRequest::decode(reader).is_ok());
        }
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "a"), (NodeId(2), "b")]));
        for reported in [
            Introduction::Member { cluster: 5, id: NodeId(2), membership },
            Introduction::Bound { cluster: 5, id: NodeId(2) },
        ] {
            damage(&reported.encode(), |reader| Introduction::decode(reader).is_ok());
        }
    }

    fn damage(message: &[u8], is_word: impl Fn(Reader) -> bool) {
        let word = [&MAGIC[..], &[VERSION], message].concat();
        let is_word =
            |bytes: &[u8]| check_preamble(Bytes::copy_from_slice(bytes)).is_ok_and(&is_word);
        assert!(is_word(&word));
        for len in 0..word.len() {
            assert!(!is_word(&word[..len]), "accepted a message truncated to {len} bytes");
        }
        for bit in 0..word.len() * 8 {
            let mut flipped = word.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            is_word(&flipped); // it may well be another one
        }
    }

    #[tokio::test]
    async fn every_rejection_reaches_the_dialer_unchanged() {
        let id = NodeId(3);
        for refusal in [
            Refusal::Cluster { dialer: 1, acceptor: 2 },
            Refusal::WrongNode { wanted: NodeId(1), found: NodeId(2) },
            Refusal::SameId { id },
            Refusal::NotAMember { id },
            Refusal::AlreadyConnected { id },
            Refusal::StoreChanged { id, known: StoreId(8), found: StoreId(9) },
            Refusal::Unrecorded,
            Refusal::TooManyNonMembers { id },
        ] {
            let (greeted, _) = run_connection(&Reply::Refused(refusal.clone())).await;
            match greeted {
                Err(HandshakeError::Refused(reported)) => assert_eq!(reported, refusal),
                other => panic!("{refusal}: {other:?}"),
            }
        }
    }

    /// Both sides detect a version mismatch.
    #[tokio::test]
    async fn a_version_mismatch_is_reported_on_both_sides() {
        let (mut dialer, mut acceptor) = tokio::io::duplex(1024);
        let mut frame = Vec::new();
        put_frame(&mut frame, |buf| {
            buf.extend_from_slice(&MAGIC);
            buf.extend_from_slice(b"\x09whatever version nine says");
        });
        dialer.write_all(&frame).await.unwrap();
        let incoming = listen(&mut acceptor, &mut BytesMut::new()).await;
        assert!(matches!(incoming, Err(HandshakeError::Version { theirs: 9 })), "{incoming:?}");

        // Read the reply as version 9 would: the magic number, then the version.
        let mut reported = [0; 17];
        dialer.read_exact(&mut reported).await.unwrap();
        assert_eq!(reported[8..16], MAGIC);
        assert_eq!(reported[16], VERSION);
    }

    #[tokio::test]
    async fn a_foreign_protocol_is_detected() {
        for noise in [&b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n"[..], &[0; 64], &[0xff; 64]] {
            let (mut dialer, mut acceptor) = tokio::io::duplex(1024);
            dialer.write_all(noise).await.unwrap();
            drop(dialer);
            assert!(listen(&mut acceptor, &mut BytesMut::new()).await.is_err());
        }
    }
}
