//! Lets two endpoints that allow plaintext agree on it before they verify each other.
//!
//! A client announces its role as an ALPN protocol. A server with the other role closes the
//! connection, as one without TLS would, and the client reconnects in plaintext.

use std::{io, sync::Arc};

use rustls::{ServerConfig, server::Acceptor};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{Accept, LazyConfigAcceptor};

/// Why an endpoint allows plaintext. Endpoints with different roles use plaintext with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MigrationRole {
    /// It is meant to use TLS, and allows plaintext for the peers that do not yet.
    PrefersTls,
    /// It is meant to use plaintext, and supports TLS for the peers that require it. Others may not
    /// trust its certificate.
    PrefersPlainText,
}

impl MigrationRole {
    pub(crate) const fn protocol(self) -> &'static [u8] {
        match self {
            Self::PrefersTls => b"kontiki-prefers-tls",
            Self::PrefersPlainText => b"kontiki-prefers-plaintext",
        }
    }

    const fn other(self) -> Self {
        match self {
            Self::PrefersTls => Self::PrefersPlainText,
            Self::PrefersPlainText => Self::PrefersTls,
        }
    }

    /// Reads the client's first message. Fails if the client has the other role.
    pub(crate) async fn begin_handshake<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        stream: S,
        config: Arc<ServerConfig>,
    ) -> io::Result<Accept<S>> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        if start.client_hello().alpn().into_iter().flatten().any(|it| it == self.other().protocol())
        {
            let why = "only one side has an https:// URL, so the peer will reconnect in plaintext";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why));
        }
        Ok(start.into_stream(config))
    }
}
