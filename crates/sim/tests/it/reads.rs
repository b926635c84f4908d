//! No read is stale, whether a leader was deposed or a follower has committed before it.

use std::time::Duration;

use kontiki_raft::{NodeId, Role};
use kontiki_sim::{Failure, NetworkSettings, Outcome, Setup, World, number};

fn leader(world: &World) -> Option<NodeId> {
    let leads = |id: &NodeId| {
        !world.is_paused(*id) && world.status(*id).is_some_and(|s| s.role == Role::Leader)
    };
    world.node_ids().filter(leads).max_by_key(|&id| world.status(id).map(|status| status.term))
}

fn outcome(world: &World, number: u64) -> Option<Outcome> {
    world.request(number)?.outcome.as_ref().map(|(_, outcome)| outcome.clone())
}

/// Starts a three-node cluster and writes one value. Returns the cluster and its leader.
fn cluster(seed: u64) -> Result<(World, NodeId), Failure> {
    let mut world = World::new(Setup::new(seed, 3));
    world.start_all()?;
    world.run_until(Duration::from_secs(10), |world| leader(world).is_some())?;
    let leader = leader(&world).expect("a leader within ten seconds");
    write(&mut world, leader, 1)?;
    Ok((world, leader))
}

fn write(world: &mut World, id: NodeId, value: u64) -> Result<(), Failure> {
    let number = world.write(id, Some(0), value, 0)?;
    let is_done = |world: &World| outcome(world, number).is_some();
    world.run_until(Duration::from_secs(5), is_done)?;
    assert!(matches!(outcome(world, number), Some(Outcome::Applied(_))));
    Ok(())
}

fn isolate(world: &mut World, id: NodeId) {
    for other in world.node_ids() {
        world.cut(id, other);
        world.cut(other, id);
    }
}

/// Waits for a leader other than `former`, and writes a value through it.
fn write_elsewhere(world: &mut World, former: NodeId) -> Result<(), Failure> {
    let is_other = |world: &World| {
        world.node_ids().any(|id| {
            id != former && world.status(id).is_some_and(|status| status.role == Role::Leader)
        })
    };
    assert!(world.run_until(Duration::from_secs(10), is_other)?);
    let other = world
        .node_ids()
        .find(|&id| id != former && world.status(id).is_some_and(|s| s.role == Role::Leader))
        .expect("a leader was elected");
    write(world, other, 2)
}

/// Pitfall R12. The leader is paused for five seconds, while the others elect a new leader and
/// write. When it resumes, it receives a read and still believes that it is the leader. Only a
/// round of heartbeats reveals otherwise.
#[test]
fn a_leader_that_was_paused_serves_no_stale_read() {
    for seed in 1..=40 {
        let (mut world, former) = cluster(seed).unwrap();
        world.pause(former);
        write_elsewhere(&mut world, former).unwrap();
        isolate(&mut world, former);
        let read = world.read(former, 0).unwrap();
        world.run_for(Duration::from_secs(3)).unwrap();
        // The simulator's own checks would fail on a stale response.
        world.resume(former).unwrap();
        world.run_for(Duration::from_secs(6)).unwrap();
        let outcome = outcome(&world, read);
        assert!(matches!(outcome, Some(Outcome::Rejected(_))), "seed {seed}: {outcome:?}");
    }
}

/// Pitfall R8. The leader transfers leadership and is partitioned before it learns that the
/// transfer succeeded. No election timeout has elapsed, so a lease would not have expired either.
#[test]
fn a_leader_serves_no_stale_read_after_a_transfer() {
    let mut transferred = 0;
    for seed in 1..=40 {
        let (mut world, former) = cluster(seed).unwrap();
        world.run_for(Duration::from_millis(500)).unwrap();
        world.set_network(NetworkSettings { keeps_in_flight: true, ..NetworkSettings::reliable() });
        world.transfer_leadership(former, None).unwrap();
        isolate(&mut world, former);
        let is_other = |world: &World| {
            world
                .node_ids()
                .any(|id| id != former && world.status(id).is_some_and(|s| s.role == Role::Leader))
        };
        if !world.run_until(Duration::from_millis(300), is_other).unwrap() {
            continue;
        }
        transferred += 1;
        write_elsewhere(&mut world, former).unwrap();
        let read = world.read(former, 0).unwrap();
        world.run_for(Duration::from_secs(6)).unwrap();
        let outcome = outcome(&world, read);
        assert!(matches!(outcome, Some(Outcome::Rejected(_))), "seed {seed}: {outcome:?}");
    }
    assert!(20 < transferred, "only {transferred} of 40 transfers succeeded");
}

/// Every node serves reads, and each read observes all earlier writes.
#[test]
fn a_read_sees_the_newest_write_on_every_node() {
    for seed in 1..=20 {
        let (mut world, leader) = cluster(seed).unwrap();
        for value in 2..=5 {
            write(&mut world, leader, value).unwrap();
            for id in world.node_ids() {
                let read = world.read(id, 0).unwrap();
                world.run_for(Duration::from_millis(200)).unwrap();
                assert_eq!(outcome(&world, read), Some(Outcome::Read(Some(number(value)))));
            }
        }
        world.check_linearizable().unwrap();
    }
}

/// Like [`cluster`], with 10 ms between the nodes. Returns the leader and then its followers.
fn distant_cluster(seed: u64) -> Result<(World, [NodeId; 3]), Failure> {
    let (mut world, leader) = cluster(seed)?;
    let delay = Duration::from_millis(10);
    let settings = NetworkSettings::reliable();
    world.set_network(NetworkSettings {
        delay: (delay, delay),
        keeps_in_flight: false,
        ..settings
    });
    world.run_for(Duration::from_millis(500))?;
    let after = |id: NodeId| NodeId(id.get() % 3 + 1);
    Ok((world, [leader, after(leader), after(after(leader))]))
}

/// The follower's acknowledgement is lost, and the third node confirms the read without having the entry.
#[test]
fn a_read_sees_a_write_that_only_a_follower_has_committed() {
    for seed in 1..=10 {
        let (mut world, [leader, follower, third]) = distant_cluster(seed).unwrap();
        world.cut(leader, third);
        write(&mut world, follower, 2).unwrap();
        assert!(world.status(leader).unwrap().commit < world.committed_index(), "seed {seed}");
        isolate(&mut world, follower);
        world.heal(leader, third);
        let reads = [leader, third].map(|id| world.read(id, 0).unwrap());
        world.run_for(Duration::from_secs(3)).unwrap();
        for read in reads {
            assert_eq!(outcome(&world, read), Some(Outcome::Read(Some(number(2)))), "seed {seed}");
        }
    }
}

#[test]
fn reads_continue_while_an_announced_entry_waits_for_stalled_disks() {
    for seed in 1..=10 {
        let (mut world, [leader, follower, third]) = distant_cluster(seed).unwrap();
        world.stall(follower, Duration::from_secs(20));
        world.stall(third, Duration::from_secs(20));
        world.write(follower, Some(0), 2, 0).unwrap();
        for _ in 0..3 {
            world.run_for(Duration::from_millis(50)).unwrap();
            let read = world.read(leader, 0).unwrap();
            world.run_for(Duration::from_millis(500)).unwrap();
            assert_eq!(outcome(&world, read), Some(Outcome::Read(Some(number(1)))), "seed {seed}");
        }
    }
}

/// Figure 8. The follower has an announcement of the new leader, but has stored only the entry of the
/// former one. The simulator's own checks would fail if it committed that.
#[test]
fn a_follower_reveals_no_entry_of_an_earlier_term() {
    for seed in 1..=10 {
        let (mut world, [former, second, third]) = distant_cluster(seed).unwrap();
        let committed = world.committed_index();
        world.cut(second, former);
        world.cut(third, former);
        world.write(former, Some(0), 2, 0).unwrap();
        world.run_for(Duration::from_millis(100)).unwrap();
        world.crash(former);
        assert!(world.run_until(Duration::from_secs(10), |world| leader(world).is_some()).unwrap());
        let follower = if leader(&world) == Some(second) { third } else { second };
        world.stall(follower, Duration::from_millis(700));
        world.run_for(Duration::from_millis(300)).unwrap();
        world.write(follower, Some(0), 3, 0).unwrap();
        world.run_for(Duration::from_millis(300)).unwrap();
        assert_eq!(world.committed_index(), committed, "seed {seed}");
        write(&mut world, follower, 4).unwrap();
    }
}
