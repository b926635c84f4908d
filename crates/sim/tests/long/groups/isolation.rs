//! A host's memory is bounded, and an overloaded group does not starve the others.

use std::{
    task::{Context, Waker},
    time::Duration,
};

use kontiki::{Compaction, ProposeError, Rejection};
use kontiki_sim::groups::IN_MEMORY;

use super::{Cluster, after, command};

const BUDGET: usize = 200_000;
const GROUPS: u64 = 60;

impl Cluster {
    fn with_small_budget(groups: u64) -> Self {
        let mut cluster = Self::with(1, 3, |builder| builder.memory_budget(BUDGET));
        cluster.create_all(groups);
        cluster
    }

    /// Queues a proposal without running the hosts or waiting for the result.
    fn submit(&self, host: u64, group: u64, bytes: usize) {
        let raft = self.raft(host, group);
        let mut proposal = Box::pin(raft.propose(command(bytes)));
        drop(proposal.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        std::mem::forget(proposal); // dropping it would cancel the proposal
    }

    #[track_caller]
    fn assert_memory_is_bounded(&mut self) {
        for host in 1..=3 {
            let bytes = self.status(host).memory_bytes;
            assert!(bytes <= 2 * BUDGET, "host {host} uses {bytes} bytes");
        }
    }
}

#[test]
fn many_followers_on_a_hung_disk_stay_within_the_memory_bound_and_catch_up() {
    let mut cluster = Cluster::with_small_budget(GROUPS);
    let followed: Vec<u64> = (1..=GROUPS).filter(|&group| cluster.leader(group) != 3).collect();
    cluster.hosts.stall(3, Duration::from_secs(4));
    for &group in &followed {
        cluster.write_bytes(cluster.leader(group), group, 20_000).unwrap();
        cluster.assert_memory_is_bounded();
    }
    for _ in 0..100 {
        cluster.run(100);
        cluster.assert_memory_is_bounded();
    }
    followed.iter().for_each(|&group| assert_eq!(cluster.count(3, group), 1));
    assert_eq!(cluster.status(3).memory_bytes, 0);
}

#[test]
fn many_groups_without_a_quorum_stay_within_the_memory_bound() {
    let mut cluster = Cluster::with_small_budget(GROUPS);
    cluster.isolate(1);
    (1..=GROUPS).for_each(|group| cluster.submit(1, group, 20_000));
    cluster.run(10);
    cluster.assert_memory_is_bounded();
}

#[test]
fn forwarded_proposals_are_charged_to_the_leaders_host() {
    let mut cluster = Cluster::with_small_budget(1);
    let leader = cluster.leader(1);
    let followers = [after(leader), after(after(leader))];
    for host in followers {
        cluster.hosts.stall(host, Duration::from_secs(3));
    }
    for _ in 0..10 {
        followers.iter().for_each(|&host| (0..30).for_each(|_| cluster.submit(host, 1, 20_000)));
        cluster.run(20);
        cluster.assert_memory_is_bounded();
    }
}

#[test]
fn hosts_whose_leaders_hold_all_memory_still_accept_entries() {
    let mut cluster = Cluster::with_small_budget(12);
    // These commands are too large for the reserve.
    (1..=12).for_each(|group| cluster.submit(cluster.leader(group), group, 250_000));
    cluster.run(3_000);
    let committed: u64 = (1..=12).map(|group| cluster.count(1, group)).sum();
    assert!(3 <= committed, "{committed}");
    assert_eq!([1, 2, 3].map(|host| cluster.status(host).memory_bytes), [0; 3]);
}

#[test]
fn a_full_request_queue_does_not_affect_a_quiet_group() {
    let mut cluster = Cluster::with(1, 1, |builder| {
        builder.memory_budget(BUDGET).tune(|config| config.entry_bytes_max = 50_000)
    });
    (1..=2).for_each(|group| cluster.create(1, group, IN_MEMORY, [1]).unwrap());
    cluster.run(3_000);
    (0..20).for_each(|_| cluster.submit(1, 1, 10_000));
    assert_eq!(cluster.write_bytes(1, 2, 1_000).unwrap(), 1);
    assert_eq!(cluster.count(1, 1), 5, "the other proposals were rejected");
}

#[test]
fn a_group_that_exceeds_the_whole_budget_does_not_affect_a_quiet_group() {
    let mut cluster = Cluster::with_small_budget(1);
    let host = cluster.leader(1);
    cluster.create(host, 2, IN_MEMORY, [host]).unwrap();
    cluster.write(host, 2);
    cluster.isolate(host);
    cluster.submit(host, 1, 3 * BUDGET);
    cluster.run(10);
    let rejected = cluster.write_bytes(host, 1, 8);
    assert!(matches!(rejected, Err(ProposeError::Rejected(Rejection::Busy))), "{rejected:?}");
    assert_eq!(cluster.write_bytes(host, 2, 10_000).unwrap(), 2);
}

#[test]
fn many_followers_with_blocked_state_machines_stay_within_the_memory_bound() {
    let mut cluster = Cluster::with_small_budget(GROUPS);
    let followed: Vec<u64> = (1..=GROUPS).filter(|&group| cluster.leader(group) != 3).collect();
    followed.iter().for_each(|&group| cluster.hosts.block(3, group));
    for &group in &followed {
        cluster.write_bytes(cluster.leader(group), group, 20_000).unwrap();
        cluster.assert_memory_is_bounded();
    }
    followed.iter().for_each(|&group| cluster.hosts.unblock(3, group));
    cluster.run(5_000);
    followed.iter().for_each(|&group| assert_eq!(cluster.count(3, group), 1));
}

#[test]
fn a_group_that_saturates_a_link_does_not_starve_a_quiet_group() {
    let mut cluster = Cluster::new(2);
    (1..=3).for_each(|group| cluster.create(1, group, IN_MEMORY, [1, 2]).unwrap());
    cluster.run(3_000);
    let share_a_leader = |&(a, b): &(u64, u64)| cluster.leader(a) == cluster.leader(b);
    let (heavy, quiet) = [(1, 2), (1, 3), (2, 3)].into_iter().find(share_a_leader).unwrap();
    let leader = cluster.leader(heavy);
    cluster.hosts.set_link_bandwidth(leader, 3 - leader, 1 << 20);
    for _ in 0..40 {
        cluster.submit(leader, heavy, 200_000);
        cluster.run(1);
    }
    let before = cluster.hosts.now();
    assert_eq!(cluster.write(leader, quiet), 1);
    let waited = cluster.hosts.now() - before;
    assert!(waited < Duration::from_secs(2), "{waited:?}");
    cluster.run(20_000);
    assert_eq!(cluster.count(3 - leader, heavy), 40);
}

/// Groups `1..=count` on host 1 alone, whose new replicas need a snapshot.
fn compacted_groups(count: u64, snapshot_bytes: usize) -> Cluster {
    let compaction =
        Compaction { keep_bytes: 0, slow_follower_bytes_max: 1, ..Compaction::default() };
    let mut cluster = Cluster::with(1, 2, move |builder| builder.compaction(compaction));
    for group in 1..=count {
        cluster.hosts.set_costs(1, group, |costs| costs.snapshot_bytes = snapshot_bytes);
        cluster.create(1, group, IN_MEMORY, [1]).unwrap();
        (0..2).for_each(|_| _ = cluster.write(1, group));
        let raft = cluster.raft(1, group);
        cluster.wait(async move { raft.snapshot_now().await }).unwrap();
    }
    cluster.run(1_000);
    cluster
}

#[test]
fn a_snapshot_crosses_a_link_on_which_one_chunk_outlasts_the_timeout() {
    let mut cluster = compacted_groups(1, 3 << 20);
    cluster.hosts.set_link_bandwidth(1, 2, 250_000);
    let before = cluster.hosts.sent_bytes();
    cluster.move_replica(1, 1, 1, 2).unwrap();
    let sent = cluster.hosts.sent_bytes() - before;
    assert!((3 << 20..4 << 20).contains(&sent), "{sent} bytes were sent");
}

#[test]
fn slow_restores_delay_neither_creations_nor_slow_state_machines() {
    let mut cluster = compacted_groups(4, 0);
    for group in 1..=4 {
        cluster.hosts.set_costs(2, group, |costs| costs.restore = Duration::from_secs(100));
        let host = cluster.host(1);
        cluster.hosts.spawn(async move { drop(host.move_replica(group, 1, 2).await) });
    }
    cluster.run(3_000);
    cluster.hosts.set_costs(2, 9, |costs| costs.apply = Duration::from_millis(60));
    let before = cluster.hosts.now();
    cluster.create(2, 9, IN_MEMORY, [2]).unwrap();
    assert_eq!([cluster.write(2, 9), cluster.write(2, 9)], [1, 2]);
    assert!(cluster.hosts.now() - before < Duration::from_secs(1));
}
