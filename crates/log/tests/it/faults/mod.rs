//! Tests the real log on a simulated disk, with crashes, I/O errors and corruption at every point.

mod bit_flips;
mod corruption;
mod crash_points;
mod end;
mod force;
mod growth;
mod model;
mod quarantine;
mod recycling;
mod shared_recycling;
mod snapshots;
mod torture;
mod writes;

use std::{path::Path, sync::Arc};

use kontiki_disk::sim::SimDisk;
use kontiki_log::{Log, LogError, Opened};

use model::{DIR, options, request};
use torture::Torture;

/// Opens a log that rejects corruption.
fn open(disk: &SimDisk) -> Result<(Log, Opened), LogError> {
    Log::open(Arc::new(disk.clone()), Path::new(DIR), &request(), options())
}

/// Random writes, truncations, syncs, purges, crashes, faults and restarts against the model.
/// The long run: `cargo run --release -p kontiki-log --example log_torture -- --ops 1000000`.
#[test]
fn the_log_matches_the_model_under_random_faults() {
    let mut seen = torture::Seen::default();
    for seed in 0..8 {
        let mut torture = Torture::new(seed);
        for _ in 0..600 {
            torture.step();
        }
        seen.add(torture.seen());
    }
    // The test is only meaningful if every kind of fault occurred.
    assert!(
        0 < seen.torn_tails
            && 0 < seen.completed_rolls
            && 0 < seen.lost_writes
            && 0 < seen.kept_writes
            && 0 < seen.purged_segments
            && 0 < seen.recycled_torn_tails
            && 0 < seen.erasures
            && 0 < seen.truncations
            && 0 < seen.resets
            && 0 < seen.damaged
            && 0 < seen.repaired
            && 0 < seen.poisoned
            && 0 < seen.full_disks
            && 0 < seen.crashes_while_opening,
        "{seen:?}"
    );
}
