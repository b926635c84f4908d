//! Background activity of runs with fast failover: false exit evidence and equal commands.

use std::time::Duration;

use kontiki_raft::NodeId;

use super::clients::leader;
use crate::{Dice, Draws, Failure, Stream, World};

pub(super) struct FailoverLoad {
    draws: Draws,
    /// The maximum time between two false reports, in milliseconds.
    interval_max: u64,
    report_at: Duration,
    write_at: Duration,
}

impl FailoverLoad {
    pub(super) fn new(seed: u64) -> Self {
        let mut draws = Draws::new(Dice::new(seed), Stream::Exit, 0);
        let interval_max = draws.log_uniform(200..=20_000);
        Self { draws, interval_max, report_at: Duration::ZERO, write_at: Duration::ZERO }
    }

    pub(super) fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        let (now, draws) = (world.now(), &mut self.draws);
        let nodes: Vec<NodeId> = world.node_ids().collect();
        if self.report_at <= now {
            self.report_at = now + draws.millis(1..=self.interval_max);
            let peer = leader(world).filter(|_| draws.percent(70)).unwrap_or(*draws.pick(&nodes));
            let percent = *draws.pick(&[30, 60, 100]);
            for &id in &nodes {
                if draws.percent(percent) {
                    world.report_exit(id, peer, draws.log_uniform(1_000..=20_000_000));
                }
            }
        }
        if self.write_at <= now && world.application.is_none() {
            self.write_at = now + draws.millis(1..=400);
            world.write_equal([*draws.pick(&nodes), *draws.pick(&nodes)])?;
        }
        Ok(())
    }
}
