//! Fills the smallest disk of a quorum, while the other members are down or silent.

use kontiki::NodeId;

use super::{coverage::Covered, simulation::Simulation, wait_for_clients};
use crate::{Draws, Failure, Stream, World};

/// A key of the RNG that no scenario uses.
const RNG_KEY: u64 = 1_101;

/// A leader relies on the space of a silent follower for fewer election timeouts than this.
const SILENCE_TIMEOUTS: u32 = 3;

/// Checks that the operator recovers such a quorum without the other members, and without space.
///
/// The disks differ only from here on. A larger quorum could overrun the smallest one, which the
/// guarantee excludes.
pub(super) fn fill_smallest(world: &mut World, simulation: &Simulation) -> Result<(), Failure> {
    let mut rng = Draws::new(world.dice, Stream::Scenario, RNG_KEY);
    let quorum = draw_quorum(world, simulation, &mut rng);
    let has_other_voters = quorum.len() < world.committed_membership().1.voters().count();
    if !has_other_voters || !world.is_quorum(&quorum) {
        return Ok(());
    }
    // The quorum may now need a link that is still sending the backlog of its throttling.
    if world.now() < world.network.drained_at {
        world.run_for(world.network.drained_at.saturating_sub(world.now()))?;
    }
    for id in world.node_ids().filter(|id| !quorum.contains(id)) {
        silence(world, id, &mut rng);
    }
    for &id in &quorum[1..] {
        world.disk(id).set_capacity(world.disk_capacity * rng.within(2..=8));
    }
    world.run_for(world.setup.config.election_timeout * SILENCE_TIMEOUTS)?;
    simulation.set_healthy(world, &quorum);
    simulation.cluster.stable_since.set(Some(world.now()));
    simulation.start_filling();
    wait_for_clients(world, simulation)?;
    simulation.cluster.model.borrow_mut().coverage.count(Covered::UnequalDisks);
    Ok(())
}

/// Adds healthy members in a random order, until they are a quorum.
fn draw_quorum(world: &World, simulation: &Simulation, rng: &mut Draws) -> Vec<NodeId> {
    let mut healthy = simulation.cluster.healthy.borrow().clone();
    healthy.sort_by_cached_key(|_| rng.bits());
    let count = (1..healthy.len()).find(|&count| world.is_quorum(&healthy[..count]));
    healthy.truncate(count.unwrap_or(usize::MAX));
    healthy
}

fn silence(world: &mut World, id: NodeId, rng: &mut Draws) {
    match rng.below(3) {
        0 => world.crash(id),
        1 => world.node_ids().for_each(|other| world.cut(id, other)),
        _ => world.node_ids().for_each(|other| world.cut(other, id)),
    }
}
