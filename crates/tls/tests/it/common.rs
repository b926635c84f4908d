//! Endpoints, and a connection between two of them.

use std::{io, path::Path};

use kontiki_tls::{SelfMade, Stream, Tls, TlsOptions, make_certificates};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

pub(crate) fn made(dir: &Path) -> SelfMade {
    make_certificates(dir, vec!["localhost".into(), "127.0.0.1".into()]).expect("certificates")
}

/// The options of an endpoint that presents the generated certificate and trusts its CA.
pub(crate) fn member(made: &SelfMade) -> TlsOptions {
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file.clone());
    options.key_file = Some(made.key_file.clone());
    options.trusted_ca_file = Some(made.ca_file.clone());
    options
}

pub(crate) fn tls(options: &TlsOptions) -> Tls {
    Tls::new(options.clone()).expect("valid options")
}

/// Connects two endpoints and exchanges a message. Returns the client's and the server's result.
pub(crate) async fn meet(caller: &Tls, called: &Tls, host: &str) -> [io::Result<Stream>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let at = listener.local_addr().expect("an address");
    let stream = TcpStream::connect(at).await.expect("a connection");
    let hosts = [host.to_owned()];
    let connects = async {
        let mut stream = caller.connect(stream, &hosts).await?;
        stream.write_all(b"hello").await?;
        stream.flush().await?;
        let mut answer = [0; 5];
        stream.read_exact(&mut answer).await?;
        assert_eq!(&answer, b"world");
        Ok(stream)
    };
    let accepts = async {
        loop {
            let accepted = called.accept(listener.accept().await?.0).await;
            if called.allows_plain_text() && accepted.is_err() {
                continue; // the client reconnects in plaintext
            }
            let mut stream = accepted?;
            let mut word = [0; 5];
            stream.read_exact(&mut word).await?;
            assert_eq!(&word, b"hello");
            stream.write_all(b"world").await?;
            stream.flush().await?;
            return Ok(stream);
        }
    };
    let (connected, accepted) = tokio::join!(connects, accepts);
    [connected, accepted]
}

pub(crate) fn told(result: &io::Result<Stream>) -> String {
    result.as_ref().expect_err("the handshake must fail").to_string()
}
