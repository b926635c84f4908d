//! Probes, metrics, administration and backups.

use std::time::Duration;

use axum::{body::Body, http::Request};
use http_body_util::BodyExt as _;
use hyper::{Response, body::Incoming};
use hyper_util::{client::legacy, rt::TokioExecutor};
use kontiki::remote::{Admin, ClientError};
use kontiki_http::Access;
use kontiki_test_support::eventually;

use crate::common::{OPERATOR, Server, USER, cluster, routes, skip, status};

#[tokio::test]
async fn probes_follow_the_cluster_as_its_nodes_stop() {
    let mut cluster = cluster(3).await;
    let server = Server::new(routes(cluster.node(1)));
    server.until(200, "GET /readyz", "", "").await;
    server.until(200, "GET /kontiki/safe-to-stop", OPERATOR, "").await;
    cluster.stop(2).await;
    cluster.stop(3).await;
    assert_eq!(server.status("GET /kontiki/safe-to-stop", OPERATOR, "").await, 503);
    assert_eq!(server.status("GET /readyz", "", "").await, 503);
    assert_eq!(server.request("GET /livez", "", "").await, "200 ok");
    cluster.stop(1).await;
    for route in ["GET /livez", "GET /metrics", "GET /kontiki/overview", "POST /kontiki/backup"] {
        assert_eq!(server.status(route, OPERATOR, "").await, 503, "{route}");
    }
}

#[tokio::test]
async fn an_operator_transfers_leadership_and_removes_a_member() {
    let cluster = cluster(3).await;
    let servers = [1, 2, 3].map(|id| Server::new(routes(cluster.node(id))));
    let builder = kontiki_http::connect(servers.iter().map(Server::url));
    let admin = builder.bearer("other").build::<Admin>().unwrap();
    assert_eq!(admin.overview().await.unwrap().members.len(), 3);
    assert!(matches!(admin.transfer_leadership(Some(9)).await, Err(ClientError::Rejected(_))));
    assert_eq!(admin.transfer_leadership(Some(2)).await, Ok(2));
    assert_eq!(admin.remove_member(3).await, Ok(()));
    let overview = servers[1].request("GET /kontiki/overview", OPERATOR, "").await;
    assert!(overview.starts_with(r#"200 {"cluster":"#), "{overview}");
    assert_eq!(servers[1].status("POST /kontiki/admin", OPERATOR, r#""open""#).await, 400);
}

#[tokio::test]
async fn metrics_have_their_documented_names_or_come_from_the_application() {
    let cluster = cluster(1).await;
    let text = Server::new(routes(cluster.node(1))).request("GET /metrics", OPERATOR, "").await;
    assert!(text.contains("\nkontiki_is_leader{node=\"1\"} 1\n"), "{text}");
    let reference = include_str!("../../../../docs/reference/metrics.md");
    for (name, _) in text.lines().filter_map(|line| line.split_once('{')) {
        assert!(reference.contains(&format!("| `{name}` | gauge |")), "{name}");
    }
    let render = || "own 1\n".to_owned();
    let router = kontiki_http::admin_router_with_metrics(cluster.node(1), Access::anyone(), render);
    assert_eq!(Server::new(router).request("GET /metrics", "", "").await, "200 own 1");
}

#[tokio::test]
async fn the_default_metrics_have_every_series_of_a_node_that_an_alert_uses() {
    let mut cluster = cluster(3).await;
    cluster.stop(3).await;
    let server = Server::new(routes(cluster.node(1)));
    let limit = "kontiki_tolerance_limited_by{node=\"1\",member=\"3\",problem=\"unreachable\"} 1\n";
    let text = eventually("n3 limits the tolerance", Duration::from_secs(120), async || {
        Some(server.request("GET /metrics", OPERATOR, "").await).filter(|text| text.contains(limit))
    })
    .await;
    assert!(text.contains("\nkontiki_tolerated_failures_max{node=\"1\"} 1\n"), "{text}");

    let reference = include_str!("../../../../docs/reference/metrics.md");
    let (of_nodes, _) = reference.split_once("\n## Host metrics").unwrap();
    let rules = include_str!("../../../../packaging/prometheus/alerts.yml").lines();
    let rules = rules.filter(|line| !line.trim_start().starts_with('#'));
    let guide = include_str!("../../../../docs/library/monitoring.md").lines();
    let words =
        rules.chain(guide).flat_map(|line| line.split(|c| c != '_' && !char::is_alphabetic(c)));
    for name in words.filter(|word| of_nodes.contains(&format!("\n| `{word}` |"))) {
        assert!(text.contains(&format!("\n{name}{{")), "{name}");
    }
}

#[tokio::test]
async fn a_repair_that_reaches_another_node_is_rejected() {
    let cluster = cluster(2).await;
    let servers = [1, 2].map(|id| Server::new(routes(cluster.node(id))));
    let builder = kontiki_http::connect(servers.iter().map(Server::url));
    let nodes = builder.bearer("other").nodes().unwrap();
    let report = nodes[0].status().await.unwrap();
    let error = nodes[1].repair(&report).await.unwrap_err();
    assert!(error.to_string().starts_with("the request has reached n2"), "{error}");
    for route in [
        "GET /kontiki/status",
        "POST /kontiki/export",
        "POST /kontiki/compare",
        "POST /kontiki/repair",
    ] {
        assert_eq!(servers[0].status(route, USER, "").await, 401, "{route}");
    }
}

async fn download(server: &Server) -> Response<Incoming> {
    let request = Request::post(server.url() + "/kontiki/backup");
    let request = request.header("Authorization", "Bearer other").body(Body::empty()).unwrap();
    legacy::Client::builder(TokioExecutor::new()).build_http().request(request).await.unwrap()
}

#[tokio::test]
async fn a_backup_is_complete_or_fails_visibly() {
    let cluster = cluster(1).await;
    let raft = cluster.node(1);
    let server = Server::new(routes(raft.clone()));
    // The state must exceed the buffers of both sockets.
    for _ in 0..6 {
        raft.execute("x".repeat(4 << 20).into()).await.unwrap();
    }
    let acknowledged = raft.read_barrier().await.unwrap();
    let backup = download(&server).await.collect().await.unwrap().to_bytes();
    assert!(acknowledged <= kontiki::backup::verify(&backup[..]).unwrap().last.index);

    let stalled = download(&server).await;
    assert_eq!(stalled.status(), 200);
    assert_eq!(server.status("POST /kontiki/backup", OPERATOR, "").await, 503);
    while server.status("POST /kontiki/backup", OPERATOR, "").await == 503 {
        skip(61).await;
    }
    assert!(stalled.collect().await.is_err());

    // The caller of the last backup has disconnected, which frees the slot too.
    server.until(200, "POST /kontiki/backup", OPERATOR, "").await;
    let old = format!("POST /kontiki/backup HTTP/1.0\r\n{OPERATOR}\r\n");
    assert_eq!(status(&mut server.send(&old).await).await, 505);
}
