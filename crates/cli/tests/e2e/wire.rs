//! Details of HTTP, gRPC and WebSocket that tools written for etcd depend on.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::process::CommandExt as _,
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use etcd_client::{Client, LockOptions};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_server::{
    proto::etcdserverpb as pb,
    tls::{Stream, Tls, TlsOptions, make_certificates},
};
use prost::Message;
use tempfile::TempDir;
use tonic::{Code, Status};

use crate::servers::{
    Process, WAIT_LIMIT, binary, client_of, directory, free_ports, run, shared, until,
};

const CLIENT_URL: &str = "--listen-client-urls=http://CLIENT";

/// A single-member cluster.
struct Member {
    _process: Process,
    dir: TempDir,
    client: String,
    other: String,
}

impl Member {
    /// Starts `program`. In `flags`, `CLIENT` and `OTHER` stand for two free addresses.
    async fn start(program: &str, flags: &[&str]) -> Self {
        let dir = directory();
        make_certificates(dir.path(), vec!["localhost".into()]).unwrap();
        let addresses: Vec<_> = free_ports(3).iter().map(|it| format!("127.0.0.1:{it}")).collect();
        let [client, other, peer] = addresses.try_into().unwrap();
        let mut command = Command::new(binary());
        command.arg0(program).current_dir(dir.path());
        command.args((program == "kontiki").then_some("serve"));
        command.args(["--cert-file=server.crt", "--key-file=server.key"]);
        command.arg("--log-segment-bytes=1048576").arg(format!("--listen-peer-urls=http://{peer}"));
        command.args(flags.iter().map(|it| it.replace("CLIENT", &client).replace("OTHER", &other)));
        let member = Self { _process: Process::silent(&mut command), dir, client, other };
        let is_ready = || Some(member.try_http("GET /readyz", "").ok()? == "ok\n");
        until("the member is ready", async || is_ready()?.then_some(())).await;
        member
    }

    fn try_http(&self, request: &str, body: &str) -> io::Result<String> {
        let response =
            crate::raw::exchange(&self.client, &format!("{request} HTTP/1.0"), body.as_bytes())?;
        Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
    }

    /// Returns the body of the response.
    fn http(&self, request: &str, body: &str) -> String {
        self.try_http(request, body).unwrap()
    }

    /// Gets `path` over TLS, after offering only HTTP/2.
    async fn get_over_h2(&self, address: &str, path: &str) -> String {
        let mut options = TlsOptions::default();
        options.trusted_ca_file = Some(self.dir.path().join("ca.crt"));
        options.protocols = vec!["h2".to_owned()];
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        let stream = Tls::new(options).unwrap().connect(socket, &["localhost".into()]).await;
        let request = http::Request::get(format!("https://localhost{path}"));
        let (_, body) = exchange(stream.unwrap(), request, Vec::new()).await;
        String::from_utf8(body.to_vec()).unwrap()
    }

    /// Sends one gRPC frame, and returns the status and the messages. The RPC is never canceled.
    async fn grpc(&self, path: &str, header: (&str, &str), frame: Vec<u8>) -> (Code, Vec<Bytes>) {
        let socket = tokio::net::TcpStream::connect(&self.client).await.unwrap();
        let request = http::Request::post(format!("http://localhost/{path}"))
            .header("content-type", "application/grpc")
            .header(header.0, header.1);
        let (headers, mut body) = exchange(Stream::Left(socket), request, frame).await;
        let mut messages = Vec::new();
        while let Some(&[_, a, b, c, d]) = body.first_chunk() {
            messages.push(body.split_to(5 + u32::from_be_bytes([a, b, c, d]) as usize).slice(5..));
        }
        (Status::from_header_map(&headers).unwrap().code(), messages)
    }

    async fn range_stream(&self, request: &pb::RangeRequest) -> (Code, Vec<Bytes>) {
        self.grpc("etcdserverpb.KV/RangeStream", ("te", "trailers"), frame(request)).await
    }

    /// Requests a WebSocket, and returns the status line and the connection.
    fn upgrade(&self, connection: &str, key: &str) -> (String, BufReader<TcpStream>) {
        let mut stream = TcpStream::connect(&self.client).unwrap();
        stream.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
        let head =
            "GET /v3/watch HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nsec-websocket-version: 13";
        write!(stream, "{head}\r\nconnection: {connection}\r\nsec-websocket-key: {key}\r\n\r\n")
            .unwrap();
        let mut stream = BufReader::new(stream);
        let head: Vec<_> =
            (&mut stream).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
        (head[0].clone(), stream)
    }
}

/// Sends an HTTP/2 request. Returns the headers and trailers of the response, and its body.
async fn exchange(
    stream: Stream,
    request: http::request::Builder,
    body: Vec<u8>,
) -> (http::HeaderMap, Bytes) {
    let exchanged = async {
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        let (mut head, body) = sender.send_request(request).await.unwrap().into_parts();
        let body = body.collect().await.unwrap();
        head.headers.extend(body.trailers().cloned().unwrap_or_default());
        (head.headers, body.to_bytes())
    };
    tokio::time::timeout(WAIT_LIMIT, exchanged).await.expect("the response ends")
}

fn frame(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat()
}

fn check(flags: &[&str], test: impl AsyncFnOnce(Member, Client)) {
    let _shared = shared();
    run(async {
        let member = Member::start("kontiki", flags).await;
        let client = client_of(&member.client).await;
        test(member, client).await;
    });
}

#[test]
fn an_https_metrics_port_serves_http2() {
    check(&[CLIENT_URL, "--listen-metrics-urls=https://OTHER"], async |member, _| {
        assert_eq!(member.get_over_h2(&member.other, "/livez").await, "ok\n");
        let metrics = member.get_over_h2(&member.other, "/metrics").await;
        assert!(metrics.contains("etcd_cluster_version{cluster_version=\"3.6\"} 1\n"), "{metrics}");
        assert_eq!(member.get_over_h2(&member.other, "/debug/vars").await, "404 page not found\n");
    });
}

#[test]
fn one_client_port_serves_http_and_https() {
    check(&["--listen-client-urls=http://CLIENT,https://CLIENT"], async |member, mut client| {
        client.put("a", "1", None).await.unwrap();
        assert_eq!(member.get_over_h2(&member.client, "/livez").await, "ok\n");
    });
}

#[test]
fn debug_vars_reports_the_raft_status() {
    check(&[CLIENT_URL], async |member, _| {
        let text = member.http("GET /debug/vars", "");
        let status = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["raft.status"];
        assert!(status["raftState"] == "StateLeader" && status["lead"] == status["id"], "{text}");
    });
}

#[test]
fn json_fields_are_in_the_order_of_the_proto_file() {
    check(&[CLIENT_URL], async |member, mut client| {
        client.put("a", "1", None).await.unwrap();
        let range = member.http("POST /v3/kv/range", r#"{"key":"YQ=="}"#);
        let end = r#""kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"MQ=="}],"count":"1"}"#;
        assert!(range.contains(r#""revision":"2","raft_term""#) && range.ends_with(end), "{range}");
        let renewal = member.http("POST /v3/lease/keepalive", r#"{"ID":"7"}"#);
        assert!(renewal.ends_with("},\"ID\":\"7\"}}\n"), "{renewal}");
        let error = member.http("POST /v3/kv/put", "{}");
        assert!(error.starts_with(r#"{"code":3,"message":"#), "{error}");
    });
}

#[test]
fn the_latency_histogram_is_optional_and_off_under_the_name_etcd() {
    let _shared = shared();
    run(async {
        for (program, flags, is_exported) in [
            ("kontiki", &[CLIENT_URL][..], true),
            ("kontiki", &[CLIENT_URL, "--metrics=basic"], false),
            ("etcd", &[CLIENT_URL], false),
            ("etcd", &[CLIENT_URL, "--metrics=extensive"], true),
        ] {
            let metrics = Member::start(program, flags).await.http("GET /metrics", "");
            assert_eq!(
                metrics.contains("grpc_server_handling_seconds"),
                is_exported,
                "{program} {flags:?}"
            );
        }
    });
}

#[test]
fn waiting_for_a_lock_does_not_count_as_latency() {
    check(&[CLIENT_URL], async |member, mut client| {
        let began = std::time::Instant::now();
        // The second attempt waits until the first lease expires.
        for ttl in [3, 60] {
            let lease = client.lease_grant(ttl, None).await.unwrap().id();
            client.lock("job", Some(LockOptions::new().with_lease(lease))).await.unwrap();
        }
        let (took, metrics) = (began.elapsed(), member.http("GET /metrics", ""));
        let name = "grpc_server_handling_seconds_sum{grpc_method=\"Lock\"";
        let (_, sum) =
            metrics.lines().find(|it| it.starts_with(name)).unwrap().split_once(' ').unwrap();
        assert!(Duration::from_secs_f64(sum.parse().unwrap()) < took / 2, "{sum} of {took:?}");
    });
}

#[test]
fn the_server_enforces_deadlines_without_a_cancellation() {
    check(&[CLIENT_URL], async |member, mut client| {
        let put = frame(&pb::PutRequest { key: "a".into(), ..Default::default() });
        let (code, _) =
            member.grpc("etcdserverpb.KV/Put", ("grpc-timeout", "0n"), put.clone()).await;
        assert_eq!(code, Code::DeadlineExceeded);
        assert_eq!(client.put("b", "", None).await.unwrap().header().unwrap().revision(), 2);
        assert_eq!(
            member.grpc("etcdserverpb.KV/Put", ("grpc-timeout", "1H"), put).await.0,
            Code::Ok
        );

        let create = pb::watch_request::RequestUnion::CreateRequest(Default::default());
        let watch = frame(&pb::WatchRequest { request_union: Some(create) });
        for (path, request) in
            [("etcdserverpb.Watch/Watch", watch), ("grpc.health.v1.Health/Watch", frame(&()))]
        {
            let (code, _) = member.grpc(path, ("grpc-timeout", "200m"), request).await;
            assert_eq!(code, Code::DeadlineExceeded, "{path}");
        }
    });
}

#[test]
fn a_health_check_may_be_compressed() {
    check(&[CLIENT_URL], async |member, _| {
        let empty_gzip = [&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3, 3][..], &[0; 9]].concat();
        for request in [[&[1, 0, 0, 0, 20][..], &empty_gzip].concat(), frame(&())] {
            let response = member
                .grpc("grpc.health.v1.Health/Check", ("grpc-encoding", "gzip"), request)
                .await;
            assert_eq!(response, (Code::Ok, vec![Bytes::from_static(&[8, 1])]), "SERVING");
        }
    });
}

#[test]
fn a_range_stream_keeps_its_sort_target_across_chunks() {
    check(&[CLIENT_URL], async |member, mut client| {
        let keys: Vec<_> = (10..25).rev().map(|number| format!("k{number}")).collect();
        for key in &keys {
            client.put(key.as_str(), vec![7; 300_000], None).await.unwrap();
        }
        let sort_target = pb::range_request::SortTarget::Mod.into();
        let request = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            sort_target,
            ..Default::default()
        };
        let (code, chunks) = member.range_stream(&request).await;
        assert_eq!((code, chunks.len()), (Code::Ok, 2));
        let merged =
            pb::RangeStreamResponse::decode(&chunks.concat()[..]).unwrap().range_response.unwrap();
        assert!(merged.kvs.iter().map(|pair| &pair.key).eq(&keys));
        assert_eq!((merged.count, merged.header.unwrap().revision), (15, 16));
    });
}

const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

#[test]
fn a_malformed_websocket_handshake_is_rejected() {
    check(&[CLIENT_URL], async |member, _| {
        for (connection, key, status) in [
            ("keep-alive, Upgrade", KEY, "101"),
            ("keep-alive", KEY, "400"),
            ("Upgrade", "c2hvcnQ=", "400"),
            ("Upgrade", "not base64", "400"),
        ] {
            let (line, _) = member.upgrade(connection, key);
            assert!(line.contains(status), "{connection}, {key}: {line}");
        }
    });
}

#[test]
fn an_invalid_websocket_frame_is_answered_with_a_close_code() {
    check(&[CLIENT_URL], async |member, _| {
        let unmasked = vec![0x81, 2, b'{', b'}'];
        let not_utf8 = vec![0x81, 0x81, 0, 0, 0, 0, 0xff];
        let oversized =
            [&[0x81, 0xff][..], &100_000_u64.to_be_bytes(), &[0; 4], &vec![b' '; 100_000]].concat();
        for (frame, code) in [(unmasked, 1002_u16), (not_utf8, 1007), (oversized, 1009)] {
            let (_, mut stream) = member.upgrade("Upgrade", KEY);
            stream.get_mut().write_all(&frame).unwrap();
            let mut response = Vec::new();
            stream.read_to_end(&mut response).unwrap();
            assert_eq!((response[0], &response[2..4]), (0x88, &code.to_be_bytes()[..]));
        }
    });
}
