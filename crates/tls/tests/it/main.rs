//! Handshakes over loopback sockets, with generated certificates.

mod common;
mod connections;
mod rejections;
mod resumption;
mod secrets;
mod streams;
