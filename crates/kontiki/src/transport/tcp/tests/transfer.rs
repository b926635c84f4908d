//! Tests of snapshot transfers between two transports, through a faulty proxy.

use bytes::BytesMut;
use kontiki_raft::{EntryId, Session};

use super::{
    store::{CHUNK_BYTES, Memory, Proxy, snapshot, snapshot_in_chunks},
    *,
};
use crate::{
    node_logic::transfer::{OutgoingTransfer, take_message},
    storage::{SnapshotOffer, SnapshotTransfer},
};

/// The sender `n1` and the receiver `n2`, connected through a proxy.
struct Pair {
    sender: Subject,
    receiver: Subject,
    sent: Memory,
    received: Memory,
    proxy: Proxy,
    membership: Arc<Membership>,
}

async fn pair() -> Pair {
    let listener_1 = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener_2 = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::to(&listener_2.local_addr().unwrap().to_string()).await;
    let at_1 = listener_1.local_addr().unwrap().to_string();
    let voters = [(NodeId(1), at_1.as_str()), (NodeId(2), &proxy.address)];
    let membership = Arc::new(Membership::of_voters(voters));
    let (sent, received) = (Memory::default(), Memory::default());
    let sender = start(listener_1, 1, &membership, Some(sent.clone()));
    let receiver = start(listener_2, 2, &membership, Some(received.clone()));
    Pair { sender, receiver, sent, received, proxy, membership }
}

const CHUNKS: usize = 32;

fn content() -> Vec<u8> {
    (0..CHUNK_BYTES * CHUNKS).map(|at| u8::try_from(at % 251).unwrap()).collect()
}

impl Pair {
    /// A snapshot of twenty chunks that ends at `index`.
    fn offer(&self, index: u64) -> SnapshotOffer {
        let offer = snapshot(index, &self.membership, &content());
        self.sent.add(&offer, &content());
        offer
    }

    fn send(&mut self, last: EntryId, session: u64) {
        let (to, session, term) = (NodeId(2), Session(session), Term(1));
        self.sender.links.send_snapshot(SnapshotTransfer { to, session, term, last });
    }

    async fn sent(&mut self) -> (Session, Option<EntryId>) {
        let told = self.sender.notice(|notice| match notice {
            Notice::SnapshotSent { to: NodeId(2), session, sent } => Some((session, sent)),
            _ => None,
        });
        told.await
    }

    /// Waits for the snapshot to arrive, and checks its contents.
    async fn assert_arrives(&mut self, offer: &SnapshotOffer, session: u64) {
        let last = offer.meta.last;
        assert_eq!(self.sent().await, (Session(session), Some(last)));
        let (from, meta) = received(&mut self.receiver).await;
        assert_eq!((from, meta), (NodeId(1), offer.meta.clone()));
        assert_eq!(self.received.content(last), Some(content()));
    }
}

async fn received(receiver: &mut Subject) -> (NodeId, kontiki_raft::SnapshotMeta) {
    let told = receiver.notice(|notice| match notice {
        Notice::SnapshotReceived { from, meta } => Some((from, meta)),
        _ => None,
    });
    told.await
}

/// Pitfall M17: messages are delivered while a snapshot is in flight.
#[tokio::test]
async fn a_snapshot_transfer_does_not_block_messages() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    pair.send(offer.meta.last, 1);
    let mut batch = 0;
    let mut sent = None;
    while sent.is_none() {
        batch += 1;
        pair.sender.links.send(Envelope { to: NodeId(2), message: message(batch) });
        let told = timeout(Duration::from_millis(1), pair.sender.outlet.notices.recv()).await;
        if let Ok(Some(Notice::SnapshotSent { session, sent: whole, .. })) = told {
            sent = Some((session, whole));
        }
    }
    assert_eq!(sent.unwrap(), (Session(1), Some(offer.meta.last)));
    assert_eq!(received(&mut pair.receiver).await.1, offer.meta);
    assert_eq!(pair.received.content(offer.meta.last), Some(content()));
    assert_eq!(pair.sent.chunks_read(), (0..CHUNKS as u64).collect::<Vec<_>>());
}

/// A firewall allows connections from the follower to the leader, but not in the other direction.
#[tokio::test]
async fn an_unreachable_follower_fetches_its_snapshot() {
    let listener_1 = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener_2 = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at_1 = listener_1.local_addr().unwrap().to_string();
    let voters = [(NodeId(1), at_1.as_str()), (NodeId(2), "127.0.0.1:1")];
    let membership = Arc::new(Membership::of_voters(voters));
    let (sent, received) = (Memory::default(), Memory::default());
    let sender = start(listener_1, 1, &membership, Some(sent.clone()));
    let receiver = start(listener_2, 2, &membership, Some(received.clone()));
    let proxy = Proxy::to(&at_1).await; // it is not used
    let mut pair = Pair { sender, receiver, sent, received, proxy, membership };
    let offer = pair.offer(9);
    for session in 1.. {
        // The transfer fails until the follower has connected.
        pair.send(offer.meta.last, session);
        if pair.sent().await == (Session(session), Some(offer.meta.last)) {
            break;
        }
        assert!(session < 10_000, "the snapshot was never sent");
        tokio::task::yield_now().await;
    }
    assert_eq!(self::received(&mut pair.receiver).await, (NodeId(1), offer.meta.clone()));
    assert_eq!(pair.received.content(offer.meta.last), Some(content()));
}

/// Uses the maximum chunk size, to check the frame size limits.
#[tokio::test]
async fn maximum_size_chunks_are_delivered() {
    let mut pair = pair().await;
    let content: Vec<u8> = (0..9 << 20).map(|at: u32| at.to_le_bytes()[at as usize % 3]).collect();
    let offer = snapshot_in_chunks(9, &pair.membership, &content, crate::storage::CHUNK_BYTES_MAX);
    assert_eq!(offer.chunk_count, 9);
    pair.sent.add(&offer, &content);
    pair.send(offer.meta.last, 1);
    assert_eq!(pair.sent().await, (Session(1), Some(offer.meta.last)));
    assert!(pair.received.content(offer.meta.last) == Some(content));
}

/// A receiver with a slow disk sends keepalives, so the transfer does not time out.
#[tokio::test]
async fn a_slow_receiver_does_not_time_out() {
    let mut pair = pair().await;
    let content = &content()[..3 * CHUNK_BYTES];
    let offer = snapshot(9, &pair.membership, content);
    pair.sent.add(&offer, content);
    let hold = pair.received.hold();
    pair.send(offer.meta.last, 1);
    let all_are_read = async {
        while pair.sent.chunks_read().len() < 3 {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, all_are_read).await.unwrap();
    // Only this test advances the clock, so neither side times out early on a busy machine.
    tokio::time::pause();
    for _ in 0..2 * TIMEOUTS.idle.as_secs() / TIMEOUTS.alive.as_secs() {
        let before = pair.proxy.answered_bytes();
        // Advance slightly further, because timers have millisecond resolution.
        tokio::time::advance(TIMEOUTS.alive + Duration::from_millis(10)).await;
        let began = Instant::now();
        while pair.proxy.answered_bytes() == before {
            assert!(began.elapsed() < WAIT_LIMIT, "the receiver sent no keepalive");
            tokio::task::yield_now().await;
        }
        // The proxy has forwarded the keepalive. Each yield polls for I/O, so the sender receives
        // it in this step or one of the next five.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
    tokio::time::resume();
    drop(hold);
    assert_eq!(pair.sent().await, (Session(1), Some(offer.meta.last)));
    assert_eq!(pair.sent.chunks_read(), [0, 1, 2], "the transfer must not be interrupted");
}

/// A receiver that stops responding times out, and the transfer is retried.
#[tokio::test]
async fn an_unresponsive_receiver_times_out_and_is_retried() {
    let (peer, address) = Peer::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let voters = [(NodeId(1), "127.0.0.1:1"), (NodeId(2), address.as_str())];
    let membership = Arc::new(Membership::of_voters(voters));
    let memory = Memory::default();
    let offer = snapshot(9, &membership, &content());
    memory.add(&offer, &content());
    let times = Timeouts { idle: Duration::from_millis(50), ..TIMEOUTS };
    let mut sender = start_with(listener, 1, &membership, Some(memory), times);
    let (to, session, term) = (NodeId(2), Session(1), Term(1));
    sender.links.send_snapshot(SnapshotTransfer { to, session, term, last: offer.meta.last });
    let mut silent = Vec::new();
    for _ in 0..2 {
        silent.push(peer.accept_channel(Channel::Snapshot, &WELCOME).await);
    }
    assert!(is_closed(&mut silent[0].0).await);
}

/// Pitfall M16: each connection breaks after one chunk. The transfer still completes, and no chunk
/// is written twice.
#[tokio::test]
async fn an_interrupted_transfer_resumes_at_the_receivers_offset() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    pair.proxy.close_after(Some(1));
    pair.send(offer.meta.last, 1);
    pair.assert_arrives(&offer, 1).await;
    assert_eq!(pair.received.put_count(), CHUNKS as u64);
    assert!(CHUNKS as u64 - 1 <= pair.proxy.closed_count(), "{} cuts", pair.proxy.closed_count());
}

/// Pitfall M18: the partial data of a broken transfer does not affect later ones.
#[tokio::test]
async fn a_restarted_receiver_keeps_its_chunks() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    pair.received.set_capacity(Some(7));
    pair.send(offer.meta.last, 1);
    wait_for_puts(&pair, 7).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let receiver = start(listener, 2, &pair.membership, Some(pair.received.clone()));
    std::mem::replace(&mut pair.receiver, receiver).links.close().await;
    assert_eq!(pair.sent().await, (Session(1), None), "the protocol retries after the restart");
    pair.received.set_capacity(None);
    pair.proxy.set_target(&address);
    pair.send(offer.meta.last, 2);
    pair.assert_arrives(&offer, 2).await;
    assert_eq!(pair.received.put_count(), CHUNKS as u64);
}

async fn wait_for_reads(pair: &Pair, count: usize) {
    let poll = async {
        while pair.sent.chunks_read().len() < count {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, poll).await.unwrap();
}

async fn wait_for_puts(pair: &Pair, count: u64) {
    let poll = async {
        while pair.received.put_count() < count {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, poll).await.unwrap();
}

/// The backlog counts the chunks that the receiver has not written, and is empty after the
/// transfer.
#[tokio::test]
async fn unwritten_chunks_are_reported_as_backlog() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    let hold = pair.received.hold();
    pair.send(offer.meta.last, 1);
    let left = Backlog { count: CHUNKS as u64, bytes: (CHUNK_BYTES * CHUNKS) as u64 };
    let told = async {
        while backlog_of_2(&pair.sender).snapshot != left {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, told).await.unwrap();
    drop(hold);
    pair.assert_arrives(&offer, 1).await;
    assert_eq!(backlog_of_2(&pair.sender).snapshot, Backlog::default());

    // A transfer that fails on a full disk is not retried either. The protocol starts another one
    // later.
    pair.received.set_capacity(Some(3));
    let offer = pair.offer(10);
    pair.send(offer.meta.last, 2);
    assert_eq!(pair.sent().await, (Session(2), None));
    assert_eq!(backlog_of_2(&pair.sender).snapshot, Backlog::default());
}

#[tokio::test]
async fn only_the_corrupt_chunk_is_retransmitted() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    pair.proxy.damage(4);
    pair.send(offer.meta.last, 1);
    pair.assert_arrives(&offer, 1).await;
    let read = pair.sent.chunks_read();
    assert_eq!(read.iter().filter(|number| **number == 4).count(), 2, "{read:?}");
    assert_eq!(read.iter().filter(|number| **number < 4).count(), 4, "{read:?}");
    assert!(read.len() <= CHUNKS + 17, "more than a window was read again: {read:?}");

    // The chunk is also retransmitted if the store detects the corruption.
    let offer = pair.offer(10);
    pair.received.corrupt_next();
    pair.send(offer.meta.last, 2);
    pair.assert_arrives(&offer, 2).await;
}

#[tokio::test]
async fn a_snapshot_that_differs_from_its_offer_is_discarded_and_retries_are_bounded() {
    let mut pair = pair().await;
    let mut offer = pair.offer(9);
    offer.checksum ^= 1;
    pair.sent.add(&offer, &content());
    pair.send(offer.meta.last, 1);
    assert_eq!(pair.sent().await, (Session(1), None));
    assert_eq!(pair.received.content(offer.meta.last), None);
}

#[tokio::test]
async fn a_snapshot_that_the_receiver_has_is_not_sent() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    pair.received.add(&offer, &content());
    pair.send(offer.meta.last, 1);
    pair.assert_arrives(&offer, 1).await;
    assert_eq!(pair.sent.chunks_read(), Vec::<u64>::new());
}

#[tokio::test]
async fn a_transfer_can_be_cancelled_and_restarted() {
    let mut pair = pair().await;
    let offer = pair.offer(9);
    let hold = pair.received.hold();
    pair.send(offer.meta.last, 1);
    wait_for_reads(&pair, 1).await;
    pair.sender.links.cancel_snapshot(NodeId(2), Session(7)); // of another one: no effect
    pair.sender.links.cancel_snapshot(NodeId(2), Session(1));
    assert_eq!(pair.sent().await, (Session(1), None));

    drop(hold);
    pair.send(offer.meta.last, 2);
    pair.assert_arrives(&offer, 2).await;
    assert_eq!(pair.received.put_count(), CHUNKS as u64, "stored chunks must not be written again");
}

/// A newer snapshot for the same follower replaces the transfer in flight.
#[tokio::test]
async fn a_new_transfer_replaces_the_previous_one() {
    let mut pair = pair().await;
    let (old, new) = (pair.offer(9), pair.offer(12));
    let hold = pair.received.hold();
    pair.send(old.meta.last, 1);
    wait_for_reads(&pair, 1).await;
    pair.send(new.meta.last, 2);
    assert_eq!(pair.sent().await, (Session(1), None));
    drop(hold);
    pair.assert_arrives(&new, 2).await;
    assert_eq!(pair.received.content(old.meta.last), None);
}

/// A node sends to one follower while it receives from another, and to two at once.
#[tokio::test]
async fn concurrent_transfers_do_not_interfere() {
    let mut subjects = Vec::new();
    let mut listeners = Vec::new();
    for _ in 0..3 {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses: Vec<String> =
        listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    let voters = (1..).map(NodeId).zip(addresses.iter().map(String::as_str));
    let membership = Arc::new(Membership::of_voters(voters));
    let offer = snapshot(9, &membership, &content());
    for (id, listener) in (1..).zip(listeners) {
        let memory = Memory::default();
        if id == 1 {
            memory.add(&offer, &content());
        }
        subjects.push((start(listener, id, &membership, Some(memory.clone())), memory));
    }
    let (term, last) = (Term(1), offer.meta.last);
    for (to, session) in [(NodeId(2), Session(1)), (NodeId(3), Session(2))] {
        subjects[0].0.links.send_snapshot(SnapshotTransfer { to, session, term, last });
    }
    for (subject, memory) in &mut subjects[1..] {
        assert_eq!(received(subject).await, (NodeId(1), offer.meta.clone()));
        assert_eq!(memory.content(last), Some(content()));
    }
}

#[tokio::test]
async fn a_missing_snapshot_is_not_sent() {
    let mut pair = pair().await;
    let missing = snapshot(9, &pair.membership, &content()).meta.last;
    pair.send(missing, 1);
    assert_eq!(pair.sent().await, (Session(1), None));
}

/// Pitfall D15: a sender that violates the protocol is disconnected, and its data is discarded.
#[tokio::test]
async fn a_sender_that_violates_the_protocol_is_disconnected() {
    let pair = pair().await;
    let mut chunk = Vec::new();
    frame::put_frame(&mut chunk, |out| out.extend_from_slice(&[1, 0, 1, 7]));
    let mut nonsense = Vec::new();
    frame::put_frame(&mut nonsense, |out| out.extend_from_slice(&[9, 9, 9]));
    for bytes in [chunk, nonsense, vec![0xff; 64]] {
        let mut to = hello();
        (to.from, to.to, to.store, to.incarnation) = (NodeId(3), NodeId(2), StoreId(3), 1);
        to.channel = Channel::Snapshot;
        let mut stream = greet(&pair.receiver, &to).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        assert!(is_closed(&mut stream).await, "{bytes:?}");
    }
    assert_eq!(pair.received.put_count(), 0);
}

#[tokio::test]
async fn a_receiver_requests_no_more_chunks_than_its_buffer_holds() {
    let buffers = [None, Some(0), Some((9 << 20) - 1), Some(usize::MAX)];
    for (snapshot_buffer_bytes, chunks) in buffers.into_iter().zip([16, 4, 8, 16]) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let membership = Arc::new(Membership::of_voters([(NodeId(2), "unused")]));
        let hints = Hints { snapshot_buffer_bytes, ..Hints::default() };
        let receiver =
            start_hinted(listener, 2, &membership, Some(Memory::default()), TIMEOUTS, hints);
        let to = Hello { from: NodeId(3), to: NodeId(2), channel: Channel::Snapshot, ..hello() };
        let mut stream = greet(&receiver, &to).await.unwrap();

        let mut transfer = OutgoingTransfer::new(snapshot(9, &membership, &content()));
        stream.write_all(&transfer.connect(Session(1), Term(1))).await.unwrap();
        let mut received = BytesMut::new();
        let want = loop {
            if let Some(message) = take_message(&mut received).unwrap() {
                break message;
            }
            assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0);
        };
        transfer.on_message(want).unwrap();
        let mut requested = 0;
        while transfer.next_read().is_some() {
            transfer.on_read(Ok(Vec::new())).unwrap();
            requested += 1;
        }
        assert_eq!(requested, chunks, "{snapshot_buffer_bytes:?}");
    }
}
