//! Background activity of runs with batches: concurrent callers that have deadlines, and give up.

use std::time::Duration;

use kontiki_raft::NodeId;

use super::clients::leader;
use crate::{
    Dice, Draws, Failure, Stream, World,
    world::batches::{Batched, Deadline},
};

/// The RNG key of this load. Clients have lower ones.
const KEY: u64 = u64::MAX;

pub(super) struct BatchLoad {
    draws: Draws,
    write_at: Duration,
    /// The node of the last batch, and its requests.
    last: Option<(NodeId, Vec<u64>)>,
}

impl BatchLoad {
    pub(super) fn new(seed: u64) -> Self {
        let draws = Draws::new(Dice::new(seed), Stream::Client, KEY);
        Self { draws, write_at: Duration::ZERO, last: None }
    }

    pub(super) fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        if world.now() < self.write_at {
            return Ok(());
        }
        let draws = &mut self.draws;
        self.write_at = world.now() + Duration::from_millis(draws.log_uniform(1..=1_500));
        let nodes: Vec<NodeId> = world.node_ids().collect();
        let mut id = leader(world).filter(|_| draws.percent(50)).unwrap_or(*draws.pick(&nodes));
        if let Some(leader) = leader(world).filter(|_| draws.percent(15)) {
            return interleave(world, leader, *draws.pick(&nodes));
        }
        // The next batch then meets the results that nobody waits for.
        if let Some((former, requests)) = self.last.take().filter(|_| draws.percent(40)) {
            id = former;
            for number in requests.into_iter().filter(|_| draws.percent(30)) {
                world.give_up(id, number)?;
            }
        }
        let usual = *draws.pick(&[Deadline::Default, Deadline::Shared]);
        let batch: Vec<Batched> =
            (0..draws.log_uniform(2..=24)).map(|_| command(draws, usual)).collect();
        self.last = Some((id, world.write_batch(id, &batch)?));
        Ok(())
    }
}

/// Lets the entries of `other` separate two of the leader's batches that have the same deadline.
fn interleave(world: &mut World, leader: NodeId, other: NodeId) -> Result<(), Failure> {
    let batch = [Batched { padding: 1, deadline: Deadline::Shared, is_canceled: false }; 2];
    world.write_batch(leader, &batch)?;
    world.write_batch(other, &batch)?;
    world.run_for(world.network().delay.1)?;
    world.write_batch(leader, &batch).map(drop)
}

fn command(draws: &mut Draws, usual: Deadline) -> Batched {
    let deadline = match draws.below(100) {
        0..3 => Deadline::After(Duration::ZERO),
        3..25 => Deadline::After(Duration::from_micros(draws.log_uniform(10..=2_000_000))),
        _ => usual,
    };
    let padding = usize::try_from(draws.log_uniform(1..=1_500)).unwrap_or_default();
    Batched { padding, deadline, is_canceled: draws.percent(8) }
}
