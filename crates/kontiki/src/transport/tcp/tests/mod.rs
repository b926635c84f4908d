//! Tests the transport against unknown, misbehaving and unresponsive peers, with real sockets and
//! manual handshakes.

use std::time::Duration;

use kontiki_raft::{Body, EntryId, Index, Membership, Message, Proposal, ProposalId, Term};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use super::{handshake::HandshakeRequest, *};
use crate::{
    Bytes, Fault,
    codec::{self, frame},
    node_logic::lifecycle::lineage::Lineage,
    transport::{Backlog, InboxReceiver, KnownStores, Notice},
};

#[cfg(feature = "tls")]
mod conformance;
mod lineage;
mod liveness;
mod members;
mod outdated;
mod store;
mod transfer;

const CLUSTER: u64 = 0xc1;
const WAIT_LIMIT: Duration = Duration::from_secs(10);

/// A transport under test.
struct Subject {
    links: Box<TcpLinks>,
    outlet: InboxReceiver,
    address: String,
}

/// Starts the transport of `n1`, one of three. `n2` is at `peer`.
async fn subject(peer: &str) -> Subject {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let voters = [(NodeId(1), address.as_str()), (NodeId(2), peer), (NodeId(3), "127.0.0.1:1")];
    start(listener, 1, &Arc::new(Membership::of_voters(voters)), None)
}

/// Starts the transport of node `id`, which has the store `1000 + id`.
fn start(
    listener: TcpListener,
    id: u64,
    membership: &Arc<Membership>,
    snapshots: Option<store::Memory>,
) -> Subject {
    start_with(listener, id, membership, snapshots, TIMEOUTS)
}

fn start_with(
    listener: TcpListener,
    id: u64,
    membership: &Arc<Membership>,
    snapshots: Option<store::Memory>,
    times: Timeouts,
) -> Subject {
    start_hinted(listener, id, membership, snapshots, times, Hints::default())
}

fn start_hinted(
    listener: TcpListener,
    id: u64,
    membership: &Arc<Membership>,
    snapshots: Option<store::Memory>,
    times: Timeouts,
    hints: Hints,
) -> Subject {
    let address = listener.local_addr().unwrap().to_string();
    let local = Local {
        id: NodeId(id),
        cluster: CLUSTER,
        store: StoreId(1000 + id),
        listen: address.clone(),
        membership: Arc::clone(membership),
        known_stores: Arc::new(KnownStores::in_memory()),
        snapshots: snapshots.map(|store| Arc::new(store) as _),
        message_bytes_max: 10_000,
    };
    let (inbox, outlet) = Inbox::new();
    let incarnation = getrandom::u64().unwrap();
    let times = Timeouts { grace: Duration::from_millis(50), ..times };
    let listener = Listener::adopt(listener.into_std().unwrap()).unwrap();
    let links =
        Box::new(TcpLinks::start(listener, local, inbox, incarnation, times, hints).unwrap());
    Subject { links, outlet, address }
}

impl Subject {
    /// Returns the next notice that `pick` selects.
    async fn notice<T>(&mut self, mut pick: impl FnMut(Notice) -> Option<T>) -> T {
        loop {
            let notice = timeout(WAIT_LIMIT, self.outlet.notices.recv()).await;
            if let Some(picked) = pick(notice.expect("timed out waiting for a notice").unwrap()) {
                return picked;
            }
        }
    }
}

/// Returns a valid handshake request from `n2`.
fn hello() -> Hello {
    Hello {
        cluster: CLUSTER,
        from: NodeId(2),
        to: NodeId(1),
        store: StoreId(1002),
        incarnation: 7,
        channel: Channel::Messages(Lane::Control),
        listen: "127.0.0.1:1".into(),
    }
}

/// Opens a channel as a current peer does.
async fn greet(subject: &Subject, hello: &Hello) -> Result<TcpStream, HandshakeError> {
    let mut stream = connect(subject, hello).await?;
    if let Channel::Messages(_) = hello.channel {
        let mut listens = Vec::new();
        lane::put_listens(&mut listens);
        stream.write_all(&listens).await?;
    }
    Ok(stream)
}

async fn connect(subject: &Subject, hello: &Hello) -> Result<TcpStream, HandshakeError> {
    let mut stream = TcpStream::connect(&subject.address).await?;
    handshake::greet(&mut stream, hello, &mut bytes::BytesMut::new()).await?;
    Ok(stream)
}

async fn refusal(subject: &Subject, hello: Hello) -> Refusal {
    match greet(subject, &hello).await {
        Err(HandshakeError::Refused(refusal)) => refusal,
        other => panic!("{hello:?} was not rejected: {other:?}"),
    }
}

fn message(batch: u64) -> Message {
    Message { term: Term(1), body: Body::ReadIndex { batch } }
}

fn framed(message: &Message) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put_frame(&mut out, |out| codec::encode(message, out));
    out
}

/// Whether the other end has closed the connection.
async fn is_closed(stream: &mut TcpStream) -> bool {
    let mut rest = Vec::new();
    timeout(WAIT_LIMIT, stream.read_to_end(&mut rest)).await.is_ok()
}

#[tokio::test]
async fn a_valid_peer_is_accepted_and_its_messages_are_delivered() {
    let mut subject = subject("127.0.0.1:1").await;
    let mut stream = greet(&subject, &hello()).await.unwrap();
    for batch in 0..100 {
        stream.write_all(&framed(&message(batch))).await.unwrap();
    }
    for batch in 0..100 {
        let delivery = subject.outlet.control.recv().await.unwrap();
        assert_eq!((delivery.from, delivery.message), (NodeId(2), message(batch)));
    }
    subject.links.close().await;
    assert!(is_closed(&mut stream).await);
}

/// The last case covers pitfall M7.
#[tokio::test]
async fn invalid_handshakes_are_rejected_with_a_reason() {
    let subject = subject("127.0.0.1:1").await;
    let dialer = 0xc2;
    assert_eq!(
        refusal(&subject, Hello { cluster: dialer, ..hello() }).await,
        Refusal::Cluster { dialer, acceptor: CLUSTER }
    );
    assert_eq!(
        refusal(&subject, Hello { to: NodeId(3), ..hello() }).await,
        Refusal::WrongNode { wanted: NodeId(3), found: NodeId(1) }
    );
    assert_eq!(
        refusal(&subject, Hello { from: NodeId(1), ..hello() }).await,
        Refusal::SameId { id: NodeId(1) }
    );
    assert_eq!(
        refusal(&subject, Hello { from: NodeId(9), listen: "".into(), ..hello() }).await,
        Refusal::NotAMember { id: NodeId(9) }
    );

    let first = greet(&subject, &hello()).await.unwrap();
    assert_eq!(
        refusal(&subject, Hello { incarnation: 8, ..hello() }).await,
        Refusal::AlreadyConnected { id: NodeId(2) }
    );
    drop(first);
    let (known, found) = (StoreId(1002), StoreId(1003));
    assert_eq!(
        refusal(&subject, Hello { store: found, ..hello() }).await,
        Refusal::StoreChanged { id: NodeId(2), known, found }
    );
}

/// Pitfall D15.
#[tokio::test]
async fn invalid_input_does_not_affect_valid_peers() {
    let mut subject = subject("127.0.0.1:1").await;
    let noise: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", &[0; 100], &[0xff; 100], b"\x10\0\0\0abcd"];
    for bytes in noise {
        let mut stream = TcpStream::connect(&subject.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        assert!(is_closed(&mut stream).await);
    }

    let mut wrong_checksum = framed(&message(1));
    *wrong_checksum.last_mut().unwrap() ^= 1;
    let huge = [0xff; 64].to_vec();
    let mut no_message = Vec::new();
    frame::put_frame(&mut no_message, |out| out.extend_from_slice(&[1, 99, 0]));
    for bytes in [wrong_checksum, huge, no_message] {
        let mut stream = greet(&subject, &hello()).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        assert!(is_closed(&mut stream).await, "{bytes:?}");
    }

    let mut stream = greet(&subject, &hello()).await.unwrap();
    stream.write_all(&framed(&message(5))).await.unwrap();
    let delivery = subject.outlet.control.recv().await.unwrap();
    assert_eq!(delivery.message, message(5), "invalid input must not be delivered");
}

/// A listener that impersonates `n2`.
struct Peer(TcpListener);

impl Peer {
    async fn new() -> (Self, String) {
        // No other test may take the port after the peer is dropped.
        let address = format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
        (Self(TcpListener::bind(&address).await.unwrap()), address)
    }

    /// Accepts the next connection for `lane` and replies to its handshake.
    async fn accept(&self, lane: Lane, reply: &handshake::Reply) -> (TcpStream, Hello) {
        self.accept_channel(Channel::Messages(lane), reply).await
    }

    async fn accept_channel(
        &self,
        channel: Channel,
        reply: &handshake::Reply,
    ) -> (TcpStream, Hello) {
        loop {
            let (mut stream, _) = timeout(WAIT_LIMIT, self.0.accept()).await.unwrap().unwrap();
            let heard = handshake::listen(&mut stream, &mut bytes::BytesMut::new()).await;
            let Ok(HandshakeRequest::Hello(hello)) = heard else { continue };
            handshake::send(&mut stream, &reply.encode()).await.unwrap();
            if hello.channel == channel {
                return (stream, hello);
            }
        }
    }
}

const WELCOME: handshake::Reply = handshake::Reply::Welcome(handshake::Welcome {
    store: StoreId(1002),
    level: handshake::LEVEL,
    lineage: None,
});

/// Sends until a message arrives, because messages are dropped until the lane is connected.
async fn receive(subject: &mut Subject, stream: &mut TcpStream, message: &Message) -> Message {
    // A smaller read could end within a frame, whose start would be dropped with this buffer.
    let mut received = bytes::BytesMut::with_capacity(64 << 10);
    loop {
        subject.links.send(Envelope { to: NodeId(2), message: message.clone() });
        let read = timeout(Duration::from_millis(20), stream.read_buf(&mut received)).await;
        if let Ok(read) = read {
            assert_ne!(read.unwrap(), 0, "the connection was closed");
        }
        while let Some(payload) = frame::take_frame(&mut received, 10_000).unwrap() {
            if lane::LinkFrame::decode(&payload).is_some() {
                continue; // a node sends such frames first
            }
            return codec::decode(payload).unwrap();
        }
    }
}

#[tokio::test]
async fn a_broken_connection_is_reported_and_reestablished() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    for round in 0..3 {
        let (mut stream, hello) = peer.accept(Lane::Control, &WELCOME).await;
        assert_eq!((hello.from, hello.to), (NodeId(1), NodeId(2)));
        assert_eq!(receive(&mut subject, &mut stream, &message(round)).await, message(round));
        drop(stream);
        let lost = subject.notice(|notice| match notice {
            Notice::Unreachable(id) => Some(id),
            Notice::PeerStore { .. } => None,
            other => panic!("{other:?}"),
        });
        assert_eq!(lost.await, NodeId(2));
    }
}

#[tokio::test]
async fn entries_and_control_messages_use_separate_connections() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let proposal =
        Proposal { id: ProposalId(1), command: Bytes::from_static(b"bulk"), is_session: false };
    let bulk = Message { term: Term(1), body: Body::Propose(vec![proposal]) };
    let (mut stream, _) = peer.accept(Lane::Append, &WELCOME).await;
    assert_eq!(receive(&mut subject, &mut stream, &bulk).await, bulk);
}

/// Pitfall M7: a wiped node learns of the mismatch and stops.
#[tokio::test]
async fn a_node_stops_if_every_quorum_rejects_its_store_id() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let known = StoreId(5);
    let found = StoreId(1001);
    let changed = Refusal::StoreChanged { id: NodeId(1), known, found };
    subject.links.shared.on_rejected(NodeId(3), &changed);
    let disputed = subject.notice(|notice| match notice {
        Notice::Disputed(peer) => Some(peer),
        Notice::Fault(fault) => panic!("n1 and n2 are a quorum: {fault}"),
        _ => None,
    });
    assert_eq!(disputed.await, NodeId(3));

    peer.accept(Lane::Control, &handshake::Reply::Refused(changed)).await;
    drop(peer); // the probe fails
    let fault = subject.notice(|notice| match notice {
        Notice::Fault(Fault::StoreChanged { peer, known, ours }) => Some((peer, known, ours)),
        Notice::Fault(fault) => panic!("{fault}"),
        _ => None,
    });
    assert_eq!(fault.await, (NodeId(2), known, found));
}

/// A node of an earlier cluster may respond at the address of a removed member.
#[tokio::test]
async fn only_a_peer_that_is_not_removed_can_stop_a_node() {
    let mut subject = subject("127.0.0.1:1").await;
    let remaining = Membership::of_voters([(NodeId(1), "127.0.0.1:1"), (NodeId(3), "127.0.0.1:1")]);
    subject.links.set_members(&Arc::new(remaining));
    let changed = Refusal::StoreChanged { id: NodeId(1), known: StoreId(5), found: StoreId(1001) };
    for peer in [NodeId(2), NodeId(3)] {
        subject.links.shared.on_rejected(peer, &changed);
    }
    let first = subject.notice(|notice| match notice {
        Notice::Fault(Fault::StoreChanged { peer, .. }) => Some(peer),
        _ => None,
    });
    assert_eq!(first.await, NodeId(3));
}

/// The two nodes would otherwise wake each other in a loop.
#[tokio::test]
async fn a_peer_of_another_lineage_does_not_end_the_backoff() {
    let (peer, address) = Peer::new().await;
    let subject = subject(&address).await;
    subject.links.shared.learn(Lineage::of_welcome(Some(1))).unwrap();
    let foreign =
        handshake::Welcome { store: StoreId(1002), level: handshake::LEVEL, lineage: Some(2) };
    let began = tokio::time::Instant::now();
    for _ in 0..5 {
        let (mut stream, _) = peer.accept(Lane::Control, &handshake::Reply::Welcome(foreign)).await;
        assert!(is_closed(&mut stream).await);
        subject.links.shared.table().wake_lanes(NodeId(2));
    }
    // A slow machine only increases this time.
    assert!(Duration::from_millis(25 + 50 + 100 + 200) <= began.elapsed());
}

/// Nothing is sent to a wiped peer either, because it would receive a log that it has already lost
/// once.
#[tokio::test]
async fn a_wiped_peer_gets_no_messages() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let (mut stream, _) = peer.accept(Lane::Control, &WELCOME).await;
    receive(&mut subject, &mut stream, &message(0)).await; // its store is known by now
    drop(stream);
    let wiped = handshake::Reply::Welcome(handshake::Welcome {
        store: StoreId(1003),
        level: handshake::LEVEL,
        lineage: None,
    });
    let (mut stream, _) = peer.accept(Lane::Control, &wiped).await;
    subject.links.send(Envelope { to: NodeId(2), message: message(1) });
    assert!(is_closed(&mut stream).await);
}

/// Pitfall D14.
#[tokio::test]
async fn a_full_queue_drops_and_reports_messages() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let (mut stream, _) = peer.accept(Lane::Append, &WELCOME).await;
    let small = Message {
        term: Term(1),
        body: Body::Propose(vec![Proposal {
            id: ProposalId(1),
            command: Bytes::new(),
            is_session: false,
        }]),
    };
    receive(&mut subject, &mut stream, &small).await; // connected
    while subject.outlet.notices.try_recv().is_ok() {}
    let proposal =
        Proposal { id: ProposalId(1), command: Bytes::from(vec![0; 9000]), is_session: false };
    let large = Message { term: Term(1), body: Body::Propose(vec![proposal]) };
    for _ in 0..3 {
        // The sending task has no chance to run between these.
        subject.links.send(Envelope { to: NodeId(2), message: large.clone() });
    }
    match subject.outlet.notices.try_recv() {
        Ok(Notice::Unreachable(id)) => assert_eq!(id, NodeId(2)),
        other => panic!("the dropped message was not reported: {other:?}"),
    }
    // The messages that fit in the queue are delivered.
    let mut received = bytes::BytesMut::new();
    let mut count = 0;
    while count < 2 {
        stream.read_buf(&mut received).await.unwrap();
        while let Some(payload) = frame::take_frame(&mut received, 10_000).unwrap() {
            count += usize::from(codec::decode(payload).unwrap() == large);
        }
    }
}

fn backlog_of_2(subject: &Subject) -> PeerBacklog {
    let backlogs = subject.links.backlogs();
    *backlogs.iter().find(|backlog| backlog.peer == NodeId(2)).unwrap()
}

#[tokio::test]
async fn the_backlog_counts_queued_messages_but_not_sent_ones() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let (mut stream, _) = peer.accept(Lane::Control, &WELCOME).await;
    subject.links.send(Envelope { to: NodeId(2), message: message(7) });
    let nothing = Backlog::default();
    assert_eq!(backlog_of_2(&subject).control, nothing, "there is no connection yet");
    receive(&mut subject, &mut stream, &message(0)).await;
    tokio::task::yield_now().await; // messages sent in the meantime are delivered
    for batch in 1..=3 {
        // The sending task has no chance to run between these.
        subject.links.send(Envelope { to: NodeId(2), message: message(batch) });
    }
    let bytes = 3 * u64::try_from(crate::transport::message_bytes(&message(1))).unwrap();
    let expected = PeerBacklog {
        peer: NodeId(2),
        control: Backlog { count: 3, bytes },
        append: nothing,
        snapshot: nothing,
    };
    assert_eq!(backlog_of_2(&subject), expected);
    let taken = async {
        while backlog_of_2(&subject).control != nothing {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, taken).await.unwrap();
}

/// Lanes connect independently. A follower that receives from its leader on one lane may forward a
/// request, and the response must not be lost because the other lane is not connected yet.
#[tokio::test]
async fn control_messages_fall_back_to_the_append_lane() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let mut unanswered = Vec::new();
    let mut stream = loop {
        let (mut stream, _) = timeout(WAIT_LIMIT, peer.0.accept()).await.unwrap().unwrap();
        let heard = handshake::listen(&mut stream, &mut bytes::BytesMut::new()).await;
        match heard {
            Ok(HandshakeRequest::Hello(hello))
                if hello.channel == Channel::Messages(Lane::Append) =>
            {
                handshake::send(&mut stream, &WELCOME.encode()).await.unwrap();
                break stream;
            }
            _ => unanswered.push(stream),
        }
    };
    let results = vec![(ProposalId(1), Ok(EntryId::new(7, 1)))];
    let answer = Message { term: Term(1), body: Body::ProposeReply(results) };
    assert_eq!(Lane::of(&answer), Lane::Control);
    assert_eq!(receive(&mut subject, &mut stream, &answer).await, answer);
}

/// A follower that has just started receives from its leader before its own connection to the
/// leader is established.
#[tokio::test]
async fn a_proposal_is_returned_if_the_lane_is_disconnected() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let proposal =
        Proposal { id: ProposalId(1), command: Bytes::from_static(b"x"), is_session: false };
    let forward = Message { term: Term(1), body: Body::Propose(vec![proposal]) };
    for to in [NodeId(2), NodeId(77)] {
        let envelope = Envelope { to, message: forward.clone() };
        subject.links.send(envelope.clone());
        subject.links.send(Envelope { to, message: message(1) }); // it is repeated anyway
        match subject.outlet.notices.try_recv() {
            Ok(Notice::NotSent(unsent)) => assert_eq!(unsent, envelope),
            other => panic!("the proposal was not returned: {other:?}"),
        }
        assert!(subject.outlet.notices.try_recv().is_err());
    }

    // The proposal is also returned if the connection is known to be broken.
    let (mut stream, _) = peer.accept(Lane::Append, &WELCOME).await;
    receive(&mut subject, &mut stream, &forward).await;
    while subject.outlet.notices.try_recv().is_ok() {}
    drop(stream);
    let given_back = async {
        loop {
            subject.links.send(Envelope { to: NodeId(2), message: forward.clone() });
            if let Ok(Notice::NotSent(unsent)) = subject.outlet.notices.try_recv() {
                return unsent.message;
            }
            tokio::task::yield_now().await;
        }
    };
    assert_eq!(timeout(WAIT_LIMIT, given_back).await.unwrap(), forward);
}

#[tokio::test]
async fn a_message_to_an_unknown_peer_is_dropped() {
    let mut subject = subject("127.0.0.1:1").await;
    let reply = Body::ReadIndexReply { batch: 1, result: Ok(Index(1)) };
    subject
        .links
        .send(Envelope { to: NodeId(77), message: Message { term: Term(1), body: reply } });
    assert!(subject.outlet.notices.try_recv().is_err());
}
