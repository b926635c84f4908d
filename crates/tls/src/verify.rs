//! The certificate verifiers for both sides of a handshake. Both apply the same [`Policy`].

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_parser::parse_x509_certificate;

use crate::{adapted::Adapted, constraints::Purpose, ecdsa, error::rejection, trust::Trust};

/// The requirements for a remote certificate, whichever side opened the connection.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) trust: Trust,
    /// The leaf must have one of these common names, unless the list is empty.
    pub(crate) common_names: Vec<String>,
    /// The leaf must be valid for one of these hosts, unless the list is empty.
    pub(crate) hosts: Vec<String>,
}

impl Policy {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        self.trust.verify(leaf, intermediates, purpose, now)?;
        if !self.common_names.is_empty() {
            let name = common_name(leaf).unwrap_or_default();
            if !self.common_names.contains(&name) {
                return Err(rejection(format!("certificate common name {name:?} is not allowed")));
            }
        }
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| is_for_host(leaf, host)) {
            return Err(rejection("certificate is not valid for any allowed hostname".to_owned()));
        }
        Ok(())
    }
}

/// Verifies the server of an outgoing connection.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// If `None`, the server only has to prove that it has the private key of its certificate.
    pub(crate) policy: Option<Arc<Policy>>,
    /// Names that are accepted in addition to the one sent in the handshake.
    pub(crate) other_names: Vec<ServerName<'static>>,
}

/// Verifies the client of an incoming connection.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    policy: Arc<Policy>,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    pub(crate) fn new(policy: Arc<Policy>) -> Self {
        Self { subjects: policy.trust.subjects(), policy }
    }
}

/// Runs `check` on a form of `leaf` that webpki can parse. It has the same key and host names.
fn parsable<T>(leaf: &CertificateDer<'_>, check: impl FnOnce(&CertificateDer<'_>) -> T) -> T {
    match Adapted::leaf(leaf) {
        Some(adapted) => check(&adapted.copy),
        None => check(leaf),
    }
}

/// The common name of a certificate's subject. As in Go, the last one applies if there are several,
/// as in Active Directory's `CN=Users,CN=alice`.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    Some(parsed.subject().iter_common_name().last()?.as_str().ok()?.to_owned())
}

/// A certificate's `notAfter`, in seconds since the Unix epoch.
pub(crate) fn valid_until(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    u64::try_from(parsed.validity().not_after.timestamp()).ok()
}

/// A certificate's `notBefore`, in seconds since the Unix epoch.
pub(crate) fn valid_from(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    u64::try_from(parsed.validity().not_before.timestamp()).ok()
}

/// Returns whether a certificate is valid for `host`, a DNS name or IP address.
pub(crate) fn is_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(name) = ServerName::try_from(host) else { return false };
    verify_name(certificate, &name).is_ok()
}

fn verify_name(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    parsable(leaf, |leaf| verify_server_name(&ParsedCertificate::try_from(leaf)?, name))
}

/// The methods that the verifier traits of both sides have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            parsable(cert, |cert| {
                verify_tls12_signature(message, cert, signed, &ecdsa::algorithms())
            })
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            parsable(cert, |cert| {
                verify_tls13_signature(message, cert, signed, &ecdsa::algorithms())
            })
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ecdsa::algorithms().supported_schemes()
        }
    };
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(policy) = &self.policy {
            policy.verify(leaf, intermediates, Purpose::Server, now)?;
            if !self.other_names.iter().any(|other| verify_name(leaf, other).is_ok()) {
                verify_name(leaf, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.policy.verify(leaf, intermediates, Purpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
