//! Binds a list of `http://` and `https://` URLs. As in etcd, an address that is listed with both
//! schemes gets one socket that serves both.

use std::io;

use kontiki_tls::Tls;

use crate::net::sockets::{self, Listener};

/// The content type of a TLS handshake record, which no HTTP request begins with.
const TLS_HANDSHAKE: u8 = 0x16;

/// The schemes that one socket serves.
#[derive(Clone, Debug)]
pub(crate) enum Schemes {
    Http,
    Https(Tls),
    Both(Tls),
}

impl Schemes {
    pub(crate) fn names(&self) -> &'static [&'static str] {
        match self {
            Self::Http => &["http"],
            Self::Https(_) => &["https"],
            Self::Both(_) => &["http", "https"],
        }
    }

    /// The TLS configuration for a connection that begins with `first_byte`, unless it is plaintext.
    pub(crate) fn select(self, first_byte: u8) -> Option<Tls> {
        match self {
            Self::Http => None,
            Self::Https(tls) => Some(tls),
            Self::Both(tls) => (first_byte == TLS_HANDSHAKE).then_some(tls),
        }
    }
}

/// Binds the `plain` and the `secure` addresses. Only identical addresses share a socket, so a
/// plaintext URL on the loopback interface never opens a wildcard TLS port to plaintext.
///
/// # Errors
///
/// The address that could not be bound, and the cause.
pub(crate) async fn listen(
    plain: &[String],
    secure: &[String],
    tls: Option<&Tls>,
) -> Result<Vec<(Listener, Schemes)>, (String, io::Error)> {
    // Each mention of port 0 is a different port.
    let is_shared = |at: &String| plain.contains(at) && secure.contains(at) && !at.ends_with(":0");
    let (both, plain_only): (Vec<_>, Vec<_>) = plain.iter().cloned().partition(is_shared);
    let secure_only = secure.iter().filter(|at| !is_shared(at)).cloned().collect();
    let mut groups = vec![(plain_only, Schemes::Http)];
    if let Some(tls) = tls {
        groups.push((both, Schemes::Both(tls.clone())));
        groups.push((secure_only, Schemes::Https(tls.clone())));
    }
    let mut listeners = Vec::new();
    for (addresses, schemes) in groups {
        let bound = sockets::listen(&addresses).await?;
        listeners.extend(bound.into_iter().map(|socket| (socket, schemes.clone())));
    }
    Ok(listeners)
}

#[cfg(test)]
mod tests {
    use kontiki_test_support::free_ports;
    use kontiki_tls::TlsOptions;

    use super::*;

    #[tokio::test]
    async fn only_identical_addresses_share_a_socket() {
        let mut options = TlsOptions::default();
        options.skips_verification = true;
        let (tls, port) = (Tls::new(options).unwrap(), free_ports(1)[0]);
        let schemes = async |plain: &str, secure: &str| {
            let bound = listen(&[plain.to_owned()], &[secure.to_owned()], Some(&tls)).await.ok()?;
            Some(bound.iter().map(|(_, it)| it.names().join("+")).collect::<Vec<_>>())
        };
        let loopback = format!("127.0.0.1:{port}");
        assert_eq!(schemes(&loopback, &loopback).await.unwrap(), ["http+https"]);
        assert_eq!(schemes("127.0.0.1:0", "127.0.0.1:0").await.unwrap(), ["http", "https"]);
        // Some systems bind both, and others report that the address is in use.
        let separate = schemes(&loopback, &format!("0.0.0.0:{port}")).await;
        assert!(separate.is_none_or(|it| it == ["http", "https"]));
    }
}
