//! The control socket, through which subcommands reach the running `kontiki dev`. It is in the data
//! directory. A request and its response are one line of JSON each.
//!
//! The running process owns the servers, and performs only immediate actions: starting, stopping,
//! killing and injecting faults. The subcommand performs the slow steps, such as membership changes
//! and waiting.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
};

use super::cluster::{Cluster, Fault, ServerInfo};
use crate::failure::Failure;

const SOCKET: &str = "dev.sock";

/// A request on the control socket.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum ControlRequest {
    /// Lists the servers.
    List,
    /// Describes the server that would be added next.
    Plan,
    /// Starts a server, or clears its faults.
    Start(String),
    /// Starts a server as a joining member, with an empty data directory.
    Join(String),
    /// Shuts down a server gracefully.
    Stop(String),
    /// Kills a server.
    Kill(String),
    /// Injects a fault into a server.
    #[serde(rename = "Trouble")]
    Fault(String, Fault),
    /// Kills a server and removes it from the layout.
    Forget(String),
}

/// The state of the servers, or an error message.
type Response = Result<Vec<ServerInfo>, String>;

/// The listening end of the control socket.
pub(super) struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// The current connection, and the part of its request that has been received.
    waiting: Option<(BufReader<UnixStream>, Vec<u8>)>,
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // If this fails, the next run replaces the socket.
        drop(std::fs::remove_file(&self.path));
    }
}

impl ControlSocket {
    /// Listens in `data_dir`. No other process uses it, because this one holds the cluster's ports.
    pub(super) fn open(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(SOCKET);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&path)?;
        Ok(Self { listener, path, waiting: None })
    }

    /// Returns the next request, and the connection for its response.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The next call continues a partially received request.
    pub(super) async fn next(&mut self) -> io::Result<(ControlRequest, UnixStream)> {
        loop {
            let (stream, line) = match &mut self.waiting {
                Some(waiting) => waiting,
                None => {
                    let (stream, _) = self.listener.accept().await?;
                    self.waiting.insert((BufReader::new(stream), Vec::new()))
                }
            };
            let read = stream.read_until(b'\n', line).await;
            let Some((stream, line)) = self.waiting.take() else { continue };
            read?;
            if let Ok(order) = serde_json::from_slice(&line) {
                return Ok((order, stream.into_inner()));
            }
        }
    }
}

/// Rejects a directory in which another `kontiki dev` is running.
pub(super) async fn reject_if_running(data_dir: &Path) -> Result<(), Failure> {
    match UnixStream::connect(data_dir.join(SOCKET)).await {
        Ok(_) => Err(Failure::new(format!(
            "`kontiki dev` is already running in {}; stop it with Ctrl-C, control it with \
             subcommands such as `kontiki dev add`, or start a second cluster with a different \
             --data-dir and --base-port",
            data_dir.display()
        ))),
        // A killed process leaves a stale socket.
        Err(_) => Ok(()),
    }
}

/// Executes a request and sends the response. Returns a message to print, if any.
pub(super) async fn execute(
    cluster: &mut Cluster,
    order: &ControlRequest,
    mut to: UnixStream,
) -> Option<String> {
    let (done, message) = match order {
        ControlRequest::List => (Ok(cluster.describe_servers()), None),
        ControlRequest::Plan => (cluster.planned().map(|info| vec![info]), None),
        ControlRequest::Start(name) => {
            (changed(cluster, |c| c.start_one(name)), Some(("started", name)))
        }
        ControlRequest::Join(name) => {
            (changed(cluster, |c| c.join(name)), Some(("started new member", name)))
        }
        ControlRequest::Stop(name) => {
            (changed(cluster, |c| c.stop_one(name)), Some(("stopping", name)))
        }
        ControlRequest::Kill(name) => (changed(cluster, |c| c.end(name)), Some(("killed", name))),
        ControlRequest::Fault(name, fault) => {
            let message = match fault {
                Fault::Paused => "paused",
                Fault::CutOff => "partitioned",
                Fault::DiskFull => "simulating a full disk on",
            };
            (changed(cluster, |c| c.inject_fault(name, *fault)), Some((message, name)))
        }
        ControlRequest::Forget(name) => {
            (changed(cluster, |c| c.forget(name)), Some(("removed", name)))
        }
    };
    let response: Response = done.map_err(|failure| failure.to_string());
    let message = message.filter(|_| response.is_ok()).map(|(what, name)| format!("{what} {name}"));
    let mut line = serde_json::to_string(&response).unwrap_or_default();
    line.push('\n');
    // The client may have disconnected.
    drop(to.write_all(line.as_bytes()).await);
    message
}

fn changed(
    cluster: &mut Cluster,
    change: impl FnOnce(&mut Cluster) -> Result<(), Failure>,
) -> Result<Vec<ServerInfo>, Failure> {
    change(cluster)?;
    Ok(cluster.describe_servers())
}

/// Sends a request to the `kontiki dev` that is running in `data_dir`.
pub(super) async fn send_request(
    data_dir: &Path,
    order: &ControlRequest,
) -> Result<Vec<ServerInfo>, Failure> {
    let path = data_dir.join(SOCKET);
    let mut stream = UnixStream::connect(&path).await.map_err(|error| {
        Failure::new(format!(
            "`kontiki dev` is not running in {}: {error}; start it, or pass the --data-dir of the \
             running cluster",
            data_dir.display()
        ))
    })?;
    let mut line = serde_json::to_string(order).map_err(Failure::new)?;
    line.push('\n');
    // Convert errors explicitly, because the default conversion treats a broken pipe as a closed
    // stdout and prints nothing.
    let lost =
        |error: io::Error| Failure::new(format!("lost the connection to `kontiki dev`: {error}"));
    stream.write_all(line.as_bytes()).await.map_err(lost)?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response).await.map_err(lost)?;
    let response: Response = serde_json::from_str(&response)
        .map_err(|error| Failure::new(format!("invalid response from `kontiki dev`: {error}")))?;
    response.map_err(Failure::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `dev` cancels the wait for a request whenever it polls its servers.
    #[tokio::test]
    async fn a_partial_request_survives_cancellation() {
        let dir = tempfile::tempdir().unwrap();
        let mut socket = ControlSocket::open(dir.path()).unwrap();
        let mut client = UnixStream::connect(dir.path().join(SOCKET)).await.unwrap();
        let line = serde_json::to_string(&ControlRequest::Kill("n2".to_owned())).unwrap() + "\n";
        let (first, rest) = line.as_bytes().split_at(3);
        client.write_all(first).await.unwrap();
        while socket.waiting.as_ref().is_none_or(|(_, line)| line.len() < first.len()) {
            tokio::select! {
                biased;
                next = socket.next() => panic!("returned a partial request: {next:?}"),
                () = tokio::task::yield_now() => {}
            }
        }
        client.write_all(rest).await.unwrap();
        let (order, _) = socket.next().await.unwrap();
        assert!(matches!(&order, ControlRequest::Kill(name) if name == "n2"), "{order:?}");
    }
}
