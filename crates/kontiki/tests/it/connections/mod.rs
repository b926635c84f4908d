//! Peer connections over supplied streams, and with a secret.

#[cfg(feature = "tls")]
mod secrets;
mod streams;
