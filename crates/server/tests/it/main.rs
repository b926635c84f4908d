//! Integration tests that run servers in this process.
//!
//! `http.rs` and `dashboards.rs` install the global metrics recorder, so each is a separate binary.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../harness/mod.rs"]
mod harness;

mod auth;
mod auto_tls;
mod cluster;
mod conformance;
mod connections;
mod damage;
mod gateway;
mod leases;
mod members;
mod page;
mod range_stream;
mod request_limits;
mod silent_clients;
mod streams;
mod tls;
mod watch;
mod wire;
