//! Clients that connect and then send nothing.

use std::time::Duration;

use kontiki_server::{
    Server, ServerOptions,
    tls::{Stream, Tls, TlsOptions},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

use crate::harness::{alone, free_ports, runtime};

const MAGIC: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingpong";

async fn send(stream: &mut Stream, bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    stream.flush().await.unwrap();
}

async fn ping(stream: &mut Stream) {
    send(stream, PING).await;
    let mut received = Vec::new();
    while !received.ends_with(b"pingpong") {
        received.push(stream.read_u8().await.unwrap());
    }
}

async fn check_timeouts(scheme: &str) {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let urls = |at: usize| vec![format!("{scheme}://127.0.0.1:{}", ports[at])];
    let (mut config, mut options) = (alone(&dir), ServerOptions::default());
    config.listen_client_urls = urls(0);
    options.listen_client_http_urls = urls(1);
    options.listen_metrics_urls = urls(2);
    options.client_auto_tls = true;
    let server = Server::start_with(config, options).await.unwrap();
    assert!(server.ready().await);

    let mut tls = TlsOptions::default();
    tls.skips_verification = true;
    let tls = Tls::new(tls).unwrap();
    let connect = async |port: u16, bytes: &[u8]| {
        let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let mut stream = match scheme {
            "https" => tls.connect(socket, &[]).await.unwrap(),
            _ => Stream::Left(socket),
        };
        send(&mut stream, bytes).await;
        stream
    };
    let mut idle = connect(ports[0], &[MAGIC, SETTINGS].concat()).await;
    ping(&mut idle).await;
    let mut silent = Vec::new();
    for &port in &ports {
        for sent in [b"", &MAGIC[..1], MAGIC, b"GET /version HTTP/1.1\r\n"] {
            silent.push((connect(port, sent).await, sent));
        }
        // Once this request is served, the server has started the timers of those before it.
        connect(port, b"GET /version HTTP/1.0\r\n\r\n").await.read_u8().await.unwrap();
    }

    time::pause();
    time::advance(Duration::from_secs(60)).await;
    time::resume();
    for (mut stream, sent) in silent {
        let end = time::timeout(Duration::from_secs(10), stream.read_to_end(&mut Vec::new())).await;
        assert!(end.is_ok(), "still open after \"{}\"", sent.escape_ascii());
    }
    ping(&mut idle).await;
}

#[test]
fn silent_tls_clients_are_disconnected_and_idle_ones_stay() {
    runtime().block_on(check_timeouts("https"));
}

#[test]
fn silent_plaintext_clients_are_disconnected_and_idle_ones_stay() {
    runtime().block_on(check_timeouts("http"));
}
