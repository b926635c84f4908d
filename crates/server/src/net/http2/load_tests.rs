//! Tests of flow control and limits under load, with the smallest memory budget and a paused clock.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http_body::Body as _;
use tokio::{
    io::{AsyncWriteExt as _, DuplexStream, duplex},
    time::{self, Instant},
};
use tonic::{Code, Status};

use super::*;
use crate::{
    config::settings::Limits,
    memory::clients::{Clients, Share},
    net::grpc,
    proto::etcdserverpb::PutRequest,
    status::{Failure, Refusal},
};

const LIMITS: Limits =
    Limits { request_bytes_max: 3 << 19, txn_ops_max: 128, quota_bytes: None, learners_max: 1 };

/// The budget under a memory limit of 512 MiB.
const BUDGET_BYTES: usize = 64 << 20;

/// How long a put holds its memory.
const COMMIT_TIME: Duration = Duration::from_millis(10);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// The header block of `POST http://x/`, which [`handle`] rejects.
const REJECTED: &[u8] = b"\x83\x86\x84\x01\x01x";

async fn handle(mut request: Box<Request>, share: Arc<Share>) -> grpc::Response {
    match request.uri().path() {
        "/put" => match grpc::receive::<PutRequest, _>(&mut request, &LIMITS, &share).await {
            Ok(_received) => {
                time::sleep(COMMIT_TIME).await;
                grpc::refuse(&Status::ok(""))
            }
            Err(failure) => grpc::refuse(&failure.0),
        },
        // Like a keepalive stream while the cluster has no leader.
        "/blocked" => {
            time::sleep(Duration::from_secs(3)).await;
            let (mut body, mut count) = (std::pin::pin!(request.into_body()), 0);
            while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
                count += frame.unwrap().into_data().unwrap().len();
            }
            grpc::refuse(&Status::ok(count.to_string()))
        }
        _ => grpc::refuse(&Status::unauthenticated("")),
    }
}

fn start(budget: &Arc<Clients>, streams_max: u32) -> DuplexStream {
    let (client, server) = duplex(32 << 10);
    let settings =
        Settings { streams_max, keepalive_interval: None, keepalive_timeout: Duration::ZERO };
    let share = Arc::new(budget.share());
    tokio::spawn(async move {
        let handle = |request| handle(request, Arc::clone(&share));
        serve(server, settings, &share, &AtomicBool::new(false), handle).await
    });
    client
}

async fn connect(budget: &Arc<Clients>) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(start(budget, u32::MAX)).await.unwrap();
    tokio::spawn(connection);
    settle().await;
    client
}

/// With a paused clock, this returns once every task is idle.
async fn settle() {
    time::sleep(Duration::from_millis(1)).await;
}

fn open(client: &mut SendRequest<Bytes>, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://server{path}")).body(()).unwrap();
    client.send_request(request, false).unwrap()
}

async fn status(response: ResponseFuture) -> Status {
    Status::from_header_map(response.await.unwrap().headers()).unwrap()
}

fn put_frame(bytes: usize) -> Bytes {
    grpc::encode_response(&PutRequest { value: vec![7; bytes].into(), ..Default::default() })
        .unwrap()
}

async fn put(client: &mut SendRequest<Bytes>, bytes: usize) -> Code {
    let (response, mut body) = open(client, "/put");
    body.send_data(put_frame(bytes), true).unwrap();
    status(response).await.code()
}

/// Sends only the start of `count` puts of 1 MB.
async fn begin_puts(
    client: &mut SendRequest<Bytes>,
    count: usize,
) -> (Vec<ResponseFuture>, Vec<(SendStream<Bytes>, Bytes)>) {
    let frame = put_frame(1_000_000);
    let puts = (0..count).map(|_| {
        let (response, mut body) = open(client, "/put");
        body.send_data(frame.slice(..100), false).unwrap();
        (response, (body, frame.slice(100..)))
    });
    let puts = puts.unzip();
    settle().await;
    puts
}

/// Sends the rest in the worst order: the requests that wait for memory come first.
fn finish_puts(bodies: &mut [(SendStream<Bytes>, Bytes)]) {
    for (body, rest) in bodies.iter_mut().rev() {
        // This fails if the server has rejected the request.
        drop(body.send_data(rest.clone(), true));
    }
}

#[tokio::test(start_paused = true)]
async fn large_puts_beyond_the_budget_of_a_connection_all_succeed() {
    let budget = Clients::with_bytes(BUDGET_BYTES);
    let mut client = connect(&budget).await;
    // The second burst needs everything that the first has reserved.
    for _ in 0..2 {
        let (responses, mut bodies) = begin_puts(&mut client, 70).await;
        let began = Instant::now();
        finish_puts(&mut bodies);
        for status in join_all(responses.into_iter().map(status)).await {
            assert_eq!(status.code(), Code::Ok, "{status}");
        }
        assert!(began.elapsed() < 10 * COMMIT_TIME, "{:?}", began.elapsed());
        assert_eq!(budget.message_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_memory_do_not_delay_small_ones() {
    let budget = Clients::with_bytes(BUDGET_BYTES);
    let mut client = connect(&budget).await;
    let (responses, mut bodies) = begin_puts(&mut client, 500).await;
    // The first 20 stay incomplete, and keep the memory that the rest wait for.
    finish_puts(&mut bodies[20..]);
    settle().await;
    let began = Instant::now();
    assert_eq!(put(&mut client, 100).await, Code::Ok);
    assert!(began.elapsed() < 2 * COMMIT_TIME, "{:?}", began.elapsed());

    finish_puts(&mut bodies[..20]);
    let statuses = join_all(responses.into_iter().map(status)).await;
    let count =
        |message: &str| statuses.iter().filter(|status| status.message() == message).count();
    // 8 MiB are being received, and 16 MiB hold one stream window per waiting request.
    let Failure(rejection) = Refusal::TooManyRequests.into();
    assert_eq!((count(""), count(rejection.message())), (8 + 64, 500 - 72));
}

#[tokio::test(start_paused = true)]
async fn incomplete_messages_of_one_connection_leave_memory_for_others() {
    let budget = Clients::with_bytes(BUDGET_BYTES);
    let _incomplete = begin_puts(&mut connect(&budget).await, 100).await;
    assert_eq!(put(&mut connect(&budget).await, 1_000_000).await, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_while_earlier_ones_arrive_over_a_slow_link() {
    let budget = Clients::with_bytes(BUDGET_BYTES);
    let (responses, mut bodies) = begin_puts(&mut connect(&budget).await, 20).await;
    for _ in 0..10 {
        time::sleep(Duration::from_secs(1)).await;
        for (body, rest) in &mut bodies {
            body.send_data(rest.split_to(1_000), false).unwrap();
        }
    }
    finish_puts(&mut bodies);
    for status in join_all(responses.into_iter().map(status)).await {
        assert_eq!(status.code(), Code::Ok, "{status}");
    }
}

/// Sends a put of 1 MB that takes `time` to arrive.
async fn put_slowly(client: &mut SendRequest<Bytes>, time: Duration) {
    let (mut responses, mut bodies) = begin_puts(client, 1).await;
    time::sleep(time).await;
    finish_puts(&mut bodies);
    assert_eq!(status(responses.remove(0)).await.code(), Code::Ok);
}

/// How much a new request can send without a window update.
async fn stream_window(client: &mut SendRequest<Bytes>) -> usize {
    let (_response, mut body) = open(client, "/blocked");
    let mut sent = 0;
    loop {
        body.reserve_capacity(64 << 10);
        settle().await;
        let capacity = body.capacity();
        if capacity == 0 {
            return sent;
        }
        body.send_data(vec![7; capacity].into(), false).unwrap();
        sent += capacity;
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_client_gets_the_stream_window_that_the_budget_allows() {
    for (budget_mib, millis, window_kib) in
        [(512, 0, 256), (512, 50, 2048), (256, 50, 1024), (64, 50, 256)]
    {
        let mut client = connect(&Clients::with_bytes(budget_mib << 20)).await;
        put_slowly(&mut client, Duration::from_millis(millis)).await;
        assert_eq!(stream_window(&mut client).await, window_kib << 10, "{budget_mib} MiB");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_large_puts_do_not_widen_the_stream_window() {
    let mut client = connect(&Clients::with_bytes(512 << 20)).await;
    let (responses, mut bodies) = begin_puts(&mut client, 2).await;
    time::sleep(Duration::from_millis(50)).await;
    finish_puts(&mut bodies);
    join_all(responses.into_iter().map(status)).await;
    assert_eq!(stream_window(&mut client).await, STREAM_WINDOW_BYTES as usize);
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_charged_for_a_wide_window_and_block_nothing() {
    let mut client = connect(&Clients::with_bytes(128 << 20)).await;
    put_slowly(&mut client, Duration::from_millis(50)).await;
    let (responses, mut bodies) = begin_puts(&mut client, 100).await;
    finish_puts(&mut bodies[16..]);
    settle().await;
    assert_eq!(put(&mut client, 100).await, Code::Ok);
    finish_puts(&mut bodies[..16]);
    let statuses = join_all(responses.into_iter().map(status)).await;
    // 16 MiB are being received, and 32 MiB hold 512 KiB per waiting request.
    assert_eq!(statuses.iter().filter(|status| status.code() == Code::Ok).count(), 16 + 64);
}

/// Go's client sends each lease renewal in its own frame.
#[tokio::test(start_paused = true)]
async fn many_small_frames_wait_for_a_blocked_handler() {
    let (response, mut body) =
        open(&mut connect(&Clients::with_bytes(512 << 20)).await, "/blocked");
    for _ in 0..30_000 {
        body.send_data(Bytes::from_static(&[7; 15]), false).unwrap();
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(status(response).await.message(), "450000");
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

async fn connect_raw(streams_max: u32) -> DuplexStream {
    let mut socket = start(&Clients::with_bytes(512 << 20), streams_max);
    socket.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
    socket
}

/// Returns the type, the stream and the payload of the next frame.
async fn read_frame(socket: &mut (impl AsyncRead + Unpin)) -> (u8, u32, Vec<u8>) {
    let [a, b, c, kind] = socket.read_u32().await.unwrap().to_be_bytes();
    let (_flags, stream) = (socket.read_u8().await.unwrap(), socket.read_u32().await.unwrap());
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    socket.read_exact(&mut payload).await.unwrap();
    (kind, stream, payload)
}

/// The message of a request is often in flight when the server rejects it.
#[tokio::test(start_paused = true)]
async fn late_data_of_many_rejected_requests_does_not_close_the_connection() {
    let mut socket = connect_raw(u32::MAX).await;
    let mut previous = Vec::new();
    for batch in 0..12 {
        let streams: Vec<u32> = (batch * 250..(batch + 1) * 250).map(|it| 2 * it + 1).collect();
        let late = previous.iter().flat_map(|stream| frame(DATA, 1, *stream, &[0; 5]));
        let requests = streams.iter().flat_map(|stream| frame(HEADERS, 4, *stream, REJECTED));
        socket.write_all(&late.chain(requests).collect::<Vec<_>>()).await.unwrap();
        let mut responses = 0;
        while responses < streams.len() {
            let (kind, _, payload) = read_frame(&mut socket).await;
            assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
            responses += usize::from(kind == HEADERS);
        }
        previous = streams;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_no_responses_is_throttled_until_it_does() {
    const REQUESTS: u32 = 5_000;
    let (mut reader, mut writer) = tokio::io::split(connect_raw(u32::MAX).await);
    // An unknown frame type, which pads each request and gets no response.
    let padding = frame(0xff, 0, 0, &[0; 200]);
    let mut sent = tokio::spawn(async move {
        for stream in (0..REQUESTS).map(|number| 2 * number + 1) {
            let request = [&frame(HEADERS, 4, stream, REJECTED)[..], &padding].concat();
            writer.write_all(&request).await.unwrap();
        }
        writer
    });
    assert!(time::timeout(Duration::from_secs(1), &mut sent).await.is_err());
    let mut responses = 0;
    while responses < REQUESTS {
        responses += u32::from(read_frame(&mut reader).await.0 == HEADERS);
    }
}

/// grpc-java's OkHttp transport reads the setting as a signed integer.
#[tokio::test(start_paused = true)]
async fn the_advertised_stream_limit_fits_in_31_bits() {
    const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
    for (configured, expected) in
        [(u32::MAX, None), (u32::MAX - 1, Some(u32::MAX / 2)), (100, Some(100))]
    {
        let (kind, _, payload) = read_frame(&mut connect_raw(configured).await).await;
        assert_eq!(kind, SETTINGS);
        let value = payload.chunks(6).find_map(|it| it.strip_prefix(&MAX_CONCURRENT_STREAMS));
        assert_eq!(value.map(|it| u32::from_be_bytes(it.try_into().unwrap())), expected);
    }
}
