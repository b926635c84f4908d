//! `--auto-tls` and `--peer-auto-tls` together with configured certificates.

use kontiki_server::{
    Server, ServerOptions,
    tls::{Tls, TlsOptions},
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{
    harness::{Cluster, TIMEOUT, alone, runtime},
    tls::{certificates, of, secured},
};

/// Returns whether a member completes a handshake with a peer whose CA it does not know.
async fn trusts_unknown_peer(peer_tls: TlsOptions) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let mut unknown = of(&certificates(dir.path()));
    unknown.trusted_ca_file = None;
    let cluster = Cluster::configured(2, |_| {});
    let address = cluster.config(1).listen_peer_urls[0].replace("http://", "");
    let listener = TcpListener::bind(address).await.unwrap();
    let mut options = ServerOptions::default();
    (options.client_auto_tls, options.peer_auto_tls, options.peer_tls) = (true, true, peer_tls);
    let handshake = async {
        let (socket, _) = listener.accept().await.unwrap();
        Tls::new(unknown).unwrap().accept(socket).await.is_ok()
    };
    let member = async {
        let _server = Server::start_with(secured(&cluster.config(0)), options).await.unwrap();
        std::future::pending().await
    };
    tokio::select! {
        is_trusted = timeout(TIMEOUT, handshake) => is_trusted.unwrap(),
        never = Box::pin(member) => never,
    }
}

#[test]
fn peers_are_verified_unless_the_certificate_is_generated() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        assert!(trusts_unknown_peer(TlsOptions::default()).await);
        assert!(!trusts_unknown_peer(of(&certificates(dir.path()))).await);
    });
}

#[test]
fn a_configured_certificate_overrides_auto_tls() {
    runtime().block_on(async {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let tls = of(&certificates(dir.path()));
        let mut options = ServerOptions::default();
        (options.client_auto_tls, options.peer_auto_tls) = (true, true);
        options.client_tls = tls.clone();
        let server = Server::start_with(secured(&alone(&data)), options).await.unwrap();
        let socket = TcpStream::connect(server.client_addresses()[0]).await.unwrap();
        Tls::new(tls).unwrap().connect(socket, &[]).await.unwrap();
        assert!(!data.path().join("tls/client").exists());
    });
}
