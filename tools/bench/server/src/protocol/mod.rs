//! A minimal gRPC client for the etcd v3 API, which uses far less CPU than a general one.

pub(crate) mod blocking;
pub(crate) mod etcd;
pub(crate) mod h2;
mod hpack;
pub(crate) mod status;
pub(crate) mod wire;
