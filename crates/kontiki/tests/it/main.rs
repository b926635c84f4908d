//! Integration tests of nodes with real sockets, disks and threads.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod applier;
mod backup;
mod batches;
mod cluster;
mod codec;
mod conformance;
mod contexts;
mod corruption;
mod custom_log;
mod custom_transport;
mod deadlines;
mod disk_faults;
mod divergence;
mod early_apply;
mod exactly_once;
mod failover;
mod faults;
mod health;
mod import;
mod leadership;
mod lease_reads;
mod lifecycle;
mod member_outcomes;
mod members;
mod node;
mod numbered;
mod outcomes;
mod persistent_sessions;
mod released;
mod remote;
mod reported_flushes;
mod session_upgrades;
mod sessions;
mod snapshots;
mod stamps;
mod stored_reads;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "the `clusters` target uses the rest")]
mod support;
mod test_cluster;
mod usable_copies;
mod witnesses;
