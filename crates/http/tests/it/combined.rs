//! Concurrent calls that share a request.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use futures_util::future::join_all;
use kontiki::remote::Client;
use kontiki_http::Http;
use serde_json::json;

use crate::common::{Machine, Server, cluster, routes};

const CALLS: &str = "application/vnd.kontiki.calls";
/// More than fit in one request.
const CALLERS: usize = 140;

/// Passes each combined request to `handle`, and counts them.
fn intercept<F: Future<Output = Response> + Send + 'static>(
    router: Router,
    handle: fn(Request, Next) -> F,
) -> (Server, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    let layer = middleware::from_fn(move |request: Request, next: Next| {
        let is_combined = request.headers()[header::CONTENT_TYPE] == CALLS;
        counter.fetch_add(is_combined.into(), Relaxed);
        async move { if is_combined { handle(request, next).await } else { next.run(request).await } }
    });
    (Server::new(router.layer(layer)), count)
}

/// Asserts that each command is applied once, and that each caller gets its own responses.
async fn execute_concurrently(client: &Client<Machine, Http>) {
    let before = client.execute(json!("first")).await.unwrap();
    let counts = join_all((0..CALLERS).map(|caller| client.execute(json!(caller)))).await;
    let events = join_all(counts.into_iter().map(|count| client.query(count.unwrap() - 1))).await;
    assert_eq!(events, Vec::from_iter((0..CALLERS).map(|caller| Ok(json!(caller)))));
    assert_eq!(client.execute(json!("last")).await, Ok(before + CALLERS + 1));
}

#[tokio::test]
async fn concurrent_calls_share_requests_and_a_lone_one_does_not() {
    let cluster = cluster(1).await;
    let (server, combined) = intercept(routes(cluster.node(1)), |request, next| next.run(request));
    let client = server.client();
    assert_eq!(client.execute(json!("alone")).await, Ok(1));
    assert_eq!(combined.load(Relaxed), 0);
    execute_concurrently(&client).await;
    assert!((2..CALLERS / 4).contains(&combined.load(Relaxed)), "{combined:?}");
}

#[tokio::test]
async fn a_waiting_query_does_not_delay_the_other_responses() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let frame = |number: u8, message: &str| {
        format!(
            "\0\0\0{}\0\0\0{}{message}",
            number as char,
            char::from(u8::try_from(message.len()).unwrap())
        )
    };
    let waiting = frame(0, r#"{"query":{"origin":null,"version":1,"query":0}}"#);
    let headers = format!("Authorization: Bearer secret\r\nContent-Type: {CALLS}\r\n");
    let route = "POST /kontiki/call";
    let body = [waiting.clone(), frame(1, "nonsense")].concat();
    let response = server.request(route, &headers, &body).await;
    // Each piece of a chunked body ends with a line break.
    let (first, second) = response.split_once("\n\r\n").unwrap();
    assert!(first.starts_with("200") && first.contains(r#"{"rejected":"#), "{response}");
    assert!(second.contains(r#""pending""#), "{response}");

    for invalid in [&waiting[..5], &waiting[..20], &waiting.repeat(129), "\0\0\0\0zzzz"] {
        assert_eq!(server.status(route, &headers, invalid).await, 400);
    }
    assert_eq!(server.status(route, &headers.replace("secret", "wrong"), &body).await, 401);
}

#[tokio::test]
async fn calls_are_sent_alone_where_combining_fails() {
    let cluster = cluster(1).await;
    let routes = || routes(cluster.node(1));
    let obstacles = [
        // A server of 0.1.5.
        intercept(routes(), |_, _| async {
            (StatusCode::UNSUPPORTED_MEDIA_TYPE, r#"{"rejected":"not JSON"}"#).into_response()
        }),
        intercept(routes(), |_, _| async { StatusCode::FORBIDDEN.into_response() }),
        // The calls have run, and their responses are lost.
        intercept(routes(), |request, next| async {
            to_bytes(next.run(request).await.into_body(), usize::MAX).await.unwrap();
            StatusCode::BAD_GATEWAY.into_response()
        }),
        // A proxy buffers the response, and cuts it off.
        intercept(routes(), |request, next| async {
            let (head, body) = next.run(request).await.into_parts();
            let body = to_bytes(body, usize::MAX).await.unwrap();
            Response::from_parts(head, Body::from(body.slice(..body.len() / 2)))
        }),
    ];
    for (server, combined) in obstacles {
        let client = server.client();
        execute_concurrently(&client).await;
        let attempts = combined.load(Relaxed);
        execute_concurrently(&client).await;
        assert!(0 < attempts && attempts == combined.load(Relaxed), "{attempts}, {combined:?}");
    }
}
