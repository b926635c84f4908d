//! Endpoints, and a connection between two of them.

use std::{io, path::Path};

use kontiki_tls::{SelfMade, Stream, Tls, TlsOptions, make_certificates};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

pub(crate) fn generate(dir: &Path) -> SelfMade {
    make_certificates(dir, vec!["localhost".into(), "127.0.0.1".into()]).expect("certificates")
}

/// The options of an endpoint that presents the generated certificate and trusts its CA.
pub(crate) fn member(files: &SelfMade) -> TlsOptions {
    let mut options = TlsOptions::default();
    options.cert_file = Some(files.cert_file.clone());
    options.key_file = Some(files.key_file.clone());
    options.trusted_ca_file = Some(files.ca_file.clone());
    options
}

pub(crate) fn tls(options: &TlsOptions) -> Tls {
    Tls::new(options.clone()).expect("valid options")
}

/// Connects two endpoints and exchanges a message. Returns the client's and the server's result.
pub(crate) async fn handshake(client: &Tls, server: &Tls, host: &str) -> [io::Result<Stream>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let at = listener.local_addr().expect("an address");
    let stream = TcpStream::connect(at).await.expect("a connection");
    stream.set_nodelay(true).expect("an open socket");
    let hosts = [host.to_owned()];
    let connects = async {
        let mut stream = client.connect(stream, &hosts).await?;
        stream.write_all(b"hello").await?;
        stream.flush().await?;
        let mut response = [0; 5];
        stream.read_exact(&mut response).await?;
        assert_eq!(&response, b"world");
        Ok(stream)
    };
    let accepts = async {
        loop {
            let socket = listener.accept().await?.0;
            socket.set_nodelay(true)?;
            let accepted = server.accept(socket).await;
            if server.allows_plain_text() && accepted.is_err() {
                continue; // the client reconnects in plaintext
            }
            let mut stream = accepted?;
            let mut request = [0; 5];
            stream.read_exact(&mut request).await?;
            assert_eq!(&request, b"hello");
            stream.write_all(b"world").await?;
            stream.flush().await?;
            return Ok(stream);
        }
    };
    let (connected, accepted) = tokio::join!(connects, accepts);
    [connected, accepted]
}

pub(crate) fn error_text(result: &io::Result<Stream>) -> String {
    result.as_ref().expect_err("the handshake must fail").to_string()
}
