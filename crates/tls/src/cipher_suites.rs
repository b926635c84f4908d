//! Selects cipher suites. As in Go, the configured list applies only to TLS 1.2.

use rustls::{SupportedCipherSuite, crypto::CryptoProvider, sign::SigningKey};

use crate::{TlsError, TlsOptions, TlsVersion};

/// The suites that Go implements and rustls omits because they are weak.
const LEGACY: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// The IANA name. rustls has its own prefix for TLS 1.3 suites.
fn name(suite: SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

fn names<'a>(suites: impl Iterator<Item = &'a SupportedCipherSuite>) -> String {
    suites.map(|suite| name(*suite)).collect::<Vec<_>>().join(", ")
}

/// Go also names the ChaCha20 suites without their hash.
fn is_named(suite: SupportedCipherSuite, wanted: &str) -> bool {
    let name = name(suite);
    name == wanted || name.strip_suffix("_SHA256") == Some(wanted)
}

/// Removes the TLS 1.2 suites that `wanted` omits.
pub(crate) fn select(
    suites: &mut Vec<SupportedCipherSuite>,
    wanted: &[String],
) -> Result<(), TlsError> {
    let is_supported = |wanted: &String| suites.iter().any(|suite| is_named(*suite, wanted));
    if let Some(unknown) = wanted.iter().find(|it| !is_supported(it) && !LEGACY.contains(&&***it)) {
        return Err(TlsError::CipherSuite { name: unknown.clone(), known: names(suites.iter()) });
    }
    if wanted.is_empty() {
        return Ok(());
    }
    if !wanted.iter().any(is_supported) {
        let cause = "suites with CBC, RC4, 3DES or RSA key exchange are not supported";
        let usable = names(suites.iter().filter(|suite| suite.tls13().is_none()));
        return Err(TlsError::NoCipherSuite { cause, usable });
    }
    suites.retain(|suite| suite.tls13().is_some() || wanted.iter().any(|it| is_named(*suite, it)));
    Ok(())
}

/// Fails if TLS 1.3 is disabled and no TLS 1.2 suite works with the endpoint's key.
pub(crate) fn check_usable(
    provider: &CryptoProvider,
    options: &TlsOptions,
    key: Option<&dyn SigningKey>,
) -> Result<(), TlsError> {
    let is_usable = |suite: &SupportedCipherSuite| {
        suite.tls13().is_none()
            && key.is_none_or(|key| suite.usable_for_signature_algorithm(key.algorithm()))
    };
    if options.max_version != Some(TlsVersion::Tls12)
        || provider.cipher_suites.iter().any(is_usable)
    {
        return Ok(());
    }
    let cause = "TLS 1.3 is disabled, and no TLS 1.2 suite matches the certificate's key type";
    let usable = names(crate::ecdsa::ring().cipher_suites.iter().filter(|suite| is_usable(suite)));
    Err(TlsError::NoCipherSuite { cause, usable })
}

pub(crate) fn warn_of_legacy(options: &TlsOptions) {
    for suite in options.cipher_suites.iter().filter(|suite| LEGACY.contains(&suite.as_str())) {
        tracing::warn!(suite, "skipping an unsupported legacy cipher suite");
    }
}
