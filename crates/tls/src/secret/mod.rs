//! Mutual TLS whose keys are derived from a shared secret.
//!
//! Both sides present a raw Ed25519 public key (RFC 7250) in TLS 1.3, and accept only the keys that
//! their own secrets yield. Such a key has neither a name nor a validity period.

mod key;
mod pinned;

use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    net::Ipv4Addr,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    AlertDescription, CertificateError, ClientConfig, InvalidMessage, PeerIncompatible,
    ServerConfig,
    client::{AlwaysResolvesClientRawPublicKeys, Resumption},
    crypto::{CryptoProvider, ring},
    pki_types::ServerName,
    server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage},
    sign::CertifiedKey,
    version::TLS13,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use self::pinned::PinnedKeys;
use crate::{
    Protected,
    error::{as_rustls, is_no_tls},
    streams::{BoxStream, Opening, buffered, close_after_alert},
};

/// A larger file is not a secret, and may be endless.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A secret that the members of a cluster share. It authenticates and encrypts their connections
/// with TLS 1.3, without certificates, host names or correct clocks.
///
/// **Anyone who can connect can test guesses offline, so the secret must be long and random.** Create
/// it with `openssl rand -hex 32`, and use it for nothing else. Everyone who has it can act as any
/// member.
///
/// ```
/// use kontiki_tls::{Secret, SecretError};
///
/// /// The first step of a rotation.
/// fn load() -> Result<Secret, SecretError> {
///     Ok(Secret::from_file("old.secret")?.also_accept(&Secret::from_file("new.secret")?))
/// }
/// ```
#[doc(alias("psk", "pre_shared_key", "keyfile", "password"))]
#[derive(Clone)]
pub struct Secret {
    /// A signing key is immutable, although its trait does not say so.
    own: Arc<AssertUnwindSafe<Arc<CertifiedKey>>>,
    accepted: PinnedKeys,
    allows_plain_text: bool,
}

/// An unusable secret. No error contains any part of it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The file cannot be read.
    #[error("cannot read the secret from {}", path.display())]
    #[non_exhaustive]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The secret has fewer than 32 characters, or fewer than 8 different ones.
    #[error(
        "the secret is too easy to guess; it needs at least 32 random characters, so create one with \
         `openssl rand -hex 32`"
    )]
    Weak,
    /// The secret is binary data, or text in another encoding than UTF-8.
    #[error("the secret is not UTF-8 text; create one with `openssl rand -hex 32`")]
    NotText,
}

impl Secret {
    /// Uses the text `secret`. Whitespace and a byte order mark are ignored.
    ///
    /// # Errors
    ///
    /// Fails if the secret is not text, or has fewer than 32 characters. A longer one that is not
    /// random is usually not detected.
    pub fn new(secret: impl AsRef<[u8]>) -> Result<Self, SecretError> {
        let own = Arc::new(key::derive(secret.as_ref())?);
        let accepted = PinnedKeys(own.cert.clone());
        Ok(Self { own: Arc::new(AssertUnwindSafe(own)), accepted, allows_plain_text: false })
    }

    /// Like [`new`](Self::new), with the contents of a file. The file is read once, which blocks.
    ///
    /// # Errors
    ///
    /// Also fails if the file is unreadable or exceeds 64 KiB.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        let mut text = Vec::new();
        let read = File::open(path).and_then(|file| {
            let bytes = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text)?;
            if FILE_BYTES_MAX < bytes as u64 {
                Err(io::ErrorKind::FileTooLarge.into())
            } else {
                Ok(())
            }
        });
        read.map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
        Self::new(text)
    }

    /// Also accepts peers that present `other`. This endpoint keeps presenting its own secret.
    ///
    /// To rotate a secret, restart all members three times, one member at a time: with
    /// `old.also_accept(&new)`, with `new.also_accept(&old)`, and with `new` alone.
    #[must_use]
    pub fn also_accept(mut self, other: &Self) -> Self {
        self.accepted.0.extend(other.accepted.0.iter().cloned());
        self
    }

    /// Accepts plaintext connections, and falls back to plaintext if a peer has no secret. **Anyone
    /// can then connect.** Use this only while enabling the secret one member at a time.
    #[must_use]
    pub fn allow_plain_text(mut self) -> Self {
        self.allows_plain_text = true;
        self
    }

    /// Returns whether plaintext connections are also allowed.
    #[must_use]
    pub fn allows_plain_text(&self) -> bool {
        self.allows_plain_text
    }

    /// Performs the server side of the handshake.
    ///
    /// # Errors
    ///
    /// Fails with [`PermissionDenied`](io::ErrorKind::PermissionDenied) if the client has no secret,
    /// or if either side does not accept the other's.
    pub async fn accept<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        &self,
        stream: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<S>> {
        self.accept_boxed(Box::new(stream)).await
    }

    /// Performs the client side of the handshake. `reconnect` is awaited only for the fallback to
    /// plaintext.
    ///
    /// # Errors
    ///
    /// Fails like [`accept`](Self::accept). If only the server rejects the secret, the first read
    /// fails instead.
    pub async fn connect<S, F>(
        &self,
        stream: S,
        reconnect: F,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<S, F>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        F: Future<Output = io::Result<S>>,
    {
        match self.connect_boxed(Box::new(stream)).await? {
            Some(stream) => Ok(stream),
            None => Ok::<BoxStream, _>(Box::new(reconnect.await?)),
        }
    }

    async fn accept_boxed(&self, stream: BoxStream) -> io::Result<BoxStream> {
        let stream = match Opening::read(stream, self.allows_plain_text).await? {
            Opening::PlainText(stream) => return Ok(stream),
            Opening::Tls(stream) => stream,
        };
        let config = self.server_config().map_err(io::Error::other)?;
        match TlsAcceptor::from(Arc::new(config)).accept(stream).into_fallible().await {
            Ok(stream) => Ok(Box::new(Protected::new(stream, explain))),
            Err((error, stream)) => {
                close_after_alert(stream, &error);
                Err(explain(error))
            }
        }
    }

    /// Returns `None` to fall back to plaintext.
    async fn connect_boxed(&self, stream: BoxStream) -> io::Result<Option<BoxStream>> {
        let connector =
            TlsConnector::from(Arc::new(self.client_config().map_err(io::Error::other)?));
        // An IP address is not sent to the server, and the verifier ignores it.
        let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
        match connector.connect(name, buffered(stream)).into_fallible().await {
            Ok(stream) => Ok(Some(Box::new(Protected::new(stream, explain)))),
            Err((error, _)) if self.allows_plain_text && is_no_tls(&error) => Ok(None),
            Err((error, stream)) => {
                close_after_alert(stream, &error);
                Err(explain(error))
            }
        }
    }

    fn server_config(&self) -> Result<ServerConfig, rustls::Error> {
        let own = AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&self.own));
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(self.accepted.clone()))
            .with_cert_resolver(Arc::new(own));
        // A resumed session would skip the verification, and depend on the clock.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client_config(&self) -> Result<ClientConfig, rustls::Error> {
        let own = AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.own));
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.accepted.clone()))
            .with_client_cert_resolver(Arc::new(own));
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// Omits the public keys too, because they let a reader test guesses.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret")
            .field("allows_plain_text", &self.allows_plain_text)
            .finish_non_exhaustive()
    }
}

fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..crate::ecdsa::ring() })
}

/// Replaces a failure to authenticate with its cause.
fn explain(error: io::Error) -> io::Error {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage as Invalid};
    let why = match as_rustls(&error) {
        Some(InvalidCertificate(CertificateError::ApplicationVerificationFailure)) => {
            "wrong secret: this node does not accept the peer's secret"
        }
        Some(AlertReceived(AlertDescription::AccessDenied)) => {
            "wrong secret: the peer does not accept this node's secret"
        }
        Some(Invalid(InvalidMessage::InvalidContentType)) => {
            "the peer has no secret, or is not a Kontiki node"
        }
        Some(rustls::Error::PeerIncompatible(
            PeerIncompatible::IncorrectCertificateTypeExtension,
        )) => "the peer uses TLS with certificates instead of a secret",
        // rustls's message for a peer that has exited reads like a defect.
        None if error.kind() == io::ErrorKind::UnexpectedEof => return error.kind().into(),
        _ => return error,
    };
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// Every client receives the server's public key.
    #[tokio::test]
    async fn the_public_key_alone_is_rejected_on_both_sides() {
        let secret = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
        let other = key::derive(b"fedcba9876543210fedcba9876543210").unwrap();
        let own = Arc::new(CertifiedKey::new(secret.own.cert.clone(), other.key));
        let without_key = Secret { own: Arc::new(AssertUnwindSafe(own)), ..secret.clone() };
        for (client, server) in [(&without_key, &secret), (&secret, &without_key)] {
            let (near, far) = duplex(1 << 16);
            let (_, accepted) =
                tokio::join!(client.connect_boxed(Box::new(near)), server.accept(far));
            assert!(accepted.is_err());
        }
    }
}
