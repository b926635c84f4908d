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

use super::cluster::{Cluster, Seat, Trouble};
use crate::failure::Failure;

const SOCKET: &str = "dev.sock";

/// A request on the control socket.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum Order {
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
    Trouble(String, Trouble),
    /// Kills a server and removes it from the layout.
    Forget(String),
}

/// The state of the servers, or an error message.
type Answer = Result<Vec<Seat>, String>;

/// The listening end of the control socket.
pub(super) struct Desk {
    listener: UnixListener,
    path: PathBuf,
    /// The current connection, and the part of its request that has been received.
    waiting: Option<(BufReader<UnixStream>, Vec<u8>)>,
}

impl Drop for Desk {
    fn drop(&mut self) {
        // If this fails, the next run replaces the socket.
        drop(std::fs::remove_file(&self.path));
    }
}

impl Desk {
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
    pub(super) async fn next(&mut self) -> io::Result<(Order, UnixStream)> {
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
pub(super) async fn refuse_used(data_dir: &Path) -> Result<(), Failure> {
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
pub(super) async fn obey(
    cluster: &mut Cluster,
    order: &Order,
    mut to: UnixStream,
) -> Option<String> {
    let (done, said) = match order {
        Order::List => (Ok(cluster.seats()), None),
        Order::Plan => (cluster.planned().map(|seat| vec![seat]), None),
        Order::Start(name) => (changed(cluster, |c| c.start_one(name)), Some(("started", name))),
        Order::Join(name) => {
            (changed(cluster, |c| c.join(name)), Some(("started new member", name)))
        }
        Order::Stop(name) => (changed(cluster, |c| c.stop_one(name)), Some(("stopping", name))),
        Order::Kill(name) => (changed(cluster, |c| c.end(name)), Some(("killed", name))),
        Order::Trouble(name, trouble) => {
            let said = match trouble {
                Trouble::Paused => "paused",
                Trouble::CutOff => "partitioned",
                Trouble::DiskFull => "simulating a full disk on",
            };
            (changed(cluster, |c| c.trouble(name, *trouble)), Some((said, name)))
        }
        Order::Forget(name) => (changed(cluster, |c| c.forget(name)), Some(("removed", name))),
    };
    let answer: Answer = done.map_err(|failure| failure.to_string());
    let said = said.filter(|_| answer.is_ok()).map(|(what, name)| format!("{what} {name}"));
    let mut line = serde_json::to_string(&answer).unwrap_or_default();
    line.push('\n');
    // The client may have disconnected.
    drop(to.write_all(line.as_bytes()).await);
    said
}

fn changed(
    cluster: &mut Cluster,
    change: impl FnOnce(&mut Cluster) -> Result<(), Failure>,
) -> Result<Vec<Seat>, Failure> {
    change(cluster)?;
    Ok(cluster.seats())
}

/// Sends a request to the `kontiki dev` that is running in `data_dir`.
pub(super) async fn ask(data_dir: &Path, order: &Order) -> Result<Vec<Seat>, Failure> {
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
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).await.map_err(lost)?;
    let answer: Answer = serde_json::from_str(&answer)
        .map_err(|error| Failure::new(format!("invalid response from `kontiki dev`: {error}")))?;
    answer.map_err(Failure::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `dev` cancels the wait for a request whenever it polls its servers.
    #[tokio::test]
    async fn a_partial_request_survives_cancellation() {
        let dir = tempfile::tempdir().unwrap();
        let mut desk = Desk::open(dir.path()).unwrap();
        let mut client = UnixStream::connect(dir.path().join(SOCKET)).await.unwrap();
        let line = serde_json::to_string(&Order::Kill("n2".to_owned())).unwrap() + "\n";
        let (first, rest) = line.as_bytes().split_at(3);
        client.write_all(first).await.unwrap();
        while desk.waiting.as_ref().is_none_or(|(_, line)| line.len() < first.len()) {
            tokio::select! {
                biased;
                next = desk.next() => panic!("returned a partial request: {next:?}"),
                () = tokio::task::yield_now() => {}
            }
        }
        client.write_all(rest).await.unwrap();
        let (order, _) = desk.next().await.unwrap();
        assert!(matches!(&order, Order::Kill(name) if name == "n2"), "{order:?}");
    }
}
