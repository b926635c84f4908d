//! Peer connections over supplied streams, and with a secret.

mod exposure;
#[cfg(feature = "tls")]
mod secrets;
mod streams;
