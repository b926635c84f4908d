//! Outgoing connections to the client ports of other members, for the web UI's status relay.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kontiki_tls::{Stream, Tls};
use tokio::{
    net::TcpStream,
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore},
    task, time,
};

use crate::config::{Url, settings::MemberTls};

/// The maximum number of status streams that relay other members at the same time.
const RELAYS_MAX: usize = 32;

/// The maximum number of concurrent DNS lookups. Each blocks a thread and cannot be cancelled.
const LOOKUPS_MAX: usize = 4;

/// The time limit for each resolved address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("{0}")]
    Unreachable(#[from] io::Error),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("the session token is not forwarded over an unencrypted or unverified connection")]
    Insecure,
    #[error("the client URL is not an HTTP or HTTPS URL")]
    InvalidUrl,
}

/// Connects to other members, using this member's client TLS settings.
#[derive(Debug)]
pub(crate) struct MemberClient {
    settings: MemberTls,
    /// One context per source of trusted CAs. Loaded on first use.
    contexts: OnceCell<Vec<Tls>>,
    /// The index of the context that last verified a member.
    preferred: AtomicUsize,
    relays: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
}

impl MemberClient {
    pub(crate) fn new(settings: MemberTls) -> Self {
        Self {
            settings,
            contexts: OnceCell::new(),
            preferred: AtomicUsize::new(0),
            relays: Arc::new(Semaphore::new(RELAYS_MAX)),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }

    /// Reserves a relay slot. Returns `None` if all are in use.
    pub(crate) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.relays).try_acquire_owned().ok()
    }

    /// Connects to a client URL.
    ///
    /// `has_token` means that the connection will carry a user's token. If this member serves TLS,
    /// such a connection must be encrypted and verified.
    pub(crate) async fn connect(&self, url: &str, has_token: bool) -> Result<Stream, ConnectError> {
        let url = Url::parse(url);
        let authority = url.tcp_address().map_err(|_| ConnectError::InvalidUrl)?;
        let is_verified = url.is_tls() && !self.settings.is_generated;
        if has_token && self.settings.is_enabled && !is_verified {
            return Err(ConnectError::Insecure);
        }
        let addresses = self.resolve(authority).await?;
        if !url.is_tls() {
            return Ok(Stream::Left(dial(&addresses).await?));
        }
        let host = url.host().unwrap_or_default().to_owned();
        let contexts = self.contexts.get_or_try_init(|| load(self.settings.clone())).await;
        let contexts = contexts.map_err(ConnectError::Tls)?;
        let preferred = self.preferred.load(Ordering::Relaxed);
        let mut first_error = None;
        for (index, tls) in contexts.iter().enumerate().cycle().skip(preferred).take(contexts.len())
        {
            match tls.connect(dial(&addresses).await?, std::slice::from_ref(&host)).await {
                Ok(stream) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(stream);
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(ConnectError::Tls(first_error.unwrap_or_else(no_trusted_ca)))
    }

    async fn resolve(&self, authority: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = authority.parse() {
            return Ok(vec![address]);
        }
        let slot = Arc::clone(&self.lookups).acquire_owned().await;
        let authority = authority.to_owned();
        let lookup = task::spawn_blocking(move || {
            let _slot = slot; // held until the lookup ends, even if the caller is cancelled
            authority.to_socket_addrs().map(Iterator::collect)
        });
        lookup.await?
    }
}

/// Connects to the first address that accepts.
async fn dial(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last_error = error,
            Err(_) => last_error = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last_error)
}

/// Loads a TLS context for each source of CAs that may have signed the other members' certificates.
///
/// `--trusted-ca-file` alone is not enough: it also makes client certificates mandatory, so many
/// clusters with a private CA do not set it.
///
/// The peer CA is trusted only for the names on the peer allowlists.
async fn load(settings: MemberTls) -> io::Result<Vec<Tls>> {
    let MemberTls { client, peer, is_generated, .. } = settings;
    let mut base = client.clone();
    base.trusted_ca_file = None;
    base.protocols = vec!["http/1.1".to_owned()];
    base.allows_plain_text = false;
    base.skips_verification = is_generated; // no CA can verify a generated certificate
    // These lists restrict this member's clients, not the servers that it connects to.
    base.allowed_common_names.clear();
    base.allowed_hosts.clear();
    let sources = [
        (client.trusted_ca_file, Vec::new(), Vec::new()),
        (client.cert_file, Vec::new(), Vec::new()),
        (peer.trusted_ca_file, peer.allowed_common_names, peer.allowed_hosts),
    ];
    let sources = sources.into_iter().filter(move |(file, ..)| file.is_some() && !is_generated);
    let sources = sources.chain([(None, Vec::new(), Vec::new())]); // the system's root certificates
    let load_one = move |source| {
        let mut options = base.clone();
        (options.trusted_ca_file, options.allowed_common_names, options.allowed_hosts) = source;
        Tls::new(options).ok()
    };
    let contexts: Vec<Tls> =
        task::spawn_blocking(move || sources.filter_map(load_one).collect()).await?;
    if contexts.is_empty() { Err(no_trusted_ca()) } else { Ok(contexts) }
}

fn no_trusted_ca() -> io::Error {
    io::Error::other("no trusted CA certificates could be loaded")
}

#[cfg(test)]
mod tests {
    use kontiki_tls::{TlsOptions, make_certificates};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_peer_ca_is_trusted_only_for_allowed_peers() {
        let dir = tempfile::tempdir().unwrap();
        let files = make_certificates(dir.path(), vec!["127.0.0.1".to_owned()]).unwrap();
        let mut server = TlsOptions::default();
        (server.cert_file, server.key_file) = (Some(files.cert_file), Some(files.key_file));
        server.skips_verification = true;
        let server = Tls::new(server).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            loop {
                drop(server.accept(listener.accept().await.unwrap().0).await);
            }
        });
        for (name, host, is_accepted) in [
            ("kontiki", "127.0.0.1", true),
            ("other", "127.0.0.1", false),
            ("kontiki", "other.test", false),
        ] {
            let (mut client, mut peer) = (TlsOptions::default(), TlsOptions::default());
            client.allowed_hosts = vec!["app.test".to_owned()];
            peer.trusted_ca_file = Some(files.ca_file.clone());
            peer.allowed_common_names = vec![name.to_owned()];
            peer.allowed_hosts = vec![host.to_owned()];
            let settings = MemberTls { is_enabled: true, is_generated: false, client, peer };
            let result = MemberClient::new(settings).connect(&url, true).await;
            assert_eq!(result.is_ok(), is_accepted, "{name} {host}: {result:?}");
        }
    }
}
