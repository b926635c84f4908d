//! Accepts a bounded number of connections, and serves HTTP/1.1 on them with timeouts.

use std::{fmt, io, net::SocketAddr, time::Duration};

use axum::{Router, extract::ConnectInfo};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki::tls::{Stream, Tls};
use tokio::{
    net::{TcpListener, TcpStream, ToSocketAddrs},
    task::JoinSet,
    time::{sleep, timeout},
};
use tower_service::Service as _;

use crate::{
    limits::{HEADER_TIMEOUT, STALL_TIMEOUT, connections_max},
    platform,
};

/// The buffer of a connection, which also limits a request's headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(250);

/// The error returned by [`serve`] and [`serve_tls`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The address is invalid, in use, or belongs to another machine.
    #[error("cannot listen for HTTP on {address}")]
    #[non_exhaustive]
    Bind {
        /// The requested address.
        address: String,
        /// The cause.
        source: io::Error,
    },
}

/// Serves `router` in plaintext until the future is dropped, which closes its connections.
///
/// Unlike `axum::serve`, it limits the number of connections, and closes those that send no request
/// for 10 seconds. It keeps running after a node has stopped, so also wait for
/// [`Raft::stopped`](kontiki::Raft::stopped).
///
/// It accepts a third of `ulimit -n` connections, at most 8,192. Further ones wait, and each
/// waiting feed holds one. Headers may take 64 KiB. On Linux, a caller that stops reading is
/// disconnected after 60 seconds. Give a proxy an idle timeout below 10 seconds.
///
/// # Errors
///
/// Fails if it cannot listen on `address`.
pub async fn serve(
    address: impl ToSocketAddrs + fmt::Debug,
    router: Router,
) -> Result<(), ServeError> {
    accept(bind(address).await?, router, None).await
}

/// Like [`serve`], with TLS. If `tls` has a trusted CA, callers need a certificate from it.
///
/// ```rust
/// use std::error::Error;
///
/// use kontiki::tls::{Tls, TlsOptions};
/// use kontiki_http::{ClientBuilder, axum::Router};
///
/// async fn server(router: Router) -> Result<(), Box<dyn Error>> {
///     let mut options = TlsOptions::default();
///     options.cert_file = Some("server.pem".into());
///     options.key_file = Some("server.key".into());
///     Ok(kontiki_http::serve_tls("0.0.0.0:8001", router, Tls::new(options)?).await?)
/// }
///
/// fn client() -> Result<ClientBuilder, Box<dyn Error>> {
///     let mut options = TlsOptions::default();
///     options.trusted_ca_file = Some("ca.pem".into());
///     Ok(kontiki_http::connect(["https://db1.internal:8001"]).tls(Tls::new(options)?))
/// }
/// ```
///
/// # Errors
///
/// Fails if it cannot listen on `address`.
pub async fn serve_tls(
    address: impl ToSocketAddrs + fmt::Debug,
    router: Router,
    tls: Tls,
) -> Result<(), ServeError> {
    accept(bind(address).await?, router, Some(tls)).await
}

async fn bind(address: impl ToSocketAddrs + fmt::Debug) -> Result<TcpListener, ServeError> {
    let text = format!("{address:?}").replace('"', "");
    TcpListener::bind(address).await.map_err(|source| ServeError::Bind { address: text, source })
}

async fn accept(listener: TcpListener, router: Router, tls: Option<Tls>) -> ! {
    let router = router.with_state(()); // builds the routes once, instead of for each request
    let limit = connections_max();
    let mut connections = JoinSet::new();
    loop {
        // At the limit, new connections wait in the kernel's backlog.
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < limit => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, caller)) => {
                let connection = serve_connection(stream, caller, router.clone(), tls.clone());
                connections.spawn(async move {
                    if let Err(error) = connection.await {
                        tracing::debug!(%caller, %error, "an HTTP connection failed");
                    }
                });
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                // The process probably lacks file descriptors, so an immediate retry would spin.
                tracing::warn!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    caller: SocketAddr,
    router: Router,
    tls: Option<Tls>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if let Err(error) = platform::detect_dead_peer(&stream, STALL_TIMEOUT) {
        tracing::debug!(%caller, %error, "cannot set the TCP timeouts of an HTTP connection");
    }
    let stream = match tls {
        Some(tls) => timeout(HEADER_TIMEOUT, Box::pin(tls.accept(stream))).await??,
        None => Stream::Left(stream),
    };
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(caller));
        router.clone().call(request)
    });
    // When the caller disconnects, hyper drops the handler, which interrupts its query.
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    connection.await.map_err(io::Error::other)
}
