//! Plaintext stays on loopback, unless the network is trusted.

use std::time::Duration;

use axum::Router;
use kontiki::tls::Secret;
use kontiki_http::{BuildError, Peers, ServeError, connect, serve_with_shutdown, trust_network};

use crate::common::Machine;

const WILDCARD: &str = "0.0.0.0:0";

#[tokio::test]
async fn a_server_listens_beyond_loopback_only_on_a_trusted_network() {
    let refused = serve_with_shutdown(WILDCARD, Router::new(), async {}, Duration::ZERO).await;
    assert!(matches!(refused, Err(ServeError::Plaintext { .. })), "{refused:?}");
    for address in [trust_network(WILDCARD), "localhost:0".into()] {
        serve_with_shutdown::<&str>(address, Router::new(), async {}, Duration::ZERO)
            .await
            .unwrap();
    }

    let peers =
        Peers::with_secret(Secret::new("0123456789abcdef0123456789abcdef").unwrap()).unwrap();
    assert!(matches!(peers.listen(WILDCARD).await, Err(ServeError::Plaintext { .. })));
    drop(peers.listen(trust_network(WILDCARD)).await.unwrap());
}

/// A client connects only on first use.
#[test]
fn a_client_sends_a_token_beyond_loopback_only_on_a_trusted_network() {
    for url in ["http://192.0.2.1:8001", "http://db.invalid", "http://localhost.invalid"] {
        let builder = connect(["http://127.0.0.1:8001", url]);
        builder.clone().build::<Machine>().unwrap();
        let refused = builder.clone().bearer("secret").build::<Machine>();
        assert!(matches!(refused, Err(BuildError::PlaintextToken(named)) if named == url));
        builder.bearer("secret").trust_network().build::<Machine>().unwrap();
    }
    connect(["http://LocalHost:1", "http://127.0.0.2", "http://[::1]:1"])
        .bearer("secret")
        .build::<Machine>()
        .unwrap();
}
