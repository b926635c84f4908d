//! Accepts client connections and serves each in its own task. The first bytes select HTTP/2 or
//! HTTP/1.1, with or without TLS. Only gRPC requires HTTP/2.
//!
//! Settings that clients can observe follow etcd.

use std::{
    convert::Infallible,
    error::Error,
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body::{Frame, SizeHint};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_tls::{Stream, Tls};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time,
};

use tonic::Status;

use crate::{
    ServerOptions,
    api::{
        access::CommonName,
        http::{
            self,
            gateway::{self, websocket::SessionSlot},
        },
        routes,
    },
    net::{
        budget::Share,
        connections::{Connection, Connections, OpenCall},
        grpc::{self, Body, Request, Response},
        hang_up::HangUpReader,
        http2,
        http2_fields::Tolerant,
        read_quota::ReadQuota,
        request_body::RequestBody,
        sockets::Listener,
        write_buffer::{Turns, WriteBuffer},
    },
    state::service::Service,
    telemetry::trace::{self, Trace},
};

/// etcd's `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of one listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manner {
    protocols: Protocols,
    http2: http2::Settings,
}

/// The protocols that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocols {
    All,
    /// Plain HTTP has separate listeners.
    Grpc,
    /// Plain HTTP only.
    Http,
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

impl Protocols {
    /// Rejects a request that belongs to another listener.
    fn refuse(self, call: &Request) -> Option<Response> {
        match (self, routes::is_grpc(call)) {
            (Self::Grpc, false) => Some(http::elsewhere()),
            (Self::Http, true) => {
                let why = "this port serves only HTTP; send gRPC requests to --listen-client-urls";
                Some(grpc::refuse(&Status::unimplemented(why)))
            }
            _ => None,
        }
    }
}

/// During shutdown, a connection is closed after making no progress for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for draining. Supervisors usually wait at least 30 s.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The time limit for the first byte, for the HTTP/2 preface, and for each HTTP/1 request head.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for closing an evicted or rejected connection gracefully.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps one blocking thread alive. tokio ends them after 10 s of idleness.
const THREAD_INTERVAL: Duration = Duration::from_secs(4);

/// The backoff after a failed `accept`, which avoids a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Accepts connections until `is_stopping` becomes true, then drains requests in flight.
pub(crate) async fn serve(
    (listener, tls): (Listener, Option<Tls>),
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
                    // Dropping the socket closes it, and the client retries.
                    let Some(client) = clients.admit().await else { continue };
                    let service = Arc::clone(&service);
                    let (tls, is_stopping) = (tls.clone(), is_stopping.clone());
                    let socket = (stream, address, tls);
                    connections.spawn(serve_connection(socket, client, manner, service, is_stopping));
                    // Let existing connections run during a burst of new ones.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    // The usual cause is a lack of file descriptors.
                    if !clients.make_room().await {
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
    (stream, address, tls): (TcpStream, SocketAddr, Option<Tls>),
    client: Connection,
    manner: Manner,
    service: Arc<Service>,
    mut is_stopping: watch::Receiver<bool>,
) {
    let accepted = tokio::select! {
        biased;
        accepted = handshake(&service, stream, tls) => accepted,
        () = client.must_go() => None,
        () = stopped(&mut is_stopping) => None,
    };
    let Some(stream) = accepted else { return };
    let is_trusted = service.settings.auth.trusts_common_name;
    let common_name = kontiki_tls::common_name(&stream).filter(|_| is_trusted).map(CommonName);
    let (share, protocols) = (Arc::new(service.budget.share()), manner.protocols);
    let handler = Handler { service, share, client, address, common_name, protocols };
    drive(stream, &handler, manner.http2, is_stopping).await;
}

/// Runs HTTP on an accepted stream, and closes it when it stalls, is evicted or the server stops.
async fn drive(
    stream: Stream,
    handler: &Handler,
    settings: http2::Settings,
    mut is_stopping: watch::Receiver<bool>,
) {
    let Handler { client, share, .. } = handler;
    let (received, sent) = tokio::io::split(stream);
    let sent = WriteBuffer::new(sent);
    let buffer = sent.share();
    let received = &HangUpReader::new(received);
    let quota = Arc::<ReadQuota>::default();
    let mut reader = Tolerant::new(quota.reader(received.share()));
    let (session, is_closing) = (&SessionSlot::default(), &AtomicBool::new(false));
    let connection = pin!(async move {
        let detected = tokio::select! {
            biased;
            detected = http2::detect(&mut reader) => detected,
            () = is_set(is_closing) => return Ok(()),
        };
        let (start, is_http2) = detected?;
        let stream = tokio::io::join(io::Cursor::new(start).chain(reader), sent);
        if is_http2 {
            let handle = |request| handler.handle(request);
            return Ok(http2::serve(stream, settings, is_closing, handle).await?);
        }
        serve_http1(stream, is_closing, |mut request| {
            received.set_armed(ends_with_connection(request.uri().path()));
            session.offer_to(&mut request);
            handler.handle(Box::new(request))
        })
        .await
        .map_err(Box::<dyn Error + Send + Sync>::from)
    });
    let mut turns = Turns::new(connection, buffer.share());
    let ended = tokio::select! {
        biased;
        ended = quota.run(&mut turns) => ended,
        () = never_established(&quota) => return,
        () = received.hung_up() => return,
        () = client.must_go() => {
            is_closing.store(true, Ordering::Relaxed);
            time::timeout(CLOSE_TIMEOUT, quota.run(&mut turns)).await.unwrap_or(Ok(()))
        }
        () = share.stalled() => {
            tracing::info!("closing stalled connection: the client is not reading responses");
            return;
        }
        () = stopped(&mut is_stopping) => {
            is_closing.store(true, Ordering::Relaxed);
            tokio::select! {
                ended = quota.run(&mut turns) => ended,
                () = share.quiet(DRAIN_TIMEOUT) => return,
            }
        }
    };
    if let Err(error) = ended {
        // A disconnect or protocol error needs no operator action.
        tracing::debug!(%error, "client connection closed with an error");
    } else if let Some(session) = session.take() {
        let _open = client.begin_call();
        serve_upgraded(Turns::new(pin!(session), buffer), client, share, is_stopping).await;
    }
}

/// Handles the requests of one connection.
struct Handler {
    service: Arc<Service>,
    share: Arc<Share>,
    client: Connection,
    address: SocketAddr,
    common_name: Option<CommonName>,
    protocols: Protocols,
}

impl Handler {
    fn handle(
        &self,
        mut request: Box<Request>,
    ) -> impl Future<Output = hyper::Response<TrackedBody>> {
        if let Some(name) = &self.common_name {
            request.extensions_mut().insert(name.clone());
        }
        let open = self.client.begin_call();
        trace::follow(self.address, async move {
            let response = if let Some(rejection) = self.protocols.refuse(&request) {
                rejection
            } else {
                routes::answer(&self.service, &self.share, request).await
            };
            let (share, trace) = (Arc::clone(&self.share), trace::take());
            response.map(|body| TrackedBody { body, share, trace, _open: open })
        })
    }
}

/// Like [`http2::serve`], for HTTP/1.
async fn serve_http1<F: Future<Output = hyper::Response<TrackedBody>>>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_closing: &AtomicBool,
    handle: impl Fn(Request) -> F,
) -> hyper::Result<()> {
    let service = service_fn(|request: hyper::Request<_>| {
        handle(request.map(RequestBody::Http1)).map(Ok::<_, Infallible>)
    });
    let mut http = http1::Builder::new();
    // A client may half-close the connection and still read the response.
    http.timer(TokioTimer::new()).header_read_timeout(SILENCE_TIMEOUT).half_close(true);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    tokio::select! {
        biased;
        () = is_set(is_closing) => connection.as_mut().graceful_shutdown(),
        ended = connection.as_mut() => return ended,
    }
    connection.await
}

/// Completes once `flag` is set. It needs no waker, because only the same task sets the flag.
async fn is_set(flag: &AtomicBool) {
    poll_fn(|_| if flag.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Whether an HTTP/1 request must be canceled when its client disconnects.
fn ends_with_connection(path: &str) -> bool {
    gateway::ends_with_connection(path) || http::page::is_stream(path)
}

/// Drives a WebSocket session until it ends, or its connection must be closed.
async fn serve_upgraded(
    session: impl Future<Output = ()>,
    client: &Connection,
    share: &Share,
    mut is_stopping: watch::Receiver<bool>,
) {
    tokio::select! {
        () = session => {}
        () = client.must_go() => {}
        () = share.stalled() => {}
        () = stopped(&mut is_stopping) => {}
    }
}

/// Completes if the client does not start HTTP in time. gRPC clients send their preface immediately, and
/// may then stay idle indefinitely.
async fn never_established(quota: &ReadQuota) {
    time::sleep(SILENCE_TIMEOUT).await;
    if quota.is_established() {
        std::future::pending::<()>().await;
    }
}

/// Waits for the first byte and performs the TLS handshake, if any. Returns `None` on failure or
/// timeout.
async fn handshake(service: &Service, stream: TcpStream, tls: Option<Tls>) -> Option<Stream> {
    let mut first = [0];
    let Ok(Ok(1..)) = time::timeout(SILENCE_TIMEOUT, stream.peek(&mut first)).await else {
        return None;
    };
    let Some(tls) = tls else { return Some(Stream::Left(stream)) };
    if first[0].is_ascii_uppercase() {
        // The explanation is best effort.
        drop(time::timeout(CLOSE_TIMEOUT, reject_plaintext(stream)).await);
        return None;
    }
    let accepted = service.handshakes.run(tls.accept(stream)).await?;
    accepted.inspect_err(|error| tracing::info!(%error, "TLS handshake with a client failed")).ok()
}

/// Tells a plaintext client, in its HTTP version, that TLS is required.
async fn reject_plaintext(mut stream: TcpStream) -> io::Result<()> {
    let mut request = [0; 1024];
    let count = stream.read(&mut request).await?;
    if request[..count].starts_with(b"PRI ") {
        // Empty SETTINGS, then GOAWAY with INADEQUATE_SECURITY (RFC 9113, 7).
        const WHY: &[u8; 39] = b"TLS is required; connect using https://";
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
        stream.write_all(&[0, 0, 8 + 39, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 12]).await?;
        stream.write_all(WHY).await?;
    } else {
        // As Go's servers do.
        const RESPONSE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\n\
                                Client sent an HTTP request to an HTTPS server.\n";
        stream.write_all(RESPONSE).await?;
    }
    stream.shutdown().await?;
    // Closing with unread input would reset the connection and discard the response.
    while stream.read(&mut request).await? != 0 {}
    Ok(())
}

/// A response body that keeps its connection marked as busy.
struct TrackedBody {
    body: Body,
    share: Arc<Share>,
    /// Ends when the body is dropped.
    trace: Option<Box<Trace>>,
    _open: OpenCall,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.share.moved();
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let (Some(trace), Some(Ok(frame))) = (&mut self.trace, &frame) {
            trace.sending(frame);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Completes when the server stops or the sender is dropped.
async fn stopped(is_stopping: &mut watch::Receiver<bool>) {
    drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
}
