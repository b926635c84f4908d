//! What the files hold, made ready for connections.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::WebPkiServerVerifier,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
    version::{TLS12, TLS13},
};

use crate::{
    TlsError, TlsOptions, TlsVersion,
    verify::{Anybody, CallerVerifier, PeerVerifier, is_for_host, valid_from, valid_until},
};

/// Tells a file from the one that takes its place.
pub(crate) type Stamp = Option<(SystemTime, u64)>;

/// A certificate that expires within this time is warned of.
const EXPIRY_SECONDS: u64 = 14 * 24 * 60 * 60;

/// Everything that connections need.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// `None` without a certificate.
    pub(crate) acceptor: Option<Arc<ServerConfig>>,
    pub(crate) connector: Arc<ClientConfig>,
    /// That of `connector`. `None` if anybody will do.
    pub(crate) verifier: Option<Arc<PeerVerifier>>,
    own: Option<CertificateDer<'static>>,
}

/// A certificate, those that lead to its authority, and its key.
type Own = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The present state of all files that are named.
pub(crate) fn stamps(options: &TlsOptions) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let found = fs::metadata(path).ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    let TlsOptions {
        cert_file,
        key_file,
        trusted_ca_file,
        crl_file,
        client_cert_file,
        client_key_file,
        ..
    } = options;
    [cert_file, key_file, trusted_ca_file, crl_file, client_cert_file, client_key_file]
        .into_iter()
        .flatten()
        .map(stamp)
        .collect()
}

impl Loaded {
    pub(crate) fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let (cert, key) = (options.cert_file.as_deref(), options.key_file.as_deref());
        let own = read_own(cert, key)?;
        let (cert, key) = (options.client_cert_file.as_deref(), options.client_key_file.as_deref());
        let outgoing = read_own(cert, key)?;
        let trusted = options.trusted_ca_file.as_deref().map(read_certificates).transpose()?;
        let revoked = match &options.crl_file {
            Some(path) => read_all(path, "revocation list")?,
            None => Vec::new(),
        };
        let protocols = options.protocols.iter().map(|name| name.clone().into_bytes()).collect();
        let (provider, versions) = (provider(options)?, versions(options)?);
        let read = Read { options, provider, versions, trusted, revoked, protocols };
        let acceptor = own.as_ref().map(|own| read.acceptor(own)).transpose()?.map(Arc::new);
        let shown = own.as_ref().map(|(chain, _)| chain[0].clone());
        let verifier = read.verifier()?.map(Arc::new);
        let connector = Arc::new(read.connector(verifier.clone(), outgoing.or(own))?);
        Ok(Self { acceptor, connector, verifier, own: shown })
    }

    /// Whether nobody would connect any more.
    pub(crate) fn has_expired(&self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.own.as_ref().and_then(valid_until).is_some_and(|end| end <= now.as_secs())
    }

    /// Whether the certificate of this end is for this name or address.
    pub(crate) fn names(&self, host: &str) -> bool {
        self.own.as_ref().is_none_or(|own| is_for_host(own, host))
    }

    /// Says so when the certificate is not valid, or about to expire: nobody can connect then.
    pub(crate) fn warn_of_expiry(&self, options: &TlsOptions) {
        let Some(end) = self.own.as_ref().and_then(valid_until) else { return };
        let begin = self.own.as_ref().and_then(valid_from).unwrap_or_default();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let cert_file = options.cert_file.as_deref().unwrap_or(Path::new("")).display();
        if now.as_secs() < begin {
            let seconds = begin - now.as_secs();
            tracing::error!(
                %cert_file,
                seconds,
                "certificate is not yet valid, so TLS handshakes will fail; check the system clock"
            );
        } else if end <= now.as_secs() {
            tracing::error!(%cert_file, "certificate has expired, so TLS handshakes will fail");
        } else if end < now.as_secs() + EXPIRY_SECONDS {
            let days = (end - now.as_secs()) / (24 * 60 * 60);
            tracing::warn!(%cert_file, days, "certificate expires soon; renew it");
        }
    }
}

/// What the settings of both sides are made of.
struct Read<'a> {
    options: &'a TlsOptions,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    trusted: Option<Vec<CertificateDer<'static>>>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
    protocols: Vec<Vec<u8>>,
}

impl Read<'_> {
    fn acceptor(&self, (chain, key): &Own) -> Result<ServerConfig, TlsError> {
        let provider = Arc::clone(&self.provider);
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions)
            .map_err(|_| TlsError::NoVersion)?;
        let builder = match &self.trusted {
            Some(trusted) => {
                let inner = WebPkiClientVerifier::builder_with_provider(roots(trusted)?, provider)
                    .with_crls(self.revoked.clone())
                    .only_check_end_entity_revocation()
                    .allow_unknown_revocation_status()
                    .build()
                    .map_err(refused)?;
                builder.with_client_cert_verifier(Arc::new(CallerVerifier {
                    inner,
                    pinned: trusted.clone(),
                    common_names: self.options.allowed_common_names.clone(),
                    hosts: self.options.allowed_hosts.clone(),
                }))
            }
            None => builder.with_no_client_auth(),
        };
        let config = builder.with_single_cert(chain.clone(), key.clone_key());
        let mut config = config.map_err(|error| of_own(error, self.options))?;
        config.alpn_protocols.clone_from(&self.protocols);
        Ok(config)
    }

    /// `None` if anybody will do.
    fn verifier(&self) -> Result<Option<PeerVerifier>, TlsError> {
        if self.options.skips_verification {
            return Ok(None);
        }
        let roots = self.trusted.as_deref().map_or_else(system_roots, roots)?;
        let inner = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
            .with_crls(self.revoked.clone())
            .only_check_end_entity_revocation()
            .allow_unknown_revocation_status()
            .build()
            .map_err(refused)?;
        let pinned = self.trusted.clone().unwrap_or_default();
        Ok(Some(PeerVerifier { inner, pinned, also: Vec::new() }))
    }

    fn connector(
        self,
        verifier: Option<Arc<PeerVerifier>>,
        shown: Option<Own>,
    ) -> Result<ClientConfig, TlsError> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)
            .map_err(|_| TlsError::NoVersion)?
            .dangerous();
        let builder = match verifier {
            Some(verifier) => builder.with_custom_certificate_verifier(verifier),
            None => builder.with_custom_certificate_verifier(Arc::new(Anybody(self.provider))),
        };
        let mut config = match shown {
            Some((chain, key)) => builder
                .with_client_auth_cert(chain, key)
                .map_err(|error| of_own(error, self.options))?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.protocols;
        Ok(config)
    }
}

fn refused(error: impl std::error::Error + Send + Sync + 'static) -> TlsError {
    TlsError::Refused(Box::new(error))
}

fn of_own(error: rustls::Error, options: &TlsOptions) -> TlsError {
    match (&error, &options.cert_file, options.key_file.as_ref().or(options.cert_file.as_ref())) {
        (rustls::Error::InconsistentKeys(_), Some(cert), Some(key)) => {
            TlsError::Mismatch { cert: cert.clone(), key: key.clone() }
        }
        _ => refused(error),
    }
}

/// The algorithms, with no other cipher suites than those that are asked for.
#[expect(deprecated, reason = "the one that is recommended takes minutes and cmake to build")]
fn provider(options: &TlsOptions) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = ring::default_provider();
    // The standards and Go call those of 1.3 TLS_…, rustls TLS13_….
    let name = |suite: &rustls::SupportedCipherSuite| {
        format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
    };
    let known: Vec<String> = provider.cipher_suites.iter().map(name).collect();
    // etcd's users write two of them with and without the hash.
    let is_meant = |wanted: &str, known: &str| {
        known == wanted || known.strip_suffix("_SHA256").is_some_and(|short| short == wanted)
    };
    for wanted in &options.cipher_suites {
        if !known.iter().any(|known| is_meant(wanted, known)) {
            return Err(TlsError::CipherSuite { name: wanted.clone(), known: known.join(", ") });
        }
    }
    if !options.cipher_suites.is_empty() {
        provider
            .cipher_suites
            .retain(|suite| options.cipher_suites.iter().any(|it| is_meant(it, &name(suite))));
    }
    Ok(Arc::new(provider))
}

fn versions(options: &TlsOptions) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
    let is_allowed = |version: TlsVersion| {
        options.min_version.is_none_or(|min| min <= version)
            && options.max_version.is_none_or(|max| version <= max)
    };
    let all = [(TlsVersion::Tls13, &TLS13), (TlsVersion::Tls12, &TLS12)];
    let versions: Vec<_> =
        all.into_iter().filter(|(version, _)| is_allowed(*version)).map(|(_, it)| it).collect();
    if versions.is_empty() { Err(TlsError::NoVersion) } else { Ok(versions) }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

/// All of one kind that a file holds, at least one.
fn read_all<T: rustls::pki_types::pem::PemObject>(
    path: &Path,
    wanted: &'static str,
) -> Result<Vec<T>, TlsError> {
    let bytes = read(path)?;
    let all: Result<Vec<T>, _> = T::pem_slice_iter(&bytes).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(TlsError::Content { path: path.to_owned(), wanted, found: found(&bytes, wanted) }),
    }
}

/// What seems to be in a file that holds something else.
fn found(bytes: &[u8], wanted: &str) -> &'static str {
    let has = |text: &[u8]| bytes.windows(text.len()).any(|it| it == text);
    if bytes.is_empty() {
        ": the file is empty"
    } else if has(b"ENCRYPTED") {
        ": encrypted private keys are not supported; decrypt the key with: openssl pkey -in OLD \
         -out NEW"
    } else if has(format!("BEGIN {}-----", wanted.to_uppercase()).as_bytes()) {
        ": the PEM data is truncated or corrupt"
    } else if has(b"PRIVATE KEY-----") {
        ": found a private key instead"
    } else if has(b"BEGIN CERTIFICATE-----") {
        ": found a certificate instead"
    } else if has(b"-----BEGIN") {
        ": found another type of PEM data instead"
    } else {
        ": the file is not in PEM format (convert a DER certificate with: openssl x509 -inform der)"
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_all(path, "certificate")
}

/// A certificate and its key, which may stand in one file.
fn read_own(cert: Option<&Path>, key: Option<&Path>) -> Result<Option<Own>, TlsError> {
    let (cert, key) = match (cert, key) {
        (None, None) => return Ok(None),
        (None, Some(_)) => return Err(TlsError::Half { missing: "the certificate" }),
        (Some(cert), key) => (cert, key),
    };
    let chain = read_certificates(cert)?;
    let bytes = read(key.unwrap_or(cert))?;
    match PrivateKeyDer::from_pem_slice(&bytes) {
        Ok(key) => Ok(Some((chain, key))),
        Err(_) if key.is_none() => Err(TlsError::Half { missing: "the key" }),
        Err(_) => {
            let path = key.unwrap_or(cert).to_owned();
            Err(TlsError::Content {
                path,
                wanted: "private key",
                found: found(&bytes, "private key"),
            })
        }
    }
}

fn roots(trusted: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots.add(certificate.clone()).map_err(refused)?;
    }
    Ok(Arc::new(roots))
}

/// The authorities that this machine trusts.
fn system_roots() -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() { Err(TlsError::NoAuthority) } else { Ok(Arc::new(roots)) }
}
