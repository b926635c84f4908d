//! The parts of a handshake that must work without a socket.

use std::{
    io::{self, Cursor},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use crate::error::has_sent_alert;

/// The start of a TLS handshake record. A plaintext peer message starts with its length, whose
/// second byte is never 3.
pub(crate) const TLS_RECORD: [u8; 2] = [0x16, 3];

/// How long a rejected client has to read the alert and close the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// rustls reads only 4 KiB at a time.
const READ_BYTES: usize = 64 << 10;

pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Boxing compiles the handshakes once for all types of streams.
pub(crate) type BoxStream = Box<dyn ByteStream>;

/// Prepares a stream for carrying TLS.
pub(crate) fn buffered(stream: BoxStream) -> BoxStream {
    Box::new(BufReader::with_capacity(READ_BYTES, stream))
}

/// How a server treats an incoming stream. No input has been consumed.
pub(crate) enum Opening {
    PlainText(BoxStream),
    Tls(BoxStream),
}

impl Opening {
    pub(crate) async fn read(mut stream: BoxStream, allows_plain_text: bool) -> io::Result<Self> {
        if !allows_plain_text {
            return Ok(Self::Tls(buffered(stream)));
        }
        let mut first = [0; 2];
        stream.read_exact(&mut first).await?;
        let (reader, writer) = tokio::io::split(stream);
        let stream = Box::new(tokio::io::join(Cursor::new(first).chain(reader), writer));
        Ok(if first == TLS_RECORD { Self::Tls(buffered(stream)) } else { Self::PlainText(stream) })
    }
}

/// Closes a connection whose handshake has failed with `error`. After an alert, it drains the input
/// in the background. Closing with unread input would reset the connection, and the remote host could
/// lose the alert.
pub(crate) fn close_after_alert(mut stream: impl ByteStream + 'static, error: &io::Error) {
    if has_sent_alert(error) {
        tokio::spawn(timeout(DRAIN_TIMEOUT, async move {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        }));
    }
}
