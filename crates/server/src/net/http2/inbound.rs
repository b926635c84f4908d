//! Receives request bodies, whether or not their handlers are reading.
//!
//! `h2` queues each DATA frame separately, at about 256 bytes each, so its flow control does not
//! bound memory. A pump therefore moves the frames of each open body into one buffer.
//!
//! `h2` also releases the stream window and the connection window together. A request that waits
//! for memory must keep its stream window closed, but must not use up the connection window that
//! admitted requests need. Such a request *parks* its unread bytes, and the connection window grows
//! by the same amount. The caller reserves memory for what it parks.
//!
//! The stream window of a connection can be widened, but never narrowed again: `h2` sends no update
//! for a window that has become negative.

use std::{
    future::poll_fn,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};

use super::{FRAME_BYTES, STREAM_WINDOW_BYTES};
use crate::{
    memory::clients::{Kept, Purpose, Share},
    net::request_body::RequestBody,
};

/// The flow control windows that the bodies of one connection need.
#[derive(Debug)]
pub(super) struct Windows {
    parked_bytes: AtomicUsize,
    stream_bytes: AtomicU32,
    share: Share,
}

/// The handler's end of a body that is still arriving.
#[derive(Debug)]
pub(crate) struct Inbound(Arc<Mutex<Shared>>);

/// The connection's end of such a body.
pub(super) struct Pump(Arc<Mutex<Shared>>);

/// A stream and its unread data.
#[derive(Debug)]
struct Buffer {
    /// `None` once the handler has dropped the body.
    stream: Option<RecvStream>,
    /// The first unread frame, which is not copied.
    first: Bytes,
    /// All unread frames, if there is more than one.
    joined: BytesMut,
    /// The bytes that count against the flow control windows.
    unreleased: usize,
    /// Set once no more data will arrive.
    end: Option<Result<(), h2::Error>>,
}

#[derive(Debug)]
struct Shared {
    buffer: Buffer,
    parked_max: usize,
    /// This stream's part of the connection's parked bytes.
    parked: usize,
    /// Covers the unread bytes that are not parked.
    memory: Kept,
    connection: Arc<Windows>,
    reader: Option<Waker>,
    pump: Option<Waker>,
}

/// Returns the body of a new request, and a pump unless it is small and has arrived completely.
pub(super) fn open(stream: RecvStream, connection: &Arc<Windows>) -> (RequestBody, Option<Pump>) {
    let (first, joined) = Default::default();
    let mut buffer = Buffer { stream: Some(stream), first, joined, unreleased: 0, end: None };
    buffer.fill(&mut Context::from_waker(Waker::noop()));
    if matches!(buffer.end, Some(Ok(()))) && buffer.len() <= FRAME_BYTES {
        let data = buffer.take();
        buffer.release();
        return (RequestBody::Complete(data), None);
    }
    let memory = connection.share.charge_used(Purpose::Large, buffer.unreleased);
    let connection = Arc::clone(connection);
    let shared =
        Shared { buffer, parked_max: 0, parked: 0, memory, connection, reader: None, pump: None };
    let shared = Arc::new(Mutex::new(shared));
    (RequestBody::Http2(Inbound(Arc::clone(&shared))), Some(Pump(shared)))
}

impl Windows {
    pub(super) fn new(share: &Share) -> Arc<Self> {
        Arc::new(Self {
            parked_bytes: 0.into(),
            stream_bytes: STREAM_WINDOW_BYTES.into(),
            share: share.clone(),
        })
    }

    pub(super) fn parked_bytes(&self) -> usize {
        self.parked_bytes.load(Relaxed)
    }

    pub(super) fn stream_bytes(&self) -> u32 {
        self.stream_bytes.load(Relaxed)
    }
}

impl Buffer {
    /// Takes every frame that `h2` has queued.
    fn fill(&mut self, cx: &mut Context<'_>) {
        let Some(stream) = &mut self.stream else { return };
        while self.end.is_none() {
            let Poll::Ready(frame) = stream.poll_data(cx) else { return };
            match frame {
                Some(Ok(data)) => {
                    self.unreleased += data.len();
                    if self.first.is_empty() && self.joined.is_empty() {
                        self.first = data;
                    } else if !data.is_empty() {
                        self.joined.extend_from_slice(&mem::take(&mut self.first));
                        self.joined.extend_from_slice(&data);
                    }
                    self.end = stream.is_end_stream().then_some(Ok(()));
                }
                // NO_ERROR stops the request body without failing it (RFC 9113, 8.1).
                Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => {
                    self.end = Some(Err(error));
                }
                Some(Err(_)) | None => self.end = Some(Ok(())),
            }
        }
    }

    fn len(&self) -> usize {
        self.first.len() + self.joined.len()
    }

    fn take(&mut self) -> Bytes {
        if self.joined.is_empty() {
            mem::take(&mut self.first)
        } else {
            mem::take(&mut self.joined).freeze()
        }
    }

    /// Lets the client send as much as has been taken.
    fn release(&mut self) {
        let taken = self.unreleased - self.len();
        self.unreleased -= taken;
        if let Some(stream) = self.stream.as_mut().filter(|_| 0 < taken) {
            // This fails only if the stream was reset, which releases its capacity too.
            drop(stream.flow_control().release_capacity(taken));
        }
    }
}

impl Shared {
    fn update_parked(&mut self) {
        let parked = self.buffer.unreleased.min(self.parked_max);
        let before = mem::replace(&mut self.parked, parked);
        if before != parked {
            // The sum wraps around if this is a decrease.
            self.connection.parked_bytes.fetch_add(parked.wrapping_sub(before), Relaxed);
        }
        self.update_memory();
    }

    fn update_memory(&mut self) {
        self.memory.resize(self.buffer.unreleased.saturating_sub(self.parked));
    }

    fn release(&mut self) {
        self.buffer.release();
        self.update_memory();
    }

    fn wake_reader(&mut self) {
        let is_ready = 0 < self.buffer.len() || self.buffer.end.is_some();
        if let Some(reader) = self.reader.take_if(|_| is_ready) {
            reader.wake();
        }
    }

    /// This also makes the connection update its window.
    fn wake_pump(&mut self) {
        if let Some(pump) = self.pump.take() {
            pump.wake();
        }
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inbound {
    /// Returns all unread data. It counts against the stream window until it is released or this is
    /// called again, so the handler and the buffer together hold at most one window.
    pub(crate) fn poll_data(&self, cx: &Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut shared = lock(&self.0);
        shared.release();
        let buffer = &mut shared.buffer;
        if 0 < buffer.len() {
            return Poll::Ready(Some(Ok(buffer.take())));
        }
        if let Some(end) = &mut buffer.end {
            return Poll::Ready(mem::replace(end, Ok(())).err().map(Err));
        }
        shared.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(crate) fn release(&self) {
        lock(&self.0).release();
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        let buffer = &lock(&self.0).buffer;
        buffer.len() == 0 && matches!(buffer.end, Some(Ok(())))
    }

    pub(crate) fn window_bytes(&self) -> u32 {
        lock(&self.0).connection.stream_bytes()
    }

    /// Raises the stream window of the whole connection.
    pub(crate) fn widen(&self, bytes: u32) {
        let connection = &lock(&self.0).connection;
        // A request that is parked has reserved memory only for the current window.
        if connection.parked_bytes() == 0 {
            connection.stream_bytes.fetch_max(bytes, Relaxed);
        }
    }

    /// Exempts up to `bytes_max` unread bytes from the connection window.
    pub(crate) fn park(&self, bytes_max: usize) {
        let mut shared = lock(&self.0);
        shared.parked_max = bytes_max;
        shared.update_parked();
        shared.wake_pump();
    }
}

impl Drop for Inbound {
    fn drop(&mut self) {
        let mut shared = lock(&self.0);
        shared.parked_max = 0;
        shared.update_parked();
        drop(shared.buffer.take());
        shared.release();
        shared.buffer.stream = None;
        shared.wake_pump();
    }
}

impl Pump {
    /// Runs until the body ends or its handler drops it.
    pub(super) async fn run(self) {
        poll_fn(|cx| {
            let mut shared = lock(&self.0);
            shared.buffer.fill(cx);
            shared.update_parked();
            shared.wake_reader();
            if shared.buffer.end.is_some() || shared.buffer.stream.is_none() {
                return Poll::Ready(());
            }
            shared.pump = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Pump {
    /// The task of a streaming RPC can outlive its connection.
    fn drop(&mut self) {
        let mut shared = lock(&self.0);
        shared.buffer.end.get_or_insert_with(|| Err(Reason::CANCEL.into()));
        shared.wake_reader();
    }
}
