//! Commands, queries and feeds, with the client and without it.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{Router, http::StatusCode, response::Html};
use kontiki::{
    db::Protocol,
    remote::{Client, ClientError, Connection, RequestOf, ResponseOf},
};
use kontiki_http::{BuildError, Http, connect};
use serde_json::json;
use tokio::time::Instant;

use crate::common::{Machine, OPERATOR, Server, USER, cluster, fast_forward, routes, status};

#[tokio::test]
async fn commands_and_a_feed_continue_on_the_next_server() {
    let mut cluster = cluster(3).await;
    let mut servers = Vec::from([1, 2, 3].map(|id| Server::new(routes(cluster.node(id)))));
    let builder = connect(servers.iter().map(Server::url));
    let client = builder.bearer("secret").build::<Machine>().unwrap();
    let mut feed = client.feed(None);
    let first = client.prepare(json!("first")).await.unwrap();
    assert_eq!(client.execute_prepared(&first).await, Ok(1));
    assert_eq!(feed.next(0).await, Ok(json!("first")));
    servers.remove(0);
    cluster.stop(1).await;
    assert_eq!(client.execute_prepared(&first).await, Ok(1));
    let floats: Vec<f64> = (1..200).map(|number| f64::from(number).sqrt() * 1e-40).collect();
    let numbers = json!([floats, u64::MAX]);
    let results = tokio::join!(feed.next(1), client.execute(numbers.clone()));
    assert_eq!(results, (Ok(numbers), Ok(2)));
}

#[tokio::test]
async fn each_sessionless_request_is_a_new_command() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    assert_eq!(server.request("POST /kontiki/execute", USER, "[7]").await, "200 1");
    assert_eq!(server.request("POST /kontiki/execute", USER, "[7]").await, "200 2");
    assert_eq!(server.request("POST /kontiki/query", USER, "1").await, "200 [7]");
    for route in ["POST /kontiki/execute", "POST /kontiki/query", "POST /kontiki/call"] {
        for body in ["", "{", "1 2", &"[".repeat(10_000)] {
            let response = server.request(route, USER, body).await;
            assert!(response.starts_with(r#"400 {"rejected":"#), "{response}");
        }
    }
    let newer = r#"{"query":{"origin":null,"version":2,"query":"new"}}"#;
    assert_eq!(server.status("POST /kontiki/call", USER, newer).await, 503);
    let mut waiting = server.begin("POST /kontiki/query", USER, "2").await;
    assert_eq!(server.status("POST /kontiki/query", USER, "1").await, 200);
    // While the clock jumps, the node's threads can miss their deadlines too.
    assert!(matches!(fast_forward(status(&mut waiting)).await, 503 | 504));
}

/// Its responses and answers are not those of the server.
struct Mismatched;

impl Protocol for Mismatched {
    type Command = u8;
    type Response = String;
    type Query = i8;
    type Answer = String;
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, ClientError>, text: &str) {
    let error = result.err();
    assert!(matches!(&error, Some(ClientError::Rejected(why)) if why.contains(text)), "{error:?}");
}

#[tokio::test]
async fn failures_that_a_retry_cannot_fix_are_final() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let unauthorized = server.connect().bearer("wrong").build::<Machine>().unwrap();
    assert_rejected(unauthorized.execute(json!(0)).await, "token");
    // JSON takes six bytes for this character.
    let event = |mebibytes: usize| json!("\0".repeat((mebibytes << 20) / 6));
    let large = server.client().prepare(event(8)).await.unwrap();
    assert_rejected(unauthorized.execute_prepared(&large).await, "token");
    assert_rejected(server.client().execute(event(33)).await, "exceeds");
    let mismatched = server.connect().build::<Mismatched>().unwrap();
    assert_eq!(mismatched.execute(1).await, Err(ClientError::Response));
    assert_rejected(mismatched.query(-1).await, "invalid request");
    assert_rejected(mismatched.query(0).await, "cannot decode the answer");
}

#[tokio::test]
async fn the_failure_of_a_proxy_leaves_the_outcome_unknown() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let request = server.client().prepare(json!(0)).await.unwrap();
    let proxy = |code| {
        let location = [("location", server.url() + "/kontiki/call")];
        Server::new(Router::new().fallback((StatusCode::from_u16(code).unwrap(), location, "text")))
    };
    for code in [307, 401, 404, 413] {
        assert_rejected(proxy(code).client().execute_prepared(&request).await, &code.to_string());
    }
    for proxy in [200, 503].map(proxy) {
        let client = proxy.client().with_timeout(Duration::from_millis(200));
        assert!(matches!(client.execute_prepared(&request).await, Err(ClientError::Unknown(_))));
    }
}

/// A proxy that forwards nothing.
fn error_page(code: u16) -> Server {
    let page = (StatusCode::from_u16(code).unwrap(), Html("<html>No such site</html>"));
    Server::new(Router::new().fallback(page))
}

fn client_of<const N: usize>(servers: [&Server; N]) -> Client<Machine, Http> {
    connect(servers.map(Server::url)).bearer("secret").build().unwrap()
}

#[tokio::test]
async fn the_client_leaves_a_url_that_returns_an_error_page() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let codes = [404, 200, 301, 308, 400, 401, 403, 405, 413, 421, 429, 502, 503];
    for (index, code) in codes.into_iter().enumerate() {
        let proxy = error_page(code);
        let client = || client_of([&proxy, &server]);
        assert_eq!(client().execute(json!(code)).await, Ok(index + 1), "{code}");
        assert_eq!(client().query(index).await, Ok(json!(code)));
        assert_eq!(client().feed(None).next(index).await, Ok(json!(code)));
    }
}

#[tokio::test]
async fn a_request_is_rejected_once_every_url_has_turned_it_away() {
    let (first, second) = (error_page(404), error_page(405));
    let client = client_of([&first, &second]).with_timeout(Duration::MAX);
    for (proxy, status) in [(&first, "404 Not Found"), (&second, "405 Method Not Allowed")] {
        let text = format!("{}/kontiki/call failed: it returned {status}", proxy.url());
        assert_rejected(client.execute(json!(0)).await, &text);
        assert_rejected(client.query(0).await, &text);
    }
}

#[tokio::test]
async fn an_error_page_changes_nothing_that_is_known_about_a_command() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let request = server.client().prepare(json!(0)).await.unwrap();
    let missing = error_page(404);
    let refusal = (StatusCode::SERVICE_UNAVAILABLE, r#"{"unavailable":"no leader"}"#);
    let leaderless = Server::new(Router::new().fallback(refusal));
    let client = client_of([&missing, &leaderless]).with_timeout(Duration::from_secs(2));
    let result = client.execute_prepared(&request).await;
    assert!(matches!(result, Err(ClientError::Unavailable(_))), "{result:?}");

    // This proxy may have forwarded the first call, before it lost its route.
    let has_failed = Arc::new(AtomicBool::new(false));
    let failing = Server::new(Router::new().fallback(async move || {
        if has_failed.swap(true, Relaxed) { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY }
    }));
    let result = client_of([&failing, &missing]).execute_prepared(&request).await;
    assert!(matches!(&result, Err(ClientError::Unknown(why)) if why.contains("404")), "{result:?}");
}

#[tokio::test]
async fn a_body_may_start_with_a_byte_order_mark() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let post = async |route, headers, body| {
        server.request(&format!("POST /kontiki/{route}"), headers, &format!("\u{feff}{body}")).await
    };
    assert_eq!(post("execute", USER, "\"\u{feff}\"").await, "200 1");
    assert_eq!(post("query", USER, "0").await, "200 \"\u{feff}\"");
    assert!(post("call", USER, r#""open""#).await.starts_with(r#"200 {"opened""#));
    assert!(post("admin", OPERATOR, r#"{"admin":"overview"}"#).await.starts_with("200"));
    for body in ["", "\u{feff}1"] {
        assert!(post("execute", USER, body).await.starts_with("400"));
    }
}

/// Never finishes a query, and confirms that it is running until the given time.
struct Slow(Instant);

impl Connection<Machine> for Slow {
    type Error = serde_json::Error;

    async fn call(&self, request: &RequestOf<Machine>) -> serde_json::Result<ResponseOf<Machine>> {
        let is_probe = serde_json::to_value(request)?["query"]["origin"] == 1;
        if !is_probe || self.0 <= Instant::now() {
            return pending().await;
        }
        serde_json::from_value(json!({"probed": {"origin": 7, "is_running": true}}))
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_query_is_distinguished_from_a_server_that_stops_responding() {
    for (seconds, text) in [
        (60, "the query did not finish within 30s"),
        (10, "the cluster is unavailable"),
        (0, "the cluster is unavailable"),
    ] {
        let client = Client::new([Slow(Instant::now() + Duration::from_secs(seconds))]);
        let error = client.query(0).await.unwrap_err();
        assert!(error.to_string().starts_with(text), "{seconds}: {error}");
    }
}

#[test]
fn invalid_settings_are_reported() {
    assert!(matches!(connect([""; 0]).build::<Machine>(), Err(BuildError::NoUrls)));
    for url in
        ["", "db:1", "ftp://db", "http://", "http://db:99999", "http://db?a", "http://a:pw@db"]
    {
        let error = connect([url]).build::<Machine>().unwrap_err();
        assert!(matches!(error, BuildError::InvalidUrl(url) if !url.contains("pw")), "{url}");
    }
    for token in ["", "a\nb"] {
        let result = connect(["http://[::1]"]).bearer(token).build::<Machine>();
        assert!(matches!(result, Err(BuildError::InvalidToken)));
    }
}
