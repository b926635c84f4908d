//! Tests of the memory that clients take, against a member that has little to spare.

use std::{iter, net::SocketAddr};

use bytes::Bytes;
use h2::{
    RecvStream, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use tempfile::TempDir;
use tokio::{io::AsyncWriteExt as _, task::JoinHandle};
use tonic::{Code, Status};

use super::*;
use crate::{RunningServer, Server, ServerConfig, net::grpc, proto::etcdserverpb as pb};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEPALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const RANGE: &str = "/etcdserverpb.KV/Range";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";

const MIB: u64 = 1 << 20;

const UPGRADE: &str = "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n\
    Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

struct Member {
    server: RunningServer,
    address: SocketAddr,
    _dir: TempDir,
}

impl Member {
    async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let config = ServerConfig {
            data_dir: dir.path().to_owned(),
            listen_client_urls: vec!["http://127.0.0.1:0".into()],
            listen_peer_urls: vec!["http://127.0.0.1:0".into()],
            ..ServerConfig::default()
        };
        // With an explicit limit, no measurement finds that the charges of `fill` take no memory.
        let options =
            ServerOptions { memory_limit_bytes: Some(8 << 30), ..ServerOptions::default() };
        let server = Box::pin(Server::start_with(config, options)).await.unwrap();
        assert!(server.ready().await);
        Self { address: server.client_addresses()[0], server, _dir: dir }
    }

    /// Takes all memory for watchers but `spare_bytes`, as many other clients would.
    fn fill(&self, spare_bytes: usize) -> Kept {
        let share = self.server.service.clients.share();
        let mut kept = share.try_keep(0).unwrap();
        for step in iter::successors(Some(usize::MAX / 4), |step| (1 < *step).then_some(step / 2)) {
            // A failure leaves the size unchanged.
            kept.try_resize(kept.bytes() + step);
        }
        kept.resize(kept.bytes() - spare_bytes);
        kept
    }

    async fn until_charged(&self, is_expected: impl Fn(u64) -> bool) {
        let memory = &self.server.service.memory;
        let deadline = time::Instant::now() + Duration::from_secs(30);
        while !is_expected(memory.client_bytes()) {
            assert!(time::Instant::now() < deadline, "{} bytes are charged", memory.client_bytes());
            time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn connect(&self, window: u32) -> Client {
        let socket = TcpStream::connect(self.address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let handshake = Builder::new().initial_window_size(window).handshake(socket);
        let (requests, connection) = handshake.await.unwrap();
        Client { requests, connection: tokio::spawn(async { drop(connection.await) }) }
    }

    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut socket = TcpStream::connect(self.address).await.unwrap();
        socket.write_all(bytes).await.unwrap();
        socket
    }
}

struct Client {
    requests: SendRequest<Bytes>,
    connection: JoinHandle<()>,
}

impl Client {
    fn open(&mut self, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
        let request = http::Request::post(format!("http://localhost{path}"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        self.requests.send_request(request, false).unwrap()
    }

    /// Opens a stream, and returns both of its halves.
    async fn stream(&mut self, path: &str) -> Result<(RecvStream, SendStream<Bytes>), Code> {
        let (response, requests) = self.open(path);
        Ok((body(response).await?, requests))
    }

    /// Sends a request for one key. The response has not been read.
    async fn call(&mut self, path: &str) -> Result<RecvStream, Code> {
        let (response, mut requests) = self.open(path);
        let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
        requests.send_data(grpc::encode_response(&request).unwrap(), true).unwrap();
        body(response).await
    }
}

async fn body(response: ResponseFuture) -> Result<RecvStream, Code> {
    let (head, body) = response.await.unwrap().into_parts();
    Status::from_header_map(&head.headers).map_or(Ok(body), |status| Err(status.code()))
}

async fn status_line(socket: &mut TcpStream) -> String {
    let mut response = [0; 1024];
    let count = socket.read(&mut response).await.unwrap();
    String::from_utf8_lossy(&response[..count.min(12)]).into_owned()
}

#[tokio::test]
async fn streams_are_rejected_at_the_limit_while_small_requests_succeed() {
    let member = Member::start().await;
    let _others = member.fill(1 << 20);
    let mut client = member.connect(1 << 20).await;
    let mut streams = Vec::new();
    let code = loop {
        match client.stream(WATCH).await {
            Ok(stream) => streams.push(stream),
            Err(code) => break code,
        }
        assert!(streams.len() < 64, "a stream takes at least 16 KiB");
    };
    assert_eq!(code, Code::ResourceExhausted);
    assert_eq!(client.stream("/v3lockpb.Lock/Lock").await.unwrap_err(), code);
    assert_eq!(status_line(&mut member.send(UPGRADE.as_bytes()).await).await, "HTTP/1.1 429");

    for mut client in [member.connect(1 << 20).await, client] {
        assert!(client.call(DELETE).await.is_ok());
        assert!(client.stream(KEEPALIVE).await.is_ok());
    }
    let mut probe = member.send(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert_eq!(status_line(&mut probe).await, "HTTP/1.1 200");
}

#[tokio::test]
async fn small_responses_count_until_they_are_sent() {
    let member = Member::start().await;
    let mut client = member.connect(0).await;
    let mut unread = Vec::new();
    for _ in 0..300 {
        unread.push(client.call(RANGE).await.unwrap());
    }
    member.until_charged(|bytes| MIB < bytes).await;
    client.connection.abort();
    member.until_charged(|bytes| bytes == 0).await;
}

#[tokio::test]
async fn data_that_a_stream_does_not_read_counts() {
    let member = Member::start().await;
    let mut client = member.connect(1 << 20).await;
    let mut streams = Vec::new();
    for _ in 0..10 {
        // An observer reads only its first message.
        let (responses, mut requests) =
            client.stream("/v3electionpb.Election/Observe").await.unwrap();
        let name = pb::RangeRequest { key: "name".into(), ..Default::default() };
        requests.send_data(grpc::encode_response(&name).unwrap(), false).unwrap();
        requests.send_data(vec![0; 200_000].into(), false).unwrap();
        streams.push((responses, requests));
    }
    member.until_charged(|bytes| 2_000_000 < bytes).await;
    client.connection.abort();
    member.until_charged(|bytes| bytes == 0).await;
}

#[tokio::test]
async fn incomplete_requests_count() {
    let member = Member::start().await;
    let head = format!("GET / HTTP/1.1\r\nLong: {}", "x".repeat(300_000));
    // The preface, empty SETTINGS, and HEADERS without END_HEADERS.
    let start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\x10\0\x01\0\0\0\0\x01";
    let block = [&start[..], &[0x90; 0x1000]].concat();
    for input in [head.as_bytes(), &block] {
        let socket = member.send(input).await;
        member.until_charged(|bytes| 300_000 < bytes).await;
        drop(socket);
        member.until_charged(|bytes| bytes == 0).await;
    }
}

#[tokio::test]
async fn a_websocket_is_closed_if_its_incomplete_message_does_not_fit() {
    let member = Member::start().await;
    let mut socket = member.send(UPGRADE.as_bytes()).await;
    assert_eq!(status_line(&mut socket).await, "HTTP/1.1 101");
    let _others = member.fill(0);
    let message = [&[0x81, 0xfe, 0xfa, 0, 0, 0, 0, 0][..], &vec![b' '; 63_000]].concat();
    // Either call can fail with a reset.
    let closed = async { (socket.write_all(&message).await, socket.read(&mut [0]).await) };
    let (_, read) = time::timeout(Duration::from_secs(30), closed).await.unwrap();
    assert!(!matches!(read, Ok(1..)));
}

#[tokio::test]
async fn the_largest_connection_is_closed_when_memory_is_overdrawn() {
    let member = Member::start().await;
    let (mut small, mut large) = (member.connect(1 << 20).await, member.connect(1 << 20).await);
    let mut streams = vec![small.stream(WATCH).await.unwrap()];
    for _ in 0..100 {
        streams.push(large.stream(WATCH).await.unwrap());
    }
    let Service { memory, env, store, .. } = &*member.server.service;
    // The data leaves the clients their minimum, and others hold most of that.
    let _deletion = memory.claim(env, store, memory.capacity_bytes());
    let mut others = Vec::new();
    while memory.client_bytes() < memory.client_bytes_max() + MIB {
        others.push(member.server.service.clients.share().charge_used(Purpose::Large, 32 << 10));
    }
    time::timeout(Duration::from_secs(30), large.connection).await.unwrap().unwrap();
    member.until_charged(|bytes| bytes < memory.client_bytes_max() - MIB).await;
    assert!(small.call(DELETE).await.is_ok());
}

#[tokio::test]
async fn an_idle_connection_makes_room_for_a_new_one() {
    let member = Member::start().await;
    let mut idle = member.connect(1 << 20).await;
    let mut response = idle.call(RANGE).await.unwrap();
    while response.data().await.is_some() {}
    let mut others = member.fill(0);
    let margin = member.server.service.memory.client_bytes_min() / 16;
    others.resize(others.bytes() + usize::try_from(margin + margin / 2).unwrap());
    assert!(member.connect(1 << 20).await.call(DELETE).await.is_ok());
    time::timeout(Duration::from_secs(30), idle.connection).await.unwrap().unwrap();
}
