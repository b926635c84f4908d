//! Explains to an HTTP or gRPC client why a port does not serve it.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Whether `received` starts like an HTTP request, including the preface of HTTP/2. The second byte
/// of a peer handshake or a TLS record is at most 3.
pub(super) fn is_http(received: &[u8]) -> bool {
    received.first_chunk::<2>().is_some_and(|start| start.iter().all(u8::is_ascii_uppercase))
}

/// Whether an HTTP `request` is one that the members of an etcd cluster send to each other.
pub(super) fn is_from_etcd(request: &[u8]) -> bool {
    let path = request.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    let prefixes = ["/raft", "/members", "/version", "/downgrade/", "/leases"];
    prefixes.iter().any(|prefix| path.starts_with(prefix.as_bytes()))
}

/// Why a client is rejected, for each version of HTTP.
#[derive(Clone, Copy, Debug)]
pub struct HttpRejection {
    /// The body of an HTTP/1 response with status 400.
    pub body: &'static str,
    /// The error code of an HTTP/2 `GOAWAY` frame (RFC 9113, 7).
    pub goaway_code: u8,
    /// The debug data of that frame, which gRPC clients display.
    pub goaway_reason: &'static str,
}

impl HttpRejection {
    /// Responds in the HTTP version of `received`, and waits until the client closes the connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection does, or if the reason exceeds 247 bytes.
    pub async fn send<S>(self, stream: &mut S, received: &[u8]) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let response = if received.starts_with(b"PRI ") {
            let length = u8::try_from(8 + self.goaway_reason.len()).map_err(io::Error::other)?;
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let goaway = [0, 0, length, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, self.goaway_code];
            [&settings[..], &goaway, self.goaway_reason.as_bytes()].concat()
        } else {
            format!("HTTP/1.0 400 Bad Request\r\n\r\n{}\n", self.body).into_bytes()
        };
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        // Closing with unread input would reset the connection and discard the response.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? != 0 {}
        Ok(())
    }
}
