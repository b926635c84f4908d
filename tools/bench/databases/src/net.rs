//! Carries requests as JSON lines, with one TCP connection per call.
//!
//! `db-upgrade` is also built against a release that has no `kontiki-http`.

use std::io;

use kontiki::{
    db::Protocol,
    remote::{Connection, RequestOf, ResponseOf},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

const LINE_BYTES_MAX: u64 = 16 << 20;

/// The address of a server. It carries every protocol, including `Admin`.
pub(crate) struct Server(pub(crate) String);

impl<P: Protocol<Command: Sync>> Connection<P> for Server {
    type Error = io::Error;

    async fn call(&self, request: &RequestOf<P>) -> io::Result<ResponseOf<P>> {
        let mut stream = TcpStream::connect(&self.0).await?;
        stream.write_all(&line(request)?).await?;
        receive(&mut stream).await
    }
}

/// Passes each request that arrives at `address` to `handle`.
pub(crate) async fn listen<Q, R, F>(
    address: String,
    handle: impl Fn(Q) -> F + Clone + Send + 'static,
) -> io::Result<()>
where
    Q: DeserializeOwned + Send,
    R: Serialize,
    F: Future<Output = R> + Send,
{
    let listener = TcpListener::bind(address).await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let handle = handle.clone();
        tokio::spawn(async move {
            let request = receive(&mut stream).await?;
            let response = tokio::select! {
                response = handle(request) => line(&response)?,
                // Dropping the future interrupts the query of a client that has left.
                _ = stream.read_u8() => return Ok(()),
            };
            stream.write_all(&response).await
        });
    }
}

fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok((serde_json::to_string(message)? + "\n").into_bytes())
}

async fn receive<T: DeserializeOwned>(stream: &mut TcpStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
