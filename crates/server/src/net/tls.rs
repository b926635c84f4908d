//! Loads the TLS configuration for `https://` listeners.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_tls::{MigrationRole, SelfMade, Tls, TlsError, TlsOptions, make_certificates};

use super::https_peers::{HttpsPeers, PeerSchemes};
use crate::{ConfigError, ServerConfig, ServerOptions, StartError, config::Url, with_causes};

/// The ALPN protocols for clients.
const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// The TLS contexts for clients and peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Protection {
    pub(crate) clients: Option<Tls>,
    pub(crate) peers: Option<Tls>,
    /// Set if the peer listener is plaintext, but some peer URLs are not.
    pub(crate) https_peers: Option<Arc<HttpsPeers>>,
}

impl Protection {
    /// Loads the certificates that the listen URLs require. `verifies_peers` enforces the
    /// verification of [`HttpsPeers`].
    pub(crate) fn new(
        config: &ServerConfig,
        options: &ServerOptions,
        verifies_peers: bool,
    ) -> Result<Self, StartError> {
        let [clients, peers] = Side::both(config, options);
        let mut loaded = clients.read()?;
        if let Some(tls) = &mut loaded {
            tls.protocols = PROTOCOLS.map(str::to_owned).to_vec();
        }
        let loaded = loaded.map(Tls::new).transpose().map_err(StartError::ClientTls)?;
        clients.warn_of_uncovered_hosts(loaded.as_ref());
        let client_tls = loaded;
        if client_tls.is_some() && options.client_tls.trusted_ca_file.is_some() {
            let urls = config.listen_client_urls.iter().chain(&options.listen_client_http_urls);
            for url in urls.filter(|url| Url::parse(url).scheme() == Some("http")) {
                tracing::warn!(url, "clients of this plaintext URL need no certificate");
            }
        }
        let mut protection = Self { clients: client_tls, ..Self::default() };
        if peers.https_url.is_some() {
            protection.peers = peers.required_peer_tls()?;
        } else {
            protection.peers = peers.optional_peer_tls();
            protection.add_https_peers(&peers, PeerSchemes::of(config), verifies_peers)?;
        }
        if let Some(reloader) = &options.certificate_reloader {
            let Self { clients, peers, https_peers } = &protection;
            let verifying = https_peers.as_deref().map(HttpsPeers::verifying);
            reloader.register(clients.iter().chain(peers).chain(verifying).cloned());
        }
        Ok(protection)
    }

    fn add_https_peers(
        &mut self,
        side: &Side<'_>,
        schemes: PeerSchemes,
        is_enforced: bool,
    ) -> Result<(), StartError> {
        if !schemes.has_https() {
            return Ok(());
        }
        let verifying = match side.verifying_connector() {
            Err(error) if !is_enforced => {
                let error = with_causes(&error);
                tracing::warn!(error, "every https:// peer fails TLS verification");
                return Ok(());
            }
            loaded => loaded.map_err(side.failed)?,
        };
        let peers = Arc::new(HttpsPeers::new(schemes, verifying, self.peers.clone()));
        if is_enforced {
            peers.enforce();
        }
        let acceptor =
            self.peers.take().map_or_else(plaintext_acceptor, Ok).map_err(side.failed)?;
        self.peers = Some(acceptor.with_connectors(Arc::<HttpsPeers>::clone(&peers)));
        self.https_peers = Some(peers);
        Ok(())
    }

    /// Returns the errors of both sides, without generating certificates.
    pub(crate) fn check(config: &ServerConfig, options: &ServerOptions) -> Vec<StartError> {
        let check = |side: Side<'_>| {
            let tls = side.read()?.map(Tls::new).transpose().map_err(side.failed)?;
            side.warn_of_uncovered_hosts(tls.as_ref());
            Ok(())
        };
        let sides = Side::both(config, options).into_iter();
        sides
            // Without an https:// URL, an invalid peer certificate does not stop the server.
            .filter(|side| side.only_accepts || side.https_url.is_some())
            .filter(|side| !side.generates_certificate())
            .filter_map(|side| check(side).err())
            .collect()
    }
}

/// The TLS settings for either clients or peers.
struct Side<'a> {
    listen: &'static str,
    cert: &'static str,
    /// The first listen URL that requires TLS.
    https_url: Option<&'a str>,
    /// Whether this side opens no connections, so that it needs no system root certificates.
    only_accepts: bool,
    options: &'a TlsOptions,
    auto_tls: bool,
    generated_dir: PathBuf,
    /// Where etcd would keep the generated files.
    fixtures_dir: PathBuf,
    urls: [&'a [String]; 2],
    failed: fn(TlsError) -> StartError,
}

impl<'a> Side<'a> {
    /// The settings for clients and for peers.
    fn both(config: &'a ServerConfig, options: &'a ServerOptions) -> [Self; 2] {
        let flags = [
            ("listen-client-urls", &config.listen_client_urls),
            ("listen-client-http-urls", &options.listen_client_http_urls),
            ("listen-metrics-urls", &options.listen_metrics_urls),
        ];
        let https = flags.into_iter().find_map(|(flag, urls)| {
            Some((flag, urls.iter().map(String::as_str).find(|url| Url::parse(url).is_tls())?))
        });
        let clients = Side {
            listen: https.map_or(flags[0].0, |(flag, _)| flag),
            cert: "cert-file",
            https_url: https.map(|(_, url)| url),
            only_accepts: true,
            options: &options.client_tls,
            auto_tls: options.client_auto_tls,
            generated_dir: config.data_dir.join("tls/client"),
            fixtures_dir: config.data_dir.join("fixtures/client"),
            urls: [&config.listen_client_urls, &config.advertise_client_urls],
            failed: StartError::ClientTls,
        };
        let peers = Side {
            listen: "listen-peer-urls",
            cert: "peer-cert-file",
            https_url: config
                .listen_peer_urls
                .iter()
                .map(String::as_str)
                .find(|url| Url::parse(url).is_tls()),
            only_accepts: false,
            options: &options.peer_tls,
            auto_tls: options.peer_auto_tls,
            generated_dir: config.data_dir.join("tls/peer"),
            fixtures_dir: config.data_dir.join("fixtures/peer"),
            urls: [&config.listen_peer_urls, &config.initial_advertise_peer_urls],
            failed: StartError::PeerTls,
        };
        [clients, peers]
    }

    /// As in etcd, a configured certificate overrides automatic TLS.
    fn generates_certificate(&self) -> bool {
        self.auto_tls && self.options.cert_file.is_none()
    }

    fn has_certificate(&self) -> bool {
        self.options.cert_file.is_some() || self.auto_tls
    }

    fn required_peer_tls(&self) -> Result<Option<Tls>, StartError> {
        let Some(mut options) = self.read()? else { return Ok(None) };
        // Peers cannot verify generated certificates.
        options.skips_verification |= self.generates_certificate();
        options.migration_role = Some(MigrationRole::PrefersTls);
        if options.trusted_ca_file.is_none() {
            tracing::warn!(
                "peer connections are not authenticated, so anyone who can reach the peer \
                 port can impersonate a member; set --peer-trusted-ca-file"
            );
        }
        let tls = Tls::new(options).map_err(self.failed)?;
        if !self.generates_certificate() {
            self.warn_of_uncovered_hosts(Some(&tls));
        }
        Ok(Some(tls))
    }

    /// Connects as a member with an `https://` listener would, but needs no certificate of its own.
    fn verifying_connector(&self) -> Result<Tls, TlsError> {
        let mut options = self.with_certificate()?;
        options.skips_verification |=
            self.generates_certificate() && options.trusted_ca_file.is_none();
        options.allows_plain_text = false;
        Tls::new(options)
    }

    /// Lets a member with `http://` peer URLs and a certificate talk to peers that require TLS, as
    /// etcd's procedure for enabling it expects. Its port accepts plaintext from anyone, so verifying
    /// peers would protect nothing, and could only separate members that could otherwise connect.
    fn optional_peer_tls(&self) -> Option<Tls> {
        if !self.has_certificate() {
            return None;
        }
        let load = || {
            let configured = self.with_certificate()?;
            let mut options = TlsOptions::default();
            options.cert_file = configured.cert_file;
            options.key_file = configured.key_file;
            options.client_cert_file = configured.client_cert_file;
            options.client_key_file = configured.client_key_file;
            options.min_version = configured.min_version;
            options.max_version = configured.max_version;
            options.cipher_suites = configured.cipher_suites;
            options.skips_verification = true;
            options.allows_plain_text = true;
            options.migration_role = Some(MigrationRole::PrefersPlainText);
            Tls::new(options)
        };
        match load() {
            Ok(tls) => {
                tracing::warn!(
                    "--listen-peer-urls has no https:// URL, so peers are not authenticated and \
                     may use plaintext; --peer-cert-file only serves peers that support TLS"
                );
                Some(tls)
            }
            Err(error) => {
                tracing::warn!(
                    error = with_causes(&error),
                    "ignoring the peer certificate, so peers that require TLS are unreachable"
                );
                None
            }
        }
    }

    /// Returns `None` if no listen URL requires TLS.
    fn read(&self) -> Result<Option<TlsOptions>, StartError> {
        let Self { listen, cert, .. } = self;
        let has_certificate = self.has_certificate();
        let Some(url) = self.https_url else {
            if has_certificate {
                tracing::warn!("ignoring --{cert} because --{listen} has no https:// URL");
            }
            return Ok(None);
        };
        let auto = cert.replace("cert-file", "auto-tls");
        if !has_certificate {
            let key = cert.replace("cert", "key");
            let why = format!("{url} requires TLS; set --{cert} and --{key}, or --{auto}");
            return Err(ConfigError::new(self.listen, why).into());
        }
        self.with_certificate().map(Some).map_err(self.failed)
    }

    /// The configured options, with a generated certificate if that is enabled.
    fn with_certificate(&self) -> Result<TlsOptions, TlsError> {
        let mut options = self.options.clone();
        options.skips_verification |= self.only_accepts;
        if self.generates_certificate() {
            let made = self.generate(&self.generated_dir)?;
            tracing::info!(ca_file = %made.ca_file.display(), "using a generated certificate");
            if let Err(error) = copy_as_fixtures(&made, &self.fixtures_dir) {
                let dir = self.fixtures_dir.display();
                tracing::warn!(%dir, %error, "cannot copy the generated certificate to etcd's location");
            }
            options.cert_file = Some(made.cert_file);
            options.key_file = Some(made.key_file);
        } else if self.auto_tls {
            let auto = self.cert.replace("cert-file", "auto-tls");
            tracing::warn!("ignoring --{auto} because --{} is set", self.cert);
        }
        Ok(options)
    }

    /// Warns about advertised URLs that the certificate does not cover.
    fn warn_of_uncovered_hosts(&self, tls: Option<&Tls>) {
        let Some(tls) = tls else { return };
        for url in self.urls[1].iter().filter(|url| Url::parse(url).is_tls()) {
            let Some(host) = host(url).filter(|host| !tls.names(host)) else { continue };
            tracing::warn!(
                url,
                "the certificate in --{} is not valid for {host}, so connections to that host \
                 will fail verification; add {host} to its subjectAltName",
                self.cert
            );
        }
    }

    fn generate(&self, dir: &Path) -> Result<SelfMade, TlsError> {
        let urls = self.urls.iter().copied().flatten();
        let mut names: Vec<String> = urls.filter_map(|url| host(url)).collect();
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.sort();
        names.dedup();
        make_certificates(dir, names)
    }
}

fn plaintext_acceptor() -> Result<Tls, TlsError> {
    let mut options = TlsOptions::default();
    options.allows_plain_text = true;
    options.skips_verification = true; // it opens no connections, so it needs no root certificates
    Tls::new(options)
}

/// Copies generated files to where scripts expect etcd's. etcd's certificate is self-signed, so
/// scripts also use it as the CA. The copy therefore includes the CA.
fn copy_as_fixtures(made: &SelfMade, dir: &Path) -> io::Result<()> {
    let chain = [fs::read(&made.cert_file)?, fs::read(&made.ca_file)?].concat();
    fs::create_dir_all(dir)?;
    for (name, mode, content) in
        [("key.pem", 0o600, fs::read(&made.key_file)?), ("cert.pem", 0o644, chain)]
    {
        let path = dir.join(name);
        if !fs::read(&path).is_ok_and(|found| found == content) {
            let mut options = File::options();
            options.write(true).create(true).truncate(true).mode(mode);
            options.open(path)?.write_all(&content)?;
        }
    }
    Ok(())
}

/// The name or address in a URL.
fn host(url: &str) -> Option<String> {
    Url::parse(url).bare_host().map(str::to_owned)
}
