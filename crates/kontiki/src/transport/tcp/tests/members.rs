//! Tests of membership changes, connections from non-members, and discovery.

use std::slice::from_ref;

use kontiki_raft::MemberRole;

use super::*;
use crate::transport::tcp::outdated::capture::Log;

fn membership(members: &[(u64, &str)]) -> Arc<Membership> {
    let voters = members.iter().map(|(id, address)| (NodeId(*id), *address));
    Arc::new(Membership::of_voters(voters))
}

fn envelope(to: u64, batch: u64) -> Envelope {
    Envelope { to: NodeId(to), message: message(batch) }
}

/// Sends until the message is received, because messages are dropped until the lane is connected.
async fn sends(from: &mut Subject, to: u64, receiver: &mut Subject, batch: u64) -> NodeId {
    timeout(WAIT_LIMIT, async {
        loop {
            from.links.send(envelope(to, batch));
            let delivery = timeout(Duration::from_millis(20), receiver.outlet.control.recv()).await;
            match delivery {
                Ok(Some(delivery)) if delivery.message == message(batch) => break delivery.from,
                _ => {}
            }
        }
    })
    .await
    .expect("timed out waiting for the message")
}

async fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// A newly added node starts with an older membership, which may not include the leader. It must
/// still receive the leader's messages and respond to them.
#[tokio::test]
async fn a_non_member_of_the_same_cluster_can_exchange_messages() {
    let ((listener_1, at_1), (listener_4, at_4)) = (listener().await, listener().await);
    let mut leader = start(listener_1, 1, &membership(&[(1, &at_1), (4, &at_4)]), None);
    let mut joiner = start(listener_4, 4, &membership(&[(4, &at_4), (9, "127.0.0.1:1")]), None);
    assert_eq!(sends(&mut leader, 4, &mut joiner, 1).await, NodeId(1));
    assert_eq!(sends(&mut joiner, 1, &mut leader, 2).await, NodeId(4));

    // The non-member becomes a member and keeps its lanes.
    joiner.links.set_members(&membership(&[(1, &at_1), (4, &at_4)]));
    assert_eq!(sends(&mut joiner, 1, &mut leader, 3).await, NodeId(4));

    // The peer leaves the membership and shuts down.
    joiner.links.set_members(&membership(&[(4, &at_4)]));
    leader.links.close().await;
    wait_for(|| joiner.links.shared.table().addresses(NodeId(1)).is_none()).await;
}

/// The member was started at an address that differs from the one in the membership. Its peers can
/// only learn the new address from it.
#[tokio::test]
async fn a_moved_member_is_dialed_at_its_advertised_address() {
    let ((listener_1, at_1), (listener_2, at_2)) = (listener().await, listener().await);
    let (other, elsewhere) = listener().await; // the port is another program's by now
    let known = membership(&[(1, &at_1), (2, &elsewhere)]);
    let mut leader = start(listener_1, 1, &known, None);
    let hints = Hints { advertised: Some(at_2.clone()), ..Hints::default() };
    let mut moved = start_hinted(listener_2, 2, &known, None, TIMEOUTS, hints);
    assert_eq!(sends(&mut leader, 2, &mut moved, 1).await, NodeId(1));
    drop(other);
}

/// A firewall allows outgoing connections from `n2`, and blocks incoming ones.
#[tokio::test]
async fn an_unreachable_member_receives_on_its_own_connections() {
    let (listener_1, at_1) = listener().await;
    let known = membership(&[(1, &at_1), (2, "127.0.0.1:1")]);
    let hints = Hints { advertised: Some("127.0.0.1:1".to_owned()), ..Hints::default() };
    let mut leader = start(listener_1, 1, &known, None);
    for round in 0..2 {
        let (listener_2, _) = listener().await; // the connections of the first one have ended
        let mut deaf = start_hinted(listener_2, 2, &known, None, TIMEOUTS, hints.clone());
        assert_eq!(sends(&mut leader, 2, &mut deaf, round).await, NodeId(1));
        assert_eq!(sends(&mut deaf, 1, &mut leader, 10 + round).await, NodeId(2));
        deaf.links.close().await;
    }
}

/// Neither node is at its membership address, but one is configured with fallback addresses.
#[tokio::test]
async fn members_that_have_all_moved_find_each_other() {
    let ((listener_1, at_1), (listener_2, at_2)) = (listener().await, listener().await);
    let known = membership(&[(1, "127.0.0.1:1"), (2, "127.0.0.1:2")]);
    let hints = |at: &str, others: &[&String]| Hints {
        advertised: Some(at.to_owned()),
        others: others.iter().map(|&at| at.clone()).collect(),
        ..Hints::default()
    };
    let mut one =
        start_hinted(listener_1, 1, &known, None, TIMEOUTS, hints(&at_1, &[&at_1, &at_2]));
    let mut two = start_hinted(listener_2, 2, &known, None, TIMEOUTS, hints(&at_2, &[]));
    assert_eq!(sends(&mut one, 2, &mut two, 1).await, NodeId(1));
    assert_eq!(sends(&mut two, 1, &mut one, 2).await, NodeId(2));
}

async fn wait_for(mut is_so: impl FnMut() -> bool) {
    let poll = async {
        while !is_so() {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_LIMIT, poll).await.expect("timed out waiting for the condition");
}

/// Pitfall D15.
#[tokio::test]
async fn non_member_connections_are_bounded() {
    let subject = subject("127.0.0.1:1").await;
    let mut guests = Vec::new();
    let refused = loop {
        let id = NodeId(100 + guests.len() as u64);
        match greet(&subject, &Hello { from: id, ..hello() }).await {
            Ok(stream) => guests.push((id, stream)),
            Err(HandshakeError::Refused(refusal)) => break refusal,
            Err(error) => panic!("{error}"),
        }
        assert!(guests.len() < 100);
    };
    let id = NodeId(100 + guests.len() as u64);
    assert_eq!(refused, Refusal::TooManyNonMembers { id });
    greet(&subject, &hello()).await.expect("the limit does not apply to members");

    // A disconnect frees capacity for another non-member.
    let (gone, stream) = guests.pop().unwrap();
    drop(stream);
    wait_for(|| subject.links.shared.table().addresses(gone).is_none()).await;
    greet(&subject, &Hello { from: id, ..hello() }).await.unwrap();
}

#[tokio::test]
async fn added_members_are_connected_and_removed_ones_are_disconnected() {
    let mut subject = subject("127.0.0.1:1").await;
    let (peer, address) = Peer::new().await;
    let at = subject.address.clone();
    subject.links.set_members(&membership(&[(1, &at), (2, &address)]));
    let (mut stream, hello) = peer.accept(Lane::Control, &WELCOME).await;
    assert_eq!((hello.to, &*hello.listen), (NodeId(2), at.as_str()));
    receive(&mut subject, &mut stream, &message(1)).await;

    // Messages queued before the removal are still delivered.
    subject.links.send(envelope(2, 2));
    subject.links.set_members(&membership(&[(1, &at)]));
    let mut rest = Vec::new();
    timeout(WAIT_LIMIT, stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert!(rest.ends_with(&framed(&message(2))), "{rest:?}");

    // A member that is added again within the grace period keeps its connection.
    subject.links.set_members(&membership(&[(1, &at), (2, &address)]));
    let (mut stream, _) = peer.accept(Lane::Control, &WELCOME).await;
    receive(&mut subject, &mut stream, &message(3)).await;
    subject.links.set_members(&membership(&[(1, &at)]));
    subject.links.set_members(&membership(&[(1, &at), (2, &address)]));
    subject.links.shared.end_leave(NodeId(2), 1); // the second leave, and it is over
    subject.links.send(envelope(2, 4));
    let mut received = bytes::BytesMut::new();
    while !received.ends_with(&framed(&message(4))) {
        assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0, "the connection was closed");
    }
}

#[tokio::test]
async fn a_moved_member_is_dialed_at_its_new_address() {
    let (old, old_address) = Peer::new().await;
    let mut subject = subject(&old_address).await;
    let (mut stream, _) = old.accept(Lane::Control, &WELCOME).await;
    receive(&mut subject, &mut stream, &message(1)).await;
    let (new, new_address) = Peer::new().await;
    let at = subject.address.clone();
    subject.links.set_members(&membership(&[(1, &at), (2, &new_address)]));
    let (mut stream, _) = new.accept(Lane::Control, &WELCOME).await;
    assert_eq!(receive(&mut subject, &mut stream, &message(2)).await, message(2));
}

#[tokio::test]
async fn an_updated_member_is_dialed_at_its_former_address_until_it_moves() {
    let (old, old_address) = Peer::new().await;
    let mut subject = subject(&old_address).await;
    let at = subject.address.clone();
    for mistyped in ["127.0.0.1:1", "127.0.0.1:2"] {
        subject.links.set_members(&membership(&[(1, &at), (2, mistyped)]));
    }
    let addresses = |subject: &Subject| subject.links.shared.table().addresses(NodeId(2)).unwrap();
    let former = &Endpoint::Socket(old_address.parse().unwrap());
    while subject.links.shared.table().is_connected(NodeId(2)) != Some(true) {
        let _stream = old.accept(Lane::Control, &WELCOME).await;
        let is_connected = || subject.links.shared.table().is_connected(NodeId(2)) == Some(true);
        // The connection may be that of an earlier lane.
        drop(timeout(Duration::from_millis(200), wait_for(is_connected)).await);
    }

    let (new, new_address) = Peer::new().await;
    subject.links.set_members(&membership(&[(1, &at), (2, &new_address)]));
    assert!(addresses(&subject).is_former(former));
    let _stream = new.accept(Lane::Control, &WELCOME).await;
    wait_for(|| !addresses(&subject).is_former(former)).await;

    subject.links.set_members(&membership(&[(1, &at), (2, &old_address)]));
    assert!(addresses(&subject).is_former(&Endpoint::Socket(new_address.parse().unwrap())));
    subject.links.set_members(&membership(&[(1, &at), (2, &old_address), (3, &new_address)]));
    assert!(!addresses(&subject).is_former(&Endpoint::Socket(new_address.parse().unwrap())));
}

#[tokio::test]
async fn a_stranger_at_a_former_address_receives_no_claim() {
    let (stranger, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    subject.links.set_members(&membership(&[(1, &subject.address.clone()), (2, "127.0.0.1:1")]));
    let refusal = Refusal::WrongNode { wanted: NodeId(2), found: NodeId(7) };
    let mut claims = 0;
    for _ in 0..12 {
        let (mut stream, _) = timeout(WAIT_LIMIT, stranger.0.accept()).await.unwrap().unwrap();
        match handshake::listen(&mut stream, &mut bytes::BytesMut::new()).await {
            Ok(HandshakeRequest::Hello(_)) => {
                let reply = handshake::Reply::Refused(refusal.clone());
                drop(handshake::send(&mut stream, &reply.encode()).await);
            }
            _ => claims += 1,
        }
    }
    assert!(claims <= 1, "only the last attempt of the replaced lane may send one");
}

/// Pitfall M7: the store ID in the membership takes precedence over any that was seen earlier.
#[tokio::test]
async fn a_store_id_that_differs_from_the_membership_is_rejected() {
    let mut subject = subject("127.0.0.1:1").await;
    let mut admitted = greet(&subject, &hello()).await.unwrap(); // seen with store 1002
    let mut members = (*membership(&[(1, &subject.address), (2, "127.0.0.1:1")])).clone();
    members.members[1].store = Some(StoreId(7));
    subject.links.set_members(&Arc::new(members));
    assert!(is_closed(&mut admitted).await);
    let (known, found) = (StoreId(7), StoreId(1002));
    assert_eq!(
        refusal(&subject, hello()).await,
        Refusal::StoreChanged { id: NodeId(2), known, found }
    );
    let rightful = Hello { store: known, incarnation: 8, ..hello() };
    timeout(WAIT_LIMIT, async {
        // This is rejected at first, because another process with the same ID was recently active.
        while greet(&subject, &rightful).await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
}

/// Pitfall M7: the transport reports the store IDs that the membership does not record yet.
#[tokio::test]
async fn a_peers_store_id_is_reported_to_the_node() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    let pick = |notice| match notice {
        Notice::PeerStore { id, store } => Some((id, store)),
        _ => None,
    };
    peer.accept(Lane::Control, &WELCOME).await; // we have connected
    assert_eq!(subject.notice(pick).await, (NodeId(2), StoreId(1002)));
    let _stream = greet(&subject, &Hello { from: NodeId(3), ..hello() }).await.unwrap();
    let told = subject.notice(|notice| pick(notice).filter(|(id, _)| *id == NodeId(3)));
    assert_eq!(told.await, (NodeId(3), StoreId(1002)));
}

/// While a member is replaced at the same address, connections meant for the old member reach the
/// new one.
#[tokio::test]
async fn a_replacement_at_the_same_address_is_not_mistaken_for_the_old_member() {
    let ((listener_1, at_1), (listener_4, at_4)) = (listener().await, listener().await);
    let both = membership(&[(1, &at_1), (2, &at_4), (4, &at_4)]);
    let mut leader = start(listener_1, 1, &both, None);
    let mut new = start(listener_4, 4, &both, None);
    assert_eq!(sends(&mut leader, 4, &mut new, 1).await, NodeId(1));
    leader.links.send(envelope(2, 2));
    assert_eq!(
        sends(&mut leader, 4, &mut new, 3).await,
        NodeId(1),
        "messages for n2 must not be delivered"
    );
}

#[tokio::test]
async fn an_added_node_discovers_its_identity() {
    let patience = Duration::from_secs(5);
    let mut subject = subject("127.0.0.1:1").await;
    let peers = ["127.0.0.1:1".to_owned(), subject.address.clone()];
    let unknown = discover(&peers, "n4:1", Duration::ZERO).await.unwrap_err();
    assert_eq!(unknown, DiscoverError::NotAMember { address: "n4:1".into() });
    assert!(unknown.to_string().contains("add it first"), "{unknown}");
    let nobody = discover(&peers[..1], "n4:1", Duration::ZERO).await.unwrap_err();
    assert!(matches!(nobody, DiscoverError::Unreachable { .. }), "{nobody}");

    let mut members = (*membership(&[(1, &subject.address), (4, "n4:1"), (5, "n4:1")])).clone();
    members.members[1].store = Some(StoreId(7)); // it is replaced by n5
    members.members[2].role =
        MemberRole::Learner { promotion: kontiki_raft::Promotion::Replacing(NodeId(4)) };
    let members = Arc::new(members);
    // Discovery starts before the membership includes the node, and retries.
    let (discovered, ()) = tokio::join!(discover(&peers, "n4:1", patience), async {
        tokio::task::yield_now().await;
        subject.links.set_members(&members);
    });
    let expected = Discovered { cluster: CLUSTER, id: NodeId(5), membership: members };
    assert_eq!(discovered.unwrap(), expected);
}

/// The membership does not record the member's store ID yet, but the member has connected with one.
#[tokio::test]
async fn discovery_rejects_a_member_that_has_already_connected() {
    let subject = subject("n2:1").await;
    greet(&subject, &hello()).await.unwrap();
    let bound = discover(from_ref(&subject.address), "n2:1", Duration::ZERO).await.unwrap_err();
    assert_eq!(bound, DiscoverError::Bound { address: "n2:1".into(), id: NodeId(2) });
}

#[tokio::test]
async fn a_node_that_keeps_asking_for_its_identity_is_logged_once() {
    let log = Log::start();
    let subject = subject("n2:1").await;
    greet(&subject, &hello()).await.unwrap();
    // A wiped member, and a node that was never added.
    for address in ["n2:1", "n9:1"].repeat(3) {
        discover(from_ref(&subject.address), address, Duration::ZERO).await.unwrap_err();
    }
    let text = log.finish();
    assert_eq!(text.matches("has asked for its identity").count(), 2, "{text}");
    assert!(text.contains("replace the member"), "{text}");
}

#[tokio::test]
async fn discovery_detects_wiped_members_and_wrong_peer_lists() {
    let mut subject = subject("127.0.0.1:1").await;
    let mut members = (*membership(&[(1, &subject.address), (4, "n4:1")])).clone();
    members.members[1].store = Some(StoreId(7));
    subject.links.set_members(&Arc::new(members));
    let peers = [subject.address.clone()];
    let bound = discover(&peers, "n4:1", Duration::ZERO).await.unwrap_err();
    assert_eq!(bound, DiscoverError::Bound { address: "n4:1".into(), id: NodeId(4) });

    let (other, other_address) = Peer::new().await;
    let answer = async {
        let (mut stream, _) = other.0.accept().await.unwrap();
        handshake::listen(&mut stream, &mut bytes::BytesMut::new()).await.unwrap();
        let unknown = Introduction::Unknown { cluster: 5 };
        handshake::send(&mut stream, &unknown.encode()).await.unwrap();
    };
    let peers = [subject.address.clone(), other_address];
    let (told, ()) = tokio::join!(discover(&peers, "n4:1", WAIT_LIMIT), answer);
    assert!(matches!(told, Err(DiscoverError::Clusters(..))), "{told:?}");
}
