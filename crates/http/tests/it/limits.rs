//! The limits on sizes, times and waiting queries.

use axum::Router;

use crate::common::{OPERATOR, Server, USER, cluster, fast_forward, rest, routes, status};

#[tokio::test]
async fn an_oversized_body_is_rejected_with_or_without_a_length() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let declared = format!("POST /kontiki/call HTTP/1.1\r\n{USER}Content-Length: 33554433\r\n\r\n");
    let head =
        format!("POST /kontiki/admin HTTP/1.1\r\n{OPERATOR}Transfer-Encoding: chunked\r\n\r\n");
    let chunked = head + &format!("400\r\n{:1024}\r\n", "").repeat(65);
    for request in [declared, chunked] {
        assert_eq!(status(&mut server.send(&request).await).await, 413);
    }
}

#[tokio::test]
async fn incomplete_requests_time_out() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let request = format!("POST /kontiki/call HTTP/1.1\r\n{USER}Content-Length: 9\r\n\r\n1");
    let mut stream = server.send(&request).await;
    assert_eq!(fast_forward(status(&mut stream)).await, 408);
    for request in ["", "GET /li", "GET /idle-afterwards HTTP/1.1\r\n\r\n"] {
        fast_forward(rest(&mut server.send(request).await)).await;
    }
}

#[tokio::test]
async fn waiting_queries_do_not_block_commands_and_end_with_their_connections() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    // Two of these exceed the budget, so one is refused and the other waits.
    let query = format!("9{}", " ".repeat(16 << 20));
    let mut first = server.begin("POST /kontiki/query", USER, &query).await;
    let mut second = server.begin("POST /kontiki/query", USER, &query).await;
    let refused = tokio::select! {
        status = status(&mut first) => status,
        status = status(&mut second) => status,
    };
    assert_eq!(refused, 503);
    // A body is parsed only once it is admitted, so 400 means that the budget had capacity.
    let invalid = "x".repeat(query.len());
    assert_eq!(server.status("POST /kontiki/query", USER, &invalid).await, 503);
    assert_eq!(server.status("POST /kontiki/execute", USER, &invalid).await, 400);
    assert_eq!(server.client().execute(0.into()).await, Ok(1));
    drop((first, second));
    server.until(400, "POST /kontiki/query", USER, &invalid).await;
}

#[tokio::test]
async fn an_address_in_use_is_named() {
    let server = Server::new(Router::new());
    let error = kontiki_http::serve(&server.address, Router::new()).await.unwrap_err();
    assert!(error.to_string().ends_with(&server.address), "{error}");
}

#[tokio::test]
async fn a_body_that_cannot_fit_in_an_entry_is_not_decoded() {
    let cluster = cluster(1).await;
    let server = Server::new(routes(cluster.node(1)));
    let text = format!("\"{}\"", "a".repeat(12 << 20));
    for route in ["POST /kontiki/execute", "POST /kontiki/query", "POST /kontiki/call"] {
        let response = server.request(route, USER, &text).await;
        assert!(response.starts_with("413") && response.contains("8388608"), "{response:.200}");
    }
    // Only the contents count.
    let escaped = format!("\"{}\"", "\\u0061".repeat(2 << 20));
    assert_eq!(server.request("POST /kontiki/execute", USER, &escaped).await, "200 1");
}
