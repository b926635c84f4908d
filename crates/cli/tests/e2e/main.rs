//! End-to-end tests: real `kontiki` processes on loopback, data on disk, and an unmodified etcd
//! client.
//!
//! The `slow-tests` feature adds the tests that take minutes, and enforces time limits.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::print_stderr, reason = "failures include the server logs")]
#![cfg_attr(not(feature = "slow-tests"), expect(dead_code, reason = "helpers of the slow tests"))]

mod admin;
mod alert_rules;
mod archive;
mod audit;
mod backup;
mod bench_kubernetes;
#[cfg(feature = "slow-tests")]
mod careless;
mod cert_auth;
#[cfg(feature = "slow-tests")]
mod chaos;
#[cfg(feature = "slow-tests")]
mod chaos_damage;
#[cfg(feature = "slow-tests")]
mod chaos_disk;
#[cfg(feature = "slow-tests")]
mod chaos_links;
#[cfg(feature = "slow-tests")]
mod chaos_live;
#[cfg(feature = "slow-tests")]
mod chaos_members;
#[cfg(feature = "slow-tests")]
mod chaos_store;
mod commands;
mod deployments;
mod dev;
mod drop_in;
mod etcd_tools;
mod failing_disk;
mod flags;
mod full_cluster;
mod import;
mod load;
mod lock_signals;
mod maintenance;
mod members;
mod messages;
mod operation;
#[cfg(target_os = "linux")]
mod passwords;
mod peer_port;
#[cfg(target_os = "linux")]
mod pod;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod procedures;
mod rebuild;
mod released;
mod reload;
mod safety;
#[path = "../support/servers.rs"]
mod servers;
mod shim;
mod slow_watchers;
mod switching;
mod tls;
#[cfg(target_os = "linux")]
mod tolerance;
mod undo;
mod wire;
mod witness;
mod worlds;
#[path = "../support/writers.rs"]
mod writers;

use kontiki_test_support::raw;
