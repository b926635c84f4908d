//! Commands, queries and feeds, with the client and without it.

use std::time::Duration;

use axum::{Router, http::StatusCode};
use kontiki::{db::Protocol, remote::ClientError};
use kontiki_http::{BuildError, connect};
use serde_json::json;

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
