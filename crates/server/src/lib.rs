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
//! Inside: `sockets` binds the addresses, `protection` knows which are encrypted, `listener` serves connections, `handshakes` has those of TLS take turns, `hang_up` notices HTTP/1 clients that have gone, `http2_fields` lets through
//! what etcd's clients send and HTTP/2 forbids, `write_buffer` gathers what they are sent, `routes` knows which method is answered where,
//! `service` is what they share, `grpc` turns bytes into messages and back, `kv`, `watch`, `leases`, `locks`, `cluster`, `maintenance` and `health` answer, `gateway`
//! speaks JSON to them, `http` and `metrics` answer what is not gRPC, `page` is the live page, `trace` knows what each call is about and where its time goes, and
//! `slow_log` tells of those that take too long, `top` of who asks for the most (`heavy_hitters`), `apply_counts` counts what was applied,
//! `backup` writes and reads what `etcdutl` does, `auth` knows users and roles, and what each call needs, `from_wire` and `to_wire` translate, `machine` applies what was committed, `scrub` looks for damage, `repair` moves a damaged
//! store aside and `alarms` tells of it, `background` does what no call asks for, `auto_compaction` forgets history, `reserve` keeps
//! space for that, `data_dir` is the layout on disk, `faults` are troubles on purpose. Only [`status`] knows etcd's error texts.

mod alarms;
mod apply_counts;
mod auth;
mod auto_compaction;
mod background;
mod backup;
mod budget;
mod buffers;
mod cluster;
mod config;
mod connections;
mod data_dir;
mod downgrade;
mod faults;
mod features;
mod from_wire;
mod gateway;
mod grpc;
mod handshakes;
mod hang_up;
mod health;
mod heavy_hitters;
mod http;
mod http2_fields;
mod kv;
mod leases;
mod listener;
mod locks;
mod machine;
mod maintenance;
mod members;
mod memory;
pub mod metrics;
mod options;
pub mod page;
mod protection;
pub mod proto;
mod range_stream;
mod rebuild;
mod repair;
mod reserve;
mod routes;
mod scrub;
mod server;
mod service;
mod slow_log;
mod sockets;
pub mod status;
mod to_wire;
mod top;
mod trace;
mod troubles;
mod wake_ups;
mod watch;
mod write_buffer;

pub use auth::JwtOptions;
pub use auto_compaction::AutoCompaction;
pub use backup::{BackupError, BackupSummary, Restore, Restored};
pub use config::{ConfigError, ServerConfig};
pub use faults::Faults;
pub use features::Outgrown;
pub use kontiki_tls as tls;
pub use maintenance::API_VERSION;
pub use options::ServerOptions;
pub use rebuild::{Rebuild, RebuildError, Rebuilt, Survivor};
pub use repair::RepairError;
pub use server::{RecoverError, RunningServer, Server, ServerFault, ShutdownError, StartError};
