//! Serves an HTTP/2 connection with the `h2` crate.
//!
//! All requests of a connection run in its task. A request thus needs no task of its own, and the
//! responses that become ready together share one wakeup and one write.

mod builder;
mod inbound;
mod keepalive;
#[cfg(test)]
mod load_tests;
mod response;
mod rounds;
mod tables;
#[cfg(test)]
mod tests;
mod throttle;

use std::{
    future::poll_fn,
    io, mem,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use h2::Reason;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    task,
};

use crate::{
    memory::clients::Share,
    net::{grpc::Request, http2_fields::PREFACE},
};
use builder::{CONNECTION_WINDOW_BYTES, builder};
use inbound::Windows;
use keepalive::Keepalive;
use rounds::Rounds;
use tables::Tables;
use throttle::{Activity, Throttle};

pub(crate) use builder::{FRAME_BYTES, STREAM_WINDOW_BYTES};
pub(crate) use inbound::Inbound;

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
    share: &Share,
    is_closing: &AtomicBool,
    handle: impl Fn(Box<Request>) -> F,
) -> Result<(), h2::Error>
where
    F: Future<Output = http::Response<B>>,
    B: http_body::Body<Data: bytes::Buf + Default> + Unpin,
{
    let activity = Activity::default();
    let io = Throttle::new(io, &activity);
    let mut connection = builder(settings.streams_max).handshake::<_, B::Data>(io).await?;
    let mut keepalive = Keepalive::new(&settings, connection.ping_pong());
    let rounds = Rounds::new();
    let (mut requests, mut pumps) = (FuturesUnordered::new(), FuturesUnordered::new());
    let windows = Windows::new(share);
    let mut tables = Tables::new(share);
    let mut granted = Granted { parked_bytes: 0, stream_bytes: STREAM_WINDOW_BYTES };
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
            granted.update(&mut connection, &windows, cx);
            // This also sends the responses of the previous round.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, responder)) = accepted.transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                let request = Box::new(request.map(|stream| {
                    let (body, pump) = inbound::open(stream, &windows);
                    pumps.extend(pump.map(inbound::Pump::run));
                    body
                }));
                requests.push(response::send(&handle, request, responder, &rounds));
                tables.on_accepted();
            }
            tables.update(requests.len(), activity.spent.load(Ordering::Relaxed));
            if activity.has_input.swap(false, Ordering::Relaxed) {
                keepalive.on_input(rounds.turn_began());
            }
            if keepalive.take_timeout(cx) {
                connection.abrupt_shutdown(Reason::NO_ERROR);
                cx.waker().wake_by_ref();
            }
            if !pumps.is_empty() {
                poll_requests(&mut pumps, cx);
            }
            poll_requests(&mut requests, cx);
            granted.update(&mut connection, &windows, cx);
            Poll::Pending
        })
        .await
}

/// The values of [`Windows`] that were last passed to `h2`.
struct Granted {
    parked_bytes: usize,
    stream_bytes: u32,
}

impl Granted {
    /// Keeps the connection window larger than its base by the parked bytes, and announces a wider
    /// stream window.
    fn update(
        &mut self,
        connection: &mut h2::server::Connection<
            impl AsyncRead + AsyncWrite + Unpin,
            impl bytes::Buf,
        >,
        windows: &Windows,
        cx: &Context<'_>,
    ) {
        let bytes = windows.parked_bytes();
        if mem::replace(&mut self.parked_bytes, bytes) != bytes {
            let bytes = u32::try_from(bytes).expect("the backlog pool bounds the parked bytes");
            connection.set_target_window_size(CONNECTION_WINDOW_BYTES + bytes);
        }
        let bytes = windows.stream_bytes();
        // This fails until the client has acknowledged the previous settings.
        if self.stream_bytes != bytes && connection.set_initial_window_size(bytes).is_ok() {
            self.stream_bytes = bytes;
            cx.waker().wake_by_ref(); // `h2` sends the settings when it is next polled
        }
    }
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
