//! What counts as a gRPC request, and the limits on messages that are still arriving.

use std::{io::Read as _, net::SocketAddr, pin::pin, time::Duration};

use bytes::Bytes;
use flate2::{
    Compression,
    read::{GzDecoder, GzEncoder},
};
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{Method, StatusCode};
use kontiki_server::{
    RunningServer, Server, ServerOptions,
    proto::etcdserverpb::{self as pb, watch_request::RequestUnion},
};
use kontiki_test_support::raw;
use prost::Message as _;
use tempfile::TempDir;
use tokio::{net::TcpStream, time};
use tonic::{Code, Status};

use crate::harness::{TIMEOUT, alone, client::Client, runtime};

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GRPC: (&str, &str) = ("content-type", "application/grpc");

/// Every streaming RPC, and the health service, which has its own decoder.
const STREAMS: [&str; 7] = [
    WATCH,
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
];

async fn start(dir: &TempDir) -> (RunningServer, SocketAddr) {
    let mut options = ServerOptions::default();
    options.host_whitelist = vec!["localhost".to_owned()];
    let server = Server::start_with(alone(dir), options).await.unwrap();
    assert!(server.ready().await);
    let address = server.client_addresses()[0];
    (server, address)
}

async fn connect(to: SocketAddr) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(to).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Starts an HTTP/2 request, and sends the beginning of its body.
fn open(
    client: &mut SendRequest<Bytes>,
    (method, path): (Method, &str),
    headers: &[(&str, &str)],
    data: Vec<u8>,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::builder().method(method).uri(format!("http://localhost{path}"));
    let request = headers.iter().fold(request, |request, (name, it)| request.header(*name, *it));
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    body.send_data(data.into(), false).unwrap();
    (response, body)
}

/// The status that ends an RPC.
async fn status(response: ResponseFuture) -> Status {
    let (head, mut body) = response.await.unwrap().into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return status;
    }
    while body.data().await.transpose().unwrap().is_some() {}
    Status::from_header_map(&body.trailers().await.unwrap().unwrap()).unwrap()
}

async fn http1(to: SocketAddr, head: &str, body: &[u8]) -> String {
    let head = head.to_owned();
    let body = body.to_vec();
    tokio::task::spawn_blocking(move || raw::exchange(to, &head, &body)).await.unwrap().unwrap()
}

fn framed(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[is_compressed.into()], &length[..], message].concat()
}

fn put() -> Vec<u8> {
    pb::PutRequest { key: "key".into(), value: "value".into(), ..Default::default() }
        .encode_to_vec()
}

async fn stored(to: SocketAddr) -> Option<Bytes> {
    let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
    Client::connect(to).await.range(range).await.unwrap().kvs.pop().map(|kv| kv.value)
}

/// After DNS rebinding, a web page can send any content type over HTTP/1.1.
#[test]
fn only_a_post_over_http2_is_grpc() {
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let body = framed(false, &put());
        for (host, expected) in [("rebound.test", "HTTP/1.1 421"), ("localhost", "HTTP/1.1 404")] {
            for kind in ["application/grpc", "application/grpc-web+proto"] {
                let head = format!("POST {PUT} HTTP/1.1\r\nhost: {host}\r\ncontent-type: {kind}");
                let response = http1(to, &head, &body).await;
                assert!(response.starts_with(expected), "{host}, {kind}: {response}");
            }
        }
        let mut client = connect(to).await;
        let mut send = async |method, kind| {
            let (response, mut stream) =
                open(&mut client, (method, PUT), &[("content-type", kind)], body.clone());
            stream.send_data(Bytes::new(), true).unwrap();
            response.await.unwrap()
        };
        for (method, kind) in [(Method::GET, GRPC.1), (Method::POST, "application/grpc-web")] {
            assert_eq!(send(method, kind).await.status(), StatusCode::NOT_FOUND, "{kind}");
        }
        // With TLS, browsers use HTTP/2, and only a failed preflight stops a cross-origin request.
        let preflight = send(Method::OPTIONS, "text/plain").await;
        assert!(!preflight.headers().contains_key("access-control-allow-origin"));
        assert_eq!(stored(to).await, None);

        for kind in [GRPC.1, "application/grpc+proto", "application/grpc; charset=utf-8"] {
            assert_eq!(send(Method::POST, kind).await.status(), StatusCode::OK, "{kind}");
        }
        assert_eq!(stored(to).await.unwrap(), "value");
    });
}

#[test]
fn every_member_of_a_gzip_message_is_decoded() {
    let gzipped = |members: &[&[u8]]| {
        let mut packed = Vec::new();
        for member in members {
            GzEncoder::new(*member, Compression::fast()).read_to_end(&mut packed).unwrap();
        }
        packed
    };
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let mut client = connect(to).await;
        let mut send = |path, packed: &[u8]| {
            let headers = [GRPC, ("grpc-encoding", "gzip")];
            let (response, mut body) =
                open(&mut client, (Method::POST, path), &headers, framed(true, packed));
            body.send_data(Bytes::new(), true).unwrap();
            response
        };
        let put = put();
        let (key, value) = put.split_at(5);
        assert_eq!(status(send(PUT, &gzipped(&[key, &[], value]))).await.code(), Code::Ok);
        assert_eq!(stored(to).await.unwrap(), "value");
        let with_garbage = [&gzipped(&[key])[..], b"garbage"].concat();
        assert_eq!(status(send(PUT, &with_garbage)).await.code(), Code::Internal);

        let create = pb::WatchCreateRequest { watch_id: 7, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let create = create.encode_to_vec();
        let response = send(WATCH, &gzipped(&[&create[..1], &create[1..]])).await.unwrap();
        let frame = response.into_body().data().await.unwrap().unwrap();
        assert_eq!(pb::WatchResponse::decode(&frame[5..]).unwrap().watch_id, 7);
    });
}

async fn charged_bytes(to: SocketAddr) -> usize {
    let metrics = http1(to, "GET /metrics HTTP/1.1\r\nhost: localhost", &[]).await;
    let value = metrics.lines().find_map(|line| line.strip_prefix("kontiki_client_memory_bytes "));
    value.unwrap().parse().unwrap()
}

#[test]
fn an_incomplete_stream_message_is_charged() {
    const MESSAGE_BYTES: usize = 1 << 20;
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let until_charged = async |bytes, path| {
            let reached = async {
                while charged_bytes(to).await != bytes {
                    time::sleep(Duration::from_millis(10)).await;
                }
            };
            assert!(time::timeout(TIMEOUT, reached).await.is_ok(), "{path}: not {bytes} bytes");
        };
        let mut client = connect(to).await;
        for path in STREAMS {
            let start = framed(false, &vec![0; MESSAGE_BYTES])[..100].to_vec();
            let (_response, mut body) = open(&mut client, (Method::POST, path), &[GRPC], start);
            until_charged(MESSAGE_BYTES, path).await;
            body.send_reset(h2::Reason::CANCEL);
            until_charged(0, path).await;
        }
    });
}

#[test]
fn an_incomplete_stream_message_times_out_and_an_idle_stream_does_not() {
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let mut idle = Client::connect(to).await.watch(&[]).await;
        let mut client = connect(to).await;
        let mut incomplete = Vec::new();
        for path in STREAMS {
            // Part of a header, of a small message and of a large one.
            for start in [&[0, 0][..], &[0, 0, 0, 0, 9, 1], &[0, 0, 1, 0, 0, 1]] {
                incomplete
                    .push((path, open(&mut client, (Method::POST, path), &[GRPC], start.into())));
            }
        }
        for (path, (response, _body)) in incomplete {
            let mut ended = pin!(status(response));
            // The server may not have started its timer yet, so the clock advances repeatedly.
            let mut advances = 0..300;
            let status = loop {
                if let Ok(status) = time::timeout(Duration::from_millis(100), &mut ended).await {
                    break status;
                }
                assert!(advances.next().is_some(), "{path} is still open");
                time::pause();
                time::advance(Duration::from_secs(21)).await;
                time::resume();
            };
            assert_eq!(status.message(), "timed out reading the request body", "{path}");
        }
        assert!(idle.create(pb::WatchCreateRequest::default()).await.created);
    });
}

#[test]
fn large_stream_messages_are_served() {
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let mut watch = Client::connect(to).await.watch(&[]).await;
        let lengths = [1, 5_000, 1_000_000, 1, 300_000];
        for length in lengths {
            let create =
                pb::WatchCreateRequest { key: vec![7; length].into(), ..Default::default() };
            watch.ask(RequestUnion::CreateRequest(create)).await;
        }
        for id in (0..).take(lengths.len()) {
            let response = watch.next().await;
            assert_eq!((response.watch_id, response.created), (id, true));
        }
    });
}

#[test]
fn only_a_client_that_compresses_gets_compressed_responses() {
    runtime().block_on(async {
        let dir = TempDir::new().unwrap();
        let (_server, to) = start(&dir).await;
        let put = pb::PutRequest {
            key: "k".into(),
            value: vec![7; 300_000].into(),
            ..Default::default()
        };
        Client::connect(to).await.put(put).await.unwrap();
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
        let mut client = connect(to).await;
        for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"] {
            let mut read = async |header| {
                let (response, mut request) = open(
                    &mut client,
                    (Method::POST, path),
                    &[GRPC, (header, "gzip")],
                    framed(false, &range),
                );
                request.send_data(Bytes::new(), true).unwrap();
                let ((head, mut body), mut frame) =
                    (response.await.unwrap().into_parts(), Vec::new());
                while let Some(data) = body.data().await.transpose().unwrap() {
                    body.flow_control().release_capacity(data.len()).unwrap();
                    frame.extend_from_slice(&data);
                }
                assert_eq!(frame, framed(head.headers.contains_key("grpc-encoding"), &frame[5..]));
                frame.split_off(5)
            };
            let (plain, packed) = (read("grpc-accept-encoding").await, read("grpc-encoding").await);
            let mut unpacked = Vec::new();
            GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).unwrap();
            assert!(unpacked == plain && packed.len() < plain.len() / 10, "{path}");
        }
    });
}
