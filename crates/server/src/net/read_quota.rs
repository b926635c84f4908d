//! Limits how much input one connection processes before other tasks run.
//!
//! `h2` reads until the socket is empty. Flow control and the stream limit do not restrain a client
//! that cancels its requests, so a single poll could run thousands of requests ahead of Raft and all other clients.
//!
//! This is deficit round robin: each poll of the connection's task (a turn) pays for a fixed number of
//! HTTP/2 frames, and the connection reads no more while it is in debt. Counting frames instead of
//! bytes leaves large values unaffected. hyper already yields between HTTP/1 requests.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

use crate::net::http2_fields::{HEAD_LEN, PREFACE};

/// A unary request takes two or three frames.
const FRAMES_PER_TURN: usize = 512;

/// A cancellation counts as this many frames, because the work that preceded it is wasted.
const RESET_COST: usize = 32;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const CONTINUATION: u8 = 9;

const END_HEADERS: u8 = 0x4;

/// The state that a connection's task shares with its [`QuotaReader`].
#[derive(Debug, Default)]
pub(crate) struct ReadQuota {
    /// The cost of the frames that no earlier turn has paid for.
    spent: AtomicUsize,
    is_established: AtomicBool,
    /// See [`Unparsed`].
    http1_bytes: AtomicUsize,
    block_bytes: AtomicUsize,
    block_bytes_max: AtomicUsize,
}

/// Input that may be in memory although it is not part of a request yet.
pub(crate) struct Unparsed {
    /// The HTTP/1 input since the previous call of [`ReadQuota::take_unparsed`].
    pub(crate) http1_bytes: usize,
    /// The frames of an HTTP/2 header block whose last frame is missing.
    pub(crate) block_bytes: usize,
    /// The largest value that `block_bytes` has had.
    pub(crate) block_bytes_max: usize,
}

/// The read half of a connection, which must be polled within [`ReadQuota::run`].
#[derive(Debug)]
pub(crate) struct QuotaReader<R> {
    inner: R,
    quota: Arc<ReadQuota>,
    position: Position,
    /// Input that was read from the socket and is left for later turns.
    deferred: Bytes,
}

/// Where the next input byte belongs.
#[derive(Debug)]
enum Position {
    Preface { matched: usize },
    Head { bytes: [u8; HEAD_LEN], filled: usize },
    Payload { remaining: usize, is_reset: bool, ends_block: bool },
    Http1,
}

impl ReadQuota {
    pub(crate) fn reader<R>(self: &Arc<Self>, inner: R) -> QuotaReader<R> {
        QuotaReader {
            inner,
            quota: Arc::clone(self),
            position: Position::Preface { matched: 0 },
            deferred: Bytes::new(),
        }
    }

    /// Drives a connection, starting a new turn at each poll.
    pub(crate) async fn run<F: Future + Unpin>(&self, mut connection: F) -> F::Output {
        poll_fn(|cx| {
            self.spent.store(self.spent.load(Relaxed).saturating_sub(FRAMES_PER_TURN), Relaxed);
            Pin::new(&mut connection).poll(cx)
        })
        .await
    }

    /// Whether the client has sent the HTTP/2 preface and its first frame, or has begun to send HTTP/1.
    pub(crate) fn is_established(&self) -> bool {
        self.is_established.load(Relaxed)
    }

    /// Only the connection's task uses the counters, so they need no atomic updates.
    pub(crate) fn take_unparsed(&self) -> Unparsed {
        let http1_bytes = self.http1_bytes.load(Relaxed);
        self.http1_bytes.store(0, Relaxed);
        Unparsed {
            http1_bytes,
            block_bytes: self.block_bytes.load(Relaxed),
            block_bytes_max: self.block_bytes_max.load(Relaxed),
        }
    }
}

impl<R> QuotaReader<R> {
    /// Follows the frame boundaries in `input` and charges for each frame. Returns how many bytes
    /// belong to this turn.
    ///
    /// A turn ends right after a cancellation if possible. Pausing between a request and its
    /// cancellation would execute the request.
    fn charge(&mut self, mut input: &[u8]) -> usize {
        const FRAME_START: Position = Position::Head { bytes: [0; HEAD_LEN], filled: 0 };
        let (length, mut spent) = (input.len(), self.quota.spent.load(Relaxed));
        loop {
            let mut take = |wanted: usize| {
                let taken;
                (taken, input) = input.split_at(wanted.min(input.len()));
                taken
            };
            self.position = match &mut self.position {
                Position::Preface { matched } => {
                    let expected = &PREFACE[*matched..];
                    let taken = take(expected.len());
                    *matched += taken.len();
                    match expected.strip_prefix(taken) {
                        None => Position::Http1,
                        Some([]) => FRAME_START,
                        Some(_) => break,
                    }
                }
                Position::Head { bytes, filled } => {
                    let taken = take(HEAD_LEN - *filled);
                    bytes[*filled..][..taken.len()].copy_from_slice(taken);
                    *filled += taken.len();
                    if *filled < HEAD_LEN {
                        break;
                    }
                    let [a, b, c, kind, flags, ..] = *bytes;
                    let is_reset = kind == RST_STREAM;
                    spent += if is_reset { RESET_COST } else { 1 };
                    let remaining = u32::from_be_bytes([0, a, b, c]) as usize;
                    let is_block = matches!(kind, HEADERS | CONTINUATION);
                    let ends_block = is_block && flags & END_HEADERS != 0;
                    if is_block && !ends_block {
                        let before = self.quota.block_bytes.fetch_add(remaining, Relaxed);
                        self.quota.block_bytes_max.fetch_max(before + remaining, Relaxed);
                    }
                    Position::Payload { remaining, is_reset, ends_block }
                }
                Position::Payload { remaining, is_reset, ends_block } => {
                    *remaining -= take(*remaining).len();
                    if 0 < *remaining {
                        break;
                    }
                    self.quota.is_established.store(true, Relaxed);
                    if *ends_block {
                        self.quota.block_bytes.store(0, Relaxed);
                    }
                    if *is_reset && FRAMES_PER_TURN <= spent {
                        self.position = FRAME_START;
                        break;
                    }
                    FRAME_START
                }
                Position::Http1 => {
                    self.quota.is_established.store(true, Relaxed);
                    self.quota.http1_bytes.fetch_add(length, Relaxed);
                    return length;
                }
            };
        }
        self.quota.spent.store(spent, Relaxed);
        length - input.len()
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for QuotaReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if FRAMES_PER_TURN <= self.quota.spent.load(Relaxed) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !self.deferred.is_empty() {
            let input = std::mem::take(&mut self.deferred);
            let count = self.charge(&input[..input.len().min(buf.remaining())]);
            buf.put_slice(&input[..count]);
            if count < input.len() {
                self.deferred = input.slice(count..);
            }
            return Poll::Ready(Ok(()));
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        let end = start + self.charge(&buf.filled()[start..]);
        if end < buf.filled().len() {
            self.deferred = Bytes::copy_from_slice(&buf.filled()[end..]);
            buf.set_filled(end);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Cursor, pin::pin};

    use tokio::io::{AsyncReadExt as _, duplex, join, sink};

    use super::*;
    use crate::net::http2;

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn preface() -> Vec<u8> {
        [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()
    }

    #[test]
    fn frames_cost_the_same_however_they_are_split() {
        let data = frame(DATA, 0, 1, &[RST_STREAM; 300]);
        let input = [preface(), data, frame(RST_STREAM, 0, 1, &[0; 4])].concat();
        for size in 1..=input.len() {
            let mut reader = Arc::<ReadQuota>::default().reader(());
            input.chunks(size).for_each(|chunk| assert_eq!(reader.charge(chunk), chunk.len()));
            assert_eq!(reader.quota.spent.load(Relaxed), 2 + RESET_COST, "{size}");
        }
    }

    #[test]
    fn a_connection_is_established_once_the_protocol_has_started() {
        for input in [&preface()[..], b"G", b"PO"] {
            let mut reader = Arc::<ReadQuota>::default().reader(());
            for byte in input.chunks(1) {
                assert!(!reader.quota.is_established());
                reader.charge(byte);
            }
            assert!(reader.quota.is_established());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_requests_are_spread_over_many_turns() {
        const REQUESTS: u32 = 5_000;
        let mut input = preface();
        for stream in (0..REQUESTS).map(|number| 2 * number + 1) {
            input.extend(frame(HEADERS, 0x5, stream, b"\x82\x86\x84\x01\x01x")); // GET http://x/
            input.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        }
        let (stays_open, _client) = duplex(1);
        let quota = Arc::<ReadQuota>::default();
        let socket = join(quota.reader(Cursor::new(input).chain(stays_open)), sink());
        let accepted = AtomicUsize::new(0);
        let settings = http2::Settings {
            streams_max: u32::MAX,
            keepalive_interval: None,
            keepalive_timeout: std::time::Duration::ZERO,
        };
        let is_closing = AtomicBool::new(false);
        let share = crate::memory::clients::Share::detached();
        let connection = pin!(http2::serve(socket, settings, &share, &is_closing, |_| {
            accepted.fetch_add(1, Relaxed);
            async { http::Response::new(String::new()) }
        }));
        let mut connection = pin!(quota.run(connection));
        let mut turns = Vec::new();
        poll_fn(|cx| {
            assert!(connection.as_mut().poll(cx).is_pending());
            turns.push(accepted.swap(0, Relaxed));
            let is_done = turns.iter().sum::<usize>() == REQUESTS as usize;
            if is_done { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let busiest = turns.into_iter().max().unwrap();
        assert!(busiest <= 20, "{busiest} requests in one turn");
    }
}
