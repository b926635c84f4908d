//! The JSON gateway, as scripts and Patroni use it.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
};

use kontiki_server::{Server, ServerOptions, proto::etcdserverpb as pb};
use kontiki_test_support::raw;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{WebSocket, protocol::Role};

use crate::harness::{Cluster, TIMEOUT, runtime};

/// Sends a request, with `more` header lines.
fn send(to: SocketAddr, path: &str, more: &str, body: &str) -> TcpStream {
    let head = format!("POST {path} HTTP/1.1\r\nHost: {to}\r\n{more}");
    raw::send(to, head.trim_end(), body.as_bytes()).unwrap()
}

/// Returns the response head, and a reader for the body.
fn begin(to: SocketAddr, path: &str, more: &str, body: &str) -> (u16, BufReader<TcpStream>) {
    let mut answer = BufReader::new(send(to, path, more, body));
    let (mut status, mut line) = (0, String::new());
    while answer.read_line(&mut line).unwrap() != 0 && line != "\r\n" {
        if line.starts_with("HTTP/") {
            status = line.split(' ').nth(1).unwrap().parse().unwrap();
        }
        line.clear();
    }
    (status, answer)
}

pub(crate) async fn post(to: SocketAddr, path: &'static str, body: Value) -> (u16, Value) {
    let asked = tokio::task::spawn_blocking(move || {
        let (status, mut answer) = begin(to, path, "", &body.to_string());
        let mut text = String::new();
        answer.read_to_string(&mut text).unwrap();
        // A streamed response is chunked, and the JSON object is one of its lines.
        let object = text.lines().find(|line| line.starts_with('{')).unwrap();
        (status, serde_json::from_str(object).unwrap())
    });
    asked.await.unwrap()
}

#[test]
fn kv_and_lease_requests_work_over_json() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let (status, lease) = post(to, "/v3/lease/grant", json!({"TTL": 30})).await;
        assert_eq!((status, &lease["TTL"]), (200, &json!("30")));
        let id = lease["ID"].as_str().unwrap();
        let put = json!({"key": "Zm9v", "value": "YmFy", "lease": id});
        let (status, answer) = post(to, "/v3/kv/put", put).await;
        assert_eq!(status, 200);
        let revision = answer["header"]["revision"].clone();
        let (_, answer) = post(to, "/v3/kv/range", json!({"key": "Zm9v"})).await;
        let expected = json!([{
            "key": "Zm9v", "value": "YmFy", "lease": id, "version": "1",
            "create_revision": revision, "mod_revision": revision,
        }]);
        assert_eq!((&answer["kvs"], &answer["count"]), (&expected, &json!("1")));
        let (status, kept) = post(to, "/v3/lease/keepalive", json!({"ID": id})).await;
        assert_eq!((status, &kept["result"]["TTL"]), (200, &json!("30")));

        // A transaction as Patroni writes it.
        let txn = json!({
            "compare": [{"target": "CREATE", "result": "EQUAL", "key": "Zm9v", "create_revision": "0"}],
            "success": [{"request_put": {"key": "Zm9v", "value": ""}}],
            "failure": [{"request_delete_range": {"key": "Zm9v"}}],
        });
        let (_, answer) = post(to, "/v3/kv/txn", txn).await;
        assert_eq!(answer.get("succeeded"), None);
        assert_eq!(answer["responses"][0]["response_delete_range"]["deleted"], "1");

        let (status, error) = post(to, "/v3/kv/put", json!({"value": "YmFy"})).await;
        assert_eq!((status, &error["code"]), (400, &json!(3)));
        assert_eq!(error["message"], "etcdserver: key is not provided");
        assert_eq!(post(to, "/v3/nothing", json!({})).await.0, 404);
        let (status, answer) = post(to, "/v3/auth/status", json!({})).await;
        assert_eq!((status, answer.get("enabled"), &answer["authRevision"]), (200, None, &json!("1")));
    });
}

#[test]
fn a_watch_streams_one_line_per_response() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let (send, mut lines) = tokio::sync::mpsc::channel(8);
        std::thread::Builder::new()
            .spawn(move || {
                let watch = json!({"create_request": {"key": "YQ==", "range_end": "Yg=="}});
                let other = json!({"create_request": {"key": "eA=="}});
                let (status, answer) = begin(to, "/v3/watch", "", &format!("{watch}\n{other}"));
                assert_eq!(status, 200);
                // The body is chunked, so skip the lines that are not JSON objects.
                let objects = answer.lines().map_while(Result::ok).filter(|it| it.starts_with('{'));
                objects.for_each(|line| drop(send.blocking_send(line)));
            })
            .unwrap();
        let mut next = async || -> Value {
            let line = tokio::time::timeout(TIMEOUT, lines.recv()).await.unwrap().unwrap();
            serde_json::from_str(&line).unwrap()
        };
        assert_eq!(next().await["result"]["created"], true);
        assert_eq!(next().await["result"]["watch_id"], "1");
        post(to, "/v3/kv/put", json!({"key": "YTE=", "value": "MQ=="})).await;
        post(to, "/v3/kv/deleterange", json!({"key": "YTE="})).await;
        let put = next().await["result"]["events"][0].clone();
        assert_eq!((put.get("type"), &put["kv"]["value"]), (None, &json!("MQ==")));
        assert_eq!(next().await["result"]["events"][0]["type"], "DELETE");
    });
}

/// A web page must not be able to reach the server through a visitor's browser.
#[test]
fn a_cross_origin_request_is_rejected() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let ask = async |origin: String| {
            let more = format!("Origin: {origin}\r\nContent-Type: text/plain\r\n");
            let asked = tokio::task::spawn_blocking(move || {
                begin(to, "/v3/kv/put", &more, "{\"key\": \"YQ==\"}").0
            });
            asked.await.unwrap()
        };
        assert_eq!(ask("http://example.com".into()).await, 403);
        assert_eq!(ask("null".into()).await, 403);
        assert_eq!(ask(format!("http://{to}")).await, 200);
    });
}

/// The statuses of a browser's requests for the keys, a watch, the status stream and the web UI.
fn statuses_in_browser(to: SocketAddr, host: &str) -> [u16; 4] {
    let origin = format!("Origin: http://{host}");
    let handshake = format!("{origin}\r\nUser-Agent: Mozilla/5.0\r\n{HANDSHAKE}");
    [
        ("POST /v3/kv/range", &*origin),
        ("GET /v3/watch", &handshake),
        ("GET /page/status", "User-Agent: set by the page"),
        ("GET /", "User-Agent: Mozilla/5.0"),
    ]
    .map(|(line, headers)| status_for_host(to, line, host, headers))
}

const HANDSHAKE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";

fn status_for_host(to: SocketAddr, line: &str, host: &str, headers: &str) -> u16 {
    let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\n{headers}");
    let body: &[u8] = if line.starts_with("POST") { br#"{"key": "YQ=="}"# } else { b"" };
    let mut answer = BufReader::new(raw::send(to, &head, body).unwrap()).lines();
    answer.next().unwrap().unwrap().split(' ').nth(1).unwrap().parse().unwrap()
}

/// After DNS rebinding, a website's requests are same-origin, and name the website as their host.
#[test]
fn a_browser_may_use_only_known_host_names_until_authentication_is_enabled() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = crate::harness::alone(&dir);
        config.advertise_client_urls = vec!["http://advertised.test:2379".into()];
        let mut options = ServerOptions::default();
        options.cors = vec!["https://proxy.test".into()];
        options.host_whitelist = vec!["*".into(), "listed.test".into()];
        options.bcrypt_cost = Some(4);
        let server = Server::start_with(config, options).await.unwrap();
        assert!(server.ready().await);
        let to = server.client_addresses()[0];
        let requests = tokio::task::spawn_blocking(move || {
            for host in ["rebound.test:2379", "localhost.rebound.test", "127.0.0.1.rebound.test"] {
                assert_eq!(statuses_in_browser(to, host), [421; 4], "{host}");
            }
            let known = "127.0.0.1:2379 [::1]:1 [::1] localhost:8080 db.localhost Advertised.test \
                         proxy.test listed.test:2379";
            for host in known.split(' ') {
                assert_eq!(statuses_in_browser(to, host), [200, 101, 200, 200], "{host}");
            }
            let of_library = format!("Origin: http://other.test\r\n{HANDSHAKE}");
            for (line, headers, expected) in [
                ("POST /v3/kv/range", "User-Agent: curl/8", 200),
                ("POST /v3/kv/range", "User-Agent: Mozilla/5.0 PowerShell/7", 200),
                ("POST /v3/kv/range", "Origin: https://proxy.test", 200),
                ("GET /health", "User-Agent: Mozilla/5.0 (compatible; monitor)", 200),
                ("GET /", "User-Agent: balancer", 200),
                ("GET /v3/watch", &of_library, 101),
            ] {
                assert_eq!(status_for_host(to, line, "other.test", headers), expected, "{headers}");
            }
        });
        requests.await.unwrap();

        post(to, "/v3/auth/user/add", json!({"name": "root", "password": "pw"})).await;
        post(to, "/v3/auth/role/add", json!({"name": "root"})).await;
        post(to, "/v3/auth/user/grant", json!({"user": "root", "role": "root"})).await;
        assert_eq!(post(to, "/v3/auth/enable", json!({})).await.0, 200);
        let request = tokio::task::spawn_blocking(move || statuses_in_browser(to, "other.test"));
        assert_eq!(request.await.unwrap(), [400, 101, 400, 200], "only a login is missing");
        server.shutdown().await.unwrap();
    });
}

/// Returns the response headers in lowercase.
fn head_of(to: SocketAddr, method: &str, origin: &str) -> String {
    let head = format!("{method} /v3/kv/range HTTP/1.1\r\nHost: {to}\r\nOrigin: {origin}");
    let mut stream = raw::send(to, &head, br#"{"key": "YQ=="}"#).unwrap();
    // Half-close the connection, and keep reading.
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.to_lowercase()
}

/// A browser sends a preflight request, and hides the response from the page unless it is allowed.
#[test]
fn an_allowed_origin_may_read_the_response() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut options = ServerOptions::default();
        options.cors = vec!["https://a.example".into()];
        let server = Server::start_with(crate::harness::alone(&dir), options).await.unwrap();
        assert!(server.ready().await);
        let to = server.client_addresses()[0];
        for method in ["OPTIONS", "POST"] {
            let asked = tokio::task::spawn_blocking(move || {
                (head_of(to, method, "https://a.example"), head_of(to, method, "https://b.example"))
            });
            let (allowed, other) = asked.await.unwrap();
            assert!(allowed.starts_with("http/1.1 200"), "{allowed}");
            assert!(
                allowed.contains("access-control-allow-origin: https://a.example"),
                "{allowed}"
            );
            assert!(!other.contains("access-control-allow-origin"), "{other}");
        }
        server.shutdown().await.unwrap();
    });
}

/// For example, with `curl --max-time`.
#[test]
fn a_waiter_that_disconnects_leaves_the_queue() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let until_queued = async |count: &str| {
            let all = json!({"key": "AA==", "range_end": "AA==", "count_only": true});
            let queued =
                async { while post(to, "/v3/kv/range", all.clone()).await.1["count"] != count {} };
            tokio::time::timeout(TIMEOUT, queued).await.unwrap();
        };
        for id in [1, 2] {
            assert_eq!(post(to, "/v3/lease/grant", json!({"ID": id, "TTL": 600})).await.0, 200);
        }
        assert_eq!(post(to, "/v3/lock/lock", json!({"name": "cQ==", "lease": 1})).await.0, 200);
        for path in ["/v3/lock/lock", "/v3/election/campaign"] {
            let waiter = send(to, path, "", r#"{"name": "cQ==", "lease": 2}"#);
            until_queued("2").await;
            // Writes complete in order, so after this one the waiter has written its key.
            post(to, "/v3/lease/grant", json!({"TTL": 600})).await;
            drop(waiter);
            until_queued("1").await;
        }
    });
}

/// Gives an observer of the election `a` its first message, before which it has no HTTP status.
async fn elect_a_leader(to: SocketAddr) {
    assert_eq!(post(to, "/v3/lease/grant", json!({"ID": 1, "TTL": 600})).await.0, 200);
    assert_eq!(post(to, "/v3/election/campaign", json!({"name": "YQ==", "lease": 1})).await.0, 200);
}

#[test]
fn a_stream_that_fails_before_its_first_message_has_the_status_of_the_error() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut options = ServerOptions::default();
        options.bcrypt_cost = Some(4);
        let server = Server::start_with(crate::harness::alone(&dir), options).await.unwrap();
        assert!(server.ready().await);
        let to = server.client_addresses()[0];
        elect_a_leader(to).await;
        for (path, request) in [
            ("/v3/auth/user/add", json!({"name": "root", "password": "pw"})),
            ("/v3/auth/user/add", json!({"name": "app", "password": "pw"})),
            ("/v3/auth/role/add", json!({"name": "root"})),
            ("/v3/auth/user/grant", json!({"user": "root", "role": "root"})),
            ("/v3/auth/enable", json!({})),
        ] {
            assert_eq!(post(to, path, request).await.0, 200, "{path}");
        }
        let login = async |name| {
            let credentials = json!({"name": name, "password": "pw"});
            let (_, answer) = post(to, "/v3/auth/authenticate", credentials).await;
            answer["token"].as_str().unwrap().to_owned()
        };
        let root = login("root").await;
        let app = login("app").await;
        let requests = tokio::task::spawn_blocking(move || {
            for (path, body, token, expected) in [
                ("/v3/maintenance/snapshot", "{}", &*app, (403, r#"{"error":{"code":7,"#)),
                ("/v3/maintenance/snapshot", "{}", &root, (200, r#"{"result":"#)),
                ("/v3/lease/keepalive", r#"{"ID":1}"#, "ended.1", (401, r#"{"error":{"code":16,"#)),
                ("/v3/lease/keepalive", r#"{"ID":1}"#, &root, (200, r#"{"result":"#)),
                ("/v3/election/observe", r#"{"name":"YQ=="}"#, &app, (403, r#"{"error":"#)),
            ] {
                let (status, answer) = begin(to, path, &format!("Authorization: {token}"), body);
                let text = std::io::read_to_string(answer).unwrap();
                assert!(
                    status == expected.0 && text.contains(expected.1),
                    "{path}: {status} {text}"
                );
                assert!(text.ends_with("\r\n0\r\n\r\n"), "{path} is incomplete");
            }
        });
        requests.await.unwrap();
        server.shutdown().await.unwrap();
    });
}

#[test]
fn an_idle_stream_ends_when_its_client_disconnects() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        elect_a_leader(to).await;
        let hang_up = move || {
            for (path, body) in [
                ("/v3/watch", r#"{"create_request": {"key": "YQ=="}}"#),
                ("/v3/election/observe", r#"{"name": "YQ=="}"#),
            ] {
                let (status, mut answer) = begin(to, path, "", body);
                assert_eq!(status, 200);
                answer.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
                assert!(answer.read_to_end(&mut Vec::new()).is_ok(), "{path} stays open");
            }
        };
        tokio::task::spawn_blocking(hang_up).await.unwrap();
    });
}

#[test]
fn the_error_that_ends_a_stream_has_its_code() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        elect_a_leader(to).await;
        let observe = move || begin(to, "/v3/election/observe", "", r#"{"name": "YQ=="}"#);
        let (_, answer) = tokio::task::spawn_blocking(observe).await.unwrap();
        cluster.stop(0).await;
        let line =
            answer.lines().map_while(Result::ok).find(|line| line.contains("error")).unwrap();
        let error = &serde_json::from_str::<Value>(&line).unwrap()["error"];
        assert_eq!((&error["code"], &error["grpc_code"]), (&json!(14), &json!(14)));
    });
}

#[test]
fn metadata_headers_apply_under_the_beta_path() {
    runtime().block_on(async {
        let mut cluster = Cluster::configured(2, |_| {});
        cluster.launch(0).await;
        let to = cluster.server(0).client_addresses()[0];
        let asked = tokio::task::spawn_blocking(move || {
            let (status, answer) =
                begin(to, "/v3beta/watch", "Grpc-Metadata-Hasleader: true\r\n", "{}");
            (status, std::io::read_to_string(answer).unwrap())
        });
        let (status, text) = asked.await.unwrap();
        assert!(status == 503 && text.contains("no leader"), "{status} {text}");
    });
}

/// Requests a WebSocket. Returns the response head and the connection.
fn upgrade(to: SocketAddr, path: &str, origin: &str) -> (String, TcpStream) {
    let mut stream = BufReader::new(TcpStream::connect(to).unwrap());
    stream.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    // The key and its accept value are the example of RFC 6455.
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {to}\r\nOrigin: {origin}\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.get_mut().write_all(request.as_bytes()).unwrap();
    let mut head = String::new();
    while 2 < stream.read_line(&mut head).unwrap() {}
    (head, stream.into_inner())
}

#[test]
fn a_websocket_carries_a_watch_unless_its_origin_is_foreign() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let client = tokio::task::spawn_blocking(move || {
            assert!(
                upgrade(to, "/v3/watch", "https://elsewhere.example").0.starts_with("HTTP/1.1 403")
            );
            let (head, stream) = upgrade(to, "/v3/watch", &format!("http://{to}"));
            assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
            let mut socket = WebSocket::from_raw_socket(stream, Role::Client, None);
            let mut exchange = |request: &str| -> Value {
                socket.send(request.into()).unwrap();
                serde_json::from_str(socket.read().unwrap().to_text().unwrap()).unwrap()
            };
            assert_eq!(
                exchange(r#"{"create_request": {"key": "YQ=="}}"#)["result"]["created"],
                true
            );
            assert_eq!(exchange(r#"{"cancel_request": {}}"#)["result"]["canceled"], true);
            assert_eq!(exchange("{")["code"], 3);
        });
        client.await.unwrap();
    });
}

fn client_memory_bytes(to: SocketAddr) -> f64 {
    raw::try_metric(to, "kontiki_client_memory_bytes").unwrap()
}

#[test]
fn an_upload_is_charged_its_content_length() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let uploader = tokio::task::spawn_blocking(move || {
            let mut upload = TcpStream::connect(to).unwrap();
            let head =
                format!("POST /v3/kv/put HTTP/1.1\r\nHost: {to}\r\nContent-Length: 20480\r\n\r\n");
            upload.write_all((head + &" ".repeat(10_000)).as_bytes()).unwrap();
            (0..1000).map(|_| client_memory_bytes(to)).find(|held| 0.0 < *held)
        });
        assert_eq!(uploader.await.unwrap(), Some(20480.0));
    });
}

#[test]
fn an_unread_websocket_response_counts_against_the_memory_budget() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let mut client = cluster.client(0).await;
        for key in 0..16 {
            let (key, value) = (vec![b'a' + key].into(), vec![7; 1_000_000].into());
            client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        let reader = tokio::task::spawn_blocking(move || {
            let (_, stream) = upgrade(to, "/v3/kv/range", &format!("http://{to}"));
            let mut socket = WebSocket::from_raw_socket(stream, Role::Client, None);
            socket.send(r#"{"key": "YQ==", "range_end": "eg=="}"#.into()).unwrap();
            socket.get_mut().read_exact(&mut [0]).unwrap();
            client_memory_bytes(to)
        });
        let held = reader.await.unwrap();
        assert!(16e6 <= held, "{held}");
    });
}

#[test]
fn an_alarm_of_an_unknown_type_is_not_raised() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        for (kind, count) in [(7, 0), (1, 1)] {
            let raise = json!({"action": "ACTIVATE", "memberID": "1", "alarm": kind});
            assert_eq!(post(to, "/v3/maintenance/alarm", raise).await.0, 200);
            let (_, listed) = post(to, "/v3/maintenance/alarm", json!({})).await;
            assert_eq!(listed["alarms"].as_array().map_or(0, Vec::len), count, "{listed}");
        }
    });
}
