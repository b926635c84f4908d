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

use crate::error::explain_alert;

/// An established TLS connection. If the remote host rejects the local certificate, reads and
/// writes fail with the reason.
#[doc(alias("TlsStream", "encrypted"))]
#[derive(Debug)]
pub struct Protected(TlsStream<TcpStream>);

impl Protected {
    pub(crate) fn new(stream: impl Into<TlsStream<TcpStream>>) -> Self {
        Self(stream.into())
    }

    pub(crate) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.0.get_ref().1.peer_certificates()
    }

    /// Returns the cause of a failed write. A received alert is more informative than a closed
    /// connection. Received application data remains available for reading.
    fn reason(&mut self, cx: &mut Context<'_>, error: io::Error) -> io::Error {
        match Pin::new(&mut self.0).poll_fill_buf(cx) {
            Poll::Ready(Err(alert)) => explain_alert(alert),
            Poll::Ready(Ok(_)) | Poll::Pending => error,
        }
    }
}

impl AsyncRead for Protected {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_read(cx, buf).map_err(explain_alert)
    }
}

impl AsyncWrite for Protected {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.0).poll_write(cx, bytes));
        Poll::Ready(written.map_err(|error| this.reason(cx, error)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.0).poll_write_vectored(cx, slices));
        Poll::Ready(written.map_err(|error| this.reason(cx, error)))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = ready!(Pin::new(&mut this.0).poll_flush(cx));
        Poll::Ready(flushed.map_err(|error| this.reason(cx, error)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}
