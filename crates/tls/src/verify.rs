//! Who is believed. The chain to an authority is checked by rustls; beside it a certificate counts
//! that stands itself in the file of authorities, as those do that sign themselves, and a peer may go
//! by several names.

use std::{error::Error as StdError, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::KeyUsage;
use x509_parser::parse_x509_certificate;

use crate::{leaf::Adapted, revocation::Revoked};

/// The certificates that an endpoint trusts.
#[derive(Debug)]
pub(crate) struct Trust {
    pub(crate) roots: Arc<RootCertStore>,
    /// The contents of the CA file, which are also trusted as leaf certificates.
    pub(crate) pinned: Vec<CertificateDer<'static>>,
    pub(crate) revoked: Arc<Revoked>,
}

impl Trust {
    /// Checks revocation, and verifies the chain of a pinned or adapted leaf. Returns `false` if
    /// the chain is an ordinary one, which the caller must still verify.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<bool, Error> {
        if std::iter::once(leaf).chain(intermediates).any(|it| self.revoked.contains(it)) {
            return Err(CertificateError::Revoked.into());
        }
        let verified = check_pinned(&self.pinned, leaf, now)
            .or_else(|| Some(Adapted::of(leaf)?.verify(&self.roots, intermediates, now, usage)));
        Ok(verified.transpose()?.is_some())
    }
}

/// Runs `check` on a form of `leaf` that webpki can parse. It has the same key and names.
fn parsable<T>(leaf: &CertificateDer<'_>, check: impl FnOnce(&CertificateDer<'_>) -> T) -> T {
    match Adapted::of(leaf) {
        Some(adapted) => check(adapted.der()),
        None => check(leaf),
    }
}

/// Checks whom we connect to.
#[derive(Clone, Debug)]
pub(crate) struct PeerVerifier {
    pub(crate) inner: Arc<WebPkiServerVerifier>,
    pub(crate) trust: Arc<Trust>,
    /// Names that will do beside the one that is asked for.
    pub(crate) also: Vec<ServerName<'static>>,
}

/// Checks who connects.
#[derive(Debug)]
pub(crate) struct CallerVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) trust: Trust,
    /// It must have one of these common names. Empty: any.
    pub(crate) common_names: Vec<String>,
    /// It must be for one of these hosts. Empty: any.
    pub(crate) hosts: Vec<String>,
}

impl CallerVerifier {
    fn check_name(&self, shown: &CertificateDer<'_>) -> Result<(), Error> {
        let refused = |why: String| {
            let why: Box<dyn StdError + Send + Sync> = why.into();
            Err(CertificateError::Other(OtherError(why.into())).into())
        };
        let name = common_name(shown).unwrap_or_default();
        if !self.common_names.is_empty() && !self.common_names.contains(&name) {
            return refused(format!("certificate common name {name:?} is not allowed"));
        }
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| is_for_host(shown, host)) {
            return refused("certificate is not valid for any allowed hostname".to_owned());
        }
        Ok(())
    }
}

/// Takes anybody who has the key of the certificate that is shown.
#[derive(Debug)]
pub(crate) struct Anybody(pub(crate) Arc<CryptoProvider>);

/// The common name in a certificate.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    Some(parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned())
}

/// The second, since 1970, until which a certificate is valid.
pub(crate) fn valid_until(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    u64::try_from(parsed.validity().not_after.timestamp()).ok()
}

/// The second, since 1970, from which on a certificate is valid.
pub(crate) fn valid_from(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    u64::try_from(parsed.validity().not_before.timestamp()).ok()
}

/// Whether a certificate is for this name or address.
pub(crate) fn is_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(name) = ServerName::try_from(host) else { return false };
    ParsedCertificate::try_from(certificate).is_ok_and(|it| verify_server_name(&it, &name).is_ok())
}

/// Whether a certificate counts by itself, now.
fn check_pinned(
    pinned: &[CertificateDer<'static>],
    shown: &CertificateDer<'_>,
    now: UnixTime,
) -> Option<Result<(), Error>> {
    let is_pinned = pinned.iter().any(|pinned| pinned.as_ref() == shown.as_ref());
    let is_over = || valid_until(shown).is_none_or(|end| end < now.as_secs());
    is_pinned.then(|| if is_over() { Err(CertificateError::Expired.into()) } else { Ok(()) })
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let names = || std::iter::once(name).chain(&self.also);
        if self.trust.verify(shown, intermediates, now, KeyUsage::server_auth())? {
            let parsed = ParsedCertificate::try_from(shown)?;
            let mut checked = names().map(|name| verify_server_name(&parsed, name));
            let first = checked.next().unwrap_or(Ok(()));
            return match first {
                Err(_) if checked.any(|it| it.is_ok()) => Ok(ServerCertVerified::assertion()),
                first => first.map(|()| ServerCertVerified::assertion()),
            };
        }
        let check = |name| self.inner.verify_server_cert(shown, intermediates, name, ocsp, now);
        let first = check(name);
        match first {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => names().skip(1).find_map(|name| check(name).ok()).map_or(first, Ok),
            first => first,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        parsable(cert, |cert| self.inner.verify_tls12_signature(message, cert, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        parsable(cert, |cert| self.inner.verify_tls13_signature(message, cert, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ClientCertVerifier for CallerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.trust.verify(shown, intermediates, now, KeyUsage::client_auth())? {
            self.inner.verify_client_cert(shown, intermediates, now)?;
        }
        self.check_name(shown).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        parsable(cert, |cert| self.inner.verify_tls12_signature(message, cert, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        parsable(cert, |cert| self.inner.verify_tls13_signature(message, cert, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        parsable(cert, |cert| verify_tls12_signature(message, cert, signed, algorithms))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        parsable(cert, |cert| verify_tls13_signature(message, cert, signed, algorithms))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
