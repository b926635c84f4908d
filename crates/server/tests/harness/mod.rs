//! The shared test harness: in-process servers, a raw client and the script language.

#![allow(dead_code, clippy::allow_attributes, reason = "each test binary uses a subset")]

pub(crate) mod client;
pub(crate) mod language;
pub(crate) mod watch;

use std::time::Duration;

use kontiki_server::{RunningServer, Server, ServerConfig};
pub(crate) use kontiki_test_support::free_ports;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// The runtime that a server is designed for.
pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// The timeout for any expected event, even on a slow machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls until `attempt` returns `Some`.
pub(crate) async fn eventually<T>(what: &str, attempt: impl AsyncFnMut() -> Option<T>) -> T {
    kontiki_test_support::eventually(what, TIMEOUT, attempt).await
}

/// In-process servers with temporary data directories.
pub(crate) struct Cluster {
    configs: Vec<ServerConfig>,
    pub(crate) servers: Vec<Option<RunningServer>>,
    dir: TempDir,
}

impl Cluster {
    /// Starts `count` servers, and waits until all of them can serve.
    pub(crate) async fn start(count: usize) -> Self {
        let mut cluster = Self::configured(count, |config| {
            // A server that lists only itself first listens for former peers, which delays its start.
            if count == 1 {
                config.initial_cluster.clear();
            }
        });
        for at in 0..count {
            cluster.launch(at).await;
        }
        for at in 0..count {
            cluster.ready(at).await;
        }
        cluster
    }

    /// Configures `count` servers, adjusted by `change`, without starting them.
    pub(crate) fn configured(count: usize, change: impl Fn(&mut ServerConfig)) -> Self {
        let dir = TempDir::new().expect("a directory");
        let peers: Vec<String> =
            free_ports(count).iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        let initial_cluster: Vec<String> =
            names.iter().zip(&peers).map(|(name, url)| format!("{name}={url}")).collect();
        let configs = names.iter().zip(&peers).map(|(name, peer)| {
            let mut config = ServerConfig {
                name: name.clone(),
                data_dir: dir.path().join(name),
                listen_client_urls: vec!["http://127.0.0.1:0".to_owned()],
                advertise_client_urls: vec![],
                listen_peer_urls: vec![peer.clone()],
                initial_advertise_peer_urls: vec![peer.clone()],
                initial_cluster: initial_cluster.join(","),
                // Frequent heartbeats keep the tests fast.
                heartbeat_interval: Duration::from_millis(20),
                // A slow sync on a busy machine must not cause an election.
                election_timeout: Duration::from_secs(2),
                // Small segments, because the tests share a disk.
                log_segment_bytes: 4 << 20,
                ..ServerConfig::default()
            };
            change(&mut config);
            config
        });
        let configs: Vec<_> = configs.collect();
        Self { configs, servers: (0..count).map(|_| None).collect(), dir }
    }

    /// The settings of a server that joins this cluster, once it has been added.
    pub(crate) fn joiner(&self, name: &str) -> ServerConfig {
        let peer = format!("http://127.0.0.1:{}", free_ports(1)[0]);
        let listing = |config: &ServerConfig| {
            format!("{}={}", config.name, config.initial_advertise_peer_urls[0])
        };
        let founders: Vec<String> = self.configs.iter().map(listing).collect();
        ServerConfig {
            name: name.to_owned(),
            data_dir: self.dir.path().join(name),
            listen_peer_urls: vec![peer.clone()],
            initial_advertise_peer_urls: vec![peer],
            initial_cluster: founders.join(","),
            initial_cluster_state: "existing".to_owned(),
            ..self.configs[0].clone()
        }
    }

    /// Starts a stopped server.
    pub(crate) async fn launch(&mut self, at: usize) {
        let server = Server::start(self.configs[at].clone()).await.expect("the server starts");
        assert!(self.servers[at].replace(server).is_none(), "the server is already running");
    }

    /// Waits until a server can serve.
    pub(crate) async fn ready(&self, at: usize) {
        let is_ready = tokio::time::timeout(TIMEOUT, self.server(at).ready()).await;
        assert!(is_ready.expect("the server becomes ready"));
    }

    /// Waits until one of the running servers is the leader, and returns it.
    pub(crate) async fn leader(&self) -> usize {
        let is_leader =
            |server: &Option<RunningServer>| server.as_ref().is_some_and(RunningServer::is_leader);
        eventually("a leader is elected", async || self.servers.iter().position(is_leader)).await
    }

    /// Stops a server.
    pub(crate) async fn stop(&mut self, at: usize) {
        let server = self.servers[at].take().expect("the server is running");
        server.shutdown().await.expect("the server shuts down cleanly");
    }

    /// Stops all running servers.
    pub(crate) async fn stop_all(&mut self) {
        for at in 0..self.servers.len() {
            if self.servers[at].is_some() {
                self.stop(at).await;
            }
        }
    }

    pub(crate) fn config(&self, at: usize) -> ServerConfig {
        self.configs[at].clone()
    }

    pub(crate) fn server(&self, at: usize) -> &RunningServer {
        self.servers[at].as_ref().expect("the server is running")
    }

    /// A new connection to a server.
    pub(crate) async fn client(&self, at: usize) -> client::Client {
        client::Client::connect(self.server(at).client_addresses()[0]).await
    }

    /// A server's client endpoint.
    pub(crate) fn endpoint(&self, at: usize) -> String {
        self.server(at).client_addresses()[0].to_string()
    }
}

/// The settings of a single-member cluster, with etcd's default timeouts.
pub(crate) fn alone(dir: &TempDir) -> ServerConfig {
    ServerConfig {
        data_dir: dir.path().to_owned(),
        listen_client_urls: vec!["http://127.0.0.1:0".to_owned()],
        listen_peer_urls: vec!["http://127.0.0.1:0".to_owned()],
        ..ServerConfig::default()
    }
}
