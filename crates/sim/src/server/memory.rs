//! Members with different memory limits.
//!
//! A member is charged for its data, its value cache, the frame of a deletion and the second index
//! during a snapshot install. Half of the reserve is left for what is not simulated. At the end of
//! a run, clients fill the memory until the smallest member is blocked, and then free it again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kontiki::NodeId;
use kontiki_server::simulation::Machine;
use kontiki_store::Store;

use super::{coverage::Covered, simulation::Simulation, wait_for_clients, workload};
use crate::{Dice, Draws, Failure, Stream, World};

/// Keys of the RNG that no other part of a scenario uses.
const LIMITS_KEY: u64 = 1_003;
const DRILL_KEY: u64 = 1_004;

pub(super) const MEMBERS: u64 = 3;

/// The number of clients that fill the memory.
const WRITERS: u64 = 8;

/// Allows for a snapshot that turns out not to fit, and for the backoff after it.
const RESUME_TIMEOUT: Duration = Duration::from_secs(90);

/// The memory limits of the members.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLimits {
    pub(super) smallest: NodeId,
    bytes: [u64; 3],
}

impl MemoryLimits {
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = Draws::new(Dice::new(seed), Stream::Shape, LIMITS_KEY);
        let smallest = NodeId(rng.within(1..=MEMBERS));
        let least = rng.within(512 << 10..=768 << 10);
        let bytes = [1, 2, 3].map(|id| match NodeId(id) == smallest {
            true => least,
            false => rng.within(2 * least..=3 * least),
        });
        Self { smallest, bytes }
    }

    pub(super) fn of(self, id: NodeId) -> u64 {
        let limit = (1..).zip(self.bytes).find(|(number, _)| *number == id.get());
        limit.expect("a run with memory limits has no membership changes").1
    }

    /// The most that a member may be charged. With limits this small, the reserve is half of them.
    pub(super) fn charge_max(self, id: NodeId) -> u64 {
        self.of(id) / 4 * 3
    }
}

/// The most memory that one process has used.
#[derive(Debug)]
pub(super) struct MemoryCharge {
    store: Arc<Store>,
    peak: AtomicU64,
}

impl MemoryCharge {
    pub(super) fn new(store: &Arc<Store>) -> Self {
        Self { store: Arc::clone(store), peak: AtomicU64::new(0) }
    }

    pub(super) fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }

    /// Charges a batch of `count` commands. A simulated store never waits for a flush within a batch,
    /// so only a single command shows how large a real frame would be.
    pub(super) fn apply<T>(&self, count: usize, apply: impl FnOnce() -> T) -> T {
        let deletable = self.store.deletable_bytes();
        let result = apply();
        let frame = deletable.saturating_sub(self.store.deletable_bytes());
        self.charge(if count == 1 { frame } else { 0 });
        result
    }

    /// Charges a snapshot install, during which the old index is still in memory.
    pub(super) fn restore<T>(&self, restore: impl FnOnce() -> T) -> T {
        let applied = self.store.applied();
        let old = self.store.memory_bytes();
        let result = restore();
        self.charge(if applied == self.store.applied() { 0 } else { old });
        result
    }

    fn charge(&self, temporary: u64) {
        let bytes = self.store.memory_bytes() + self.store.cached_bytes() as u64 + temporary;
        self.peak.fetch_max(bytes, Ordering::Relaxed);
    }
}

/// Blocks the smallest member, and checks that it recovers once the data fits.
pub(super) fn outgrow_smallest(
    world: &mut World,
    simulation: &Simulation,
    limits: MemoryLimits,
) -> Result<(), Failure> {
    let mut rng = Draws::new(world.dice, Stream::Scenario, DRILL_KEY);
    let smallest = limits.smallest;
    world.heal_all();
    world.start_all()?;
    // It then meets the data in the leader's log, or in a snapshot.
    let is_stopped = rng.percent(40);
    if is_stopped {
        world.stop(smallest);
    }
    (0..WRITERS).for_each(|_| simulation.spawn(workload::fill_memory));
    let lagging = world.node_ids().find(|id| *id != smallest).filter(|_| !is_stopped);
    if let Some(lagging) = lagging {
        // Until it learns that the smallest member is blocked, that one limits its deletions.
        world.run_until(RESUME_TIMEOUT, |_| {
            simulation.with_machine(smallest, Machine::is_out_of_memory)
        })?;
        world.run_for(rng.millis(50..=300))?;
        // A blocked member is no copy of the data, so the third one must not depend on it.
        expect(world, "a member with enough memory does not catch up", |world| {
            let applied = world.status(lagging).map(|status| status.applied);
            let mut others = world.node_ids().filter(|id| ![lagging, smallest].contains(id));
            others.all(|id| applied <= world.status(id).map(|status| status.last.index))
        })?;
        // A partition would stop the writes, because only one reachable member would have space.
        world.hold_apply(lagging, true);
    }
    wait_for_clients(world, simulation)?;
    if let Some(lagging) = lagging {
        delete_through(world, simulation, lagging, smallest)?;
    }
    for has_crashed in [false, true] {
        world.start_all()?;
        let is_blocked = |_: &World| simulation.with_machine(smallest, Machine::is_out_of_memory);
        expect(world, "a member that cannot hold the data is not blocked", is_blocked)?;
        world.run_for(rng.millis(0..=6_000))?;
        if has_crashed || rng.percent(50) {
            break;
        }
        world.crash(smallest);
    }
    simulation.spawn(workload::free_memory);
    wait_for_clients(world, simulation)?;
    expect(world, "the members do not agree after the data fits again", |world| {
        let hashes = world.node_ids().map(|id| simulation.with_machine(id, Machine::served_hash));
        let hashes: Vec<_> = hashes.collect();
        hashes.iter().all(|hash| hash.is_some() && *hash == hashes[0])
    })?;
    simulation.cluster.model.borrow_mut().coverage.count(Covered::MemoryRecovery);
    Ok(())
}

/// Deletes keys through a member that has not applied them, and so overestimates the free memory.
fn delete_through(
    world: &mut World,
    simulation: &Simulation,
    lagging: NodeId,
    smallest: NodeId,
) -> Result<(), Failure> {
    simulation.spawn(async move |client| workload::delete_most(client, lagging).await);
    wait_for_clients(world, simulation)?;
    world.run_for(Duration::from_secs(2))?;
    world.hold_apply(lagging, false);
    let mut others = world.node_ids().filter(|id| ![lagging, smallest].contains(id));
    match others.find(|id| simulation.with_machine(*id, Machine::is_out_of_memory)) {
        Some(id) => Err(world.failure(format!("a deletion has blocked {id}, which held all keys"))),
        None => Ok(()),
    }
}

fn expect(
    world: &mut World,
    violation: &str,
    condition: impl Fn(&World) -> bool,
) -> Result<(), Failure> {
    if world.run_until(RESUME_TIMEOUT, condition)? {
        return Ok(());
    }
    let states = world.describe(&world.node_ids().collect::<Vec<_>>());
    Err(world.failure(format!("{violation}: {states}")))
}
