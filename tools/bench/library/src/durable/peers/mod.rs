//! openraft and raft-rs, with the parts that they leave to their users.

pub mod disk;
mod net;
mod sessions;
pub mod with_openraft;
pub mod with_raft_rs;

use crate::SNAPSHOT_BYTES;

/// The size of an entry without its command's value, as Kontiki counts it towards a snapshot.
const ENTRY_OVERHEAD: u64 = 85;

/// Returns the number of entries between two snapshots.
fn entries_per_snapshot(command_bytes: usize) -> u64 {
    (SNAPSHOT_BYTES / (command_bytes as u64 + ENTRY_OVERHEAD)).max(1)
}
