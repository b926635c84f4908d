//! Stops reading from a client that does not read.
//!
//! Any small frame can make `h2` queue a response or a reset, and that queue has no limit. While
//! the socket accepts no output, input is therefore limited to an allowance. Bytes that the client
//! does read replenish it, so a long download over a slow link does not block requests.

use std::{
    io::{self, IoSlice},
    mem,
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const ALLOWANCE_BYTES: usize = 256 << 10;

/// What a [`Throttle`] reports to the task that polls it.
#[derive(Default)]
pub(super) struct Activity {
    /// Set whenever bytes are read.
    pub(super) has_input: AtomicBool,
    /// The bytes read while blocked, minus the bytes written since.
    pub(super) spent: AtomicUsize,
}

/// A socket whose two directions are polled by the same task.
pub(super) struct Throttle<'a, T> {
    io: T,
    activity: &'a Activity,
    /// Whether the last write returned `Pending`.
    is_blocked: bool,
    /// Whether a read waits for a write.
    is_paused: bool,
}

impl<'a, T> Throttle<'a, T> {
    pub(super) fn new(io: T, activity: &'a Activity) -> Self {
        Self { io, activity, is_blocked: false, is_paused: false }
    }

    fn on_write(&mut self, written: &Poll<io::Result<usize>>, cx: &Context<'_>) {
        self.is_blocked = written.is_pending();
        if let Poll::Ready(Ok(count)) = written {
            let spent = &self.activity.spent;
            spent.store(spent.load(Relaxed).saturating_sub(*count), Relaxed);
            if mem::take(&mut self.is_paused) {
                cx.waker().wake_by_ref();
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Throttle<'_, T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_blocked && ALLOWANCE_BYTES <= self.activity.spent.load(Relaxed) {
            self.is_paused = true;
            return Poll::Pending;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        let count = buf.filled().len() - before;
        if 0 < count {
            self.activity.has_input.store(true, Relaxed);
        }
        if self.is_blocked {
            self.activity.spent.fetch_add(count, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Throttle<'_, T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.on_write(&written, cx);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.on_write(&written, cx);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
