//! Peers and clients on one port.

use std::{path::Path, time::Duration};

use axum::{Router, http::StatusCode};
use kontiki::{
    Builder, NodeId, Raft,
    tls::{Secret, Tls, TlsOptions, make_certificates},
};
use kontiki_http::{Peers, PeersError, SharedPort};
use kontiki_test_support::free_ports;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use crate::common::{Machine, Server, rest, routes, status};

const WAIT_LIMIT: Duration = Duration::from_secs(30);
const UPGRADE: &str =
    "GET /kontiki/peer HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: kontiki-peer\r\n\r\n";

fn secret() -> Secret {
    Secret::new("0123456789abcdef0123456789abcdef").unwrap()
}

fn peers() -> Peers {
    Peers::with_secret(secret()).unwrap()
}

fn certificates(dir: &Path, change: fn(&mut TlsOptions)) -> Tls {
    let made = make_certificates(&dir.join("tls"), vec!["localhost".into()]).unwrap();
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    change(&mut options);
    Tls::new(options).unwrap()
}

fn addresses(count: usize) -> Vec<String> {
    free_ports(count).iter().map(|port| format!("localhost:{port}")).collect()
}

fn local(address: &str) -> String {
    address.replace("localhost", "127.0.0.1")
}

fn founder(dir: &Path, id: u64, addresses: &[String], peers: &Peers) -> Builder<Machine> {
    let builder = Raft::builder(id, Machine::default()).data_dir(dir.join(id.to_string()));
    builder.bootstrap((1..).zip(addresses)).streams(peers.streams()).request_timeout(WAIT_LIMIT)
}

async fn send(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(local(address)).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

#[tokio::test]
async fn seeds_and_clients_share_a_port_with_a_secret_or_certificates() {
    for (has_secret, is_https) in [(true, false), (false, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let tls = certificates(dir.path(), |_| {});
        let seeds = addresses(3);
        let start = async |address: &String| -> (Raft<Machine>, SharedPort) {
            let peers = if has_secret { peers() } else { Peers::with_tls(tls.clone()).unwrap() };
            let peers = if is_https { peers.https(tls.clone()) } else { peers };
            let port = if is_https {
                peers.listen_tls(local(address), tls.clone()).await
            } else {
                peers.listen(local(address)).await
            };
            let builder = Raft::joiner(Machine::default())
                .data_dir(dir.path().join(address.replace(':', "-")));
            let builder = builder.advertise(address).seeds(&seeds).streams(peers.streams());
            (builder.start().await.unwrap(), port.unwrap())
        };
        let all = futures_util::future::join_all(seeds.iter().map(start));
        let mut servers = JoinSet::new();
        for (raft, port) in timeout(WAIT_LIMIT, all).await.unwrap() {
            servers.spawn(port.serve(routes(raft)));
        }
        for (before, seed) in seeds.iter().enumerate() {
            let client = if is_https {
                kontiki_http::connect([format!("https://{seed}")]).tls(tls.clone())
            } else {
                kontiki_http::connect([format!("http://{seed}")])
            };
            let client = client.bearer("secret").build::<Machine>().unwrap();
            assert_eq!(client.execute(0.into()).await, Ok(before + 1));
        }
    }
}

#[test]
fn the_route_needs_credentials_that_exclude_clients() {
    let dir = tempfile::tempdir().unwrap();
    let with_tls = |change| Peers::with_tls(certificates(dir.path(), change)).unwrap_err();
    assert_eq!(Peers::with_secret(secret().allow_plain_text()).unwrap_err(), PeersError::PlainText);
    assert_eq!(with_tls(|options| options.allows_plain_text = true), PeersError::PlainText);
    assert_eq!(with_tls(|options| options.skips_verification = true), PeersError::NotMutual);
    assert_eq!(with_tls(|options| options.trusted_ca_file = None), PeersError::NotMutual);
}

#[tokio::test]
async fn a_port_is_live_but_not_ready_until_it_serves_its_router() {
    let address = addresses(1).remove(0);
    let port = peers().listen(local(&address)).await.unwrap();
    let get = async |path| {
        status(&mut send(&address, &format!("GET {path} HTTP/1.1\r\n\r\n")).await).await
    };
    assert_eq!(get("/livez").await, 200);
    assert_eq!(get("/readyz").await, 503);

    let stopped = Router::new().fallback(async || StatusCode::SERVICE_UNAVAILABLE);
    tokio::select! {
        biased; // the port has its router before the request is sent
        () = port.serve(stopped) => unreachable!("it has no shutdown signal"),
        status = get("/livez") => assert_eq!(status, 503),
    }
}

#[tokio::test]
async fn a_request_without_the_upgrade_is_told_its_type() {
    let address = addresses(1).remove(0);
    let _port = peers().listen(local(&address)).await.unwrap();
    for headers in ["Connection: close", "Connection: upgrade, close\r\nUpgrade: websocket"] {
        let request = format!("GET /kontiki/peer HTTP/1.1\r\n{headers}\r\n\r\n");
        let mut stream = send(&address, &request).await;
        assert_eq!(status(&mut stream).await, 426);
        let response = String::from_utf8(rest(&mut stream).await).unwrap();
        assert!(response.contains("\r\nupgrade: kontiki-peer\r\n"), "{response}");
    }
}

#[tokio::test]
async fn an_upgrade_without_the_secret_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (addresses, peers) = (addresses(2), peers());
    let _port = peers.listen(local(&addresses[0])).await.unwrap();
    let status_of = async |request| status(&mut send(&addresses[0], request).await).await;
    assert_eq!(status_of(UPGRADE).await, 503);
    let _node = founder(dir.path(), 1, &addresses, &peers).start().await.unwrap();

    // A plaintext node on the same kind of connection.
    let streams = kontiki::transport::Streams::new(|address: String| async move {
        let mut stream = send(&address, UPGRADE).await;
        assert_eq!(status(&mut stream).await, 101);
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        Ok(stream)
    });
    let builder = Raft::builder(2, Machine::default())
        .data_dir(dir.path().join("2"))
        .streams(streams)
        .trust_network();
    let outsider = builder.bootstrap((1..).zip(&addresses)).start().await.unwrap();
    outsider.campaign().unwrap();
    // A slow machine can only hide a failure.
    timeout(Duration::from_secs(2), outsider.read_barrier()).await.expect_err("it has a leader");
    let mut stream = send(&addresses[0], UPGRADE).await;
    assert_eq!(status(&mut stream).await, 101);
    crate::common::fast_forward(rest(&mut stream)).await;
}

#[tokio::test]
async fn a_closed_port_is_evidence_of_an_exit_and_a_bad_gateway_is_not() {
    for is_proxied in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut addresses = addresses(3);
        let own = peers();
        let first = own.streams();
        // Stands for a proxy whose backend is the first node.
        let route = Server::new(Router::new().fallback_service(own.router()).layer(
            axum::middleware::from_fn(move |request, next: axum::middleware::Next| {
                let is_up = first.listen_address().is_some();
                async move {
                    if is_up { Ok(next.run(request).await) } else { Err(StatusCode::BAD_GATEWAY) }
                }
            }),
        ));
        addresses[0].clone_from(&route.address);
        let mut nodes = Vec::new();
        let mut ports = Vec::new();
        for (id, address) in (1..).zip(&addresses) {
            let peers = if id == 1 { own.clone() } else { peers() };
            if id != 1 {
                ports.push(peers.listen(local(address)).await.unwrap());
            }
            let builder = founder(dir.path(), id, &addresses, &peers);
            let builder =
                builder.tune(|config| config.election_timeout = Duration::from_secs(600_000));
            nodes.push(builder.start().await.unwrap());
        }
        nodes[0].campaign().unwrap();
        for node in &nodes {
            node.execute(0.into()).await.unwrap();
        }
        let _proxy = is_proxied.then_some(route);
        drop(nodes.remove(0)); // this stops the node without a leadership transfer
        // Evidence counts for one second. A slow machine can only hide a failure.
        let limit = if is_proxied { Duration::from_millis(1_200) } else { WAIT_LIMIT };
        let mut state = nodes[0].watch();
        let elected =
            timeout(limit, state.wait_for(|state| state.leader.is_some_and(|id| id != NodeId(1))));
        assert_eq!(elected.await.is_err(), is_proxied);
    }
}

#[tokio::test]
async fn a_graceful_shutdown_closes_the_port_but_not_the_peers() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = addresses(2);
    let mut nodes = Vec::new();
    let mut ports = Vec::new();
    for (id, address) in (1..).zip(&addresses) {
        let peers = peers();
        ports.push(peers.listen(local(address)).await.unwrap());
        nodes.push(founder(dir.path(), id, &addresses, &peers).start().await.unwrap());
    }
    for node in &nodes {
        node.execute(0.into()).await.unwrap();
    }
    for (port, address) in ports.into_iter().zip(&addresses) {
        timeout(WAIT_LIMIT, port.serve_with_shutdown(Router::new(), async {}, 2 * WAIT_LIMIT))
            .await
            .unwrap();
        TcpStream::connect(local(address)).await.unwrap_err();
    }
    assert_eq!(nodes[1].execute(0.into()).await.unwrap(), 3);
}
