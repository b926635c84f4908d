//! The simulator's own resource model: bandwidth, threads and job durations.

use std::time::Duration;

use kontiki_sim::groups::IN_MEMORY;

use super::{Cluster, command};

/// Returns the virtual milliseconds that a write on the leader of group 1 takes.
fn write_millis(cluster: &mut Cluster, bytes: usize) -> u128 {
    let before = cluster.hosts.now();
    cluster.write_bytes(cluster.leader(1), 1, bytes).unwrap();
    (cluster.hosts.now() - before).as_millis()
}

#[test]
fn a_write_waits_for_links_disks_and_the_state_machine() {
    let mut cluster = Cluster::idle(1);
    let leader = cluster.leader(1);
    assert!(write_millis(&mut cluster, 10_000) < 20);
    (1..=3).for_each(|to| cluster.hosts.set_link_bandwidth(leader, to, 100_000));
    assert!((100..150).contains(&write_millis(&mut cluster, 10_000)));
    (1..=3).for_each(|to| cluster.hosts.set_link_bandwidth(leader, to, u64::MAX));
    cluster.hosts.set_costs(leader, 1, |costs| costs.apply = Duration::from_millis(300));
    assert!((300..320).contains(&write_millis(&mut cluster, 8)));
    cluster.hosts.set_costs(leader, 1, |costs| costs.apply = Duration::ZERO);
    cluster.hosts.set_disk_bandwidth(leader, 100_000);
    assert!(100 <= write_millis(&mut cluster, 10_000));
}

#[test]
fn blocked_state_machines_and_a_hung_disk_hold_their_threads() {
    let mut cluster = Cluster::new(1);
    (1..=5).for_each(|group| cluster.create(1, group, IN_MEMORY, [1]).unwrap());
    cluster.run(3_000);
    let applied = |cluster: &mut Cluster, group| {
        let raft = cluster.raft(1, group);
        cluster.hosts.spawn(async move { drop(raft.propose(command(8)).await) });
        cluster.run(200);
        let raft = cluster.raft(1, group);
        let status = cluster.wait(async move { raft.status().await }).unwrap();
        status.applied_index == status.last.index
    };
    for group in 1..=4 {
        assert!(applied(&mut cluster, 5));
        cluster.hosts.block(1, group);
        assert!(!applied(&mut cluster, group));
    }
    assert!(!applied(&mut cluster, 5));
    cluster.hosts.unblock(1, 1);
    assert!(applied(&mut cluster, 5));
    cluster.hosts.set_disk_bandwidth(1, 0);
    assert!(!applied(&mut cluster, 5));
    cluster.hosts.set_disk_bandwidth(1, u64::MAX);
    assert!(applied(&mut cluster, 5));
}
