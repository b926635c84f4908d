//! How a server responds to malformed and unusual input.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
};

use bytes::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_server::proto::etcdserverpb as pb;
use pb::request_op::Request;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::Code;

use crate::harness::{
    Cluster, TIMEOUT,
    client::{Client, Raw},
};

fn run(story: impl Future<Output = ()>) {
    crate::harness::runtime().block_on(story);
}

async fn assert_alive(client: &mut Client) {
    let put = pb::PutRequest { key: "alive".into(), value: "yes".into(), ..Default::default() };
    client.put(put).await.expect("the server is still available");
}

/// Encodes `depth` nested transactions. It builds them from the inside out, to avoid recursion.
fn nested(depth: usize) -> Raw {
    let put = pb::PutRequest { key: "deep".into(), ..Default::default() };
    let op = pb::RequestOp { request: Some(Request::RequestPut(put)) };
    let mut txn = pb::TxnRequest { success: vec![op], ..Default::default() }.encode_to_vec();
    for _ in 1..depth {
        // Field 4 of an operation is a transaction, field 2 of that an operation.
        txn = prefixed(2, prefixed(4, txn));
    }
    Raw(txn)
}

/// Encodes `content` as the field `number` of a message.
fn prefixed(number: u32, mut content: Vec<u8>) -> Vec<u8> {
    let mut field = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut field);
    encode_varint(content.len() as u64, &mut field);
    field.append(&mut content);
    field
}

/// Deviation: etcd allows 128 levels of nesting. Kontiki stops at the decoder's recursion limit, to
/// protect the stack, and returns etcd's error.
#[test]
fn transaction_nesting_depth_is_limited() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let path = "/etcdserverpb.KV/Txn";
        let answer: Result<pb::TxnResponse, _> = client.call(path, nested(40)).await;
        answer.expect("40 is within the limit");
        for depth in [60, 129, 20_000] {
            let answer: Result<pb::TxnResponse, _> = client.call(path, nested(depth)).await;
            let status = answer.unwrap_err();
            assert_eq!(
                (status.code(), status.message()),
                (Code::InvalidArgument, "etcdserver: too many operations in txn request")
            );
        }
        assert_alive(&mut client).await;
        cluster.stop_all().await;
    });
}

#[test]
fn nested_operations_count_towards_the_limit_of_enclosing_transactions() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let puts = |prefix: &str, count: usize| -> Vec<pb::RequestOp> {
            let put = |number| pb::PutRequest {
                key: format!("{prefix}{number}").into(),
                ..Default::default()
            };
            (0..count)
                .map(|number| pb::RequestOp { request: Some(Request::RequestPut(put(number))) })
                .collect()
        };
        let txn = |success| pb::TxnRequest { success, ..Default::default() };
        let around = |inner: usize| {
            let nested = Request::RequestTxn(txn(puts("inner", inner)));
            txn(vec![pb::RequestOp { request: Some(nested) }])
        };
        let compare = |count| pb::TxnRequest {
            compare: vec![pb::Compare { key: "k".into(), ..Default::default() }; count],
            ..Default::default()
        };

        for fits in [txn(puts("k", 128)), around(127), compare(128)] {
            client.txn(fits).await.expect("128 is within the limit");
        }
        for too_many in [txn(puts("k", 129)), around(128), compare(129)] {
            let status = client.txn(too_many).await.unwrap_err();
            assert_eq!(
                (status.code(), status.message()),
                (Code::InvalidArgument, "etcdserver: too many operations in txn request")
            );
        }
        cluster.stop_all().await;
    });
}

/// Sends a range request with header fields that `h2` rejects. Returns the types of the response
/// frames, up to the one that ends the stream or the connection.
fn call_with_fields(to: SocketAddr, fields: &[(&'static str, &'static str)]) -> Vec<u8> {
    let head = [(":method", "POST"), (":scheme", "http"), (":path", "/etcdserverpb.KV/Range")];
    let all = head.iter().chain(fields);
    let block = loona_hpack::Encoder::new()
        .encode(all.map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    let range = pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
    let message =
        [&[0, 0, 0, 0], &[u8::try_from(range.len()).expect("the length fits")][..], &range]
            .concat();
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let length = u32::try_from(payload.len()).expect("the length fits").to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let mut connection = TcpStream::connect(to).expect("the server listens");
    connection.set_read_timeout(Some(TIMEOUT)).expect("not 0");
    let sent = [frame(4, 0, 0, &[]), frame(1, 4, 1, &block), frame(0, 1, 1, &message)].concat();
    connection
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .expect("the server reads the request");
    connection.write_all(&sent).expect("the server reads the request");
    let mut kinds = Vec::new();
    loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).expect("the server responds");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        connection.read_exact(&mut vec![0; length as usize]).expect("the server responds");
        kinds.push(head[3]);
        let is_end = matches!(head[3], 0 | 1) && head[4] & 1 != 0;
        if is_end || matches!(head[3], 3 | 7) {
            return kinds;
        }
    }
}

/// etcd ignores all of these. gRPC for C++ and Python, the Go client 3.5.0 and proxies send them.
#[test]
fn header_fields_that_etcd_ignores_are_accepted() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let grpc = ("content-type", "application/grpc");
        let long = "x".repeat(15_000).leak();
        let cases: [&[(&str, &str)]; 5] = [
            &[(":authority", "127.0.0.1:2379,127.0.0.1:2381"), grpc],
            &[(":authority", "http://127.0.0.1:2379/"), grpc],
            &[(":authority", "localhost"), grpc, ("te", "trailers, deflate")],
            &[(":authority", "localhost"), grpc, ("connection", "keep-alive")],
            &[(":authority", "localhost"), grpc, ("token", long)],
        ];
        for fields in cases {
            let sent = fields.to_vec();
            let kinds = tokio::task::spawn_blocking(move || call_with_fields(to, &sent));
            let kinds = kinds.await.unwrap();
            // HEADERS, DATA, HEADERS, and no RST_STREAM (3) or GOAWAY (7).
            assert!(kinds.ends_with(&[1, 0, 1]), "{fields:?}: {kinds:?}");
        }
        cluster.stop_all().await;
    });
}

/// Not compared with etcd 3.5.1, which crashes on a sort target that it does not know.
#[test]
fn an_undefined_sort_option_is_rejected() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let range =
            pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        for wrong in [
            pb::RangeRequest { sort_target: 9, ..range.clone() },
            pb::RangeRequest { sort_order: -1, ..range },
        ] {
            let status = client.range(wrong).await.unwrap_err();
            assert_eq!(
                (status.code(), status.message()),
                (Code::InvalidArgument, "etcdserver: invalid sort option")
            );
        }
        cluster.stop_all().await;
    });
}

#[test]
fn malformed_request_bytes_are_rejected() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let wrong: [&[u8]; 5] = [
            b"\x08\x07",             // a number where a key belongs
            b"\x0a\x05abc",          // a key that is cut short
            b"\xff\xff\xff\xff\xff", // no field at all
            b"\x0b\x0b\x0b\x0b",     // groups that nobody closes
            &[0x0b; 1_000_000],      // and a lot of them
        ];
        for bytes in wrong {
            for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn"] {
                let answer: Result<pb::RangeResponse, _> =
                    client.call(path, Raw(bytes.to_vec())).await;
                let status = answer.unwrap_err();
                assert_eq!(status.code(), Code::Internal, "{bytes:.20?}");
                let text = "grpc: error unmarshalling request: ";
                assert!(status.message().starts_with(text), "{status}");
            }
        }

        let version = ("client-api-version", "3.5");
        let range = pb::RangeRequest { key: Bytes::from("k"), ..Default::default() };
        client
            .call_with_metadata::<_, pb::RangeResponse>(version, "/etcdserverpb.KV/Range", range)
            .await
            .expect("a client version is accepted");
        assert_alive(&mut client).await;
        cluster.stop_all().await;
    });
}

#[test]
fn a_non_grpc_request_is_not_handled_as_grpc() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let stream = tokio::net::TcpStream::connect(cluster.server(0).client_addresses()[0]);
        let io = TokioIo::new(stream.await.expect("the server listens"));
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io);
        let (mut http, connection) = handshake.await.expect("the server speaks HTTP/2");
        tokio::spawn(connection);
        for content_type in [None, Some("application/json")] {
            let mut request = http::Request::post("http://localhost/etcdserverpb.KV/Range");
            if let Some(content_type) = content_type {
                request = request.header("content-type", content_type);
            }
            let request = request.body("{}".to_owned()).expect("a request");
            let response = http.send_request(request).await.expect("a response");
            assert_eq!(response.status(), http::StatusCode::NOT_FOUND);
        }
        cluster.stop_all().await;
    });
}

/// Pitfall D15, for clients: no input makes a server panic.
#[test]
fn a_connection_that_does_not_speak_http_is_closed() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let address = cluster.server(0).client_addresses()[0];
        let openings: [&[u8]; 4] = [
            b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n",
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\x00\x00\x00\x00\x00\x00",
            b"\0\0\0\0",
        ];
        for opening in openings {
            let closed = tokio::task::spawn_blocking(move || send_until_closed(address, opening));
            closed.await.expect("the connection is closed");
        }
        assert_alive(&mut cluster.client(0).await).await;
        cluster.stop_all().await;
    });
}

/// Sends `opening`, and reads until the server closes or resets the connection.
fn send_until_closed(to: SocketAddr, opening: &[u8]) {
    let mut stream = TcpStream::connect(to).expect("the server listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let written = stream.write_all(opening).and_then(|()| stream.shutdown(Shutdown::Write));
    let closed = written.and_then(|()| stream.read_to_end(&mut Vec::new()));
    if let Err(error) = closed {
        // `WouldBlock` means that the read timed out.
        assert_ne!(error.kind(), ErrorKind::WouldBlock);
    }
}
