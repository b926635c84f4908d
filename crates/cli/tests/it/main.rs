//! A cluster of three `kontiki` processes serves an unmodified etcd client, and survives the loss of
//! its leader. The other tests with real processes are in the `e2e` target.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod cluster;
mod failover;
#[path = "../support/servers.rs"]
#[expect(unused_imports, reason = "only the `e2e` target needs some of them")]
mod servers;
#[path = "../support/writers.rs"]
mod writers;
