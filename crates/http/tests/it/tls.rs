//! Server and client certificates.

use std::time::Duration;

use kontiki::tls::{SelfMade, Tls, TlsOptions, make_certificates};
use kontiki_http::{BuildError, connect, serve_tls_with_shutdown};
use kontiki_test_support::free_ports;
use tokio::{net::TcpStream, sync::Notify, time::timeout};

use crate::common::{Machine, Server, cluster, fast_forward, rest, routes};

fn tls(own: Option<&SelfMade>, trusted: Option<&SelfMade>) -> Tls {
    let mut options = TlsOptions::default();
    options.cert_file = own.map(|files| files.cert_file.clone());
    options.key_file = own.map(|files| files.key_file.clone());
    options.trusted_ca_file = trusted.map(|files| files.ca_file.clone());
    Tls::new(options).unwrap()
}

#[tokio::test]
async fn both_sides_verify_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let [local, other] = ["127.0.0.1", "other.test"]
        .map(|name| make_certificates(&dir.path().join(name), vec![name.to_owned()]).unwrap());
    let cluster = cluster(1).await;
    let start =
        |own, trusted| Server::start(routes(cluster.node(1)), Some(tls(Some(own), trusted)));
    let client = |server: &Server, own, trusted| {
        let builder = connect([format!("https://{}", server.address)]).bearer("secret");
        builder.tls(tls(own, Some(trusted))).build::<Machine>().unwrap()
    };
    let server = start(&local, None);
    let mutual = start(&local, Some(&other));
    let misnamed = start(&other, None);
    for refused in [
        client(&server, None, &other),
        client(&misnamed, None, &other),
        client(&mutual, None, &local),
        server.client(),
    ] {
        refused.with_timeout(Duration::from_millis(300)).execute(0.into()).await.unwrap_err();
    }
    assert_eq!(client(&server, None, &local).execute(0.into()).await, Ok(1));
    assert_eq!(client(&mutual, Some(&other), &local).execute(0.into()).await, Ok(2));

    let plaintext = server.connect().tls(tls(None, Some(&local))).build::<Machine>();
    assert!(matches!(plaintext, Err(BuildError::PlaintextUrl(_))));
    // A handshake that never starts times out.
    assert!(fast_forward(rest(&mut server.send("").await)).await.is_empty());
}

#[tokio::test]
async fn a_stalled_handshake_does_not_delay_a_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let files = make_certificates(dir.path(), vec!["127.0.0.1".to_owned()]).unwrap();
    let cluster = cluster(1).await;
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let stop = Notify::new();
    let router = routes(cluster.node(1));
    let own = tls(Some(&files), None);
    let serve = serve_tls_with_shutdown(&address, router, own, stop.notified(), Duration::MAX);
    let call = async {
        let mut stalled = TcpStream::connect(&address).await.unwrap();
        let builder = connect([format!("https://{address}")]).bearer("secret");
        let client = builder.tls(tls(None, Some(&files))).build::<Machine>().unwrap();
        assert_eq!(client.execute(0.into()).await, Ok(1));
        stop.notify_one();
        // The handshake itself times out after ten seconds.
        timeout(Duration::from_secs(5), rest(&mut stalled)).await.unwrap();
    };
    // The first poll binds the port.
    tokio::join!(biased; serve, call).0.unwrap();
}
