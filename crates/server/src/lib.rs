//! etcd's gRPC services on top of a replicated store.
//!
//! [`Server::start`] takes the settings of one server, named as etcd's flags are, and serves
//! etcd's clients until [`RunningServer::shutdown`]. Three of them in three processes are a
//! cluster; one is enough to try it:
//!
//! ```
//! use kontiki_server::{Server, ServerConfig};
//! use std::time::Duration;
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let config = ServerConfig {
//!         data_dir: dir.path().join("data"),
//!         listen_client_urls: vec!["http://127.0.0.1:0".into()], // any free port
//!         listen_peer_urls: vec!["http://127.0.0.1:0".into()],
//!         heartbeat_interval: Duration::from_millis(10),
//!         election_timeout: Duration::from_millis(50),
//!         ..ServerConfig::default()
//!     };
//!     let server = Server::start(config).await?;
//!     assert!(server.ready().await);
//!
//!     let endpoint = server.client_addresses()[0].to_string();
//!     let mut client = etcd_client::Client::connect([endpoint], None).await?;
//!     client.put("hello", "world", None).await?;
//!     let answer = client.get("hello", None).await?;
//!     assert_eq!(answer.kvs()[0].value(), b"world");
//!
//!     server.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! The crate is layered; `ARCHITECTURE.md` in the repository describes each layer. Only [`status`]
//! contains etcd's error strings.

mod api;
mod config;
mod net;
pub mod proto;
mod server;
mod state;
pub mod status;
mod storage;
mod tasks;
mod telemetry;

pub use api::{
    backup::{BackupError, BackupSummary, Restore, Restored},
    http::page,
    maintenance::API_VERSION,
};
pub use config::{
    ConfigError, ServerConfig, faults::Faults, features::Outgrown, options::ServerOptions,
};
pub use kontiki_tls as tls;
pub use server::{
    RecoverError, RunningServer, Server, ServerFault, ShutdownError, StartError,
    rebuild::{Rebuild, RebuildError, Rebuilt, Survivor},
};
pub use state::auth::JwtOptions;
pub use storage::repair::RepairError;
pub use tasks::auto_compaction::AutoCompaction;
pub use telemetry::metrics;
