//! Certificate revocation lists.
//!
//! The file is trusted configuration and can only deny access. As in etcd, its signatures and dates
//! are therefore not checked: an outdated list still revokes its certificates.

use std::{collections::BTreeSet, path::Path};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{parse_x509_certificate, parse_x509_crl, x509::X509Name};

use crate::{TlsError, files};

/// The issuer name and serial number of each revoked certificate.
#[derive(Debug, Default)]
pub(crate) struct Revoked(BTreeSet<(Vec<u8>, Vec<u8>)>);

impl Revoked {
    /// Reads one or more lists in PEM or DER format.
    pub(crate) fn read(path: &Path) -> Result<Self, TlsError> {
        let bytes = files::read(path)?;
        let from_pem = || {
            let lists = CertificateRevocationListDer::pem_slice_iter(&bytes);
            let lists: Vec<Vec<u8>> =
                lists.map(|list| Some(list.ok()?.to_vec())).collect::<Option<_>>()?;
            Self::parse(&lists.concat())
        };
        Self::parse(&bytes).or_else(from_pem).ok_or_else(|| {
            let wanted = "revocation list";
            let is_pem = bytes.is_empty() || bytes.windows(10).any(|it| it == b"-----BEGIN");
            let found = if is_pem {
                files::describe_contents(&bytes, "X509 CRL")
            } else {
                ": expected PEM or DER format"
            };
            TlsError::Content { path: path.to_owned(), wanted, found }
        })
    }

    fn parse(mut der: &[u8]) -> Option<Self> {
        let mut revoked = BTreeSet::new();
        loop {
            let (rest, list) = parse_x509_crl(der).ok()?;
            for entry in list.iter_revoked_certificates() {
                revoked.insert((normalized(list.issuer()), entry.serial().to_bytes_be()));
            }
            if rest.trim_ascii().is_empty() {
                return Some(Self(revoked));
            }
            der = rest;
        }
    }

    /// A certificate that cannot be parsed counts as revoked, unless nothing is revoked.
    pub(crate) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        !self.0.is_empty()
            && parse_x509_certificate(certificate).ok().is_none_or(|(_, parsed)| {
                self.0.contains(&(normalized(parsed.issuer()), parsed.serial.to_bytes_be()))
            })
    }
}

/// Reduces a name to its letters and digits. Tools re-encode the issuer of a list with other string
/// types or in another order, and a missed match would admit a revoked certificate.
fn normalized(name: &X509Name<'_>) -> Vec<u8> {
    let significant = |value: &[u8]| -> Vec<u8> {
        value.iter().filter(|it| it.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase).collect()
    };
    let values: BTreeSet<_> = name.iter_attributes().map(|it| significant(it.as_slice())).collect();
    values.into_iter().flatten().collect()
}
