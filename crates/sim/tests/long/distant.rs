//! Catch-up between distant members.

use std::time::Duration;

use kontiki_raft::Role;
use kontiki_sim::{Setup, World};

const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Two messages' worth of entries are written per round trip, so a follower that gets one falls behind.
#[test]
fn a_follower_catches_up_from_the_log_under_load_with_long_delays() {
    for seed in 0..3 {
        let mut setup = Setup::new(seed, 3);
        setup.network.delay = (ROUND_TRIP / 2, ROUND_TRIP / 2);
        setup.config.election_timeout = 5 * ROUND_TRIP;
        setup.config.append_bytes_max = 10_000;
        setup.config.log_cache_bytes_max = 20_000;
        setup.config.log_bytes_max = u64::MAX;
        setup.request_timeout = 20 * ROUND_TRIP;
        let mut world = World::new(setup);
        world.start_all().unwrap();
        world.run_for(Duration::from_secs(15)).unwrap();
        let find = |role| world.node_ids().find(|&id| world.status(id).unwrap().role == role);
        let (leader, follower) = (find(Role::Leader).unwrap(), find(Role::Follower).unwrap());
        let write_for = |world: &mut World, round_trips: u64| {
            for value in 0..10 * round_trips {
                world.write(leader, None, value, 2_000).unwrap();
                world.run_for(ROUND_TRIP / 10).unwrap();
            }
        };

        world.stop(follower);
        write_for(&mut world, 25);
        world.start(follower).unwrap();
        write_for(&mut world, 14);
        let last = |id| world.status(id).unwrap().last.index.get();
        let lag = last(leader) - last(follower);
        assert!(lag <= 10, "seed {seed}: {lag} entries behind");
    }
}
