//! The server lifecycle: starts, recovers and stops the store, the Raft node and the listeners.

mod bootstrap;
mod directory;
mod etcd_peers;
mod export;
mod force_new_cluster;
mod http_port;
pub(crate) mod inspect;
pub(crate) mod listener;
mod metrics_port;
mod peer_verification;
mod raft_node;
pub(crate) mod rebuild;
mod recovery_record;
pub(crate) mod restore;
mod running;
mod start;
mod store;
pub(crate) mod witness;

use kontiki::Index;

pub use self::running::RunningServer;
use crate::{
    ServerOptions,
    config::ServerConfig,
    net::{schemes::Schemes, sockets},
};

/// What has happened to the store before a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreOrigin {
    Found,
    Quarantined,
    /// It ran out of memory and was cleared. Only a snapshot from `first` on may replace it.
    Outgrown {
        first: Index,
    },
}

/// Starts servers.
#[derive(Debug)]
#[non_exhaustive]
pub struct Server;

/// A client socket and the schemes that it serves.
type Listener = (sockets::Listener, Schemes);

/// Runs `run` on the blocking thread pool and propagates panics.
async fn run_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(run).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Like [`run_blocking`], with a copy of the settings.
async fn with_settings<T: Send + 'static>(
    config: &ServerConfig,
    options: &ServerOptions,
    run: impl FnOnce(&ServerConfig, &ServerOptions) -> T + Send + 'static,
) -> T {
    let settings = Box::new((config.clone(), options.clone()));
    run_blocking(move || run(&settings.0, &settings.1)).await
}

#[cfg(test)]
mod tests;
