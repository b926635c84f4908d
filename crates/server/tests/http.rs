//! The HTTP/1.1 endpoints on the client port.

mod harness;

use std::net::SocketAddr;

use harness::{Cluster, TIMEOUT};
use kontiki_server::{Server, ServerConfig, ServerOptions, proto::etcdserverpb as pb};
use kontiki_test_support::{free_ports, raw};

fn run(story: impl Future<Output = ()>) {
    harness::runtime().block_on(story);
}

/// Sends one request on a new connection. Returns the status, the lowercased headers and the body.
async fn ask(to: SocketAddr, method: &str, path: &str) -> (u16, String, String) {
    send(to, format!("{method} {path} HTTP/1.1\r\nHost: kontiki")).await
}

async fn send(to: SocketAddr, head: String) -> (u16, String, String) {
    let asked = tokio::task::spawn_blocking(move || raw::exchange(to, &head, &[]));
    let answer = asked.await.expect("the task ends").expect("a response");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.expect("a status"), head.to_lowercase(), body.to_owned())
}

async fn get(to: SocketAddr, path: &str) -> (u16, String) {
    let (status, _, body) = ask(to, "GET", path).await;
    (status, body)
}

#[test]
fn a_ready_server_reports_healthy() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let healthy = "{\"health\":\"true\",\"reason\":\"\"}".to_owned();
        for path in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE"] {
            assert_eq!(get(to, path).await, (200, healthy.clone()), "{path}");
        }
        let (_, head, _) = ask(to, "GET", "/health").await;
        assert!(head.contains("content-type: text/plain; charset=utf-8"), "{head}");
        assert!(head.contains("access-control-allow-origin: *"), "{head}");
        let (status, head, body) = ask(to, "POST", "/health").await;
        assert_eq!((status, body.as_str()), (405, "Method Not Allowed\n"));
        assert!(head.contains("allow: get"), "{head}");

        for path in ["/health", "/metrics", "/readyz", "/nothing"] {
            let (status, head, body) = ask(to, "OPTIONS", path).await;
            assert_eq!((status, body.as_str()), (200, ""), "{path}");
            assert!(head.contains("access-control-allow-methods: post, get"), "{head}");
        }

        let version = "{\"etcdserver\":\"3.6.0\",\"etcdcluster\":\"3.6.0\",\"storage\":\"3.6.0\"}";
        assert_eq!(get(to, "/version").await, (200, version.to_owned()));
        assert_eq!(get(to, "/nothing").await, (404, "404 page not found\n".to_owned()));
        assert_eq!(get(to, "/livez").await, (200, "ok\n".to_owned()));
        assert_eq!(get(to, "/readyz/linearizable_read").await, (200, "ok\n".to_owned()));
        let verbose = "[+]data_corruption ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        let path = "/readyz?verbose&exclude=serializable_read";
        assert_eq!(get(to, path).await, (200, verbose.to_owned()));
        cluster.stop_all().await;
    });
}

/// The metrics port is for networks that must not reach the client API.
#[test]
fn metrics_can_be_served_on_a_separate_port() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let config = harness::alone(&dir);
        let free = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
        let at = |url: String| {
            let mut options = ServerOptions::default();
            options.listen_metrics_urls = vec![url];
            options
        };
        let server =
            Server::start_with(config.clone(), at(format!("http://{free}"))).await.unwrap();
        assert!(server.ready().await);
        assert_eq!(get(free, "/health").await.0, 200);
        assert!(get(free, "/metrics").await.1.contains("\netcd_server_has_leader 1\n"));
        let (status, _, body) = ask(free, "POST", "/etcdserverpb.KV/Range").await;
        assert_eq!((status, body.as_str()), (404, "404 page not found\n"));

        let other = ServerConfig { data_dir: dir.path().join("other"), ..config };
        let taken = Server::start_with(other.clone(), at(format!("http://{free}"))).await;
        let taken = taken.unwrap_err().to_string();
        assert_eq!(taken, format!("--listen-metrics-urls: cannot listen on {free}"));
        let wrong = Server::start_with(other, at("x".to_owned())).await.unwrap_err();
        assert!(wrong.to_string().starts_with("--listen-metrics-urls: "), "{wrong}");
        server.shutdown().await.unwrap();
    });
}

#[test]
fn only_allowlisted_hosts_are_served() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let mut options = ServerOptions::default();
        options.host_whitelist = vec!["db.example".into(), "::1".into()];
        let server = Server::start_with(harness::alone(&dir), options).await.unwrap();
        let to = server.client_addresses()[0];
        for (host, expected) in [
            ("db.example", 200),
            ("DB.example:2379", 200),
            ("[::1]:2379", 200),
            ("db.example.evil", 421),
            ("127.0.0.1:2379", 421),
            ("", 421),
        ] {
            for (line, path) in [("GET", "/version"), ("POST", "/v3/kv/range")] {
                let head = format!("{line} {path} HTTP/1.1\r\nHost: {host}");
                let (status, _, body) = send(to, head).await;
                let is_refused = status == 421;
                assert_eq!(is_refused, expected == 421, "{host} {path}: {status} {body}");
                assert!(!is_refused || body.contains("--host-whitelist"), "{body}");
            }
        }
        // The allowlist does not apply to gRPC.
        let mut client = etcd_client::Client::connect([to.to_string()], None).await.unwrap();
        client.put("a", "b", None).await.unwrap();
        server.shutdown().await.unwrap();
    });
}

#[test]
fn a_server_without_a_leader_is_alive_and_not_healthy() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let to = cluster.server(0).client_addresses()[0];
        cluster.stop(2).await;
        cluster.stop(1).await;
        let mut client = cluster.client(0).await;
        while client.status().await.unwrap().leader != 0 {
            tokio::task::yield_now().await;
        }
        let sick = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n".to_owned();
        assert_eq!(get(to, "/health").await, (503, sick));
        assert_eq!(get(to, "/health?serializable=true").await.0, 200);
        assert_eq!(get(to, "/livez").await.0, 200);
        let (status, body) = get(to, "/readyz").await;
        assert_eq!(status, 503);
        let line = "[-]linearizable_read failed: etcdserver: no leader\n";
        assert!(body.contains(line) && body.ends_with("readyz check failed\n"), "{body}");
        let (_, metrics) = get(to, "/metrics").await;
        assert!(metrics.contains("\netcd_server_has_leader 0\n"));
        assert!(metrics.contains("\netcd_server_health_failures 1\n"));
        cluster.stop_all().await;
    });
}

/// Every metric has a `HELP` line above its samples.
fn assert_each_has_help(body: &str) {
    let mut count = 0;
    for name in body.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        let help = body.lines().find_map(|line| line.strip_prefix(&format!("# HELP {name} ")));
        assert!(help.is_some_and(|help| !help.trim().is_empty()), "{name} has no HELP:\n{body}");
        count += 1;
    }
    assert!(40 < count, "only {count} names were checked");
}

/// The library's per-peer metrics are exported.
#[test]
fn peer_queue_and_latency_metrics_are_exported() {
    kontiki_server::metrics::install();
    run(async {
        let mut cluster = Cluster::start(3).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        cluster.client(0).await.put(put).await.unwrap();
        let to = cluster.server(0).client_addresses()[0];
        // All servers in this process share one metrics recorder. Gauges are set once a second.
        let began = std::time::Instant::now();
        loop {
            let (_, body) = get(to, "/metrics").await;
            let says = |name: &str, labels: &[&str]| {
                let lines = body.lines().filter(|line| line.starts_with(&format!("{name}{{")));
                lines
                    .filter(|line| !line.ends_with(" NaN"))
                    .any(|line| labels.iter().all(|label| line.contains(label)))
            };
            let lanes = ["control", "append", "snapshot"].map(|lane| format!("lane=\"{lane}\""));
            let is_told = lanes.iter().all(|lane| {
                let labels = ["node=\"1\"", "peer=\"2\"", lane.as_str()];
                says("kontiki_lane_length", &labels) && says("kontiki_lane_bytes", &labels)
            });
            if is_told && says("kontiki_round_trip_seconds", &["node=", "peer="]) {
                assert_each_has_help(&body);
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "not exported:\n{body}");
        }
        cluster.stop_all().await;
    });
}

#[test]
fn metrics_are_exported_under_etcds_names() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        client.put(put).await.unwrap();
        client.put(pb::PutRequest::default()).await.unwrap_err();
        let to = cluster.server(0).client_addresses()[0];
        let (_, head, body) = ask(to, "GET", "/metrics").await;
        assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        let lines = [
            "# TYPE etcd_server_has_leader gauge",
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_is_learner 0",
            "etcd_server_leader_changes_seen_total 1",
            "etcd_server_proposals_pending 0",
            "etcd_server_proposals_failed_total 0",
            "etcd_debugging_mvcc_current_revision 2",
            &format!("grpc_server_started_total{{{put}}} 2"),
            &format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}} 1"),
            &format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{put}}} 1"),
        ];
        for line in lines {
            assert!(body.lines().any(|shown| shown == line), "{line} is not in\n{body}");
        }
        let names = [
            "etcd_server_proposals_committed_total ",
            "etcd_server_proposals_applied_total ",
            "etcd_mvcc_db_total_size_in_bytes ",
            "etcd_mvcc_db_total_size_in_use_in_bytes ",
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
            "process_open_fds ",
        ];
        for name in names {
            assert!(body.lines().any(|shown| shown.starts_with(name)), "{name} is not in\n{body}");
        }
        let mut seen = std::collections::BTreeSet::new();
        for line in body.lines().filter(|line| line.starts_with("# TYPE")) {
            assert!(seen.insert(line), "twice: {line}");
        }
        cluster.stop_all().await;
    });
}
