//! The limits that a certificate places on its own use, checked as Go's `crypto/x509` does.
//!
//! webpki reduces a trusted certificate to its name, key and name constraints, and ignores the key
//! usage of intermediates. Without these checks, any certificate in the CA file could issue others.

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension, X509Extension},
    parse_x509_certificate,
    x509::X509Version,
};

use crate::policies;

/// The DER encoding of an empty sequence.
const EMPTY_SEQUENCE: &[u8] = &[0x30, 0];

/// The role that a chain authenticates.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Client,
    Server,
}

/// The position of a certificate in a chain.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Position {
    Leaf,
    /// A root or an intermediate, with this number of intermediates between it and the leaf.
    Issuer(usize),
}

/// Why a certificate cannot be used. Each message completes a sentence that names the certificate.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("is malformed")]
    Malformed,
    #[error("has expired")]
    Expired,
    #[error("is not yet valid; check the clocks")]
    NotYetValid,
    #[error("has the unsupported critical extension {0}")]
    CriticalExtension(String),
    #[error("has an extended key usage that lacks {0}")]
    ExtendedKeyUsage(&'static str),
    #[error("is not marked CA:TRUE, so it cannot issue certificates")]
    NotCa,
    #[error("has a key usage that lacks keyCertSign, so it cannot issue certificates")]
    KeyUsage,
    #[error("allows at most {0} intermediate certificates")]
    PathLength(u32),
    #[error("has name constraints that do not allow {0:?}")]
    Name(String),
    #[error("must have a certificate policy that all its CAs allow")]
    Policy,
}

/// Checks that `certificate` may appear at `position` in a chain for `purpose`.
pub(crate) fn check(
    certificate: &CertificateDer<'_>,
    position: Position,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), Violation> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| Violation::Malformed)?;
    if let Position::Issuer(intermediates) = position {
        check_issuer(&parsed, intermediates)?;
    }
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(Violation::NotYetValid);
    }
    if parsed.validity().not_after.timestamp() < now {
        return Err(Violation::Expired);
    }
    if let Some(unknown) = parsed.extensions().iter().find(|it| it.critical && !is_understood(it)) {
        return Err(Violation::CriticalExtension(unknown.oid.to_id_string()));
    }
    check_purpose(&parsed, purpose)
}

fn check_issuer(issuer: &X509Certificate<'_>, intermediates: usize) -> Result<(), Violation> {
    let constraints = issuer.basic_constraints().map_err(|_| Violation::Malformed)?;
    let constraints = constraints.map(|extension| extension.value);
    // Versions before 3 have no extensions. Go accepts them as roots, and webpki rejects them as
    // intermediates.
    if !constraints.map_or(issuer.version().0 < X509Version::V3.0, |it| it.ca) {
        return Err(Violation::NotCa);
    }
    let usage = issuer.key_usage().map_err(|_| Violation::Malformed)?;
    if usage.is_some_and(|usage| usage.value.flags != 0 && !usage.value.key_cert_sign()) {
        return Err(Violation::KeyUsage);
    }
    match constraints.and_then(|it| it.path_len_constraint) {
        Some(max) if usize::try_from(max).is_ok_and(|max| max < intermediates) => {
            Err(Violation::PathLength(max))
        }
        _ => Ok(()),
    }
}

/// An extended key usage restricts the certificate and every certificate below it.
fn check_purpose(certificate: &X509Certificate<'_>, purpose: Purpose) -> Result<(), Violation> {
    let usage = certificate.extended_key_usage().map_err(|_| Violation::Malformed)?;
    let Some(usage) = usage.map(|extension| extension.value) else { return Ok(()) };
    let (is_listed, name) = match purpose {
        Purpose::Client => (usage.client_auth, "clientAuth"),
        Purpose::Server => (usage.server_auth, "serverAuth"),
    };
    if is_listed || certificate.extensions().iter().any(allows_any_purpose) {
        Ok(())
    } else {
        Err(Violation::ExtendedKeyUsage(name))
    }
}

/// Whether `extension` is an extended key usage that restricts nothing. Go treats an empty list like
/// a missing extension.
pub(crate) fn allows_any_purpose(extension: &X509Extension<'_>) -> bool {
    matches!(extension.parsed_extension(), ParsedExtension::ExtendedKeyUsage(usage)
        if usage.any || extension.value == EMPTY_SEQUENCE)
}

/// Returns whether Go allows `extension` to be critical.
fn is_understood(extension: &X509Extension<'_>) -> bool {
    let is_known = |name: &GeneralName<'_>| {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
    };
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known),
        ParsedExtension::NameConstraints(names) => {
            let subtrees = names.permitted_subtrees.iter().chain(&names.excluded_subtrees);
            subtrees.flatten().all(|subtree| is_known(&subtree.base))
        }
        ParsedExtension::ParseError { .. } if policies::is_evaluated(extension) => false,
        // Under 2.5.29: key usage, alternative names, basic and name constraints, CRL distribution
        // points, extended key usage and the four policy extensions.
        _ => matches!(extension.oid.as_bytes(), [0x55, 29, 15 | 17 | 19 | 30..=33 | 36 | 37 | 54]),
    }
}
