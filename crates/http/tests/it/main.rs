//! Tests the routers, the listener and the client over real sockets.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod admin;
mod client;
mod combined;
mod common;
mod example;
mod limits;
mod peers;
mod plaintext;
mod shutdown;
mod tls;
