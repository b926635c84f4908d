//! An etcd v3 compatible server on top of a replicated store.
//!
//! [`Server::start`] takes a [`ServerConfig`], whose fields are named after etcd's flags, and
//! serves etcd clients until [`RunningServer::shutdown`]. A fault-tolerant cluster needs at least
//! three servers. This example starts a single-member cluster:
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
//!     let response = client.get("hello", None).await?;
//!     assert_eq!(response.kvs()[0].value(), b"world");
//!
//!     server.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! The crate is layered; `ARCHITECTURE.md` in the repository describes each layer. Only `status`
//! contains etcd's error strings.

mod api;
#[doc(hidden)]
pub mod archive;
mod audit;
mod config;
mod environment;
mod error;
mod memory;
mod net;
mod platform;
mod printable;
pub mod proto;
mod server;
mod shutdown;
#[doc(hidden)]
pub mod simulation;
mod state;
#[doc(hidden)]
pub mod status;
mod storage;
mod tasks;
mod telemetry;

pub use audit::{AuditLog, AuditOptions, AuditWriter};
pub use config::{
    ConfigError, ServerConfig,
    faults::Faults,
    features::Outgrown,
    member_names::MemberNames,
    options::{
        ArchiveOptions, AutoCompaction, InvalidPassword, JwtOptions, Password, ServerOptions,
        WebPage,
    },
    reloader::CertificateReloader,
};
pub use error::{EtcdDataError, RecoverError, RepairError, ServerFault, ShutdownError, StartError};
pub use kontiki_tls as tls;
pub use server::{RunningServer, Server, witness::RunningWitness};
// For the command line and the simulator. These items can change in any release.
#[doc(hidden)]
pub use {
    api::http::page,
    config::Url,
    environment::allocator::register_allocator,
    kontiki::{unstable::lifecycle::join, with_causes},
    memory::detection::detected_hard_limit,
    printable::{is_invisible, printable_chars},
    server::{
        inspect::{
            BackupHash, backup_users,
            member::{Origin, has_member_at},
        },
        rebuild::{Rebuild, RebuildError, Rebuilt, Survivor},
        restore::{BackupError, BackupSummary, Restore, Restored, adoption::EtcdDirectory},
    },
    state::machine::import::HistoryHash,
    telemetry::metrics,
};

/// Compiles the code block of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/getting-started/embedding-the-server.md")]
struct EmbeddingGuide;
