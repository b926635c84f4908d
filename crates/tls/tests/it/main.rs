//! Handshakes over loopback sockets, with generated certificates.

mod common;
mod connections;
