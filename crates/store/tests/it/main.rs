//! Integration tests of the store: etcd's semantics, fault injection and differential tests.
#![expect(
    clippy::unwrap_used,
    reason = "a test stops at the first thing that is not as it should be"
)]

mod bit_flips;
mod bounds;
mod catch_up;
mod codec;
mod compact;
mod crash;
mod damage;
mod differential;
mod export;
mod faults;
mod full;
mod golden;
mod import;
mod large_batches;
mod metadata;
mod put_delete;
mod range;
mod rot;
mod snapshot;
mod support;
mod threads;
mod tombstones;
mod txn;
mod validate;
