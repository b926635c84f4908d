//! Which connections are encrypted: those to URLs that begin with `https://`.

use std::path::{Path, PathBuf};

use kontiki_tls::{Tls, TlsError, TlsOptions, make_certificates};

use crate::{
    ConfigError, ServerConfig, ServerOptions, StartError,
    config::{host_and_port, is_https},
};

/// What clients speak over TLS.
const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// The ends of this server that speak TLS.
#[derive(Clone, Debug, Default)]
pub(crate) struct Protection {
    pub(crate) clients: Option<Tls>,
    pub(crate) peers: Option<Tls>,
}

impl Protection {
    /// Reads the certificates that the URLs ask for.
    pub(crate) fn new(config: &ServerConfig, options: &ServerOptions) -> Result<Self, StartError> {
        let others = options.listen_client_http_urls.iter().chain(&options.listen_metrics_urls);
        let urls = config.listen_client_urls.iter().chain(others);
        let asks = urls.map(String::as_str).find(|url| is_https(url));
        let clients = Side {
            listen: "listen-client-urls",
            cert: "cert-file",
            asks,
            options: &options.client_tls,
            makes_its_own: options.client_auto_tls,
            own_dir: config.data_dir.join("tls/client"),
            urls: [&config.listen_client_urls, &config.advertise_client_urls],
            failed: StartError::ClientTls,
        };
        let mut spoken = clients.read()?;
        if let Some(tls) = &mut spoken {
            tls.protocols = PROTOCOLS.map(str::to_owned).to_vec();
        }
        let spoken = spoken.map(Tls::new).transpose().map_err(StartError::ClientTls)?;
        clients.warn_of_names(spoken.as_ref());
        let client_tls = spoken;
        let peers = Side {
            listen: "listen-peer-urls",
            cert: "peer-cert-file",
            asks: config.listen_peer_urls.iter().map(String::as_str).find(|url| is_https(url)),
            options: &options.peer_tls,
            makes_its_own: options.peer_auto_tls,
            own_dir: config.data_dir.join("tls/peer"),
            urls: [&config.listen_peer_urls, &config.initial_advertise_peer_urls],
            failed: StartError::PeerTls,
        };
        let mut spoken = peers.read()?;
        if let Some(tls) = &mut spoken {
            // Certificates that each server makes by itself prove nothing to the others.
            tls.skips_verification |= peers.generates_certificate();
            if tls.trusted_ca_file.is_none() {
                tracing::warn!(
                    "without --peer-trusted-ca-file whoever reaches the port for the other servers may \
                     speak as one of them"
                );
            }
        }
        let spoken = spoken.map(Tls::new).transpose().map_err(StartError::PeerTls)?;
        if !peers.generates_certificate() {
            peers.warn_of_names(spoken.as_ref());
        }
        Ok(Self { clients: client_tls, peers: spoken })
    }
}

/// The flags of one side.
struct Side<'a> {
    listen: &'static str,
    cert: &'static str,
    /// A URL that asks for TLS.
    asks: Option<&'a str>,
    options: &'a TlsOptions,
    makes_its_own: bool,
    own_dir: PathBuf,
    urls: [&'a [String]; 2],
    failed: fn(TlsError) -> StartError,
}

impl Side<'_> {
    /// As in etcd, a configured certificate overrides automatic TLS.
    fn generates_certificate(&self) -> bool {
        self.makes_its_own && self.options.cert_file.is_none()
    }

    fn read(&self) -> Result<Option<TlsOptions>, StartError> {
        let Self { listen, cert, .. } = self;
        let has_certificate = self.options.cert_file.is_some() || self.makes_its_own;
        let Some(url) = self.asks else {
            if has_certificate {
                tracing::warn!("no URL in --{listen} begins with https://: --{cert} is not used");
            }
            return Ok(None);
        };
        let auto = cert.replace("cert-file", "auto-tls");
        if !has_certificate {
            let key = cert.replace("cert", "key");
            let why = format!("{url} asks for TLS, which needs --{cert} and --{key}, or --{auto}");
            return Err(ConfigError::new(self.listen, why).into());
        }
        let mut options = self.options.clone();
        if self.generates_certificate() {
            let made = self.make_own(&self.own_dir).map_err(self.failed)?;
            tracing::info!(ca_file = %made.ca_file.display(), "this server has made its certificate");
            options.cert_file = Some(made.cert_file);
            options.key_file = Some(made.key_file);
        } else if self.makes_its_own {
            tracing::warn!("ignoring --{auto} because --{cert} is set");
        }
        Ok(Some(options))
    }

    /// Warns of URLs that the others are told and that the certificate is not for.
    fn warn_of_names(&self, tls: Option<&Tls>) {
        let Some(tls) = tls else { return };
        for url in self.urls[1].iter().filter(|url| is_https(url)) {
            let Some(host) = host(url).filter(|host| !tls.names(host)) else { continue };
            tracing::warn!(
                url,
                "the certificate of --{} is not for {host}, so whoever connects there will refuse it: it \
                 needs {host} as subjectAltName",
                self.cert
            );
        }
    }

    fn make_own(&self, dir: &Path) -> Result<kontiki_tls::SelfMade, TlsError> {
        let urls = self.urls.iter().copied().flatten();
        let mut names: Vec<String> = urls.filter_map(|url| host(url)).collect();
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.sort();
        names.dedup();
        make_certificates(dir, names)
    }
}

/// The name or address in a URL.
fn host(url: &str) -> Option<String> {
    let address = host_and_port(url).ok()?;
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).to_owned())
}
