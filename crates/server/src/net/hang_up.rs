//! Notices an HTTP/1 client that hangs up while it waits for a lock, an election or events.
//!
//! HTTP/1 cancels a call by closing the connection. That looks the same as a script that closes its
//! sending side after the request and reads on, so hyper is told not to look for it. That suits calls that
//! end by themselves. For the others it is looked for here: a client that has given up would otherwise
//! be granted a lock that it never releases.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncBufRead as _, AsyncRead, BufReader, ReadBuf};

/// The receiving side of a connection. All handles are polled by the connection's one task.
#[derive(Debug)]
pub(crate) struct HangUpReader<R>(Arc<Mutex<Shared<R>>>);

#[derive(Debug)]
struct Shared<R> {
    /// Looks one byte ahead. Ordinary reads pass by a buffer that small.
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

    /// Sets whether the end of the input cancels the current call.
    pub(crate) fn set_armed(&self, is_armed: bool) {
        self.lock().is_armed = is_armed;
    }

    /// Waits until the input ends while it is armed. To be polled after the connection, which arms it.
    pub(crate) async fn hung_up(&self) {
        poll_fn(|cx| {
            let mut shared = self.lock();
            // A byte that waits is of a request, and hyper will read it.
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
