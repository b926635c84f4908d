//! Reports weak algorithms in an endpoint's own certificates when the files are loaded.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate,
    oid_registry::{OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA, Oid},
    parse_x509_certificate,
    public_key::PublicKey,
};

use crate::TlsError;

pub(crate) const KEY_REMEDY: &str = "reissue the certificate with an RSA key of 2048, 3072 or 4096 bits, \
     an ECDSA key on P-256, P-384 or P-521, or an Ed25519 key";

const ECDSA_WITH_SHA1: &str = "1.2.840.10045.4.1";

/// Rejects an endpoint's own chain if it uses a weak algorithm. Returns the leaf's public key.
pub(crate) fn check_own(path: &Path, chain: &[CertificateDer<'_>]) -> Result<Vec<u8>, TlsError> {
    let unsupported =
        |cause, remedy| TlsError::Unsupported { path: path.to_owned(), cause, remedy };
    let Some(Ok((_, leaf))) = chain.first().map(|leaf| parse_x509_certificate(leaf)) else {
        let found = ": the certificate is malformed";
        return Err(TlsError::Content { path: path.to_owned(), wanted: "certificate", found });
    };
    if let Some(bits) = rsa_bits(&leaf).filter(|bits| ![2048, 3072, 4096].contains(bits)) {
        return Err(unsupported(format!("RSA keys of {bits} bits are not supported"), KEY_REMEDY));
    }
    // The signature of a self-signed certificate is never verified.
    if leaf.subject() != leaf.issuer() && is_weak(&leaf.signature_algorithm.algorithm) {
        tracing::warn!(
            cert_file = %path.display(),
            "the certificate is signed with SHA-1 or MD5, which peers and current clients reject; \
             reissue it with SHA-256"
        );
    }
    Ok(leaf.public_key().raw.to_vec())
}

/// Rejects a CA file in which no certificate has a key that can verify signatures.
pub(crate) fn check_authorities(path: &Path, all: &[CertificateDer<'_>]) -> Result<(), TlsError> {
    let is_short = |certificate: &CertificateDer<'_>| {
        let parsed = parse_x509_certificate(certificate).ok();
        parsed.and_then(|(_, parsed)| rsa_bits(&parsed)).is_some_and(|bits| bits < 2048)
    };
    let cause = "a CA with an RSA key of less than 2048 bits cannot verify certificates";
    let remedy = "create a new CA, and reissue the certificates";
    if all.iter().all(is_short) {
        let (path, cause) = (path.to_owned(), cause.to_owned());
        return Err(TlsError::Unsupported { path, cause, remedy });
    }
    if all.iter().any(is_short) {
        tracing::warn!(ca_file = %path.display(), "{cause}; {remedy}");
    }
    Ok(())
}

/// The size of an RSA key, rounded up to whole bytes.
fn rsa_bits(certificate: &X509Certificate<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(key)) = certificate.public_key().parsed() else { return None };
    Some(8 * key.modulus.iter().skip_while(|byte| **byte == 0).count())
}

fn is_weak(algorithm: &Oid<'_>) -> bool {
    [OID_PKCS1_SHA1WITHRSA, OID_PKCS1_MD5WITHRSAENC].contains(algorithm)
        || algorithm.to_id_string() == ECDSA_WITH_SHA1
}
