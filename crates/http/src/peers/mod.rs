//! Carries peer connections over an HTTP port, by an upgrade.

mod dial;
mod port;
mod resolver;

use std::{fmt, net::SocketAddr};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    http::{StatusCode, header},
    response::IntoResponse as _,
    routing::get,
};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kontiki::{
    tls::{Secret, Tls},
    transport::{AcceptError, Streams},
};
use tokio::{net::ToSocketAddrs, time::timeout};

use self::dial::Dialer;
pub use self::port::SharedPort;
use crate::{
    PlaintextAddress, ServeError,
    limits::HEADER_TIMEOUT,
    server::{Service, bind, bind_plaintext},
    wire::{PEER_PATH, PEER_PROTOCOL, Refusal, Reply},
};

/// Lets the members of a cluster connect to each other's HTTP port, so that they need no other.
///
/// A peer requests `GET /kontiki/peer`, and upgrades the connection. It must then prove that it has the
/// secret or a trusted certificate. Its traffic is encrypted, even if the port's is not. This works for
/// nodes, databases and hosts, whose addresses are then those of their HTTP ports.
///
/// ```
/// use std::error::Error;
///
/// use kontiki::{Application, Builder, Typed, tls::Secret};
/// use kontiki_http::{Access, Peers, trust_network};
///
/// async fn run<A: Application>(node: Builder<Typed<A>>, token: &str) -> Result<(), Box<dyn Error>> {
///     let peers = Peers::with_secret(Secret::from_file("cluster.secret")?)?;
///     let port = peers.listen(trust_network("0.0.0.0:8001")).await?; // or `listen_tls`
///     let raft = node.advertise("10.0.0.1:8001").streams(peers.streams()).start().await?;
///     port.serve(kontiki_http::router(raft, Access::bearer(token))).await;
///     Ok(())
/// }
/// ```
///
/// If you run your own server, merge [`router`](Self::router) into it instead.
///
/// A proxy in front of a member must allow the upgrade type `kontiki-peer`, and must lead to that member
/// only. A load balancer that passes only WebSockets does not work. Behind a proxy, failover takes an
/// election timeout, because its error does not prove that the leader has exited.
#[doc(alias("multiplex", "one_port"))]
#[derive(Clone, Debug)]
pub struct Peers {
    credentials: Credentials,
    streams: Streams,
}

#[derive(Clone, Debug)]
enum Credentials {
    Secret(Secret),
    Certificates(Tls),
}

/// Credentials that would let any client of the port act as a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeersError {
    /// The secret or the TLS configuration allows plaintext.
    #[error("peers that share the HTTP port cannot allow plaintext; remove that setting")]
    PlainText,
    /// The TLS configuration does not verify both sides.
    #[error(
        "peers that share the HTTP port need mutual TLS; set `cert_file` and `trusted_ca_file`, and \
         neither skip the verification nor set connectors"
    )]
    NotMutual,
}

impl Peers {
    /// Authenticates peers with a shared secret.
    ///
    /// # Errors
    ///
    /// Fails if the secret allows plaintext.
    pub fn with_secret(secret: Secret) -> Result<Self, PeersError> {
        if secret.allows_plain_text() {
            return Err(PeersError::PlainText);
        }
        Ok(Self::new(Credentials::Secret(secret), None))
    }

    /// Authenticates peers with certificates. **Everyone with a trusted certificate can act as a
    /// member**, so do not use the CA of your clients, unless `tls` has an allowlist.
    ///
    /// # Errors
    ///
    /// Fails unless `tls` is [mutual](Tls::is_mutual).
    pub fn with_tls(tls: Tls) -> Result<Self, PeersError> {
        if tls.allows_plain_text() {
            return Err(PeersError::PlainText);
        }
        if !tls.is_mutual() {
            return Err(PeersError::NotMutual);
        }
        Ok(Self::new(Credentials::Certificates(tls), None))
    }

    fn new(credentials: Credentials, https: Option<Tls>) -> Self {
        let dialer = Dialer::new(https);
        let dial = move |address| dialer.clone().dial(address);
        let streams = match credentials.clone() {
            Credentials::Secret(secret) => Streams::with_secret(secret, dial),
            Credentials::Certificates(tls) => Streams::with_tls(tls, dial),
        };
        Self { credentials, streams }
    }

    /// Returns peers whose ports serve HTTPS. `client` verifies those ports, as for
    /// [`ClientBuilder::tls`](crate::ClientBuilder::tls). Take both the streams and the route from the
    /// result.
    #[must_use]
    pub fn https(self, client: Tls) -> Self {
        Self::new(self.credentials, Some(client))
    }

    /// Returns the streams for [`Builder::streams`](kontiki::Builder::streams). They include the
    /// credentials, so do not set those on the builder.
    #[must_use]
    pub fn streams(&self) -> Streams {
        self.streams.clone()
    }

    /// Starts serving peers on `address`. Call this before the node starts, because a new node waits for
    /// its seeds. Until you call [`SharedPort::serve`], `/livez` gets the status 200, and other requests
    /// get 503.
    ///
    /// # Errors
    ///
    /// Fails if it cannot listen on `address`. Clients use the port in plaintext, so an address beyond
    /// loopback also needs [`trust_network`](crate::trust_network). Peers still need their credentials.
    pub async fn listen<A: ToSocketAddrs + fmt::Debug>(
        &self,
        address: impl Into<PlaintextAddress<A>>,
    ) -> Result<SharedPort, ServeError> {
        let listener = bind_plaintext(address.into()).await?;
        Ok(SharedPort::start(listener, Service::new(self.router(), None)))
    }

    /// Like [`listen`](Self::listen), with the TLS of [`serve_tls`](crate::serve_tls). The members must
    /// connect with [`https`](Self::https).
    ///
    /// # Errors
    ///
    /// Fails if it cannot listen on `address`.
    pub async fn listen_tls(
        &self,
        address: impl ToSocketAddrs + fmt::Debug,
        tls: Tls,
    ) -> Result<SharedPort, ServeError> {
        Ok(SharedPort::start(bind(address).await?, Service::new(self.router(), Some(tls))))
    }

    /// Returns the route `/kontiki/peer`, for your own HTTP/1.1 server.
    ///
    /// Serve it before the node starts, and outside your own authentication. Unlike with
    /// [`listen`](Self::listen), the rest is up to your server:
    ///
    /// - Without a limit on its connections, clients can exhaust the node's file descriptors. With one,
    ///   they can keep peers from connecting.
    /// - It should set `TCP_NODELAY`.
    /// - It must provide `ConnectInfo<SocketAddr>` for the node to log or verify a peer's address.
    pub fn router<S: Clone + Send + Sync + 'static>(&self) -> Router<S> {
        Router::new().route(PEER_PATH, get(upgrade)).with_state(self.streams())
    }
}

async fn upgrade(State(streams): State<Streams>, mut request: Request) -> Reply {
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PEER_PROTOCOL)];
    let protocol = request.headers().get(header::UPGRADE);
    let is_peer =
        protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(PEER_PROTOCOL.as_bytes()));
    let Some(upgraded) = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_peer) else {
        let reason = format!("this route is for members, and needs an upgrade to {PEER_PROTOCOL}");
        return Ok(
            (headers, Refusal::rejected(StatusCode::UPGRADE_REQUIRED, reason)).into_response()
        );
    };
    if streams.listen_address().is_none() {
        return Err(Refusal::unavailable(AcceptError::NotListening));
    }
    let from = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
    tokio::spawn(async move {
        // The upgrade completes once the response has been sent.
        if let Ok(Ok(stream)) = timeout(HEADER_TIMEOUT, upgraded).await
            && let Err(error) = streams.accept(TokioIo::new(stream), from)
        {
            tracing::debug!(%error, "closing an upgraded peer connection");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}
