//! Integration tests that run servers in this process.
//!
//! The slow ones are in `tests/long`.
//! `http.rs` and `dashboards.rs` install the global metrics recorder, so each is a separate binary.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../harness/mod.rs"]
mod harness;

mod auth;
mod auto_tls;
mod conformance;
mod connections;
mod gateway;
mod leases;
mod members;
mod range_stream;
mod request_limits;
mod silent_clients;
mod tls;
mod watch;
mod wire;
