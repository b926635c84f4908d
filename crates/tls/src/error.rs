//! Configuration errors and descriptions of handshake failures.

use std::{error::Error, io, path::PathBuf};

use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError, PeerIncompatible};

use crate::TlsOptions;

/// An invalid TLS setting or file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file does not contain the expected PEM item.
    #[error("{} contains no valid {wanted}{found}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The expected item.
        wanted: &'static str,
        /// A description of the actual contents.
        found: &'static str,
    },
    /// A certificate was configured without a private key, or vice versa.
    #[error("both a certificate and a private key are required, but {missing} is missing")]
    Half {
        /// The missing item.
        missing: &'static str,
    },
    /// The private key does not match the certificate.
    #[error("private key {} does not match certificate {}", key.display(), cert.display())]
    Mismatch {
        /// The path of the certificate.
        cert: PathBuf,
        /// The path of the private key.
        key: PathBuf,
    },
    /// A cipher suite is unknown.
    #[error("unknown cipher suite {name}; supported suites: {known}")]
    CipherSuite {
        /// The requested suite.
        name: String,
        /// The supported suites.
        known: String,
    },
    /// None of the configured cipher suites can be used.
    #[error("no configured cipher suite is usable: {cause}; add one of {usable}")]
    NoCipherSuite {
        /// Why the configured suites are not usable.
        cause: &'static str,
        /// The suites that would work.
        usable: String,
    },
    /// A certificate or key uses an algorithm that is not supported.
    #[error("{}: {cause}; {remedy}", path.display())]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// What is not supported.
        cause: String,
        /// How to replace it.
        remedy: &'static str,
    },
    /// The minimum version exceeds the maximum, or no allowed version supports the cipher suites.
    #[error("no TLS version satisfies the configured version range and cipher suites")]
    NoVersion,
    /// The system trust store has no root certificates.
    #[doc(alias = "NoRootCertificates")]
    #[error("no system root certificates found; specify a CA file")]
    NoAuthority,
    /// The TLS library rejected the configuration.
    #[error("invalid TLS configuration")]
    Refused(#[source] Box<dyn Error + Send + Sync>),
}

impl TlsError {
    /// Formats the error with its chain of causes.
    pub(crate) fn with_causes(&self) -> String {
        let mut text = self.to_string();
        let mut cause = self.source();
        while let Some(error) = cause {
            text = format!("{text}: {error}");
            cause = error.source();
        }
        text
    }
}

/// A certificate error for which rustls has no variant. [`explain`] reports `why` unchanged.
pub(crate) fn rejection(why: String) -> CertificateError {
    CertificateError::Other(OtherError(Box::<dyn Error + Send + Sync>::from(why).into()))
}

pub(crate) fn as_rustls(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether the server responded with something other than TLS, or closed the connection, as a
/// plaintext server does when it receives a handshake.
pub(crate) fn is_no_tls(error: &io::Error) -> bool {
    let is_closed = matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
    );
    is_closed || matches!(as_rustls(error), Some(rustls::Error::InvalidMessage(_)))
}

/// Whether this endpoint rejected the handshake and sent an alert with the reason.
pub(crate) fn has_sent_alert(error: &io::Error) -> bool {
    as_rustls(error).is_some_and(|why| {
        !matches!(why, rustls::Error::InvalidMessage(_) | rustls::Error::AlertReceived(_))
    })
}

/// Replaces a received alert with a description of it. Other errors are unchanged.
pub(crate) fn explain_alert(error: io::Error) -> io::Error {
    match as_rustls(&error) {
        Some(rustls::Error::AlertReceived(alert)) => {
            io::Error::new(error.kind(), describe_alert(*alert))
        }
        _ => error,
    }
}

fn describe_alert(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::BadCertificate => "",
        // `DecryptError` results if the issuer has the name of a trusted CA, but a different key.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            ": it is not signed by a trusted CA"
        }
        AlertDescription::CertificateExpired => ": it has expired or is not yet valid",
        AlertDescription::CertificateRevoked => ": it has been revoked",
        AlertDescription::UnsupportedCertificate => {
            ": wrong extended key usage; clients need clientAuth and servers need serverAuth"
        }
        // Servers send these when no more specific alert applies.
        AlertDescription::AccessDenied | AlertDescription::CertificateUnknown => {
            ": its name may not be on the allowlist, or one of its CAs may be invalid"
        }
        AlertDescription::CertificateRequired => {
            return "the remote host requires a client certificate".to_owned();
        }
        AlertDescription::ProtocolVersion => {
            return "no TLS version in common with the remote host".to_owned();
        }
        other => return rustls::Error::AlertReceived(other).to_string(),
    };
    format!("the remote host rejected our certificate ({alert:?}){why}")
}

/// Describes a failed handshake, with its likely cause.
pub(crate) fn explain(error: io::Error, options: &TlsOptions) -> io::Error {
    use rustls::Error::{
        AlertReceived, InvalidCertificate, InvalidMessage as Invalid, NoCertificatesPresented,
        PeerIncompatible as Incompatible,
    };
    let Some(why) = as_rustls(&error) else { return error };
    let text = match why {
        Invalid(InvalidMessage::InvalidContentType) => {
            "the remote host is not using TLS".to_owned()
        }
        NoCertificatesPresented => "the client did not present the required certificate".to_owned(),
        InvalidCertificate(
            why @ (CertificateError::UnknownIssuer | CertificateError::BadSignature),
        ) => {
            let trusted = options.trusted_ca_file.as_ref();
            let trusted =
                trusted.map_or("the system trust store".into(), |it| it.to_string_lossy());
            let is_bad = matches!(why, CertificateError::BadSignature);
            let or_weak = if is_bad { ", or has an RSA key below 2048 bits" } else { "" };
            format!("the remote certificate is not signed by a CA in {trusted}{or_weak}")
        }
        InvalidCertificate(CertificateError::Revoked) => {
            "the remote certificate has been revoked".to_owned()
        }
        InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "the remote certificate has expired".to_owned()
        }
        InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "the remote certificate is not yet valid; check the clocks".to_owned(),
        InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            "the remote certificate has the wrong extended key usage; clients need clientAuth and \
             servers need serverAuth"
                .to_owned()
        }
        InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => {
            "the remote certificate chain uses an unsupported signature algorithm, such as SHA-1; \
              reissue it with SHA-256"
                .to_owned()
        }
        InvalidCertificate(CertificateError::Other(OtherError(why))) => why.to_string(),
        AlertReceived(alert) => describe_alert(*alert),
        Incompatible(
            PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls13RequiredForQuic,
        ) => "no TLS version in common with the remote host".to_owned(),
        Incompatible(PeerIncompatible::IncorrectCertificateTypeExtension) => {
            "the remote host presents no certificate; it probably uses a shared secret".to_owned()
        }
        other => other.to_string(),
    };
    io::Error::new(error.kind(), text)
}
