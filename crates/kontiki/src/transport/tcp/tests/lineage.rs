//! Tests of the exchange of lineages.

use super::*;
use crate::node_logic::lifecycle::lineage::Lineage;

async fn subject_of_lineage(peer: &str, id: u64) -> Subject {
    let subject = subject(peer).await;
    subject.links.shared.guard.update(|record| record.lineage = Lineage::of_welcome(Some(id)));
    subject
}

fn welcome(level: u64, lineage: Option<u64>) -> handshake::Reply {
    handshake::Reply::Welcome(handshake::Welcome { store: StoreId(1002), level, lineage })
}

#[tokio::test]
async fn a_peer_of_another_lineage_is_rejected_in_both_directions() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject_of_lineage(&address, 1).await;
    let (mut outbound, _) = peer.accept(Lane::Control, &welcome(handshake::LEVEL, Some(2))).await;
    assert!(is_closed(&mut outbound).await);

    let mut inbound = greet(&subject, &hello()).await.unwrap();
    let mut frames = Vec::new();
    frame::put_frame(&mut frames, |out| {
        out.extend_from_slice(lane::LINEAGE);
        Lineage::of_welcome(Some(2)).encode(out);
    });
    frames.extend(framed(&message(1)));
    inbound.write_all(&frames).await.unwrap();
    assert!(is_closed(&mut inbound).await);
    subject.outlet.control.try_recv().unwrap_err();
}

#[tokio::test]
async fn an_older_peer_gets_no_lineage_and_makes_it_partial() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject_of_lineage(&address, 1).await;
    let (mut stream, _) = peer.accept(Lane::Control, &welcome(4, None)).await;
    let mut received = bytes::BytesMut::new();
    'frames: loop {
        subject.links.send(Envelope { to: NodeId(2), message: message(1) });
        drop(timeout(Duration::from_millis(20), stream.read_buf(&mut received)).await);
        while let Some(payload) = frame::take_frame(&mut received, 10_000).unwrap() {
            assert!(!payload.starts_with(lane::LINEAGE));
            if codec::decode(payload).is_ok() {
                break 'frames;
            }
        }
    }
    assert!(subject.links.shared.guard.record().lineage.is_partial);
}
