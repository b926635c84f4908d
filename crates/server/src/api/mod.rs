//! Request handlers for the etcd API.
//!
//! The gRPC handlers reach time, randomness, threads and Raft only through
//! [`environment`](crate::environment), so the simulator runs them unchanged.

pub(crate) mod access;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod deadline;
pub(crate) mod downgrade;
pub(crate) mod from_wire;
mod gzip;
pub(crate) mod health;
pub(crate) mod http;
mod import;
pub(crate) mod kv;
pub(crate) mod leases;
mod legacy;
pub(crate) mod locks;
pub(crate) mod maintenance;
mod raft_status;
mod range_frame;
pub(crate) mod range_stream;
pub(crate) mod routes;
mod streamed;
mod streams;
pub(crate) mod to_wire;
pub(crate) mod watch;
pub(crate) mod witness;
