//! Access rules and the protection from web pages.

use std::net::SocketAddr;

use axum::{Router, extract::ConnectInfo, routing::get};
use kontiki_http::{Access, admin_router, router_with_queries};

use crate::common::{Machine, OPERATOR, Server, USER, cluster, routes, status};

const USER_ROUTES: [&str; 3] =
    ["POST /kontiki/call", "POST /kontiki/execute", "POST /kontiki/query"];
const OPERATOR_ROUTES: [&str; 5] = [
    "POST /kontiki/admin",
    "POST /kontiki/backup",
    "GET /kontiki/overview",
    "GET /kontiki/safe-to-stop",
    "GET /metrics",
];

#[tokio::test]
async fn each_route_requires_the_token_of_its_router() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    for (routes, other) in [(&USER_ROUTES[..], OPERATOR), (&OPERATOR_ROUTES, USER)] {
        for route in routes {
            for headers in
                ["", other, "Authorization: Bearer secre\r\n", "Authorization: Digest secret\r\n"]
            {
                assert_eq!(server.status(route, headers, "").await, 401, "{route} {headers}");
            }
        }
    }
    let without_body = "POST /kontiki/call HTTP/1.1\r\nContent-Length: 9\r\n\r\n";
    assert_eq!(status(&mut server.send(without_body).await).await, 401);
    let by_name = "Host: db.test\r\nAuthorization: bearer other\r\n";
    assert_eq!(server.status("GET /metrics", by_name, "").await, 200);
    let removal =
        server.request("POST /kontiki/call", USER, r#"{"admin":{"remove":{"id":1}}}"#).await;
    assert!(removal.contains("no administrative requests"), "{removal}");
    assert!(!format!("{:?} {:?}", Access::bearer("secret"), server.connect()).contains("secret"));
}

#[tokio::test]
async fn a_token_may_contain_other_characters_than_ascii() {
    let cluster = cluster(1).await;
    let server = Server::new(router_with_queries(cluster.node(1), Access::bearer("clé")));
    let client = server.connect().bearer("clé").build::<Machine>().unwrap();
    client.execute(serde_json::json!(0)).await.unwrap();
}

#[tokio::test]
async fn an_empty_token_matches_nothing() {
    let cluster = cluster(1).await;
    let server = Server::new(admin_router(cluster.node(1), Access::bearer("\n")));
    for headers in ["", "Authorization: \r\n", "Authorization: Bearer \r\n"] {
        assert_eq!(server.status("GET /metrics", headers, "").await, 401);
    }
}

#[tokio::test]
async fn anyone_excludes_web_pages() {
    let cluster = cluster(1).await;
    let access = Access::anyone().allow_host("db.test");
    let clients = router_with_queries(cluster.node(1), access.clone());
    let server = Server::new(clients.merge(admin_router(cluster.node(1), access)));
    for route in USER_ROUTES.iter().chain(&OPERATOR_ROUTES) {
        for header in [
            "Origin: http://page.test",
            "Origin: null",
            "Sec-Fetch-Site: cross-site",
            "Host: page.test:80",
            "Host: 127.0.0.1.page.test",
        ] {
            let status = server.status(route, &format!("{header}\r\n{USER}"), "0").await;
            assert_eq!(status, 403, "{route} {header}");
        }
    }
    let form = "Content-Type: text/plain; application/json\r\n";
    assert_eq!(server.status("POST /kontiki/execute", form, "0").await, 415);
    assert_eq!(server.status("GET /kontiki/backup", "", "").await, 405);
    for host in ["localhost:1", "127.0.0.1", "[::1]:1", "DB.test:1"] {
        assert_eq!(server.status("GET /metrics", &format!("Host: {host}\r\n"), "").await, 200);
    }
    assert_eq!(server.client().execute(0.into()).await, Ok(1));
}

#[tokio::test]
async fn a_custom_rule_covers_only_its_own_routes() {
    let cluster = cluster(1).await;
    let access = Access::custom(|head| {
        head.extensions.get::<ConnectInfo<SocketAddr>>().is_some()
            && head.headers.contains_key("key")
    });
    let own = Router::new().route("/own", get("own")).fallback("fallback");
    let merged = own.merge(admin_router(cluster.node(1), access));
    let server = Server::new(merged.nest("/db", routes(cluster.node(1))));
    assert_eq!(server.status("GET /metrics", "", "").await, 403);
    assert_eq!(server.status("GET /metrics", "Key: 1\r\n", "").await, 200);
    assert_eq!(server.request("GET /own", "", "").await, "200 own");
    assert_eq!(server.request("GET /other", "", "").await, "200 fallback");
    let nested = kontiki_http::connect([server.url() + "/db/"]).bearer("secret\n");
    assert_eq!(nested.build::<Machine>().unwrap().execute(0.into()).await, Ok(1));
}
