//! Verifies certificate chains against the CA file or the system trust store.
//!
//! webpki builds the paths, and verifies their signatures and their constraints on host names. Every
//! certificate of a path, including the trusted one, must then pass [`constraints::check`] and
//! [`names::check`], and the path must pass [`policies::check`]. A leaf that is itself trusted forms
//! a path of length one.

use std::{cell::OnceCell, iter, ptr, sync::Arc};

use rustls::{
    CertificateError, DistinguishedName, OtherError, RootCertStore,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::parse_x509_certificate;

use crate::{
    TlsError,
    adapted::Presented,
    constraints::{self, Position, Purpose, Violation},
    error::rejection,
    names, policies,
    revocation::Revoked,
};

/// The certificates that an endpoint trusts.
#[derive(Debug)]
pub(crate) struct Trust {
    anchors: RootCertStore,
    /// The certificate of each anchor, in the same order.
    certificates: Vec<CertificateDer<'static>>,
    revoked: Revoked,
}

impl Trust {
    /// Trusts the contents of a CA file.
    pub(crate) fn new(
        certificates: Vec<CertificateDer<'static>>,
        revoked: Revoked,
    ) -> Result<Self, TlsError> {
        let mut anchors = RootCertStore::empty();
        for certificate in &certificates {
            anchors.add(certificate.clone()).map_err(|error| TlsError::Refused(error.into()))?;
        }
        Ok(Self { anchors, certificates, revoked })
    }

    /// Trusts the system's root certificates, except for those that cannot be parsed.
    pub(crate) fn system(revoked: Revoked) -> Result<Self, TlsError> {
        let mut anchors = RootCertStore::empty();
        let mut certificates = rustls_native_certs::load_native_certs().certs;
        certificates.retain(|certificate| anchors.add(certificate.clone()).is_ok());
        if certificates.is_empty() {
            return Err(TlsError::NoAuthority);
        }
        Ok(Self { anchors, certificates, revoked })
    }

    /// The names that a server sends so that a client can select its certificate.
    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.anchors.subjects()
    }

    /// Verifies a presented chain. The caller must still verify the names of the leaf.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if iter::once(leaf).chain(intermediates).any(|it| self.revoked.contains(it)) {
            return Err(CertificateError::Revoked);
        }
        if !self.certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            let presented = Presented::new(leaf, intermediates);
            self.find_path(&presented.ok_or(CertificateError::BadEncoding)?, purpose, now)?;
        }
        constraints::check(leaf, Position::Leaf, purpose, now).map_err(|why| match why {
            Violation::Expired => CertificateError::Expired,
            Violation::NotYetValid => CertificateError::NotValidYet,
            Violation::ExtendedKeyUsage(_) => CertificateError::InvalidPurpose,
            why => rejection(format!("the remote certificate {why}")),
        })
    }

    /// Succeeds if any path from the leaf to an anchor has only valid issuers. There can be several
    /// paths, for example if the CA file lists an expired root and its renewal.
    fn find_path(
        &self,
        presented: &Presented<'_>,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        // The callback can return only webpki's errors, which cannot name the certificate.
        let first_rejection = OnceCell::new();
        let check = |path: &VerifiedPath<'_>| {
            self.check_path(presented, path, purpose, now).map_err(|error| {
                first_rejection.get_or_init(|| error);
                webpki::Error::UnknownIssuer
            })
        };
        let usage = match purpose {
            Purpose::Client => KeyUsage::client_auth(),
            Purpose::Server => KeyUsage::server_auth(),
        };
        let algorithms = presented.algorithms();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|it| it as _).collect();
        let leaf = EndEntityCert::try_from(&presented.leaf().copy).map_err(convert)?;
        let (anchors, intermediates) = (&self.anchors.roots, presented.intermediates());
        leaf.verify_for_usage(&algorithms, anchors, &intermediates, now, usage, None, Some(&check))
            .map(drop)
            .map_err(|error| first_rejection.get().cloned().unwrap_or_else(|| convert(error)))
    }

    /// Checks the original certificates of a path.
    fn check_path(
        &self,
        presented: &Presented<'_>,
        path: &VerifiedPath<'_>,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        // Anchors are compared by address, because a renewed root equals its predecessor.
        let (_, root) = iter::zip(&self.anchors.roots, &self.certificates)
            .find(|(anchor, _)| ptr::addr_eq(*anchor, path.anchor()))
            .ok_or(CertificateError::UnknownIssuer)?;
        let parse = |der| {
            parse_x509_certificate(der).map(|(_, it)| it).or(Err(CertificateError::BadEncoding))
        };
        let intermediates = path
            .intermediate_certificates()
            .map(|it| ("intermediate", presented.original_of(&it.der())));
        let mut chain = vec![parse(presented.leaf().original)?];
        for (below, (kind, der)) in
            intermediates.chain([("trusted", Some(root.as_ref()))]).enumerate()
        {
            let der = der.ok_or(CertificateError::UnknownIssuer)?;
            let issuer = parse(der)?;
            constraints::check(&der.into(), Position::Issuer(below), purpose, now)
                .and_then(|()| names::check(&issuer, &chain))
                .map_err(|why| {
                    let subject = issuer.subject().to_string();
                    rejection(format!("the {kind} certificate {subject:?} {why}"))
                })?;
            chain.push(issuer);
        }
        chain.pop(); // the policies of a trusted certificate do not apply
        policies::check(&chain)
            .map_err(|why| rejection(format!("the remote certificate chain {why}")))
    }
}

/// Converts the errors for which rustls sends a specific alert.
fn convert(error: webpki::Error) -> CertificateError {
    use webpki::Error as Pki;
    match error {
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => CertificateError::BadEncoding,
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Pki::CertExpired { .. } | Pki::InvalidCertValidity => CertificateError::Expired,
        Pki::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Pki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Pki::UnsupportedSignatureAlgorithmContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: context.signature_algorithm_id,
                supported_algorithms: context.supported_algorithms,
            }
        }
        Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: context.signature_algorithm_id,
                public_key_algorithm_id: context.public_key_algorithm_id,
            }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
