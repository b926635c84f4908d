//! Integration tests of the store: etcd's semantics and fault injection.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

mod bit_flips;
mod bit_rot;
mod bounds;
mod catch_up;
mod changes;
mod codec;
mod compact;
mod compression;
mod corruption;
mod crash;
mod deletion_limit;
mod export;
mod faults;
mod full_disk;
mod golden;
mod import;
mod large_batches;
mod loader;
mod log_limit;
mod memory;
mod metadata;
mod put_delete;
mod range;
mod snapshot;
mod snapshot_scans;
#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "the `long` target uses the rest")]
mod support;
mod threads;
mod tombstones;
mod txn;
mod validate;
