//! TLS configured from certificate files, following etcd's flags.
//!
//! A [`Tls`] endpoint accepts connections, opens them, or both. It reloads changed files, so
//! certificates, CAs and revocation lists can be rotated without a restart. A [`TlsError`] names
//! the invalid file. Handshake errors describe the likely cause.
//!
//! A [`Secret`] authenticates and encrypts connections without certificates.

mod adapted;
mod address;
mod cipher_suites;
mod constraints;
mod der;
mod ecdsa;
mod error;
mod files;
mod leaf;
mod migration;
mod names;
mod platform;
mod policies;
mod protected;
mod revocation;
mod secret;
mod self_made;
mod streams;
mod trust;
mod verify;

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    panic::RefUnwindSafe,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{self, Instant},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::either::Either;

pub use error::TlsError;
pub use migration::MigrationRole;
pub use protected::Protected;
pub use secret::{Secret, SecretError};
pub use self_made::{SelfMade, make_certificates};

use error::{explain, explain_alert};
use files::{Loaded, Stamp};
use streams::{BoxStream, Opening, buffered, close_after_alert};
use verify::ServerVerifier;

/// A plaintext or TLS connection.
pub type Stream = Either<TcpStream, Box<Protected>>;

/// The minimum interval between the checks for changed files that new connections trigger.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between warnings about the same expiring certificate.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// The TLS configuration. Certificates and keys are in PEM format. Start from the default and
/// override fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsOptions {
    /// The certificate of this endpoint, followed by any intermediate certificates. Required to
    /// accept connections.
    pub cert_file: Option<PathBuf>,
    /// The private key of the certificate. If `None`, it is read from the certificate file.
    pub key_file: Option<PathBuf>,
    /// The trusted certificates. One that is not a CA authenticates only itself. If set, clients
    /// must present a certificate, and cannot resume sessions. If `None`, servers are verified
    /// against the system trust store.
    pub trusted_ca_file: Option<PathBuf>,
    /// The certificate revocation lists (CRLs), in PEM or DER format. They apply to every
    /// certificate that the remote host presents.
    pub crl_file: Option<PathBuf>,
    /// A separate certificate for outgoing connections.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of [`client_cert_file`](Self::client_cert_file).
    pub client_key_file: Option<PathBuf>,
    /// The common names allowed in remote certificates, on both incoming and outgoing connections.
    /// An empty list allows all.
    pub allowed_common_names: Vec<String>,
    /// A remote certificate must be valid for one of these hosts, on both incoming and outgoing
    /// connections. An empty list allows all.
    pub allowed_hosts: Vec<String>,
    /// Whether a client certificate with subject alternative names must be valid for the address
    /// that the client connects from. DNS names are matched by forward and reverse lookup.
    #[doc(alias = "skip_client_san_verification")]
    pub verifies_client_address: bool,
    /// The minimum TLS version. Defaults to 1.2.
    pub min_version: Option<TlsVersion>,
    /// The maximum TLS version. Defaults to 1.3.
    pub max_version: Option<TlsVersion>,
    /// The enabled TLS 1.2 cipher suites, by IANA name. An empty list enables all supported suites.
    /// Legacy suites are skipped with a warning. The TLS 1.3 suites are always enabled.
    pub cipher_suites: Vec<String>,
    /// The ALPN protocols, such as `h2`. An empty list disables ALPN.
    #[doc(alias = "alpn")]
    pub protocols: Vec<String>,
    /// Whether to skip verification of server certificates. Connections are still encrypted.
    /// Ignored if the allowed common names or hosts are restricted.
    #[doc(alias = "insecure_skip_verify")]
    pub skips_verification: bool,
    /// Whether to accept plaintext connections, and to fall back to plaintext if a server does not
    /// support TLS. Use this while enabling TLS in a cluster one member at a time.
    pub allows_plain_text: bool,
    /// Selects plaintext between endpoints that both allow it, but may not trust each other's
    /// certificates. Ignored unless [`allows_plain_text`](Self::allows_plain_text) is set.
    pub migration_role: Option<MigrationRole>,
}

impl TlsOptions {
    fn migration_role(&self) -> Option<MigrationRole> {
        self.migration_role.filter(|_| self.allows_plain_text)
    }

    fn has_allowlist(&self) -> bool {
        !self.allowed_common_names.is_empty() || !self.allowed_hosts.is_empty()
    }
}

/// A TLS protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::exhaustive_enums,
    reason = "older versions are insecure, and no newer one is planned"
)]
pub enum TlsVersion {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// A TLS acceptor and connector. Clones share the loaded certificates.
#[doc(alias("TlsAcceptor", "TlsConnector"))]
#[derive(Clone, Debug)]
pub struct Tls(Arc<Inner>, Option<Arc<dyn Connectors>>);

/// Selects a configuration for each outgoing connection. See [`Tls::with_connectors`].
pub trait Connectors: fmt::Debug + RefUnwindSafe + Send + Sync {
    /// Returns the endpoint that connects to the server with these `host:port` addresses, or `None`
    /// for plaintext.
    fn select(&self, addresses: &[String]) -> Option<Tls>;
}

#[derive(Debug)]
struct Inner {
    options: TlsOptions,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    loaded: Arc<Loaded>,
    stamps: Vec<Stamp>,
    checked_at: Instant,
    /// When the expiry of the loaded certificates was last logged.
    warned_at: Option<SystemTime>,
}

impl Tls {
    /// Loads the files named in `options`.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting or file.
    pub fn new(options: TlsOptions) -> Result<Self, TlsError> {
        let stamps = files::stamps(&options);
        let loaded = Arc::new(Loaded::read(&options)?);
        cipher_suites::warn_of_legacy(&options);
        let state = State { loaded, stamps, checked_at: Instant::now(), warned_at: None };
        let tls = Self(Arc::new(Inner { options, state: Mutex::new(state) }), None);
        tls.warn_of_expiry(SystemTime::now());
        Ok(tls)
    }

    /// Lets `connectors` open the connections of [`connect_to`](Self::connect_to). Use this if a proxy
    /// terminates TLS, so that incoming and outgoing connections need different settings.
    #[must_use]
    pub fn with_connectors(self, connectors: Arc<dyn Connectors>) -> Self {
        Self(self.0, Some(connectors))
    }

    /// Reloads changed files, and logs a warning once a day if a certificate expires within 14
    /// days. Performs blocking I/O.
    ///
    /// New connections also trigger a reload. Call this periodically if connections are long-lived.
    pub fn refresh(&self) {
        self.reload_if_changed();
        self.warn_of_expiry(SystemTime::now());
    }

    /// Reloads all files, even if their sizes and modification times are unchanged. An error is
    /// logged, and the previous configuration stays in use. Performs blocking I/O.
    pub fn reload(&self) {
        self.reload_with(files::stamps(&self.0.options));
    }

    /// Returns each loaded certificate file and the time at which it expires. A chain expires with
    /// its first certificate to expire, and a CA file with its last.
    #[must_use]
    pub fn expirations(&self) -> Vec<(PathBuf, SystemTime)> {
        let state = self.state();
        state.loaded.validities.iter().map(|it| (it.path.clone(), it.until)).collect()
    }

    fn warn_of_expiry(&self, now: SystemTime) {
        let mut state = self.state();
        let is_recent = |at| now.duration_since(at).is_ok_and(|ago| ago < WARNING_INTERVAL);
        if !state.warned_at.is_some_and(is_recent) && state.loaded.warn_of_expiry(now) {
            state.warned_at = Some(now);
        }
    }

    /// Returns whether this endpoint's certificate is valid for `host`, a DNS name or IP address.
    #[doc(alias = "subjectAltName")]
    #[must_use]
    pub fn names(&self, host: &str) -> bool {
        self.state().loaded.names(strip_brackets(host))
    }

    /// Returns whether plaintext connections are also allowed.
    #[must_use]
    pub fn allows_plain_text(&self) -> bool {
        self.0.options.allows_plain_text
    }

    /// Returns whether every connection uses TLS, and both of its sides verify each other against the
    /// configured CA file.
    #[must_use]
    pub fn is_mutual(&self) -> bool {
        let options = &self.0.options;
        options.cert_file.is_some()
            && options.trusted_ca_file.is_some()
            && !options.allows_plain_text
            && (!options.skips_verification || options.has_allowlist())
            && self.1.is_none()
    }

    /// Performs the server side of the handshake.
    ///
    /// # Errors
    ///
    /// Fails if the client does not use TLS or its certificate is rejected.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        if self.allows_plain_text() && !starts_with_tls(&stream).await? {
            return Ok(Either::Left(stream));
        }
        let client = stream.peer_addr().map(|address| address.ip());
        self.accept_with_tls(stream, client).await.map(Either::Right)
    }

    /// Like [`accept`](Self::accept), on any byte stream. `client` is the address that it comes from.
    ///
    /// # Errors
    ///
    /// Also fails without `client` if [`verifies_client_address`](TlsOptions::verifies_client_address)
    /// is set.
    pub async fn accept_stream<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        &self,
        stream: S,
        client: Option<IpAddr>,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<S>> {
        let stream = match Opening::read(Box::new(stream), self.allows_plain_text()).await? {
            Opening::PlainText(stream) => return Ok(stream),
            Opening::Tls(stream) => stream,
        };
        let client = client.ok_or_else(|| {
            let why = "the client's address must be verified, but the stream has none";
            io::Error::new(io::ErrorKind::PermissionDenied, why)
        });
        Ok(self.accept_with_tls(stream, client).await? as BoxStream)
    }

    async fn accept_with_tls<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        &self,
        stream: S,
        client: io::Result<IpAddr>,
    ) -> io::Result<Box<Protected<S>>> {
        let loaded = self.loaded().await;
        let missing = || io::Error::other("no server certificate is configured");
        let config = Arc::clone(loaded.acceptor.as_ref().ok_or_else(missing)?);
        let client = self.0.options.verifies_client_address.then_some(client).transpose()?;
        let handshake = match self.0.options.migration_role() {
            Some(role) => role.begin_handshake(stream, config).await?,
            None => TlsAcceptor::from(config).accept(stream),
        };
        match handshake.into_fallible().await {
            Ok(stream) => {
                let stream = Box::new(Protected::new(stream, explain_alert));
                let leaf = stream.peer_certificates().and_then(<[_]>::first).cloned();
                if self.0.options.has_allowlist() && leaf.is_none() {
                    let why = "the client must present a certificate with an allowed name";
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                if let Some((leaf, client)) = leaf.zip(client) {
                    address::verify(leaf, client).await?;
                }
                Ok(stream)
            }
            Err((error, stream)) => {
                close_after_alert(stream, &error);
                Err(explain(error, &self.0.options))
            }
        }
    }

    /// Performs the client side of the handshake. The server's certificate must be valid for at
    /// least one of `hosts`, which are DNS names or IP addresses, and must satisfy the allowlists.
    ///
    /// # Errors
    ///
    /// Fails if the server does not use TLS or its certificate fails verification.
    pub async fn connect(&self, stream: TcpStream, hosts: &[String]) -> io::Result<Stream> {
        let address = stream.peer_addr();
        let mut names = server_names(hosts.iter().map(String::as_str));
        if names.is_empty() {
            names.push(ServerName::from(stream.peer_addr()?.ip()));
        }
        match self.connect_with_tls(stream, names).await? {
            Some(stream) => Ok(Either::Right(stream)),
            None => Ok(Either::Left(reconnect(address?).await?)),
        }
    }

    /// Like [`connect`](Self::connect), for a server with these `host:port` addresses. Its
    /// certificate must be valid for one of their hosts, or for its IP address.
    ///
    /// # Errors
    ///
    /// Fails like [`connect`](Self::connect).
    pub async fn connect_to(&self, stream: TcpStream, addresses: &[String]) -> io::Result<Stream> {
        let Some(tls) = self.select(addresses) else { return Ok(Either::Left(stream)) };
        let mut hosts: Vec<String> = hosts_of(addresses).map(str::to_owned).collect();
        hosts.push(stream.peer_addr()?.ip().to_string());
        tls.connect(stream, &hosts).await
    }

    /// Like [`connect_to`](Self::connect_to), on any byte stream. The certificate must be valid for
    /// the host of one of `addresses`. `reconnect` is awaited only for the fallback to plaintext.
    ///
    /// # Errors
    ///
    /// Also fails if none of the hosts is a DNS name or an IP address.
    pub async fn connect_stream<S, F>(
        &self,
        stream: S,
        addresses: &[String],
        reconnect: F,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<S, F>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        F: Future<Output = io::Result<S>>,
    {
        let stream: BoxStream = Box::new(stream);
        let Some(tls) = self.select(addresses) else { return Ok(stream) };
        match tls.connect_with_tls(buffered(stream), server_names(hosts_of(addresses))).await? {
            Some(stream) => Ok(stream as BoxStream),
            None => Ok(Box::new(reconnect.await?) as BoxStream),
        }
    }

    /// Returns the endpoint that connects to `addresses`, or `None` for plaintext.
    fn select(&self, addresses: &[String]) -> Option<Self> {
        match &self.1 {
            Some(connectors) => connectors.select(addresses),
            None => Some(self.clone()),
        }
    }

    /// Returns `None` to fall back to plaintext. The server has received a TLS record, so that needs
    /// a new connection.
    async fn connect_with_tls<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        mut names: Vec<ServerName<'static>>,
    ) -> io::Result<Option<Box<Protected<S>>>> {
        if names.is_empty() {
            let why =
                "cannot verify the certificate, because the address has no DNS name or IP address";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let loaded = self.loaded().await;
        let first = names.remove(0);
        let mut config = ClientConfig::clone(&loaded.connector);
        config
            .alpn_protocols
            .extend(self.0.options.migration_role().map(|it| it.protocol().to_vec()));
        let verifier = ServerVerifier { policy: loaded.server_policy.clone(), other_names: names };
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        match TlsConnector::from(Arc::new(config)).connect(first, stream).await {
            Ok(stream) => Ok(Some(Box::new(Protected::new(stream, explain_alert)))),
            Err(error) if self.allows_plain_text() && error::is_no_tls(&error) => Ok(None),
            Err(error) => Err(explain(error, &self.0.options)),
        }
    }

    /// Returns the loaded configuration, after reloading changed files if a check is due.
    async fn loaded(&self) -> Arc<Loaded> {
        let is_due = {
            let mut state = self.state();
            let is_due = CHECK_INTERVAL <= state.checked_at.elapsed();
            if is_due {
                state.checked_at = Instant::now();
            }
            is_due
        };
        if is_due {
            let own = self.clone();
            // A panic has already been printed, and leaves the previous configuration in place.
            drop(tokio::task::spawn_blocking(move || own.reload_if_changed()).await);
        }
        Arc::clone(&self.state().loaded)
    }

    /// Reloads the files if any has changed. An error is logged once per change, and the previous
    /// configuration stays in use: a new certificate may be installed before its key.
    fn reload_if_changed(&self) {
        let stamps = files::stamps(&self.0.options);
        if stamps != self.state().stamps {
            self.reload_with(stamps);
        }
    }

    /// `stamps` were taken before this call, so a concurrent change causes another reload.
    fn reload_with(&self, stamps: Vec<Stamp>) {
        let options = &self.0.options;
        let read = Loaded::read(options);
        let mut state = self.state();
        state.stamps = stamps;
        let cert_file = options.cert_file.as_ref().map(|it| tracing::field::display(it.display()));
        match read {
            Ok(loaded) if loaded.has_expired() && !state.loaded.has_expired() => {
                tracing::warn!(
                    cert_file,
                    "the new certificate has expired; keeping the previous one"
                );
            }
            Ok(loaded) => {
                let now = SystemTime::now();
                state.warned_at = loaded.warn_of_expiry(now).then_some(now);
                state.loaded = Arc::new(loaded);
                tracing::info!(cert_file, "reloaded TLS certificates");
            }
            Err(error) => {
                let error = error.with_causes();
                tracing::warn!(error, "cannot reload TLS certificates; keeping the previous ones");
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic cannot leave the state inconsistent.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the common name of the remote certificate, if one was presented. If the subject has
/// several, returns the last.
#[must_use]
pub fn common_name(stream: &Stream) -> Option<String> {
    let Stream::Right(stream) = stream else { return None };
    verify::common_name(stream.peer_certificates()?.first()?)
}

/// Returns whether the remote host has presented a certificate.
#[must_use]
pub fn has_certificate(stream: &Stream) -> bool {
    matches!(stream, Stream::Right(stream) if stream.peer_certificates().is_some())
}

fn hosts_of(addresses: &[String]) -> impl Iterator<Item = &str> {
    addresses.iter().map(|text| text.rsplit_once(':').map_or(&**text, |(host, _)| host))
}

/// Skips the hosts that no certificate can name.
fn server_names<'a>(hosts: impl Iterator<Item = &'a str>) -> Vec<ServerName<'static>> {
    hosts.filter_map(|host| ServerName::try_from(strip_brackets(host).to_owned()).ok()).collect()
}

/// Removes the brackets from an IPv6 address.
fn strip_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Returns whether the client starts with a TLS handshake record.
async fn starts_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0; 2];
    loop {
        match stream.peek(&mut first).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            1 if first[0] == streams::TLS_RECORD[0] => time::sleep(Duration::from_millis(1)).await,
            count => return Ok(count == 2 && first == streams::TLS_RECORD),
        }
    }
}

async fn reconnect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
