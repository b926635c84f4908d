//! The conformance suite, over supplied streams and with a secret.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use kontiki_tls::Secret;

use crate::{
    testing::conformance,
    transport::{
        Streams,
        tcp::{ConfiguredTcp, Connector, Hints, Security},
    },
};

/// Connects to whichever of `network` listens on the address.
fn in_memory(network: &Arc<Mutex<Vec<Streams>>>) -> Streams {
    let all = Arc::clone(network);
    let streams = Streams::new(move |address| {
        let all = all.lock().unwrap();
        let peer = all.iter().find(|peer| peer.listen_address().as_ref() == Some(&address));
        let (near, far) = tokio::io::duplex(1 << 16);
        let is_accepted = peer.is_some_and(|peer| peer.accept(far, None).is_ok());
        std::future::ready(
            is_accepted.then_some(near).ok_or(io::ErrorKind::ConnectionRefused.into()),
        )
    });
    network.lock().unwrap().push(streams.clone());
    streams
}

async fn check(has_streams: bool, has_secret: bool) {
    let network = Arc::default();
    let mut addresses = BTreeMap::new();
    let create = |node| {
        let mut connector = Connector::default();
        if has_streams {
            connector.set_streams(in_memory(&network));
        }
        if has_secret {
            let secret = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
            connector.set_security(Security::Secret(secret));
        }
        let new = || format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
        let hints = Hints { connector, ..Hints::default() };
        let transport = ConfiguredTcp { socket: None, others: Vec::new(), hints };
        (transport, addresses.entry(node).or_insert_with(new).clone())
    };
    conformance::transport(create).await.unwrap();
}

#[tokio::test]
async fn supplied_streams_conform() {
    check(true, false).await;
}

#[tokio::test]
async fn sockets_with_a_secret_conform() {
    check(false, true).await;
}

#[tokio::test]
async fn supplied_streams_with_a_secret_conform() {
    check(true, true).await;
}
