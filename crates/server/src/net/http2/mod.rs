//! Serves an HTTP/2 connection with the `h2` crate.
//!
//! All requests of a connection run in its task. A request thus needs no task of its own, and the
//! responses that become ready together share one wakeup and one write.

mod keepalive;
mod response;
mod rounds;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    io,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use h2::Reason;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    task,
};

use crate::net::{
    grpc::Request,
    http2_fields::{FIELDS_BYTES_MAX, PREFACE},
    request_body::RequestBody,
};
use keepalive::Keepalive;
use rounds::Rounds;

/// The flow control window of a stream fits the largest default request. An adaptive window would
/// cost a ping per measurement.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The flow control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The limit on requests that are canceled before they are accepted. Legitimate clients cancel
/// hundreds at once. Exceeding it closes the connection.
const PENDING_RESETS_MAX: usize = 10_000;

/// The connection settings that an operator can change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) streams_max: u32,
    /// `None` disables keepalive pings.
    pub(crate) keepalive_interval: Option<Duration>,
    pub(crate) keepalive_timeout: Duration,
}

/// Reads just enough to identify the protocol. Returns those bytes, and whether it is HTTP/2.
pub(crate) async fn detect(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<(Vec<u8>, bool)> {
    let (mut start, mut filled) = ([0; PREFACE.len()], 0);
    while filled < PREFACE.len() && PREFACE.starts_with(&start[..filled]) {
        match reader.read(&mut start[filled..]).await? {
            0 => break,
            count => filled += count,
        }
    }
    Ok((start[..filled].to_vec(), &start[..filled] == PREFACE))
}

/// Serves requests until the connection closes. The first poll after `is_closing` is set starts a
/// graceful shutdown.
pub(crate) async fn serve<F, B>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    settings: Settings,
    is_closing: &AtomicBool,
    handle: impl Fn(Box<Request>) -> F,
) -> Result<(), h2::Error>
where
    F: Future<Output = http::Response<B>>,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let mut connection = h2::server::Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(settings.streams_max)
        .max_header_list_size(FIELDS_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .handshake::<_, Bytes>(io)
        .await?;
    let mut keepalive = Keepalive::new(&settings, connection.ping_pong());
    let rounds = Rounds::new();
    let mut requests = FuturesUnordered::new();
    let mut is_draining = false;
    rounds
        .run(|cx| {
            // Backpressure: read nothing until the requests that are ready to run have run.
            if rounds.take_backlog() {
                poll_requests(&mut requests, cx);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !is_draining && is_closing.load(Ordering::Relaxed) {
                is_draining = true;
                connection.graceful_shutdown();
            }
            if keepalive.take_timeout(cx) {
                connection.abrupt_shutdown(Reason::NO_ERROR);
            }
            // This also sends the responses of the previous round.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, responder)) = accepted.transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                keepalive.on_request(rounds.turn_began());
                let request = Box::new(request.map(RequestBody::Http2));
                requests.push(response::send(&handle, request, responder, &rounds));
            }
            poll_requests(&mut requests, cx);
            Poll::Pending
        })
        .await
}

fn poll_requests(requests: &mut FuturesUnordered<impl Future>, cx: &mut Context<'_>) {
    let round = poll_fn(|cx| {
        while let Poll::Ready(Some(_)) = requests.poll_next_unpin(cx) {}
        Poll::Ready(())
    });
    // Once tokio's budget for the task is spent, every remaining request would be polled in vain.
    // `Rounds` limits the time instead.
    let _always_ready = task::unconstrained(round).poll_unpin(cx);
}
