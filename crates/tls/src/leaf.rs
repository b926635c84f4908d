//! Certificates that Go and webpki treat differently.
//!
//! Go accepts two kinds of leaf that webpki rejects: X.509 version 1 certificates, and those marked
//! `CA:TRUE`. Such a leaf is *adapted*: webpki validates a copy that differs only in that property, while
//! the issuer's signature is verified over the original bytes. Validity, key usage, name constraints
//! and path building are therefore checked as for any other certificate.
//!
//! Weak algorithms are not adapted. They are reported when the files are loaded.

use std::path::Path;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::{
    certificate::X509Certificate,
    oid_registry::{
        OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA, OID_X509_EXT_BASIC_CONSTRAINTS, Oid,
    },
    parse_x509_certificate,
    public_key::PublicKey,
    x509::X509Version,
};

use crate::{TlsError, ecdsa};

pub(crate) const KEY_REMEDY: &str = "reissue the certificate with an RSA key of 2048, 3072 or 4096 bits, \
     an ECDSA key on P-256, P-384 or P-521, or an Ed25519 key";

/// The DER encoding of the `version` field of a version 3 certificate.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

/// The DER encoding of the boolean `true`.
const TRUE: &[u8] = &[1, 1, 0xff];

const ECDSA_WITH_SHA1: &str = "1.2.840.10045.4.1";

/// A copy of a leaf certificate that webpki accepts.
#[derive(Debug)]
pub(crate) struct Adapted {
    der: CertificateDer<'static>,
    /// The signed part of the copy, and of the original.
    signed: Vec<u8>,
    original: Vec<u8>,
}

impl Adapted {
    /// Returns `None` if `leaf` needs no adaptation, or is malformed.
    pub(crate) fn of(leaf: &CertificateDer<'_>) -> Option<Self> {
        let ([], parsed) = parse_x509_certificate(leaf).ok()? else { return None };
        let original = parsed.tbs_certificate.as_ref();
        let signed = if parsed.version() == X509Version::V1 && parsed.extensions().is_empty() {
            sequence(&[VERSION_3, contents(original)?].concat())
        } else {
            let constraints =
                parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS).ok()??;
            let is_ca = contents(constraints.value)?.get(..TRUE.len()).filter(|it| *it == TRUE)?;
            let offset = is_ca.as_ptr().addr().checked_sub(original.as_ptr().addr())?;
            let mut signed = original.to_vec();
            *signed.get_mut(offset + TRUE.len() - 1)? = 0;
            signed
        };
        let signature = contents(leaf)?.strip_prefix(original)?;
        let der = sequence(&[&signed, signature].concat()).into();
        Some(Self { der, signed, original: original.to_vec() })
    }

    pub(crate) fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// The algorithms with which a path from the copy must be verified.
    pub(crate) fn algorithms(&self) -> Vec<impl SignatureVerificationAlgorithm> {
        ecdsa::algorithms().all.iter().map(|inner| OverOriginal(*inner, self)).collect()
    }
}

/// Verifies a signature over the adapted leaf against the bytes that its issuer signed.
#[derive(Debug)]
struct OverOriginal<'a>(&'static dyn SignatureVerificationAlgorithm, &'a Adapted);

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // The adapted certificate is never a CA, so this cannot validate an intermediate.
        let message = if message == self.1.signed { &self.1.original } else { message };
        self.0.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}

/// The contents of a DER element with a one-byte tag.
fn contents(element: &[u8]) -> Option<&[u8]> {
    match element {
        [_, 0..0x80, contents @ ..] => Some(contents),
        [_, length, rest @ ..] => rest.get(usize::from(length & 0x7f)..),
        _ => None,
    }
}

/// Encodes a DER sequence.
fn sequence(contents: &[u8]) -> Vec<u8> {
    let length: Vec<u8> =
        contents.len().to_be_bytes().into_iter().skip_while(|it| *it == 0).collect();
    let prefix = u8::try_from(length.len()).ok().filter(|_| 0x80 <= contents.len());
    [0x30]
        .into_iter()
        .chain(prefix.map(|count| 0x80 | count))
        .chain(length)
        .chain(contents.iter().copied())
        .collect()
}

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
