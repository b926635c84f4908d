//! Handshakes with certificates on streams that are not sockets.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::{
    future::{Ready, ready},
    io,
    net::IpAddr,
    path::Path,
};

use kontiki_tls::{Secret, Tls, TlsOptions, make_certificates};
use tokio::io::{DuplexStream, duplex};

fn options(dir: &Path) -> TlsOptions {
    let made = make_certificates(dir, vec!["a.test".into(), "10.0.0.1".into()]).unwrap();
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    options
}

fn no_reconnect() -> Ready<io::Result<DuplexStream>> {
    ready(Err(io::ErrorKind::Unsupported.into()))
}

/// Returns whether the client and the server complete the handshake.
async fn shake_hands(tls: &Tls, address: &str, client: Option<IpAddr>) -> (bool, bool) {
    let (near, far) = duplex(1 << 16);
    let addresses = [address.to_owned()];
    let (client, server) = tokio::join!(
        tls.connect_stream(near, &addresses, no_reconnect()),
        tls.accept_stream(far, client)
    );
    (client.is_ok(), server.is_ok())
}

#[tokio::test]
async fn the_certificate_must_name_the_host_of_the_address() {
    let dir = tempfile::tempdir().unwrap();
    let tls = Tls::new(options(dir.path())).unwrap();
    for (address, is_valid) in
        [("a.test:1", true), ("10.0.0.1:1", true), ("b.test:1", false), ("no host:1", false)]
    {
        assert_eq!(shake_hands(&tls, address, None).await, (is_valid, is_valid), "{address}");
    }
}

#[tokio::test]
async fn a_required_address_check_fails_without_an_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.verifies_client_address = true;
    let tls = Tls::new(options).unwrap();
    assert!(shake_hands(&tls, "a.test:1", Some([10, 0, 0, 1].into())).await.1);
    assert!(!shake_hands(&tls, "a.test:1", None).await.1);
}

#[tokio::test]
async fn certificates_and_a_secret_name_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let tls = Tls::new(options(dir.path())).unwrap();
    let secret = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
    let (near, far) = duplex(1 << 16);
    let (_, server) =
        tokio::join!(secret.connect(near, no_reconnect()), tls.accept_stream(far, None));
    assert!(server.err().unwrap().to_string().contains("shared secret"));
    let (near, far) = duplex(1 << 16);
    let addresses = ["a.test:1".to_owned()];
    let (_, server) =
        tokio::join!(tls.connect_stream(near, &addresses, no_reconnect()), secret.accept(far));
    assert!(server.err().unwrap().to_string().contains("certificates instead"));
}

#[test]
fn only_verified_tls_in_both_directions_is_mutual() {
    let dir = tempfile::tempdir().unwrap();
    let is_mutual = |change: fn(&mut TlsOptions)| {
        let mut options = options(dir.path());
        change(&mut options);
        Tls::new(options).unwrap().is_mutual()
    };
    assert!(is_mutual(|_| {}));
    assert!(!is_mutual(|options| options.allows_plain_text = true));
    assert!(!is_mutual(|options| options.skips_verification = true));
    assert!(!is_mutual(|options| (options.cert_file, options.key_file) = (None, None)));
}
