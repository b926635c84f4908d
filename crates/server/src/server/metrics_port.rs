//! `--listen-metrics-urls`: listeners that serve only metrics and probes, for networks that must
//! not reach the API. A witness also uses them for its client ports.

use std::{
    convert::Infallible,
    error::Error,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_tls::{Stream, Tls};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    net::TcpStream,
    sync::{Notify, watch},
    task::JoinSet,
    time,
};

use crate::{
    ServerOptions, StartError, config,
    environment::BoxFuture,
    memory::clients::Share,
    net::{
        grpc::{Request, Response},
        http2,
        read_quota::ReadQuota,
        request_body::RequestBody,
        schemes::{self, Schemes},
        sockets::Listener,
        unix::UnixSocket,
    },
};

/// The time limit for the TLS handshake and for each request head. It also closes idle connections.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for closing an idle HTTP/2 connection gracefully.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle connections are closed, so they need no pings.
const HTTP2: http2::Settings =
    http2::Settings { streams_max: 8, keepalive_interval: None, keepalive_timeout: Duration::ZERO };

/// The connection limit per port, which suffices for scrapers and probes.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// The backoff after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Responds to the requests of a port.
pub(super) type Responder = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

pub(super) fn responder<S, F>(service: &Arc<S>, respond: fn(Arc<S>, Request) -> F) -> Responder
where
    S: Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let service = Arc::clone(service);
    Arc::new(move |request| Box::pin(respond(Arc::clone(&service), request)))
}

/// Binds [`listen_metrics_urls`](ServerOptions::listen_metrics_urls) and the health socket.
pub(super) async fn bind(
    options: &ServerOptions,
    tls: Option<&Tls>,
) -> Result<Vec<(Listener, Schemes)>, StartError> {
    let (secure, plain): (Vec<String>, Vec<String>) = options
        .listen_metrics_urls
        .iter()
        .cloned()
        .partition(|url| config::Url::parse(url).is_tls());
    let (plain, secure) = (config::metrics_addresses(&plain)?, config::metrics_addresses(&secure)?);
    let bound = schemes::listen(&plain, &secure, tls).await;
    let mut bound =
        bound.map_err(|(address, source)| StartError::ListenMetrics { address, source })?;
    if let Some(path) = &options.health_socket {
        match UnixSocket::bind(path) {
            Ok(socket) => bound.push((Listener::Unix(socket), Schemes::Http)),
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot create the health socket");
            }
        }
    }
    Ok(bound)
}

pub(super) async fn serve(
    (listener, schemes): (Listener, Schemes),
    respond: Responder,
    connections_max: usize,
    mut is_stopping: watch::Receiver<bool>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut is_stopping) => return,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < connections_max => match accepted {
                Ok((stream, _)) => {
                    let served = serve_connection(stream, schemes.clone(), Arc::clone(&respond));
                    connections.spawn(async {
                        if let Err(error) = served.await {
                            tracing::debug!(%error, "metrics connection closed with an error");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a metrics connection");
                    time::sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }
}

/// Completes when the server stops or the sender is dropped.
async fn stopped(is_stopping: &mut watch::Receiver<bool>) {
    drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
}

/// Serves both HTTP versions, because the TLS handshake offers both.
async fn serve_connection(
    stream: TcpStream,
    schemes: Schemes,
    respond: Responder,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let stream = time::timeout(SILENCE_TIMEOUT, handshake(stream, schemes)).await??;
    let (mut received, sent) = tokio::io::split(stream);
    let (start, is_http2) = time::timeout(SILENCE_TIMEOUT, http2::detect(&mut received)).await??;
    let received = io::Cursor::new(start).chain(received);
    if is_http2 {
        return serve_http2(received, sent, &respond).await;
    }
    let answer = service_fn(move |request: hyper::Request<_>| {
        let response = respond(request.map(RequestBody::Http1));
        async move { Ok::<_, Infallible>(response.await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(SILENCE_TIMEOUT);
    Ok(http.serve_connection(TokioIo::new(tokio::io::join(received, sent)), answer).await?)
}

async fn handshake(stream: TcpStream, schemes: Schemes) -> io::Result<Stream> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    match schemes.select(first[0]) {
        Some(tls) => tls.accept(stream).await,
        None => Ok(Stream::Left(stream)),
    }
}

/// Serves requests until none has arrived for [`SILENCE_TIMEOUT`].
async fn serve_http2(
    received: impl AsyncRead + Unpin,
    sent: impl AsyncWrite + Unpin,
    respond: &Responder,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let quota = Arc::<ReadQuota>::default();
    let (is_closing, requested) = (AtomicBool::new(false), Notify::new());
    let stream = tokio::io::join(quota.reader(received), sent);
    let share = Share::detached();
    let mut connection = pin!(http2::serve(stream, HTTP2, &share, &is_closing, |request| {
        requested.notify_one();
        respond(*request)
    }));
    let idle =
        async { while time::timeout(SILENCE_TIMEOUT, requested.notified()).await.is_ok() {} };
    tokio::select! {
        biased;
        ended = quota.run(&mut connection) => return Ok(ended?),
        () = idle => is_closing.store(true, Ordering::Relaxed),
    }
    Ok(time::timeout(CLOSE_TIMEOUT, quota.run(connection)).await??)
}
