//! Decides how peer connections are opened and secured.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

#[cfg(feature = "tls")]
use kontiki_tls::{Secret, Tls};
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

#[cfg(feature = "tls")]
use super::stream::boxed;
use super::{Listener, Streams, stream::Stream};
use crate::platform;

/// Connect timeout per address. A lost SYN is retransmitted after one second.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer's kernel may stay silent before the connection is suspect.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// How peers authenticate each other.
#[derive(Clone, Debug, Default)]
pub(crate) enum Security {
    #[default]
    None,
    #[cfg(feature = "tls")]
    Tls(Tls),
    #[cfg(feature = "tls")]
    Secret(Secret),
}

impl Security {
    fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Why anyone could act as a member. `None` if no one can, or if the application has explicitly
    /// allowed plaintext for a rolling change.
    fn weakness(&self) -> Option<&'static str> {
        match self {
            Self::None => Some(
                "anyone who can connect could read all data and act as a member; set `secret` or \
                 `tls`, or call `trust_network` if only trusted programs can connect",
            ),
            #[cfg(feature = "tls")]
            Self::Tls(tls) if !tls.is_mutual() && !tls.allows_plain_text() => Some(
                "`tls` does not verify both sides, so anyone could act as a member; set `cert_file` \
                 and `trusted_ca_file` and verify servers, or call `trust_network`",
            ),
            #[cfg(feature = "tls")]
            Self::Tls(_) | Self::Secret(_) => None,
        }
    }
}

/// One place at which a peer may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Socket(SocketAddr),
    /// A `host:port` that has not been resolved.
    Name(Arc<str>),
}

/// The connection settings of a node or a host. The default is plain TCP, on loopback only.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connector {
    streams: Option<Streams>,
    /// The builder's setting. The streams may have their own instead.
    security: Security,
    /// Whether the builder was given both certificates and a secret.
    is_ambiguous: bool,
    /// Whether unauthenticated peers may connect from beyond loopback.
    trusts_network: bool,
}

impl Connector {
    #[cfg(feature = "tls")]
    pub(crate) fn with_tls(tls: Option<&Tls>) -> Self {
        Self { security: tls.cloned().map_or(Security::None, Security::Tls), ..Self::default() }
    }

    pub(crate) fn set_streams(&mut self, streams: Streams) {
        self.streams = Some(streams);
    }

    #[cfg(feature = "tls")]
    pub(crate) fn set_security(&mut self, security: Security) {
        use std::mem::discriminant;
        self.is_ambiguous |=
            !self.security.is_none() && discriminant(&self.security) != discriminant(&security);
        self.security = security;
    }

    pub(crate) fn trust_network(&mut self) {
        self.trusts_network = true;
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.streams.is_some()
    }

    fn security(&self) -> &Security {
        let own = self.streams.as_ref().map(Streams::security);
        own.filter(|security| !security.is_none()).unwrap_or(&self.security)
    }

    /// Why this connector must not accept connections from beyond loopback, if so.
    fn weakness(&self) -> Option<&'static str> {
        self.security().weakness().filter(|_| !self.trusts_network)
    }

    /// Rejects settings of which one would be ignored, and logs a secret that protects nothing yet.
    pub(crate) fn check(&self, has_socket: bool, has_transport: bool) -> Result<(), &'static str> {
        if self.is_ambiguous {
            return Err("`tls` and `secret` are mutually exclusive");
        }
        if has_transport && !self.security.is_none() {
            return Err("`secret` and `tls` require the default transport");
        }
        if let Some(streams) = &self.streams {
            if has_socket || has_transport {
                return Err("`streams` cannot be combined with `listener` or `transport`");
            }
            if !streams.security().is_none() && !self.security.is_none() {
                return Err("the streams already have a secret or TLS; remove `secret` and `tls`");
            }
        }
        #[cfg(feature = "tls")]
        if matches!(self.security(), Security::Secret(secret) if secret.allows_plain_text()) {
            tracing::warn!(
                "peers without the secret can connect in plaintext; remove `allow_plain_text` once \
                 every member has the secret",
            );
        }
        Ok(())
    }

    /// Rejects supplied streams, or one of the listen `addresses`, that would admit strangers.
    ///
    /// Listening repeats the check. This one lets a node fail before it contacts peers or opens its data.
    pub(crate) async fn check_exposure(&self, addresses: &[String]) -> Result<(), String> {
        let Some(weakness) = self.weakness() else { return Ok(()) };
        // Nothing shows where the application accepts its streams.
        if self.has_streams() {
            return Err(format!("cannot accept peers over `streams`: {weakness}"));
        }
        for address in addresses {
            // Listening reports an address that cannot be resolved.
            let Ok(mut resolved) = lookup_host(address).await else { continue };
            if let Err(error) = resolved.try_for_each(|at| self.permit(at)) {
                return Err(format!("cannot listen for peers on {address}: {error}"));
            }
        }
        Ok(())
    }

    fn permit(&self, at: SocketAddr) -> io::Result<()> {
        let ip = at.ip().to_canonical();
        let Some(weakness) = self.weakness().filter(|_| !ip.is_loopback()) else { return Ok(()) };
        let why = format!("{ip} is not a loopback address, and {weakness}");
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    }

    /// Binds `address`, or attaches to the supplied streams under that address.
    pub(crate) async fn listen(&self, address: &str) -> io::Result<Listener> {
        match &self.streams {
            Some(streams) => streams.attach(address).map(Listener::Streams),
            None => self.bind(address).await,
        }
    }

    /// Binds `address`, unless that would admit strangers.
    pub(crate) async fn bind(&self, address: &str) -> io::Result<Listener> {
        let resolved: Vec<SocketAddr> = lookup_host(address).await?.collect();
        resolved.iter().try_for_each(|at| self.permit(*at))?;
        Listener::bind(&resolved[..]).await
    }

    /// Takes a socket from the application, unless that would admit strangers.
    pub(crate) fn adopt(&self, socket: std::net::TcpListener) -> io::Result<Listener> {
        self.permit(socket.local_addr()?)?;
        Listener::adopt(socket)
    }

    /// Opens a connection, without securing it.
    pub(crate) async fn dial(&self, at: &Endpoint) -> io::Result<Stream> {
        let stream = match (at, &self.streams) {
            (Endpoint::Name(name), Some(streams)) => return streams.dial(name).await,
            (Endpoint::Name(name), None) => TcpStream::connect(&**name).await?,
            (Endpoint::Socket(at), None) => {
                let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(at)).await;
                connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?
            }
            (Endpoint::Socket(_), Some(_)) => unreachable!("only the hook resolves its addresses"),
        };
        tune(&stream)?;
        Ok(Stream::Left(stream))
    }

    /// Opens the second connection that a fallback to plaintext needs, once it is awaited.
    #[cfg(feature = "tls")]
    fn redial(&self, at: &Endpoint) -> impl Future<Output = io::Result<Stream>> + use<> {
        let connector = self.clone();
        let at = at.clone();
        async move { connector.dial(&at).await }
    }
}

#[cfg_attr(
    not(feature = "tls"),
    expect(clippy::unused_async, unused_variables, reason = "as with TLS")
)]
impl Connector {
    /// Secures a connection that comes from `client`.
    pub(crate) async fn accept(
        &self,
        stream: Stream,
        client: Option<IpAddr>,
    ) -> io::Result<Stream> {
        match (self.security(), stream) {
            (Security::None, stream) => Ok(stream),
            #[cfg(feature = "tls")]
            (Security::Tls(tls), Stream::Left(socket)) => tls.accept(socket).await.map(from_tls),
            #[cfg(feature = "tls")]
            (Security::Tls(tls), stream) => {
                Box::pin(tls.accept_stream(stream, client)).await.map(boxed)
            }
            #[cfg(feature = "tls")]
            (Security::Secret(secret), stream) => Box::pin(secret.accept(stream)).await.map(boxed),
        }
    }

    /// Secures a connection to `at`. A certificate must be valid for the host of one of `addresses`,
    /// or for the IP address of a socket.
    pub(crate) async fn connect(
        &self,
        stream: Stream,
        at: &Endpoint,
        addresses: &[String],
    ) -> io::Result<Stream> {
        match (self.security(), stream) {
            (Security::None, stream) => Ok(stream),
            #[cfg(feature = "tls")]
            (Security::Tls(tls), Stream::Left(socket)) => {
                tls.connect_to(socket, addresses).await.map(from_tls)
            }
            #[cfg(feature = "tls")]
            (Security::Tls(tls), stream) => {
                Box::pin(tls.connect_stream(stream, addresses, self.redial(at))).await.map(boxed)
            }
            #[cfg(feature = "tls")]
            (Security::Secret(secret), stream) => {
                Box::pin(secret.connect(stream, self.redial(at))).await.map(boxed)
            }
        }
    }
}

#[cfg(feature = "tls")]
fn from_tls(stream: kontiki_tls::Stream) -> Stream {
    match stream {
        kontiki_tls::Stream::Left(plain) => Stream::Left(plain),
        kontiki_tls::Stream::Right(protected) => Stream::Right(protected),
    }
}

/// Disables Nagle's algorithm and enables dead peer detection.
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    platform::detect_dead_peer(&stream.into(), SILENCE_MAX)
}
