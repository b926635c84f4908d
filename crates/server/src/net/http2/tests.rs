//! Tests of HTTP/2 connections, with an in-memory socket and a paused clock.

use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::{Arc, atomic::AtomicUsize},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use tokio::{
    io::{AsyncWriteExt as _, DuplexStream, duplex},
    sync::mpsc,
    time::{self, Instant},
};

use super::*;

const SETTINGS: Settings = Settings {
    streams_max: 1000,
    keepalive_interval: Some(Duration::from_secs(60)),
    keepalive_timeout: Duration::from_secs(20),
};

const PIECE: &[u8] = &[7; 16 << 10];

/// An endless body that counts its pieces.
struct Pieces(Arc<AtomicUsize>);

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let count = self.0.fetch_add(1, Ordering::Relaxed);
        assert!(count < 10_000, "the body is read without backpressure");
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(PIECE)))))
    }
}

fn start<F, B>(handle: impl Fn(Box<Request>) -> F + Send + Sync + 'static) -> DuplexStream
where
    F: Future<Output = http::Response<B>> + Send,
    B: Body<Data = Bytes, Error: Send> + Unpin + Send,
{
    let (client, server) = duplex(1 << 20);
    let share = Share::detached();
    tokio::spawn(
        async move { serve(server, SETTINGS, &share, &AtomicBool::new(false), handle).await },
    );
    client
}

async fn connect(io: DuplexStream) -> h2::client::SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(io).await.unwrap();
    tokio::spawn(connection);
    client
}

fn request() -> http::Request<()> {
    http::Request::get("http://server/").body(()).unwrap()
}

fn text() -> http::Response<String> {
    http::Response::new("text".to_owned())
}

/// With a paused clock, this returns once every task is idle.
async fn settle() {
    time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test]
async fn the_protocol_is_detected_from_any_split() {
    let detected = async |first: &[u8], rest: &[u8]| detect(&mut first.chain(rest)).await.unwrap();
    for at in 0..=PREFACE.len() {
        assert_eq!(detected(&PREFACE[..at], &PREFACE[at..]).await, (PREFACE.to_vec(), true));
    }
    assert_eq!(detected(b"P", b"UT").await, (b"PUT".to_vec(), false));
    assert_eq!(detected(b"GET", b" /").await, (b"GET".to_vec(), false));
    assert_eq!(detected(b"PRI", b"").await, (b"PRI".to_vec(), false));
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_requests_is_served_completely() {
    let mut client = connect(start(|_| async { text() })).await;
    let responses: Vec<_> =
        (0..900).map(|_| client.send_request(request(), true).unwrap().0).collect();
    let began = Instant::now();
    for response in responses {
        let response = response.await.unwrap();
        assert_eq!(response.headers()["content-length"], "4");
        assert_eq!(response.into_body().data().await.unwrap().unwrap(), "text");
    }
    assert_eq!(began.elapsed(), Duration::ZERO, "a wakeup was lost");
}

#[tokio::test(start_paused = true)]
async fn cancellation_drops_the_handler() {
    let (started, mut handlers) = mpsc::unbounded_channel();
    let mut client = connect(start(move |_| {
        let alive = Arc::new(());
        started.send(Arc::downgrade(&alive)).unwrap();
        async move {
            std::future::pending::<()>().await;
            drop(alive);
            text()
        }
    }))
    .await;
    let (_response, mut stream) = client.send_request(request(), true).unwrap();
    let handler = handlers.recv().await.unwrap();
    assert_eq!(handler.strong_count(), 1);
    stream.send_reset(Reason::CANCEL);
    settle().await;
    assert_eq!(handler.strong_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_body_follows_the_window_and_is_dropped_on_cancellation() {
    let count = Arc::new(AtomicUsize::new(0));
    let pieces = Arc::downgrade(&count);
    let io =
        start(move |_| std::future::ready(http::Response::new(Pieces(pieces.upgrade().unwrap()))));
    let mut client = connect(io).await;
    let (response, mut stream) = client.send_request(request(), true).unwrap();
    let mut body = response.await.unwrap().into_body();
    settle().await;
    assert_eq!(count.load(Ordering::Relaxed), 5, "a window of 64 KiB, and one piece");
    let mut received = 0;
    while received < 100 * PIECE.len() {
        let length = body.data().await.unwrap().unwrap().len();
        body.flow_control().release_capacity(length).unwrap();
        received += length;
    }
    settle().await;
    stream.send_reset(Reason::CANCEL);
    settle().await;
    assert_eq!(Arc::strong_count(&count), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_ignores_pings_is_disconnected() {
    let mut responsive = connect(start(|_| async { text() })).await;
    let mut silent = start(|_| async { text() });
    silent.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
    let began = Instant::now();
    let mut received = Vec::new();
    time::timeout(Duration::from_secs(600), silent.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(began.elapsed().as_secs(), 80);

    time::advance(Duration::from_secs(600)).await;
    settle().await;
    responsive.send_request(request(), true).unwrap().0.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_requests_in_flight() {
    let (io, server) = duplex(1 << 20);
    let (is_closing, release) = (AtomicBool::new(false), tokio::sync::Notify::new());
    let share = Share::detached();
    let mut served = pin!(serve(server, SETTINGS, &share, &is_closing, |_| async {
        release.notified().await;
        text()
    }));
    let mut is_open = async || time::timeout(Duration::from_secs(1), &mut served).await.is_err();
    let mut client = connect(io).await;
    let response = client.send_request(request(), true).unwrap().0;
    assert!(is_open().await);
    is_closing.store(true, Ordering::Relaxed);
    assert!(is_open().await);
    release.notify_one();
    assert!(!is_open().await);
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn slow_requests_do_not_starve_other_tasks() {
    // With a response, and without: the limit is on time, not on completed requests.
    for responds in [true, false] {
        let polled = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&polled);
        let mut client = connect(start(move |_| {
            let count = Arc::clone(&count);
            async move {
                count.fetch_add(1, Ordering::Relaxed);
                time::advance(Duration::from_millis(2)).now_or_never();
                if !responds {
                    std::future::pending::<()>().await;
                }
                text()
            }
        }))
        .await;
        let _responses: Vec<_> = (0..200).map(|_| client.send_request(request(), true)).collect();
        let mut seen = 0;
        while seen < 200 {
            task::yield_now().await;
            let before = mem::replace(&mut seen, polled.load(Ordering::Relaxed));
            assert!(seen - before <= 3, "{} requests in a row", seen - before);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_keepalive_interval_counts_from_the_last_request() {
    let mut client = start(|_| async { text() });
    client.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
    time::sleep(Duration::from_secs(10)).await;
    client.write_all(b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01x").await.unwrap(); // GET http://x/
    let began = Instant::now();
    client.read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 80);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_frames_needs_no_pong() {
    let mut client = start(|_| async { text() });
    client.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
    // Each frame arrives after the ping is due, and before it times out.
    for _ in 0..5 {
        time::sleep(Duration::from_secs(70)).await;
        client.write_all(&[0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1]).await.unwrap(); // WINDOW_UPDATE
    }
    let began = Instant::now();
    client.read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 80);
}

#[tokio::test(start_paused = true)]
async fn the_response_to_head_has_no_body() {
    let mut client = connect(start(|_| async { text() })).await;
    let request = http::Request::head("http://server/").body(()).unwrap();
    let response = client.send_request(request, true).unwrap().0.await.unwrap();
    assert_eq!(response.headers()["content-length"], "4");
    assert!(response.into_body().data().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn requests_are_not_read_faster_than_they_run() {
    let (mut client, server) = duplex(150);
    let served = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&served);
    tokio::spawn(async move {
        let io = tokio::io::join(server, tokio::io::sink());
        serve(io, SETTINGS, &Share::detached(), &AtomicBool::new(false), |_| async {
            count.fetch_add(1, Ordering::Relaxed);
            time::advance(Duration::from_millis(2)).now_or_never();
            text()
        })
        .await
    });
    client.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
    for sent in 0..500_u32 {
        let stream = (2 * sent + 1).to_be_bytes();
        let get = [&b"\0\0\x06\x01\x05"[..], &stream, b"\x82\x86\x84\x01\x01x"].concat();
        client.write_all(&get).await.unwrap();
        let waiting = sent as usize - served.load(Ordering::Relaxed).min(sent as usize);
        assert!(waiting <= 30, "{waiting} requests are waiting");
    }
}
