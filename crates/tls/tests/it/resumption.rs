//! A resumed session skips certificate verification, so it would admit a client whose certificate
//! has expired or been revoked since the first handshake.

use std::sync::Arc;

use kontiki_tls::{SelfMade, Tls};
use rustls::{
    ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsConnector;

use crate::common::{generate, member, tls};

/// A client that resumes sessions whenever the server allows it.
fn client(files: &SelfMade, version: &'static SupportedProtocolVersion) -> TlsConnector {
    let read = |path| CertificateDer::from_pem_file(path).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(read(&files.ca_file)).expect("a CA");
    let key = PrivateKeyDer::from_pem_file(&files.key_file).expect("a key");
    #[expect(deprecated, reason = "the recommended provider takes minutes and cmake to build")]
    let provider = rustls::crypto::ring::default_provider();
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .expect("a supported version")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![read(&files.cert_file)], key);
    Arc::new(config.expect("a matching key")).into()
}

async fn handshake(client: &TlsConnector, server: &Tls) -> Option<HandshakeKind> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let socket = TcpStream::connect(address).await.expect("a connection");
    let connect = async {
        let name = "localhost".try_into().expect("a valid name");
        let mut stream = client.connect(name, socket).await.expect("a handshake");
        // TLS 1.3 tickets arrive after the handshake, and are processed by the first read.
        stream.read_u8().await.expect("a response");
        stream.get_ref().1.handshake_kind()
    };
    let accept = async {
        let socket = listener.accept().await.expect("a connection").0;
        let mut stream = server.accept(socket).await.expect("a handshake");
        stream.write_u8(1).await.expect("a write");
        stream.flush().await.expect("a flush");
        stream
    };
    tokio::join!(connect, accept).0
}

#[tokio::test]
async fn sessions_are_resumed_only_without_client_certificates() {
    let dir = TempDir::new().unwrap();
    let files = generate(dir.path());
    let mutual = member(&files);
    let mut anonymous = mutual.clone();
    (anonymous.trusted_ca_file, anonymous.skips_verification) = (None, true);
    for version in rustls::ALL_VERSIONS {
        for (options, second) in
            [(&anonymous, HandshakeKind::Resumed), (&mutual, HandshakeKind::Full)]
        {
            let (client, server) = (client(&files, version), tls(options));
            assert_eq!(handshake(&client, &server).await, Some(HandshakeKind::Full));
            assert_eq!(handshake(&client, &server).await, Some(second), "{version:?}");
        }
    }
}
