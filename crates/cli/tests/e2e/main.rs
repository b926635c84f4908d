//! The whole of it from outside: real `kontiki` processes on loopback, data on disk, and an
//! unchanged etcd client.

#![expect(clippy::unwrap_used, reason = "a test fails where it is surprised")]
#![expect(clippy::print_stderr, reason = "what the servers logged belongs to a failure")]

mod alert_rules;
mod backup;
mod bench_kubernetes;
mod careless;
mod cert_auth;
mod chaos;
mod chaos_damage;
mod chaos_disk;
mod chaos_links;
mod chaos_live;
mod chaos_members;
mod chaos_store;
mod cluster;
mod commands;
mod dev;
mod drop_in;
mod failing_disk;
mod flags;
mod full_cluster;
mod import;
mod load;
mod lock_signals;
mod members;
mod operation;
#[cfg(target_os = "linux")]
mod procedures;
#[expect(dead_code, reason = "measurements slow links down")]
mod proxy;
mod raw;
mod rebuild;
mod released;
mod safety;
mod servers;
mod slow_watchers;
mod tls;
mod worlds;
