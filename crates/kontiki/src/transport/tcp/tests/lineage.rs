//! Tests of the exchange of lineages.

use super::*;
use crate::node_logic::lifecycle::lineage::Lineage;

async fn subject_of_lineage(peer: &str, id: u64) -> Subject {
    let subject = subject(peer).await;
    subject.links.shared.guard.update(|record| record.lineage = Lineage::of_welcome(Some(id)));
    subject
}

fn welcome(lineage: Option<u64>) -> handshake::Reply {
    handshake::Reply::Welcome(handshake::Welcome {
        store: StoreId(1002),
        level: handshake::LEVEL,
        lineage,
    })
}

#[tokio::test]
async fn a_peer_of_another_lineage_is_rejected_in_both_directions() {
    let (peer, address) = Peer::new().await;
    let mut subject = subject_of_lineage(&address, 1).await;
    let (mut outbound, _) = peer.accept(Lane::Control, &welcome(Some(2))).await;
    assert!(is_closed(&mut outbound).await);

    let mut inbound = greet(&subject, &hello()).await.unwrap();
    let mut frames = Vec::new();
    lane::put_lineage(&mut frames, Lineage::of_welcome(Some(2)));
    frames.extend(framed(&message(1)));
    inbound.write_all(&frames).await.unwrap();
    assert!(is_closed(&mut inbound).await);
    subject.outlet.control.try_recv().unwrap_err();
}
