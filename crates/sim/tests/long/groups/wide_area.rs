//! The round trips that reads, writes and snapshot transfers take between distant hosts.

use std::time::Duration;

use kontiki::Compaction;
use kontiki_sim::groups::{IN_MEMORY, Ledger};

use super::{Cluster, after};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns the whole round trips that `work` takes.
fn round_trips(cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) -> u128 {
    let before = cluster.hosts.now();
    work(cluster);
    (cluster.hosts.now() - before).as_millis() / ROUND_TRIP.as_millis()
}

fn read_round_trips(cluster: &mut Cluster, host: u64) -> u128 {
    let raft = cluster.raft(host, 1);
    round_trips(cluster, |it| _ = it.wait(async move { raft.read(Ledger::count).await }).unwrap())
}

#[test]
fn a_read_at_a_follower_takes_one_round_trip_and_wakes_only_its_group() {
    let mut cluster = Cluster::idle(3);
    cluster.hosts.links.delay = ROUND_TRIP / 2;
    cluster.run(30_000); // until the leaders are balanced
    let leader = cluster.leader(1);
    let follower = after(leader);
    // The group is quiescent only before the first read.
    for _ in 0..2 {
        assert_eq!(read_round_trips(&mut cluster, follower), 1);
        assert_eq!(cluster.awake(follower), 1);
    }
    cluster.run(5_000);
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
    assert_eq!(cluster.leader(1), leader);
}

#[test]
fn a_write_at_a_follower_takes_one_round_trip_and_the_leader_reads_it() {
    let mut cluster = Cluster::idle(3);
    cluster.hosts.links.delay = ROUND_TRIP / 2;
    cluster.run(30_000); // until the leaders are balanced
    let leader = cluster.leader(1);
    let before = cluster.count(leader, 1);
    cluster.run(5_000);
    // The group is quiescent only before the first write.
    for written in 1..=2 {
        assert_eq!(round_trips(&mut cluster, |cluster| _ = cluster.write(after(leader), 1)), 1);
        let raft = cluster.raft(leader, 1);
        let count = cluster.wait(async move { raft.read(Ledger::count).await }).unwrap();
        assert_eq!(count, before + written);
    }
    cluster.run(5_000);
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
}

/// Returns the round trips that a new replica needs to receive a snapshot of 33 chunks.
fn copy_round_trips(sender_budget: usize, receiver_budget: usize) -> u128 {
    let compaction = Compaction { keep_bytes: 0, ..Compaction::default() };
    let mut cluster = Cluster::with(1, 2, move |builder| {
        let builder = builder.compaction(compaction).memory_budget(sender_budget);
        builder.tune(|config| config.purge_entries_min = 1)
    });
    cluster.hosts.reconfigure(move |builder| builder.memory_budget(receiver_budget));
    cluster.hosts.crash(2);
    cluster.hosts.start(2);
    cluster.create(1, 1, IN_MEMORY, [1]).unwrap();
    cluster.hosts.set_costs(1, 1, |costs| costs.snapshot_bytes = 32 << 20);
    cluster.run(3_000);
    cluster.write(1, 1);
    let raft = cluster.raft(1, 1);
    cluster.wait(async move { raft.snapshot_now().await }).unwrap();
    cluster.write(1, 1);
    cluster.run(1_000);
    cluster.hosts.links.delay = ROUND_TRIP / 2;
    let host = cluster.host(1);
    cluster.hosts.spawn(async move { drop(host.move_replica(1, 1, 2).await) });
    let received = |cluster: &Cluster, extension: &str| {
        cluster.hosts.disk(2).files().iter().any(|it| it.extension() == Some(extension.as_ref()))
    };
    let run_until = |cluster: &mut Cluster, extension| {
        while !received(cluster, extension) {
            assert!(cluster.hosts.now() < Duration::from_secs(30), "no {extension} file");
            cluster.run(10);
        }
    };
    run_until(&mut cluster, "part");
    round_trips(&mut cluster, |it| run_until(it, "snap"))
}

#[test]
fn a_snapshot_transfer_uses_the_window_that_both_hosts_can_afford() {
    let (small, default) = (1 << 20, 256 << 20);
    let budgets = [(default, default), (small, default), (default, small)];
    assert_eq!(budgets.map(|(sender, receiver)| copy_round_trips(sender, receiver)), [3, 9, 9]);
}
