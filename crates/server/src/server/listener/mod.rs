//! Accepts client connections, with or without TLS, and starts a task for each.
//!
//! Settings that clients can observe follow etcd.

mod buffers;
mod charges;
mod connection;
mod handler;
#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use kontiki::unstable::HttpRejection;
use kontiki_tls::Stream;
use tokio::{io::AsyncReadExt as _, net::TcpStream, sync::watch, task::JoinSet, time};

use crate::{
    ServerOptions,
    api::access::CommonName,
    memory::clients::{Kept, Purpose},
    net::{
        connections::{Connection, Connections, Resource},
        http2,
        schemes::Schemes,
        sockets::Listener,
    },
    state::service::Service,
};
use charges::{CONNECTION_BYTES, TLS_BYTES};
use connection::{CLOSE_TIMEOUT, SILENCE_TIMEOUT, drive, evicted, stopped};
use handler::{Handler, Protocols};

/// etcd's `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of one listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manner {
    protocols: Protocols,
    http2: http2::Settings,
}

impl Manner {
    /// The settings for `--listen-client-urls`.
    pub(crate) fn new(streams_max: u32, options: &ServerOptions) -> Self {
        let has_http = !options.listen_client_http_urls.is_empty();
        let interval = options.grpc_keepalive_interval.unwrap_or(KEEPALIVE_INTERVAL);
        Self {
            protocols: if has_http { Protocols::Grpc } else { Protocols::All },
            http2: http2::Settings {
                streams_max,
                keepalive_interval: (!interval.is_zero()).then_some(interval),
                keepalive_timeout: options.grpc_keepalive_timeout.unwrap_or(KEEPALIVE_TIMEOUT),
            },
        }
    }

    /// The settings for `--listen-client-http-urls`.
    pub(crate) fn http(self) -> Self {
        Self { protocols: Protocols::Http, ..self }
    }
}

/// The time limit for draining. Supervisors usually wait at least 30 s.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// Keeps one blocking thread alive. tokio ends them after 10 s of idleness.
const THREAD_INTERVAL: Duration = Duration::from_secs(4);

/// The backoff after a failed `accept`, which avoids a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Accepts connections until `is_stopping` becomes true, then drains requests in flight.
pub(crate) async fn serve(
    (listener, schemes): (Listener, Schemes),
    service: Arc<Service>,
    manner: Manner,
    mut is_stopping: watch::Receiver<bool>,
) {
    let clients: &Arc<Connections> = &service.connections;
    let mut connections = JoinSet::new();
    let mut thread_kept = time::interval(THREAD_INTERVAL);
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut is_stopping) => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    // If no connection is idle, the largest one makes room later.
                    if service.clients.is_crowded() {
                        clients.evict_idle(Resource::Memory).await;
                    }
                    // Dropping the socket closes it, and the client retries.
                    let Some(client) = clients.admit().await else { continue };
                    let service = Arc::clone(&service);
                    let is_stopping = is_stopping.clone();
                    let socket = (stream, address, schemes.clone());
                    connections.spawn(serve_connection(socket, client, manner, service, is_stopping));
                    // Let existing connections run during a burst of new ones.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    // The usual cause is a lack of file descriptors.
                    if !clients.evict_idle(Resource::Files).await {
                        tracing::warn!(%error, "cannot accept a client connection");
                    }
                    time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            // `spawn_blocking` panics if the pool is empty and no thread can be created.
            _ = thread_kept.tick() => drop(tokio::task::spawn_blocking(|| {})),
        }
    }
    drop(listener);
    let drained = time::timeout(DRAIN_TIMEOUT_MAX, async {
        while connections.join_next().await.is_some() {}
    });
    if drained.await.is_err() {
        tracing::info!(
            connections = connections.len(),
            "closing connections with in-flight requests"
        );
    }
}

/// Serves one connection until it closes.
async fn serve_connection(
    (stream, address, schemes): (TcpStream, SocketAddr, Schemes),
    client: Connection,
    manner: Manner,
    service: Arc<Service>,
    mut is_stopping: watch::Receiver<bool>,
) {
    let share = Arc::new(service.clients.share());
    // The connection may take the memory of small requests at first, so that an operator can always connect.
    if share.try_charge(Purpose::Request, CONNECTION_BYTES).is_none() {
        return;
    }
    let mut memory = share.charge_used(Purpose::Session, CONNECTION_BYTES);
    let accepted = tokio::select! {
        biased;
        accepted = handshake(&service, stream, schemes, &mut memory) => accepted,
        () = evicted(&share, address) => None,
        () = client.must_go() => None,
        () = stopped(&mut is_stopping) => None,
    };
    let Some(stream) = accepted else { return };
    let is_trusted = service.settings.auth.trusts_common_name;
    let common_name = (is_trusted && kontiki_tls::has_certificate(&stream))
        .then(|| CommonName(kontiki_tls::common_name(&stream)));
    let has_tls = matches!(stream, Stream::Right(_));
    let protocols = manner.protocols;
    let handler = Handler { service, share, client, address, common_name, has_tls, protocols };
    drive(stream, &handler, manner.http2, is_stopping).await;
}

/// Waits for the first byte and performs the TLS handshake, if any. Returns `None` on failure or
/// timeout.
async fn handshake(
    service: &Service,
    stream: TcpStream,
    schemes: Schemes,
    memory: &mut Kept,
) -> Option<Stream> {
    let mut first = [0];
    let Ok(Ok(1..)) = time::timeout(SILENCE_TIMEOUT, stream.peek(&mut first)).await else {
        return None;
    };
    let Some(tls) = schemes.select(first[0]) else { return Some(Stream::Left(stream)) };
    if first[0].is_ascii_uppercase() {
        // The explanation is best effort.
        drop(time::timeout(CLOSE_TIMEOUT, reject_plaintext(stream)).await);
        return None;
    }
    memory.resize(CONNECTION_BYTES + TLS_BYTES);
    let accepted = service.handshakes.run(tls.accept(stream)).await?;
    accepted.inspect_err(|error| tracing::info!(%error, "TLS handshake with a client failed")).ok()
}

/// Tells a plaintext client, in its HTTP version, that TLS is required.
async fn reject_plaintext(mut stream: TcpStream) -> io::Result<()> {
    const TLS_REQUIRED: HttpRejection = HttpRejection {
        body: "Client sent an HTTP request to an HTTPS server.", // as Go's servers respond
        goaway_code: 12,                                         // INADEQUATE_SECURITY
        goaway_reason: "TLS is required; connect using https://",
    };
    let mut request = [0; 1024];
    let count = stream.read(&mut request).await?;
    TLS_REQUIRED.send(&mut stream, &request[..count]).await
}
