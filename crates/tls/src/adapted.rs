//! Certificates that Go accepts and webpki rejects.
//!
//! Such a certificate is *adapted*: webpki validates a copy without the offending property, while
//! the issuer's signature is verified over the original bytes. Whatever the copy lacks is checked
//! on the original.
//!
//! | Original | Copy | Checked by |
//! | --- | --- | --- |
//! | X.509 version 1 leaf | version 3 | |
//! | Leaf marked `CA:TRUE` | no basic constraints | |
//! | Empty extended key usage, or `anyExtendedKeyUsage` | no extended key usage | `constraints` |
//! | Critical policy extension | no such extension | `policies` |
//! | Email addresses and URIs as alternative names | only the other names | `names` |
//!
//! Weak algorithms are not adapted. They are reported when the files are loaded.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{ParsedExtension, X509Extension},
    parse_x509_certificate,
    x509::X509Version,
};

use crate::{
    constraints::allows_any_purpose,
    der::{self, Element, SEQUENCE},
    ecdsa, names, policies,
};

/// The DER encoding of the `version` field of a version 3 certificate.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

/// The tag of the `extensions` field.
const EXTENSIONS: u8 = 0xa3;

/// A presented certificate, and a form of it that webpki accepts. They are usually identical.
#[derive(Debug)]
pub(crate) struct Adapted<'a> {
    pub(crate) original: &'a [u8],
    pub(crate) copy: CertificateDer<'static>,
    /// The signed part of the original.
    original_signed: &'a [u8],
    /// The signed part of the copy.
    copy_signed: Vec<u8>,
}

impl<'a> Adapted<'a> {
    /// Returns `None` if `original` is malformed.
    pub(crate) fn leaf(original: &'a [u8]) -> Option<Self> {
        Self::new(original, true)
    }

    fn new(original: &'a [u8], is_leaf: bool) -> Option<Self> {
        let ([], parsed) = parse_x509_certificate(original).ok()? else { return None };
        let [signed, algorithm, signature] = der::sequence(original)?[..] else { return None };
        let mut fields = Vec::new();
        if is_leaf && parsed.version() == X509Version::V1 && parsed.extensions().is_empty() {
            fields.extend(VERSION_3);
        }
        for field in der::sequence(signed.encoded)? {
            match field.tag {
                EXTENSIONS => fields.extend(adapt_extensions(&parsed, field, is_leaf)?),
                _ => fields.extend(field.encoded),
            }
        }
        let copy_signed = der::encode(SEQUENCE, &fields);
        let copy = [&copy_signed, algorithm.encoded, signature.encoded].concat();
        let copy = der::encode(SEQUENCE, &copy).into();
        Some(Self { original, copy, original_signed: signed.encoded, copy_signed })
    }
}

/// Encodes the `extensions` field of the copy.
fn adapt_extensions(
    certificate: &X509Certificate<'_>,
    field: Element<'_>,
    is_leaf: bool,
) -> Option<Vec<u8>> {
    let (encoded, parsed) = (der::sequence(field.contents)?, certificate.extensions());
    // webpki could not notice a duplicate whose twin is omitted.
    if encoded.len() != parsed.len() || certificate.extensions_map().is_err() {
        return None;
    }
    let mut kept = Vec::new();
    for (encoded, extension) in encoded.into_iter().zip(parsed) {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) if is_leaf && constraints.ca => {}
            ParsedExtension::SubjectAlternativeName(_) => {
                kept.extend(adapt_names(encoded, extension)?);
            }
            _ if allows_any_purpose(extension) => {}
            _ if extension.critical && policies::is_evaluated(extension) => {}
            _ => kept.extend(encoded.encoded),
        }
    }
    if kept.is_empty() {
        return Some(kept);
    }
    Some(der::encode(EXTENSIONS, &der::encode(SEQUENCE, &kept)))
}

/// Encodes the alternative names of the copy.
fn adapt_names(encoded: Element<'_>, extension: &X509Extension<'_>) -> Option<Vec<u8>> {
    let names = der::sequence(extension.value)?.into_iter();
    let kept: Vec<_> = names.filter(|it| !names::is_evaluated(it)).map(|it| it.encoded).collect();
    let parts = der::sequence(encoded.encoded)?;
    let (value, head) = parts.split_last()?;
    let mut contents: Vec<u8> = head.iter().flat_map(|it| it.encoded).copied().collect();
    contents.extend(der::encode(value.tag, &der::encode(SEQUENCE, &kept.concat())));
    Some(der::encode(SEQUENCE, &contents))
}

/// A leaf, followed by the intermediates that were presented with it.
///
/// No two copies have the same signed part. Otherwise a forged certificate could pass with the
/// signature of a genuine one, and escape the restrictions that only the genuine one has.
#[derive(Debug)]
pub(crate) struct Presented<'a>(Vec<Adapted<'a>>);

impl<'a> Presented<'a> {
    /// Returns `None` if the leaf is malformed. Malformed intermediates are skipped.
    pub(crate) fn new(leaf: &'a [u8], intermediates: &'a [CertificateDer<'_>]) -> Option<Self> {
        let mut all = vec![Adapted::leaf(leaf)?];
        for next in intermediates.iter().filter_map(|it| Adapted::new(it, false)) {
            if all.iter().all(|earlier| earlier.copy_signed != next.copy_signed) {
                all.push(next);
            }
        }
        Some(Self(all))
    }

    pub(crate) fn leaf(&self) -> &Adapted<'a> {
        &self.0[0]
    }

    /// The copies of the intermediates.
    pub(crate) fn intermediates(&self) -> Vec<CertificateDer<'_>> {
        self.0[1..].iter().map(|it| it.copy.as_ref().into()).collect()
    }

    pub(crate) fn original_of(&self, copy: &[u8]) -> Option<&'a [u8]> {
        self.0.iter().find(|it| it.copy.as_ref() == copy).map(|it| it.original)
    }

    /// The algorithms with which a path of copies must be verified.
    pub(crate) fn algorithms(&self) -> Vec<OverOriginal<'_>> {
        ecdsa::algorithms().all.iter().map(|inner| OverOriginal(*inner, self)).collect()
    }
}

/// Verifies the signature of a copy against the bytes that its issuer signed.
#[derive(Debug)]
pub(crate) struct OverOriginal<'a>(&'static dyn SignatureVerificationAlgorithm, &'a Presented<'a>);

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Self(algorithm, Presented(all)) = self;
        let adapted = all.iter().find(|it| it.copy_signed == message).ok_or(InvalidSignature)?;
        algorithm.verify_signature(public_key, adapted.original_signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}
