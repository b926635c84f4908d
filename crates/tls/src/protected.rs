//! An established TLS connection.
//!
//! In TLS 1.3, a client finishes its handshake before the server has verified the client's
//! certificate. A rejection arrives later, as an alert instead of the first response, and possibly
//! after a write has already failed.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsStream;

/// An established TLS connection. If the remote host rejects the local certificate, reads and
/// writes fail with the reason.
#[doc(alias("TlsStream", "encrypted"))]
#[derive(Debug)]
pub struct Protected<S = TcpStream> {
    stream: TlsStream<S>,
    explain_alert: fn(io::Error) -> io::Error,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Protected<S> {
    /// `explain_alert` replaces a received alert with its cause.
    pub(crate) fn new(
        stream: impl Into<TlsStream<S>>,
        explain_alert: fn(io::Error) -> io::Error,
    ) -> Self {
        Self { stream: stream.into(), explain_alert }
    }

    pub(crate) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.stream.get_ref().1.peer_certificates()
    }

    /// Returns the cause of a failed write. A received alert is more informative than a closed
    /// connection. Received application data remains available for reading.
    fn reason(&mut self, cx: &mut Context<'_>, error: io::Error) -> io::Error {
        match Pin::new(&mut self.stream).poll_fill_buf(cx) {
            Poll::Ready(Err(alert)) => (self.explain_alert)(alert),
            Poll::Ready(Ok(_)) | Poll::Pending => error,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Protected<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        Pin::new(&mut this.stream).poll_read(cx, buf).map_err(this.explain_alert)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Protected<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(cx, bytes));
        Poll::Ready(written.map_err(|error| this.reason(cx, error)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices));
        Poll::Ready(written.map_err(|error| this.reason(cx, error)))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = ready!(Pin::new(&mut this.stream).poll_flush(cx));
        Poll::Ready(flushed.map_err(|error| this.reason(cx, error)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
