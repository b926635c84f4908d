//! An idle node records the end of its log, and then detects the loss of the last block.

use std::time::Duration;

use kontiki_raft::NodeId;
use kontiki_sim::{Failure, Setup, World};

const NODE: NodeId = NodeId(1);

#[test]
fn a_block_that_is_zeroed_after_an_idle_second_is_repaired() -> Result<(), Failure> {
    for seed in 0..4 {
        let mut world = World::new(Setup::new(seed, 3));
        world.start_all()?;
        world.run_for(Duration::from_secs(5))?;
        world.write(NODE, Some(0), 1, 0)?;
        world.run_for(Duration::from_secs(3))?;
        world.crash(NODE);
        world.start(NODE)?;
        assert!(!world.is_damaged(NODE), "an intact log is accepted");

        world.run_for(Duration::from_secs(5))?;
        world.write(NODE, Some(0), 2, 0)?;
        world.run_for(Duration::from_secs(3))?;
        let last = world.durable_last(NODE);
        world.crash(NODE);
        world.zero_last_log_block(NODE);
        world.start(NODE)?;
        assert!(world.disk(NODE).files().iter().any(|path| path.ends_with("damaged")));
        assert!(world.run_until(Duration::from_secs(30), |world| !world.is_damaged(NODE))?);
        assert!(last.index <= world.durable_last(NODE).index);
    }
    Ok(())
}
