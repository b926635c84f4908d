//! The page of `kontiki dev`: the live page that every server has, and buttons that give the
//! servers trouble.
//!
//! It has an address of its own, so that it outlives every server. Only this machine can reach it,
//! and only who knows its token: that is the first part of each path, and `dev` prints it. What is
//! ordered has to come from the page itself, so that no other web page can have it done.

use std::{
    convert::Infallible,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_TYPE, HOST, ORIGIN},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kontiki_server::page::{page_file, page_headers, policy};
use tokio::{net::TcpListener, time};

use super::{
    cluster::Trouble,
    control::{Order, ask},
};

/// The page may connect to servers on this machine, whichever there will be.
const SERVERS: [&str; 2] = ["http://127.0.0.1:*", "https://127.0.0.1:*"];

/// How the page says who has served it.
const OF_MEMBER: &str = "name=\"served-by\" content=\"member\"";
const OF_DEV: &str = "name=\"served-by\" content=\"dev\"";

/// How long to wait when the system has no socket to give.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Where the page is.
#[derive(Clone, Debug)]
pub(super) struct Address {
    port: u16,
    token: String,
}

impl Address {
    /// What a browser calls the page. It may use the servers.
    pub(super) fn origin(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub(super) fn url(&self) -> String {
        format!("{}/{}/", self.origin(), self.token)
    }
}

/// Finds a place for the page: this port, or another if it is taken.
pub(super) async fn listen(port: u16) -> io::Result<(TcpListener, Address)> {
    let listener = match TcpListener::bind(("127.0.0.1", port)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind(("127.0.0.1", 0)).await?,
    };
    let port = listener.local_addr()?.port();
    let mut random = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let token = random.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok((listener, Address { port, token }))
}

/// Serves the page of the cluster in `data_dir`, for as long as it is polled.
pub(super) async fn serve(listener: TcpListener, address: Address, data_dir: PathBuf) {
    let of = Arc::new((address, data_dir));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let of = Arc::clone(&of);
        let answer = service_fn(move |request| {
            let of = Arc::clone(&of);
            async move { Ok::<_, Infallible>(answer(&of.0, &of.1, &request).await) }
        });
        tokio::spawn(async move {
            // A browser that goes away is nobody's trouble.
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await);
        });
    }
}

async fn answer(
    address: &Address,
    data_dir: &Path,
    request: &Request<Incoming>,
) -> Response<String> {
    let path = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
    let path = path.filter(|(token, _)| *token == address.token).map(|(_, path)| path);
    let (Some(path), true) = (path, is_for(address, request.headers())) else {
        let text = "not found; open the full URL that `kontiki dev` printed, including its token\n";
        return text_of(StatusCode::NOT_FOUND, text);
    };
    if *request.method() == Method::GET {
        if path == "servers" {
            return seats(data_dir, &Order::List).await;
        }
        if let Some(file) = page_file(path) {
            let mut response = Response::new(file.text.replace(OF_MEMBER, OF_DEV));
            *response.headers_mut() = page_headers(&file, &policy(&SERVERS));
            return response;
        }
    }
    let order = path.strip_prefix("orders/").filter(|_| *request.method() == Method::POST);
    let Some(order) = order.and_then(order_of) else {
        return text_of(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let origin = request.headers().get(ORIGIN).map(HeaderValue::as_bytes);
    if origin != Some(address.origin().as_bytes()) {
        let text = "request rejected: only the web UI of `kontiki dev` may inject faults\n";
        return text_of(StatusCode::FORBIDDEN, text);
    }
    seats(data_dir, &order).await
}

/// Whether the request names this address. A name of somebody else's that leads here does not count.
fn is_for(address: &Address, headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.is_some_and(|host| address.origin().strip_prefix("http://") == Some(host))
}

/// `kill/n1`, for example.
fn order_of(text: &str) -> Option<Order> {
    let (order, name) = text.split_once('/')?;
    let name = name.to_owned();
    Some(match order {
        "start" => Order::Start(name),
        "kill" => Order::Kill(name),
        "pause" => Order::Trouble(name, Trouble::Paused),
        "cut-off" => Order::Trouble(name, Trouble::CutOff),
        "fill-disk" => Order::Trouble(name, Trouble::DiskFull),
        _ => return None,
    })
}

/// Has the order carried out as one from another terminal, and tells of the servers.
async fn seats(data_dir: &Path, order: &Order) -> Response<String> {
    match ask(data_dir, order).await {
        Ok(seats) => {
            let mut response = Response::new(serde_json::to_string(&seats).unwrap_or_default());
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(CONTENT_TYPE, json);
            response
        }
        Err(failure) => text_of(StatusCode::CONFLICT, &failure.to_string()),
    }
}

fn text_of(status: StatusCode, text: &str) -> Response<String> {
    let mut response = Response::new(text.to_owned());
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
