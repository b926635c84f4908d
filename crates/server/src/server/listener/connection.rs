//! Drives one client connection until it closes. The first bytes select HTTP/2 or HTTP/1.1. Only
//! gRPC requires HTTP/2.

use std::{
    convert::Infallible,
    error::Error,
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt as _;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_tls::Stream;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    sync::watch,
    time,
};

use super::{
    buffers::ReadBuffers,
    handler::{Handler, TrackedBody},
};
use crate::{
    api::http::{
        self,
        gateway::{self, websocket::SessionSlot},
    },
    memory::clients::{Purpose, Share},
    net::{
        grpc::Request,
        hang_up::HangUpReader,
        http2,
        http2_fields::Tolerant,
        read_quota::ReadQuota,
        request_body::RequestBody,
        write_buffer::{Turns, WriteBuffer},
    },
};

/// During shutdown, a connection is closed after making no progress for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for the first byte, for the HTTP/2 preface, and for each HTTP/1 request head.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for closing an evicted or rejected connection gracefully.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs HTTP on an accepted stream, and closes it when it stalls, is evicted or the server stops.
pub(super) async fn drive(
    stream: Stream,
    handler: &Handler,
    settings: http2::Settings,
    mut is_stopping: watch::Receiver<bool>,
) {
    let Handler { client, share, address, .. } = handler;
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
            return Ok(http2::serve(stream, settings, share, is_closing, handle).await?);
        }
        serve_http1(stream, is_closing, |mut request| {
            received.set_armed(ends_with_connection(request.uri().path()));
            share.on_received();
            session.offer_to(&mut request);
            handler.handle(Box::new(request))
        })
        .await
        .map_err(Box::<dyn Error + Send + Sync>::from)
    });
    let output_memory = || share.charge_used(Purpose::Large, 0);
    let mut turns = Turns::new(connection, buffer.share()).charged_to(output_memory());
    let mut input = ReadBuffers::new(share, &quota);
    let ended = tokio::select! {
        biased;
        ended = quota.run(&mut turns) => ended,
        () = out_of_memory(&mut input, share, *address) => return,
        () = never_established(&quota) => return,
        () = received.hung_up() => return,
        () = client.must_go() => {
            is_closing.store(true, Ordering::Relaxed);
            tokio::select! {
                biased;
                ended = time::timeout(CLOSE_TIMEOUT, quota.run(&mut turns)) => ended.unwrap_or(Ok(())),
                () = client.delays_accept() => return,
            }
        }
        () = share.stalled() => {
            tracing::info!("closing stalled connection: the client is not reading responses, and memory is short");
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
        let session = pin!(session);
        let session = Turns::new(session, buffer).charged_to(output_memory());
        serve_upgraded(session, handler, &mut input, is_stopping).await;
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
    Handler { client, share, address, .. }: &Handler,
    input: &mut ReadBuffers<'_>,
    mut is_stopping: watch::Receiver<bool>,
) {
    tokio::select! {
        biased;
        () = session => {}
        () = out_of_memory(input, share, *address) => {}
        () = client.must_go() => {}
        () = share.stalled() => {}
        () = stopped(&mut is_stopping) => {}
    }
}

/// Completes when the connection must be closed for lack of memory, and logs why.
async fn out_of_memory(input: &mut ReadBuffers<'_>, share: &Share, client: SocketAddr) {
    tokio::select! {
        biased;
        () = input.overflowed() => tracing::warn!(
            %client,
            "closing a client connection: no memory is left for its incomplete request",
        ),
        () = evicted(share, client) => {}
    }
}

/// Completes when the connection is the largest borrower of memory that is needed, and logs that.
pub(super) async fn evicted(share: &Share, client: SocketAddr) {
    share.evicted().await;
    tracing::warn!(
        %client,
        bytes = share.charged_bytes(),
        "closing the client connection that uses the most memory, because the member is at its \
         memory limit. Raise the limit, or check the client for leaked watchers or streams",
    );
}

/// Completes if the client does not start HTTP in time. gRPC clients send their preface immediately, and
/// may then stay idle indefinitely.
async fn never_established(quota: &ReadQuota) {
    time::sleep(SILENCE_TIMEOUT).await;
    if quota.is_established() {
        std::future::pending::<()>().await;
    }
}

/// Completes when the server stops or the sender is dropped.
pub(super) async fn stopped(is_stopping: &mut watch::Receiver<bool>) {
    drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
}
