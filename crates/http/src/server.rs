//! Accepts a bounded number of connections, and serves HTTP/1.1 on them with timeouts.

use std::{fmt, future::pending, io, net::SocketAddr, pin::pin, time::Duration};

use axum::{Router, extract::ConnectInfo};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki::tls::{Stream, Tls};
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream, ToSocketAddrs, lookup_host},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tower_service::Service as _;

use crate::{
    PlaintextAddress,
    limits::{HEADER_TIMEOUT, STALL_TIMEOUT, connections_max},
    overflow::Overflow,
    platform,
};

/// The buffer of a connection, which also limits a request's headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(250);

/// The error returned by [`serve`] and its variants.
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
    /// The address is not on loopback, and neither TLS nor [`trust_network`](crate::trust_network) is used.
    #[error(
        "cannot serve plaintext HTTP on {address}: it is not a loopback address, so tokens and data \
         would be readable on the network; use `serve_tls` or `listen_tls`, or wrap the address in \
         `trust_network`"
    )]
    #[non_exhaustive]
    Plaintext {
        /// The requested address.
        address: String,
    },
}

/// Serves `router` in plaintext until the future is dropped, which closes its connections. To let
/// requests finish first, use [`serve_with_shutdown`].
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
/// Fails if it cannot listen on `address`, or if that is beyond loopback without
/// [`trust_network`](crate::trust_network).
pub async fn serve<A: ToSocketAddrs + fmt::Debug>(
    address: impl Into<PlaintextAddress<A>>,
    router: Router,
) -> Result<(), ServeError> {
    serve_with_shutdown(address, router, pending(), Duration::ZERO).await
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
    serve_tls_with_shutdown(address, router, tls, pending(), Duration::ZERO).await
}

/// Like [`serve`], but shuts down gracefully once `signal` completes.
///
/// It then refuses new connections, closes idle ones, and returns when the requests in flight have
/// finished. After `grace_period`, it closes the remaining connections, and the outcome of their
/// commands is unknown. Connections that a route has upgraded, such as WebSockets, stay open.
///
/// Stop the node afterwards, because the requests need it:
///
/// ```rust
/// use std::{error::Error, time::Duration};
///
/// use kontiki::{Application, Raft, Typed};
/// use kontiki_http::{Access, router, serve_with_shutdown};
///
/// async fn run<A: Application>(
///     raft: Raft<Typed<A>>,
///     signal: impl Future<Output = ()>,
/// ) -> Result<(), Box<dyn Error>> {
///     let routes = router(raft.clone(), Access::bearer("secret"));
///     serve_with_shutdown("127.0.0.1:8001", routes, signal, Duration::from_secs(10)).await?;
///     Ok(raft.shutdown().await?)
/// }
/// ```
///
/// # Errors
///
/// Fails like [`serve`].
#[doc(alias = "with_graceful_shutdown")]
pub async fn serve_with_shutdown<A: ToSocketAddrs + fmt::Debug>(
    address: impl Into<PlaintextAddress<A>>,
    router: Router,
    signal: impl Future<Output = ()>,
    grace_period: Duration,
) -> Result<(), ServeError> {
    accept(bind_plaintext(address.into()).await?, Service::new(router, None), signal)
        .await
        .drain(grace_period)
        .await;
    Ok(())
}

/// Like [`serve_with_shutdown`], with the TLS of [`serve_tls`].
///
/// # Errors
///
/// Fails if it cannot listen on `address`.
pub async fn serve_tls_with_shutdown(
    address: impl ToSocketAddrs + fmt::Debug,
    router: Router,
    tls: Tls,
    signal: impl Future<Output = ()>,
    grace_period: Duration,
) -> Result<(), ServeError> {
    accept(bind(address).await?, Service::new(router, Some(tls)), signal)
        .await
        .drain(grace_period)
        .await;
    Ok(())
}

/// What a listener serves.
pub(crate) struct Service {
    pub(crate) router: Router,
    pub(crate) tls: Option<Tls>,
    /// The maximum number of connections. Upgraded ones do not count.
    pub(crate) limit: usize,
    /// Briefly serves connections beyond the limit. Without it, they wait in the kernel's backlog.
    pub(crate) overflow: Option<Router>,
}

impl Service {
    pub(crate) fn new(router: Router, tls: Option<Tls>) -> Self {
        Self { router, tls, limit: connections_max(), overflow: None }
    }
}

/// The connections of one listener. Dropping this closes them.
pub(crate) struct Connections {
    tasks: JoinSet<()>,
    is_draining: watch::Sender<bool>,
}

impl Connections {
    /// Closes each connection after its current request, and all of them after `grace_period`.
    pub(crate) async fn drain(mut self, grace_period: Duration) {
        self.is_draining.send_replace(true);
        let finished = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(grace_period, finished).await.is_err() {
            let count = self.tasks.len();
            tracing::warn!(count, "closing HTTP connections whose requests did not finish in time");
            self.tasks.shutdown().await;
        }
    }
}

/// A listening socket whose port is free as soon as it is dropped.
pub(crate) struct Listener(TcpListener);

/// Closing the socket is not enough while a child process that is starting shares its descriptor.
impl Drop for Listener {
    fn drop(&mut self) {
        // On Linux, this stops all copies from listening. Other systems may return an error.
        drop(SockRef::from(&self.0).shutdown(std::net::Shutdown::Both));
    }
}

pub(crate) async fn bind(address: impl ToSocketAddrs + fmt::Debug) -> Result<Listener, ServeError> {
    let text = describe(&address);
    let bound = TcpListener::bind(address).await;
    bound.map(Listener).map_err(|source| ServeError::Bind { address: text, source })
}

/// Like [`bind`], but rejects an address beyond loopback unless its network is trusted.
pub(crate) async fn bind_plaintext(
    PlaintextAddress { address, trusts_network }: PlaintextAddress<impl ToSocketAddrs + fmt::Debug>,
) -> Result<Listener, ServeError> {
    let text = describe(&address);
    let failed = |source| ServeError::Bind { address: text.clone(), source };
    let resolved: Vec<SocketAddr> = lookup_host(address).await.map_err(failed)?.collect();
    if !trusts_network && !resolved.iter().all(|at| at.ip().to_canonical().is_loopback()) {
        return Err(ServeError::Plaintext { address: text });
    }
    TcpListener::bind(&resolved[..]).await.map(Listener).map_err(failed)
}

fn describe(address: &impl fmt::Debug) -> String {
    format!("{address:?}").replace('"', "")
}

/// Accepts connections until `signal` completes. Then closes the listener, and returns the open ones.
pub(crate) async fn accept(
    listener: Listener,
    service: Service,
    signal: impl Future<Output = ()>,
) -> Connections {
    let Service { router, tls, limit, overflow } = service;
    let router = router.with_state(()); // builds the routes once, instead of for each request
    let mut signal = pin!(signal);
    let mut tasks = JoinSet::new();
    let mut extra = Overflow::default();
    let is_draining = watch::Sender::new(false);
    loop {
        let is_full = limit <= tasks.len();
        let overflow = overflow.as_ref().filter(|_| is_full && extra.has_room());
        let accepted = tokio::select! {
            biased;
            () = &mut signal => return Connections { tasks, is_draining },
            Some(_) = tasks.join_next() => continue,
            () = extra.next_closed() => continue,
            accepted = listener.0.accept(), if !is_full || overflow.is_some() => accepted,
        };
        match accepted {
            Ok((stream, caller)) => {
                let connection = serve_connection(
                    stream,
                    caller,
                    overflow.unwrap_or(&router).clone(),
                    tls.clone(),
                    is_draining.subscribe(),
                );
                let connection = async move {
                    if let Err(error) = connection.await {
                        tracing::debug!(%caller, %error, "an HTTP connection failed");
                    }
                };
                if is_full {
                    extra.spawn(connection);
                } else {
                    tasks.spawn(connection);
                }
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
    mut is_draining: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut draining = pin!(async { drop(is_draining.wait_for(|is_set| *is_set).await) });
    stream.set_nodelay(true)?;
    if let Err(error) = platform::detect_dead_peer(&stream, STALL_TIMEOUT) {
        tracing::debug!(%caller, %error, "cannot set the TCP timeouts of an HTTP connection");
    }
    let stream = match tls {
        Some(tls) => tokio::select! {
            stream = timeout(HEADER_TIMEOUT, Box::pin(tls.accept(stream))) => stream??,
            () = &mut draining => return Ok(()),
        },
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
    let mut connection = pin!(connection);
    tokio::select! {
        biased; // a request that has already arrived is read first, and counts as in flight
        result = &mut connection => return result.map_err(io::Error::other),
        () = draining => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_port_is_released_while_the_descriptor_is_shared() {
        let address = format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
        let listener = bind(&address).await.unwrap();
        let _inherited = SockRef::from(&listener.0).try_clone().unwrap();
        drop(listener);
        bind(&address).await.unwrap();
    }
}
