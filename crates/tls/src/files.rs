//! Loads the certificate files, and builds the rustls configurations from them.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, ServerConfig, SupportedProtocolVersion,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::NoServerSessionStorage,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use crate::{
    TlsError, TlsOptions, TlsVersion, cipher_suites, ecdsa, leaf,
    revocation::Revoked,
    trust::Trust,
    verify::{ClientVerifier, Policy, ServerVerifier, is_for_host, valid_from, valid_until},
};

/// A file's modification time and length, which reveal that it has changed.
pub(crate) type Stamp = Option<(SystemTime, u64)>;

/// A certificate that expires within this time causes a warning.
const EXPIRY_SECONDS: u64 = 14 * 24 * 60 * 60;

/// The configuration built from one version of the files.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// `None` without a certificate.
    pub(crate) acceptor: Option<Arc<ServerConfig>>,
    pub(crate) connector: Arc<ClientConfig>,
    /// The requirements for servers. `None` if they are not verified.
    pub(crate) server_policy: Option<Arc<Policy>>,
    own: Option<CertificateDer<'static>>,
    pub(crate) validities: Vec<Validity>,
}

/// The period in which a certificate file is usable.
#[derive(Debug)]
pub(crate) struct Validity {
    pub(crate) path: PathBuf,
    from: SystemTime,
    pub(crate) until: SystemTime,
}

impl Validity {
    /// `pick` selects which of the certificates' expiry times applies to the file.
    fn of(
        path: &Path,
        certificates: &[CertificateDer<'_>],
        pick: fn(u64, u64) -> u64,
    ) -> Option<Self> {
        let time = |seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
        Some(Self {
            path: path.to_owned(),
            from: time(certificates.iter().filter_map(valid_from).min().unwrap_or_default())?,
            until: time(certificates.iter().filter_map(valid_until).reduce(pick)?)?,
        })
    }

    /// Logs if the file is not valid at `now`, or expires soon. Returns whether it logged.
    fn warn(&self, now: SystemTime) -> bool {
        let cert_file = self.path.display();
        let left = self.until.duration_since(now).unwrap_or_default().as_secs();
        if let Ok(early) = self.from.duration_since(now) {
            tracing::error!(
                %cert_file,
                seconds = early.as_secs(),
                "certificate is not yet valid, so TLS handshakes will fail; check the system clock"
            );
        } else if left == 0 {
            tracing::error!(%cert_file, "certificate has expired, so TLS handshakes will fail");
        } else if left < EXPIRY_SECONDS {
            let days = left / (24 * 60 * 60);
            tracing::warn!(%cert_file, days, "certificate expires soon; renew it");
        } else {
            return false;
        }
        true
    }
}

/// A certificate chain and its private key.
type Own = Arc<CertifiedKey>;

/// The current stamps of all configured files.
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
        let (provider, versions) = (provider(options)?, versions(options)?);
        let (cert, key) = (options.cert_file.as_deref(), options.key_file.as_deref());
        let own = read_own(cert, key, &provider)?;
        let (cert, key) = (options.client_cert_file.as_deref(), options.client_key_file.as_deref());
        let outgoing = read_own(cert, key, &provider)?;
        let trusted = options.trusted_ca_file.as_deref().map(read_certificates).transpose()?;
        if let Some((path, trusted)) = options.trusted_ca_file.as_ref().zip(trusted.as_ref()) {
            leaf::check_authorities(path, trusted)?;
        }
        let revoked = options.crl_file.as_deref().map(Revoked::read).transpose()?;
        cipher_suites::check_usable(&provider, options, own.as_ref().map(|own| &*own.key))?;

        let chains = [(&options.cert_file, &own), (&options.client_cert_file, &outgoing)];
        let chains = chains
            .into_iter()
            .filter_map(|(path, own)| Validity::of(path.as_ref()?, &own.as_ref()?.cert, u64::min));
        let authorities = options.trusted_ca_file.as_ref().zip(trusted.as_ref());
        let authorities = authorities.and_then(|(path, all)| Validity::of(path, all, u64::max));
        let validities = chains.chain(authorities).collect();

        let protocols = options.protocols.iter().map(|name| name.clone().into_bytes()).collect();
        let policy = policy(options, trusted, revoked.unwrap_or_default())?.map(Arc::new);
        let client_policy = policy.clone().filter(|_| options.trusted_ca_file.is_some());
        let server_policy = policy.filter(|_| verifies_servers(options));
        let builder = Builder { provider, versions, protocols };
        let acceptor = own.as_ref().map(|own| builder.acceptor(own, client_policy));
        let acceptor = acceptor.transpose()?.map(Arc::new);
        let presented = own.as_ref().map(|own| own.cert[0].clone());
        let connector = Arc::new(builder.connector(server_policy.clone(), outgoing.or(own))?);
        Ok(Self { acceptor, connector, server_policy, own: presented, validities })
    }

    /// Whether this endpoint's certificate has expired.
    pub(crate) fn has_expired(&self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.own.as_ref().and_then(valid_until).is_some_and(|end| end <= now.as_secs())
    }

    /// Whether this endpoint's certificate is valid for `host`, a DNS name or IP address.
    pub(crate) fn names(&self, host: &str) -> bool {
        self.own.as_ref().is_none_or(|own| is_for_host(own, host))
    }

    /// Logs each file that is not valid at `now`, or expires soon. Returns whether there was one.
    pub(crate) fn warn_of_expiry(&self, now: SystemTime) -> bool {
        self.validities.iter().filter(|validity| validity.warn(now)).count() != 0
    }
}

/// The settings that the server and client configurations share.
struct Builder {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    protocols: Vec<Vec<u8>>,
}

impl Builder {
    fn acceptor(&self, own: &Own, policy: Option<Arc<Policy>>) -> Result<ServerConfig, TlsError> {
        let builder = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)
            .map_err(|_| TlsError::NoVersion)?;
        let verifies_clients = policy.is_some();
        let builder = match policy {
            Some(policy) => {
                builder.with_client_cert_verifier(Arc::new(ClientVerifier::new(policy)))
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(resolver(Arc::clone(own)));
        config.alpn_protocols.clone_from(&self.protocols);
        if verifies_clients {
            // rustls does not verify the certificate of a resumed session, and each resumption
            // issues new tickets. A client could thus reconnect long after its certificate expired.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }

    fn connector(
        self,
        policy: Option<Arc<Policy>>,
        presented: Option<Own>,
    ) -> Result<ClientConfig, TlsError> {
        let verifier = ServerVerifier { policy, other_names: Vec::new() };
        let builder = ClientConfig::builder_with_provider(self.provider)
            .with_protocol_versions(&self.versions)
            .map_err(|_| TlsError::NoVersion)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match presented {
            Some(own) => builder.with_client_cert_resolver(resolver(own)),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.protocols;
        // A resumed session would skip the verification of the server.
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// An allowlist overrides `skips_verification`, because the names of an unverified certificate
/// prove nothing.
fn verifies_servers(options: &TlsOptions) -> bool {
    !options.skips_verification || options.has_allowlist()
}

/// Returns `None` if neither clients nor servers are verified.
fn policy(
    options: &TlsOptions,
    trusted: Option<Vec<CertificateDer<'static>>>,
    revoked: Revoked,
) -> Result<Option<Policy>, TlsError> {
    let trust = match trusted {
        Some(trusted) => Trust::new(trusted, revoked)?,
        None if verifies_servers(options) => Trust::system(revoked)?,
        None => return Ok(None),
    };
    let common_names = options.allowed_common_names.clone();
    Ok(Some(Policy { trust, common_names, hosts: options.allowed_hosts.clone() }))
}

fn resolver(own: Own) -> Arc<SingleCertAndKey> {
    Arc::new(own.into())
}

/// ring's algorithms, extended by the ECDSA variants that it lacks.
fn provider(options: &TlsOptions) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = ecdsa::ring();
    provider.signature_verification_algorithms = ecdsa::algorithms();
    cipher_suites::select(&mut provider.cipher_suites, &options.cipher_suites)?;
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

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

/// Describes the contents of a file that lacks the `wanted` item, for an error message.
pub(crate) fn describe_contents(bytes: &[u8], wanted: &str) -> &'static str {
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
    let (bytes, wanted) = (read(path)?, "certificate");
    match CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(TlsError::Content {
            path: path.to_owned(),
            wanted,
            found: describe_contents(&bytes, wanted),
        }),
    }
}

/// Reads a certificate chain and its private key, which may be in the same file.
fn read_own(
    cert: Option<&Path>,
    key: Option<&Path>,
    provider: &CryptoProvider,
) -> Result<Option<Own>, TlsError> {
    let (cert, key) = match (cert, key) {
        (None, None) => return Ok(None),
        (None, Some(_)) => return Err(TlsError::Half { missing: "the certificate" }),
        (Some(cert), key) => (cert, key),
    };
    let chain = read_certificates(cert)?;
    let bytes = read(key.unwrap_or(cert))?;
    match PrivateKeyDer::from_pem_slice(&bytes) {
        Ok(der) => certified((cert, chain), (key.unwrap_or(cert), &der), provider).map(Some),
        Err(_) if key.is_none() => Err(TlsError::Half { missing: "the key" }),
        Err(_) => {
            let path = key.unwrap_or(cert).to_owned();
            Err(TlsError::Content {
                path,
                wanted: "private key",
                found: describe_contents(&bytes, "private key"),
            })
        }
    }
}

/// Pairs a chain with its key, and rejects those that no handshake could use.
fn certified(
    (cert_path, chain): (&Path, Vec<CertificateDer<'static>>),
    (key_path, key): (&Path, &PrivateKeyDer<'static>),
    provider: &CryptoProvider,
) -> Result<Own, TlsError> {
    let public_key = leaf::check_own(cert_path, &chain)?;
    let key = provider
        .key_provider
        .load_private_key(key.clone_key())
        .ok()
        .or_else(|| ecdsa::load_p521(key));
    let key = key.ok_or_else(|| TlsError::Unsupported {
        path: key_path.to_owned(),
        cause: "the private key is malformed or of an unsupported type".to_owned(),
        remedy: leaf::KEY_REMEDY,
    })?;
    if key.public_key().is_some_and(|own| own.as_ref() != public_key) {
        return Err(TlsError::Mismatch { cert: cert_path.to_owned(), key: key_path.to_owned() });
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}
