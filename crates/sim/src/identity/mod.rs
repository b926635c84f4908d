//! Simulates the edges of a cluster's life: bootstraps, joins, lost disks, copies and rebuilds.
//!
//! Two clusters share a network whose names can be stale. Their nodes run the real log and the
//! production driver, and every identity decision is made by the library's production code. The
//! simulation supplies only the I/O, and an operator who knows which disk belongs where.

mod checker;
mod database;
mod episodes;
mod founders;
mod maintenance;
mod member;
mod mistakes;
mod network;
mod operator;
mod peers;
mod scaling;
mod start;
mod world;

use crate::{
    Failure,
    groups::{Coverage, Report, run_campaign},
    swarm::{Options, Progress},
};

/// Runs one simulation. The same seed always produces the same run.
///
/// # Errors
///
/// Returns the first violated property.
pub fn run(seed: u64) -> Result<Coverage, Failure> {
    run_with(seed, world::World::play)
}

/// Like [`run`], but with one removal whose outcome is unknown. Random runs rarely have one.
///
/// # Errors
///
/// Returns the first violated property.
pub fn run_lost_removal(seed: u64) -> Result<Coverage, Failure> {
    run_with(seed, world::World::play_lost_removal)
}

fn run_with(seed: u64, play: fn(&mut world::World) -> world::Checked) -> Result<Coverage, Failure> {
    let mut world = world::World::new(seed);
    match play(&mut world) {
        Ok(()) => Ok(world.coverage),
        Err(what) => Err(world.into_failure(what)),
    }
}

/// Runs consecutive seeds in parallel until a limit in `options` is reached.
#[must_use]
pub fn run_many(options: &Options, progress: &(dyn Fn(Progress) + Sync)) -> Report {
    run_campaign(options, progress, run)
}
