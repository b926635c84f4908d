//! The web UI of `kontiki dev`: the servers' web UI, with buttons that inject faults.
//!
//! It has its own port, so it stays available when any server is down. It listens only on loopback.
//! Every path must start with a random token, which `dev` prints. A request that changes the
//! cluster must have the web UI's own origin, which prevents cross-site request forgery.

use std::{
    convert::Infallible,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_TYPE, ORIGIN},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kontiki_server::page::{authority, page_file, page_headers, policy};
use tokio::{net::TcpListener, time};

use super::{
    cluster::Fault,
    control::{ControlRequest, send_request},
};

/// The content security policy allows all loopback ports, because servers can be added later.
const SERVERS: [&str; 2] = ["http://127.0.0.1:*", "https://127.0.0.1:*"];

/// The meta tag attributes that identify what serves the web UI.
const OF_MEMBER: &str = "name=\"served-by\" content=\"member\"";
const OF_DEV: &str = "name=\"served-by\" content=\"dev\"";

/// The backoff after `accept` fails, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The port and the access token of the web UI.
#[derive(Clone, Debug)]
pub(super) struct Address {
    port: u16,
    token: String,
}

impl Address {
    /// The web UI's origin, which the servers allow through CORS.
    pub(super) fn origin(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub(super) fn url(&self) -> String {
        format!("{}/{}/", self.origin(), self.token)
    }
}

/// Listens on `port`, or on a free port if that fails.
pub(super) async fn listen(port: u16) -> io::Result<(TcpListener, Address)> {
    let listener = match TcpListener::bind(("127.0.0.1", port)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind(("127.0.0.1", 0)).await?,
    };
    let port = listener.local_addr()?.port();
    let mut random = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let token = data_encoding::HEXLOWER.encode(&random);
    Ok((listener, Address { port, token }))
}

/// Serves the web UI for the cluster in `data_dir`, until cancelled.
pub(super) async fn serve(listener: TcpListener, address: Address, data_dir: PathBuf) {
    let of = Arc::new((address, data_dir));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let of = Arc::clone(&of);
        let respond = service_fn(move |request| {
            let of = Arc::clone(&of);
            async move { Ok::<_, Infallible>(respond(&of.0, &of.1, &request).await) }
        });
        tokio::spawn(async move {
            // A browser that disconnects is not an error.
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), respond).await);
        });
    }
}

async fn respond(
    address: &Address,
    data_dir: &Path,
    request: &Request<Incoming>,
) -> Response<String> {
    let path = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
    let path = path.filter(|(token, _)| *token == address.token).map(|(_, path)| path);
    let (Some(path), true) = (path, is_for(address, request)) else {
        let text = "not found; open the full URL that `kontiki dev` printed, including its token\n";
        return text_of(StatusCode::NOT_FOUND, text);
    };
    if *request.method() == Method::GET {
        if path == "servers" {
            return forward(data_dir, &ControlRequest::List).await;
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
    forward(data_dir, &order).await
}

/// Whether the request names this address, which prevents DNS rebinding. Unlike a member, this
/// rejects `localhost`, because the members allow only one origin.
fn is_for(address: &Address, request: &Request<Incoming>) -> bool {
    address.origin().strip_prefix("http://") == Some(authority(request))
}

/// Parses a path such as `kill/n1`.
fn order_of(text: &str) -> Option<ControlRequest> {
    let (order, name) = text.split_once('/')?;
    let name = name.to_owned();
    Some(match order {
        "start" => ControlRequest::Start(name),
        "kill" => ControlRequest::Kill(name),
        "pause" => ControlRequest::Fault(name, Fault::Paused),
        "cut-off" => ControlRequest::Fault(name, Fault::CutOff),
        "fill-disk" => ControlRequest::Fault(name, Fault::DiskFull),
        _ => return None,
    })
}

/// Forwards a request to the control socket, and responds with the state of the servers.
async fn forward(data_dir: &Path, order: &ControlRequest) -> Response<String> {
    match send_request(data_dir, order).await {
        Ok(servers) => {
            let mut response = Response::new(serde_json::to_string(&servers).unwrap_or_default());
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
