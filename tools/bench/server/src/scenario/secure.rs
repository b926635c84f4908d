//! A cluster that requires TLS and authentication, for clients that support neither. A proxy at
//! each server's endpoint connects with the certificate of a user that has all permissions.

use std::{net::SocketAddr, sync::Arc, thread};

use etcd_client::UserAddOptions;
use kontiki_test_support::{
    free_ports,
    servers::{Servers, run},
};
use kontiki_tls::{Tls, TlsOptions, make_certificates};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

use super::Setup;

/// The common name in generated certificates, which is therefore the user name.
const USER: &str = "kontiki";

/// The maximum number of handshakes in flight per proxy. Clients connect far faster than handshakes
/// complete. Without a limit, thousands would run concurrently and exceed the server's timeout.
const HANDSHAKES_MAX: usize = 64;

/// Starts the cluster. Also returns separate endpoints for the misbehaving clients, so that they
/// cannot delay the others in a proxy.
pub(crate) async fn cluster(setup: &Setup) -> (Servers, Vec<String>) {
    let mut servers = setup.unstarted(3, &[]);
    let dir = servers.dir.path().join("tls");
    let made = make_certificates(&dir, vec!["127.0.0.1".to_owned()]).unwrap();
    for (flag, file) in [
        ("cert-file", &made.cert_file),
        ("key-file", &made.key_file),
        ("trusted-ca-file", &made.ca_file),
    ] {
        servers.set_flag(&format!("--{flag}={}", file.display()));
    }
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    let mut endpoints = Vec::new();
    for (index, port) in free_ports(3).into_iter().enumerate() {
        let url = format!("https://127.0.0.1:{port}");
        servers.set_env(index, "KONTIKI_LISTEN_CLIENT_URLS", url);
        let careless = format!("127.0.0.1:{}", free_ports(1)[0]);
        for at in [servers.endpoint(index), careless.clone()] {
            let (tls, to) = (Tls::new(options.clone()).unwrap(), ([127, 0, 0, 1], port).into());
            thread::spawn(move || run(forward(tls, &at, to)));
        }
        endpoints.push(careless);
    }
    servers.start_all().await;
    let mut client = servers.client(0).await;
    for name in ["root", USER] {
        let options = UserAddOptions::new().with_no_pwd();
        client.user_add(name, "", Some(options)).await.unwrap();
        client.user_grant_role(name, "root").await.unwrap();
    }
    client.auth_enable().await.unwrap();
    (servers, endpoints)
}

/// Forwards connections from `at` to a server, over TLS.
async fn forward(tls: Tls, at: &str, to: SocketAddr) {
    let listener = TcpListener::bind(at).await.unwrap();
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    loop {
        let handshake = Arc::clone(&handshakes).acquire_owned().await.unwrap();
        let (mut client, _) = listener.accept().await.unwrap();
        let tls = tls.clone();
        drop(tokio::task::spawn_local(async move {
            let server = TcpStream::connect(to).await?;
            server.set_nodelay(true)?;
            client.set_nodelay(true)?;
            let mut server = tls.connect(server, &["127.0.0.1".to_owned()]).await?;
            drop(handshake);
            copy_bidirectional(&mut client, &mut server).await.map(drop)
        }));
    }
}
