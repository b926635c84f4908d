//! The clients' sockets: HTTP/2 and HTTP/1.1, with TLS or without, one task for each connection. How it
//! begins tells which it is; only gRPC needs HTTP/2.
//!
//! Settings follow etcd's where a client could tell, and the measurements of
//! `docs/performance.md` where it could not.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use hyper::{Version, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use kontiki_tls::{Stream, Tls};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time,
};

use tonic::Status;

use crate::{
    ServerOptions,
    api::{
        access::CommonName,
        http::{self, gateway},
        routes,
    },
    net::{
        budget::Share,
        connections::{Connection, Connections, OpenCall},
        grpc::{self, Body, Request, Response},
        hang_up::HangUpReader,
        http2_fields::{FIELDS_BYTES_MAX, Tolerant},
        read_quota::ReadQuota,
        sockets,
        write_buffer::{Turns, WriteBuffer},
    },
    state::service::Service,
    telemetry::trace::{self, Trace},
};

/// How much of a request may be on its way before it is taken: enough for the largest request
/// without a stop. A guess; a window that adapts costs a ping for each measurement.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The same for all requests of a connection together.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Calls that a client has given up before they were looked at. Impatient clients do that by the
/// hundred; beyond this it is a flood, and the connection ends.
const ABANDONED_CALLS_MAX: usize = 10_000;

/// etcd's `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// How clients are served at one address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manner {
    speaks: Speaks,
    streams_max: u32,
    /// `None`: a silent client is not asked whether it is there.
    keepalive_interval: Option<Duration>,
    keepalive_timeout: Duration,
}

/// What is answered at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Speaks {
    Everything,
    /// HTTP has addresses of its own.
    Grpc,
    /// One of those.
    Http,
}

impl Manner {
    /// What the settings want for `--listen-client-urls`.
    pub(crate) fn new(streams_max: u32, options: &ServerOptions) -> Self {
        let has_http = !options.listen_client_http_urls.is_empty();
        let interval = options.grpc_keepalive_interval.unwrap_or(KEEPALIVE_INTERVAL);
        Self {
            speaks: if has_http { Speaks::Grpc } else { Speaks::Everything },
            streams_max,
            keepalive_interval: (!interval.is_zero()).then_some(interval),
            keepalive_timeout: options.grpc_keepalive_timeout.unwrap_or(KEEPALIVE_TIMEOUT),
        }
    }

    /// The same for `--listen-client-http-urls`.
    pub(crate) fn http(self) -> Self {
        Self { speaks: Speaks::Http, ..self }
    }
}

impl Speaks {
    /// The answer to a request that belongs to another address.
    fn refuse(self, call: &Request) -> Option<Response> {
        match (self, routes::is_grpc(call)) {
            (Self::Grpc, false) => Some(http::elsewhere()),
            (Self::Http, true) => {
                let why =
                    "this address is for HTTP alone; gRPC is answered at --listen-client-urls";
                Some(grpc::refuse(&Status::unimplemented(why)))
            }
            _ => None,
        }
    }
}

/// When the server stops, a connection is closed once nothing of an answer has left for this long. A
/// guess.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// After this long it is closed in any case. Supervisors wait for 30 s and more.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The time limit for the first byte, for the HTTP/2 preface, and for each HTTP/1 request head.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that has to make room for another one has this long to say goodbye.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);

/// tokio ends threads for blocking calls when they were idle for 10 s. One is kept at work.
const THREAD_INTERVAL: Duration = Duration::from_secs(4);

/// How long to wait when the system has no socket to give: it has none for the moment, and to
/// ask at once again would keep the thread busy.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Takes connections on `listener`, with `tls` or without, until `is_stopping` turns true, then lets
/// calls in flight end.
pub(crate) async fn serve(
    (listener, tls): (TcpListener, Option<Tls>),
    service: Arc<Service>,
    manner: Manner,
    mut is_stopping: watch::Receiver<bool>,
) {
    let mut http = auto::Builder::new(TokioExecutor::new());
    // A client that has said all it wants to say may still read.
    http.http1().timer(TokioTimer::new()).header_read_timeout(SILENCE_TIMEOUT).half_close(true);
    http.http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(manner.streams_max)
        .max_header_list_size(FIELDS_BYTES_MAX)
        .max_pending_accept_reset_streams(ABANDONED_CALLS_MAX)
        .keep_alive_interval(manner.keepalive_interval)
        .keep_alive_timeout(manner.keepalive_timeout)
        .auto_date_header(false);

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
                    // Dropped, it is closed: the client tries another server, or again.
                    let Some(client) = clients.admit().await else { continue };
                    let (http, service) = (http.clone(), Arc::clone(&service));
                    let (tls, is_stopping) = (tls.clone(), is_stopping.clone());
                    let socket = (stream, address, tls);
                    let client = (client, manner.speaks);
                    connections.spawn(converse(http, socket, client, service, is_stopping));
                    // However many come at once, those that are here have their turn in between.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    // Most often there is no file handle.
                    if !clients.make_room().await {
                        tracing::warn!(%error, "cannot accept a client");
                    }
                    time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            // Without a thread, and at a limit on threads, tokio's next blocking call would panic.
            _ = thread_kept.tick() => drop(tokio::task::spawn_blocking(|| {})),
        }
    }
    drop(listener);
    let drained = time::timeout(DRAIN_TIMEOUT_MAX, async {
        while connections.join_next().await.is_some() {}
    });
    if drained.await.is_err() {
        tracing::info!(connections = connections.len(), "closing connections with open calls");
    }
}

/// Serves one connection to its end.
async fn converse(
    http: auto::Builder<TokioExecutor>,
    (stream, address, tls): (TcpStream, SocketAddr, Option<Tls>),
    (client, speaks): (Connection, Speaks),
    service: Arc<Service>,
    mut is_stopping: watch::Receiver<bool>,
) {
    sockets::prepare(&stream);
    let greeted = tokio::select! {
        biased;
        greeted = greet(&service, stream, tls) => greeted,
        () = client.must_go() => None,
        () = stopped(&mut is_stopping) => None,
    };
    let Some(stream) = greeted else { return };
    let common_name = kontiki_tls::common_name(&stream)
        .filter(|_| service.settings.auth.trusts_common_name)
        .map(CommonName);
    let (received, sent) = tokio::io::split(stream);
    let sent = WriteBuffer::new(sent);
    let buffer = sent.share();
    let received = &HangUpReader::new(received);
    let quota = Arc::<ReadQuota>::default();
    let stream = tokio::io::join(Tolerant::new(quota.reader(received.share())), sent);
    let (client, share) = (&client, Arc::new(service.budget.share()));
    let of_calls = Arc::clone(&share);
    let answer = service_fn(move |mut call: Request| {
        if call.version() < Version::HTTP_2 {
            received.set_armed(gateway::may_wait_for_ever(call.uri().path()));
        }
        if let Some(name) = &common_name {
            call.extensions_mut().insert(name.clone());
        }
        let (service, share, open) =
            (Arc::clone(&service), Arc::clone(&of_calls), client.begin_call());
        async move {
            // Where it is written matters: a future that is handed on is copied.
            let (answer, trace) = trace::follow(address, async {
                let answer = match speaks.refuse(&call) {
                    Some(refused) => refused,
                    None => routes::answer(&service, &share, call).await,
                };
                (answer, trace::take())
            })
            .await;
            Ok::<_, Infallible>(answer.map(|body| Counted { body, share, trace, _open: open }))
        }
    });
    let connection = pin!(http.serve_connection(TokioIo::new(stream), answer));
    let mut turns = Turns::new(connection, buffer);
    let ended = tokio::select! {
        biased;
        ended = quota.run(&mut turns) => ended,
        () = never_established(&quota) => return,
        () = received.hung_up() => return,
        () = client.must_go() => {
            turns.connection().graceful_shutdown();
            time::timeout(GOODBYE_TIMEOUT, quota.run(&mut turns)).await.unwrap_or(Ok(()))
        }
        () = share.stalled() => {
            tracing::info!("a client does not take its answers: its connection is closed");
            return;
        }
        () = stopped(&mut is_stopping) => {
            turns.connection().graceful_shutdown();
            tokio::select! {
                ended = quota.run(&mut turns) => ended,
                () = share.quiet(DRAIN_TIMEOUT) => return,
            }
        }
    };
    if let Err(error) = ended {
        // A client that goes away, or that does not speak HTTP/2. Nobody has to do anything.
        tracing::debug!(%error, "a connection ended");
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

/// Waits for the client's first byte, and does the handshake of TLS where that is spoken. `None` if
/// nothing comes of it.
async fn greet(service: &Service, stream: TcpStream, tls: Option<Tls>) -> Option<Stream> {
    let mut first = [0];
    let Ok(Ok(1..)) = time::timeout(SILENCE_TIMEOUT, stream.peek(&mut first)).await else {
        return None;
    };
    let Some(tls) = tls else { return Some(Stream::Left(stream)) };
    if first[0].is_ascii_uppercase() {
        // If it does not listen it does not matter.
        drop(time::timeout(GOODBYE_TIMEOUT, tell_of_tls(stream)).await);
        return None;
    }
    let accepted = service.handshakes.run(tls.accept(stream)).await?;
    accepted.inspect_err(|error| tracing::info!(%error, "a client is not let in")).ok()
}

/// Tells a client that speaks HTTP in plain text what is wrong, in its own language.
async fn tell_of_tls(mut stream: TcpStream) -> io::Result<()> {
    let mut request = [0; 1024];
    let count = stream.read(&mut request).await?;
    if request[..count].starts_with(b"PRI ") {
        // Empty settings, and the end of the connection: INADEQUATE_SECURITY (RFC 9113, 7).
        const WHY: &[u8; 39] = b"this server speaks TLS: use https://...";
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
        stream.write_all(&[0, 0, 8 + 39, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 12]).await?;
        stream.write_all(WHY).await?;
    } else {
        // As Go's servers do.
        const ANSWER: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\n\
                                Client sent an HTTP request to an HTTPS server.\n";
        stream.write_all(ANSWER).await?;
    }
    stream.shutdown().await?;
    // What is not read would take the answer back.
    while stream.read(&mut request).await? != 0 {}
    Ok(())
}

/// The body of an answer, which makes its connection busy.
struct Counted {
    body: Body,
    share: Arc<Share>,
    /// It ends with the answer.
    trace: Option<Trace>,
    _open: OpenCall,
}

impl http_body::Body for Counted {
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

/// Waits until the server stops. A sender that is gone means the same.
async fn stopped(is_stopping: &mut watch::Receiver<bool>) {
    drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
}
