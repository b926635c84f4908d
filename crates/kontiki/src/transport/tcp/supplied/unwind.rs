//! Turns the panic of an application's stream into an error. It would otherwise end the task that
//! reconnects to the peer.

use std::{
    io::{self, IoSlice},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct CatchUnwind<S> {
    stream: Pin<Box<S>>,
    has_panicked: bool,
}

impl<S> CatchUnwind<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream: Box::pin(stream), has_panicked: false }
    }

    fn poll<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // The stream is never polled again, so its broken state is not observed.
        if !self.has_panicked
            && let Ok(polled) = catch_unwind(AssertUnwindSafe(|| poll(self.stream.as_mut())))
        {
            return polled;
        }
        self.has_panicked = true;
        Poll::Ready(Err(io::Error::other("the supplied stream has panicked")))
    }
}

impl<S: AsyncRead> AsyncRead for CatchUnwind<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_read(cx, buf))
    }
}

impl<S: AsyncWrite> AsyncWrite for CatchUnwind<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_shutdown(cx))
    }
}
