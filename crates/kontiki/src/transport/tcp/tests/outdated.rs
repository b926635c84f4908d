//! Tests of the refusal of peers below the protocol level.

use super::*;
use crate::transport::tcp::outdated::capture::Log;

fn welcome(level: u64) -> handshake::Reply {
    handshake::Reply::Welcome(handshake::Welcome { store: StoreId(1002), level, lineage: None })
}

/// Returns all that the subject sends until it closes the connection.
async fn rest(mut stream: TcpStream) -> Vec<u8> {
    let mut rest = Vec::new();
    timeout(WAIT_LIMIT, stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    rest
}

#[tokio::test]
async fn an_outdated_peer_is_refused_in_both_directions_and_logged_once() {
    let log = Log::start();
    let (peer, address) = Peer::new().await;
    let mut subject = subject(&address).await;
    for level in [0, 5] {
        let (stream, _) = peer.accept(Lane::Control, &welcome(level)).await;
        assert_eq!(rest(stream).await, b"");
    }
    // The first frames of levels 2, 3 and 5.
    for first in [&[][..], b"listens", b"listens\x05"] {
        let mut stream = connect(&subject, &hello()).await.unwrap();
        let mut frames = Vec::new();
        if !first.is_empty() {
            frame::put_frame(&mut frames, |out| out.extend_from_slice(first));
        }
        frames.extend(framed(&message(1)));
        stream.write_all(&frames).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(rest(stream).await, b"");
    }
    subject.outlet.control.try_recv().unwrap_err();

    // The peer is upgraded.
    let (mut stream, _) = peer.accept(Lane::Control, &WELCOME).await;
    assert_eq!(receive(&mut subject, &mut stream, &message(2)).await, message(2));
    log.assert_one_refusal();
}

/// Release 0.1.5 turns checks off for a peer that announces less.
#[tokio::test]
async fn both_directions_announce_level_6() {
    let (peer, address) = Peer::new().await;
    let subject = subject(&address).await;
    let mut inbound = TcpStream::connect(&subject.address).await.unwrap();
    let welcome = handshake::greet(&mut inbound, &hello(), &mut bytes::BytesMut::new()).await;
    assert_eq!(welcome.unwrap().level, 6);

    let (mut outbound, _) = peer.accept(Lane::Control, &WELCOME).await;
    let mut first = [0; frame::HEADER_BYTES + 8];
    outbound.read_exact(&mut first).await.unwrap();
    assert_eq!(first[frame::HEADER_BYTES..], *b"listens\x06");
}
