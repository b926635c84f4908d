//! TLS for client and peer connections, and migrating a cluster to it.

use std::{path::Path, time::Duration};

use kontiki_server::{
    Server, ServerConfig, ServerOptions, StartError,
    proto::etcdserverpb as pb,
    tls::{SelfMade, Stream, Tls, TlsOptions, make_certificates},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

use crate::harness::{Cluster, TIMEOUT, client::Client, runtime};

pub(crate) fn certificates(dir: &Path) -> SelfMade {
    make_certificates(dir, vec!["localhost".into(), "127.0.0.1".into()]).expect("certificates")
}

pub(crate) fn of(made: &SelfMade) -> TlsOptions {
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file.clone());
    options.key_file = Some(made.key_file.clone());
    options.trusted_ca_file = Some(made.ca_file.clone());
    options
}

pub(crate) fn secured(config: &ServerConfig) -> ServerConfig {
    let https =
        |urls: &[String]| urls.iter().map(|url| url.replace("http://", "https://")).collect();
    ServerConfig {
        listen_client_urls: https(&config.listen_client_urls),
        listen_peer_urls: https(&config.listen_peer_urls),
        initial_advertise_peer_urls: https(&config.initial_advertise_peer_urls),
        initial_cluster: config.initial_cluster.replace("http://", "https://"),
        ..config.clone()
    }
}

/// Sends an HTTP/1.1 request over TLS.
async fn ask(tls: &TlsOptions, to: std::net::SocketAddr, request: &str) -> std::io::Result<String> {
    let tls = Tls::new(tls.clone()).expect("the settings are valid");
    let stream = TcpStream::connect(to).await?;
    let mut stream = tls.connect(stream, &["localhost".to_owned()]).await?;
    assert!(matches!(stream, Stream::Right(_)), "the connection is encrypted");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

const VERSION: &str = "GET /version HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";

#[test]
fn clients_and_peers_connect_over_mutual_tls() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let made = certificates(dir.path());
        let cluster = Cluster::configured(3, |_| {});
        let mut options = ServerOptions::default();
        options.client_tls = of(&made);
        options.peer_tls = of(&made);
        let mut servers = Vec::new();
        for at in 0..3 {
            let config = secured(&cluster.config(at));
            servers.push(Server::start_with(config, options.clone()).await.unwrap());
        }
        for server in &servers {
            assert!(time::timeout(TIMEOUT, server.ready()).await.unwrap());
        }
        let to = servers[0].client_addresses()[0];
        let body = r#"{"key":"Zm9v","value":"YmFy"}"#;
        let put = format!(
            "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let answer = ask(&of(&made), to, &put).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        // The certificate prevents DNS rebinding, so a browser may use any name.
        let of_browser = put.replace("localhost", "db.test\r\norigin: https://db.test");
        let answer = ask(&of(&made), to, &of_browser).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        let list = put.replace("/v3/kv/put", "/v3/cluster/member/list");
        let answer = ask(&of(&made), to, &list).await.unwrap();
        assert_eq!(answer.matches("\"peerURLs\":[\"https://127.0.0.1:").count(), 3, "{answer}");
        assert_eq!(answer.matches("\"clientURLs\":[\"https://127.0.0.1:").count(), 3, "{answer}");

        // Clients without a certificate or without TLS are rejected.
        let mut stranger = TlsOptions::default();
        stranger.trusted_ca_file = Some(made.ca_file.clone());
        ask(&stranger, to, VERSION).await.unwrap_err();
        let mut plain = TcpStream::connect(to).await.unwrap();
        plain.write_all(VERSION.as_bytes()).await.unwrap();
        let mut answer = String::new();
        plain.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("Client sent an HTTP request to an HTTPS server.\n"), "{answer}");
        for server in servers {
            server.shutdown().await.unwrap();
        }
    });
}

#[test]
fn a_stalled_handshake_does_not_delay_shutdown() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let tls = of(&certificates(dir.path()));
        let cluster = Cluster::configured(1, |_| {});
        let mut options = ServerOptions::default();
        (options.client_tls, options.peer_tls) = (tls.clone(), tls.clone());
        let server = Server::start_with(secured(&cluster.config(0)), options).await.unwrap();
        let to = server.client_addresses()[0];
        let mut stalled = TcpStream::connect(to).await.unwrap();
        stalled.write_all(&[0x16, 3]).await.unwrap();
        ask(&tls, to, VERSION).await.unwrap(); // the first handshake has begun by now
        // Half of the handshake timeout.
        let closed = time::timeout(Duration::from_secs(5), stalled.read_u8());
        let (stopped, closed) = tokio::join!(server.shutdown(), closed);
        stopped.unwrap();
        closed.unwrap().unwrap_err();
    });
}

/// Members migrate one at a time. Migrated and unmigrated members can still connect to each other.
#[test]
fn a_cluster_moves_to_tls_one_server_at_a_time() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let made = certificates(dir.path());
        let mut cluster = Cluster::start(3).await;
        let mut options = ServerOptions::default();
        options.peer_tls = of(&made);
        for allows_plain_text in [true, false] {
            options.peer_tls.allows_plain_text = allows_plain_text;
            for at in 0..3 {
                cluster.stop(at).await;
                let plain = cluster.config(at);
                let secured = secured(&plain);
                let config = ServerConfig {
                    listen_client_urls: plain.listen_client_urls.clone(),
                    ..secured
                };
                let server = Server::start_with(config, options.clone()).await.unwrap();
                cluster.servers[at] = Some(server);
                cluster.ready(at).await;
                let mut client: Client = cluster.client(at).await;
                let put = pb::PutRequest { key: "k".into(), ..Default::default() };
                client.put(put).await.unwrap();
            }
        }
        let mut client = cluster.client(0).await;
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        assert_eq!(client.range(range).await.unwrap().kvs[0].version, 6);
        // A certificate is now required.
        let joiner = cluster.joiner("n4");
        let add = pb::MemberAddRequest {
            peer_ur_ls: joiner.initial_advertise_peer_urls.clone(),
            is_learner: true,
        };
        let path = "/etcdserverpb.Cluster/MemberAdd";
        let added: pb::MemberAddResponse = client.call(path, add).await.unwrap();
        assert_eq!(added.members.len(), 4);
        let waited = time::timeout(Duration::from_secs(2), Server::start(joiner)).await;
        assert!(waited.is_err(), "discovery must not succeed");
        cluster.stop_all().await;
    });
}

#[test]
fn a_server_generates_its_own_certificate_if_configured() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let config = secured(&crate::harness::alone(&dir));
        let error = Server::start(config.clone()).await.unwrap_err();
        let told = "--listen-client-urls: https://127.0.0.1:0 requires TLS; set --cert-file \
                    and --key-file, or --auto-tls";
        assert_eq!(error.to_string(), told);
        let mut options = ServerOptions::default();
        options.listen_metrics_urls = vec!["https://127.0.0.1:0".to_owned()];
        let error = Server::start_with(crate::harness::alone(&dir), options).await.unwrap_err();
        assert!(error.to_string().starts_with("--listen-metrics-urls: https://"), "{error}");
        let mut options = ServerOptions::default();
        (options.client_auto_tls, options.peer_auto_tls) = (true, true);
        let server = Server::start_with(config.clone(), options.clone()).await.unwrap();
        assert!(server.ready().await);
        let mut client = TlsOptions::default();
        client.trusted_ca_file = Some(dir.path().join("tls/client/ca.crt"));
        let answer = ask(&client, server.client_addresses()[0], VERSION).await.unwrap();
        assert!(answer.contains("etcdserver"), "{answer}");
        server.shutdown().await.unwrap();

        options.client_tls.cert_file = Some("/no/cert".into());
        let error = Server::start_with(config, options).await.unwrap_err();
        assert!(matches!(error, StartError::ClientTls(_)), "{error:?}");
    });
}
