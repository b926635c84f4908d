//! Detects an HTTP/1 client that disconnects while it waits for a lock, an election or events.
//!
//! HTTP/1 cancels a request by closing the connection. That is indistinguishable from a half-close,
//! so hyper is configured to ignore it. Requests that can wait indefinitely check for it here.
//! Otherwise a disconnected client could acquire a lock and never release it.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncBufRead as _, AsyncRead, BufReader, ReadBuf};

/// The read half of a connection. All handles are polled by the connection's task.
#[derive(Debug)]
pub(crate) struct HangUpReader<R>(Arc<Mutex<Shared<R>>>);

#[derive(Debug)]
struct Shared<R> {
    /// Provides one byte of lookahead. Ordinary reads bypass such a small buffer.
    socket: BufReader<R>,
    is_armed: bool,
}

impl<R: AsyncRead + Unpin> HangUpReader<R> {
    pub(crate) fn new(socket: R) -> Self {
        let socket = BufReader::with_capacity(1, socket);
        Self(Arc::new(Mutex::new(Shared { socket, is_armed: false })))
    }

    /// Another handle of the same connection.
    pub(crate) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Sets whether EOF cancels the current request.
    pub(crate) fn set_armed(&self, is_armed: bool) {
        self.lock().is_armed = is_armed;
    }

    /// Completes on EOF while armed. Must be polled after the connection, which arms it.
    pub(crate) async fn hung_up(&self) {
        poll_fn(|cx| {
            let mut shared = self.lock();
            // A buffered byte belongs to a request, and hyper will read it.
            if !shared.is_armed || !shared.socket.buffer().is_empty() {
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut shared.socket).poll_fill_buf(cx)) {
                Ok([]) | Err(_) => Poll::Ready(()),
                Ok(_) => {
                    cx.waker().wake_by_ref(); // hyper may be waiting for it
                    Poll::Pending
                }
            }
        })
        .await;
    }

    fn lock(&self) -> MutexGuard<'_, Shared<R>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for HangUpReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().socket).poll_read(cx, buf)
    }
}
