//! An HTTP API and client for a typed [`kontiki`] application, in memory or on a database.
//!
//! - [`router`] serves commands, queries and feeds.
//! - [`admin_router`] serves health checks, metrics, administration and backups. `kontiki admin` and
//!   [`operator`] are its clients.
//! - [`serve`] and [`serve_tls`] listen for either. You can also merge them into your own router.
//! - [`trust_network`] allows plaintext beyond loopback.
//! - [`serve_with_shutdown`] and [`serve_tls_with_shutdown`] also shut down gracefully.
//! - [`Peers`] carries the Raft traffic over the same port.
//! - [`connect`] creates a client that executes each command exactly once, on any server.
//!
//! ```
//! use kontiki::{Application, Raft, Typed};
//! use kontiki_http::{Access, ServeError};
//!
//! async fn run<A: Application>(raft: Raft<Typed<A>>, token: &str) -> Result<(), ServeError> {
//!     kontiki_http::serve("127.0.0.1:8001", kontiki_http::router(raft, Access::bearer(token))).await
//! }
//! ```
//!
//! The [guide](https://docs.rs/kontiki/latest/kontiki/guides/http_api/) explains how to call,
//! secure and operate it.

mod access;
mod address;
mod admin;
mod application;
mod client;
mod combiner;
mod connector;
mod dispatch;
mod download;
mod frames;
mod limits;
mod metrics;
pub mod operator;
mod overflow;
mod peers;
mod platform;
mod server;
mod size;
mod wire;

pub use access::Access;
pub use address::{PlaintextAddress, trust_network};
pub use admin::{admin_router, admin_router_with_metrics};
pub use application::{Servable, router, router_with_queries};
pub use axum;
pub use client::{BuildError, CallError, ClientBuilder, Http, connect};
pub use peers::{Peers, PeersError, SharedPort};
pub use server::{ServeError, serve, serve_tls, serve_tls_with_shutdown, serve_with_shutdown};

/// Runs the code blocks of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/http-api.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/peer-connections.md")]
struct PeerGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/switching-from-openraft.md")]
struct OpenraftGuide;
