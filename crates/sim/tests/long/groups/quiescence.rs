//! Idle groups are silent, and still notice every kind of leader failure.

use std::time::Duration;

use kontiki::{ReadMode, Role};
use kontiki_sim::groups::{IN_MEMORY, Ledger};

use super::{Cluster, after};

fn idle_bytes_per_ten_seconds(cluster: &mut Cluster) -> u64 {
    cluster.run(10_000); // until the frame numbers take two bytes
    let before = cluster.hosts.sent_bytes();
    cluster.run(10_000);
    cluster.hosts.sent_bytes() - before
}

#[test]
fn idle_traffic_does_not_depend_on_the_number_of_groups() {
    let [one, many] = [1, 20].map(|count| idle_bytes_per_ten_seconds(&mut Cluster::idle(count)));
    assert!(0 < one && many <= one + one / 20, "{one} bytes for one group, {many} for twenty");
}

#[test]
fn requests_wake_a_group_without_an_election() {
    let mut cluster = Cluster::idle(1);
    let leader = cluster.leader(1);
    for (round, host) in (1..).zip([leader, after(leader), leader]) {
        cluster.run(30_000);
        assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
        assert_eq!(cluster.write(host, 1), round);
    }
    assert_eq!(cluster.hosts.coverage()["elections"], 1);
}

#[test]
fn status_subscribers_and_stale_reads_do_not_keep_a_group_awake() {
    let mut cluster = Cluster::idle(1);
    let raft = cluster.raft(1, 1);
    let mut status = cluster.wait(async move { raft.watch_status().await }).unwrap();
    cluster.write(1, 1);
    cluster.run(2_000);
    let last = status.borrow_and_update().clone();
    assert_eq!((last.applied_index, last.agreed_index), (last.last.index, last.last.index));
    cluster.run(10_000);
    assert!(!status.has_changed().unwrap());
    assert_eq!((cluster.count(1, 1), cluster.awake(1)), (1, 0));
}

#[test]
fn followers_count_the_timeout_from_the_last_heartbeat_of_a_dead_host() {
    let mut cluster = Cluster::idle(12);
    let dead = cluster.leader(1);
    cluster.hosts.crash(dead);
    cluster.run(800);
    assert!(cluster.leaders(1).is_empty(), "the election timeout has not passed");
    cluster.run(1_000);
    (1..=12).for_each(|group| assert_ne!(cluster.leader(group), dead));
}

#[test]
fn a_restart_between_two_heartbeats_is_detected() {
    let mut cluster = Cluster::idle(1);
    let restarted = cluster.leader(1);
    cluster.hosts.crash(restarted);
    cluster.hosts.start(restarted);
    // The restarted replica itself waits for a whole election timeout.
    cluster.run(800);
    assert_ne!(cluster.leader(1), restarted);
}

#[test]
fn the_followers_of_a_stopped_leader_are_woken_even_if_notices_are_lost() {
    let mut cluster = Cluster::idle(2);
    let host = cluster.leader(1);
    let raft = cluster.raft(host, 1);
    cluster.isolate(host);
    let stopped = cluster.wait(async move {
        raft.read_stale(Ledger::poison).await.unwrap();
        raft.snapshot_now().await
    });
    assert!(stopped.is_err());
    cluster.run(400);
    cluster.hosts.links.cut.clear();
    cluster.run(1_000);
    assert_ne!(cluster.leader(1), host);
    assert_eq!(cluster.write(host, 2), 1, "the host's other group still runs");
}

#[test]
fn idle_leaders_leave_a_host_whose_disk_hangs() {
    let mut cluster = Cluster::idle(12);
    let stalled = cluster.leader(1);
    assert!(1 < cluster.status(stalled).leaders);
    cluster.hosts.stall(stalled, Duration::from_secs(60));
    cluster.write(after(stalled), 1);
    cluster.run(10_000);
    (1..=12).for_each(|group| assert_ne!(cluster.leader(group), stalled));
}

#[test]
fn a_partitioned_leader_wakes_and_steps_down() {
    let mut cluster = Cluster::idle(1);
    let host = cluster.leader(1);
    cluster.isolate(host);
    cluster.run(2_500);
    assert_ne!(cluster.raft(host, 1).watch().borrow().role, Role::Leader);
    cluster.run(15_000);
    assert_eq!(cluster.awake(host), 0, "it stops campaigning without a quorum of hosts");
    cluster.hosts.links.cut.clear();
    cluster.run(2_000);
    assert!(cluster.raft(host, 1).watch().borrow().leader.is_some());
}

#[test]
fn groups_quiesce_without_a_dead_host_and_catch_it_up_when_it_returns() {
    let mut cluster = Cluster::idle(6);
    cluster.hosts.kill(3);
    cluster.run(3_000);
    (1..=6).for_each(|group| assert_eq!(cluster.write(1, group), 1));
    cluster.run(1_000);
    assert_eq!([1, 2].map(|host| cluster.awake(host)), [0; 2]);
    cluster.hosts.start(3);
    cluster.run(900);
    (1..=6).for_each(|group| assert_eq!(cluster.count(3, group), 1));
}

#[test]
fn mass_wakeups_are_paced_but_requests_do_not_wait() {
    const GROUPS: u64 = 1_200;
    let mut cluster = Cluster::new(2);
    cluster.hosts.observes_replicas = false;
    for group in 1..=GROUPS {
        let host = cluster.host(1);
        cluster.hosts.spawn(async move {
            host.create::<Ledger>(group, IN_MEMORY, [1, 2]).await.unwrap();
        });
    }
    cluster.run(3_000);
    [1, 2].into_iter().for_each(|host| cluster.hosts.kill(host));
    cluster.hosts.start(1);
    cluster.run(900);
    assert_eq!((cluster.status(1).running_groups, cluster.awake(1)), (1_200, 1_024));
    (1..=GROUPS).for_each(|group| cluster.raft(1, group).campaign().unwrap());
    cluster.run(10);
    assert_eq!(cluster.awake(1), 1_200);
}

#[test]
fn a_group_stays_awake_if_one_host_does_not_allow_quiescence() {
    let mut cluster = Cluster::idle(1);
    let host = after(cluster.leader(1));
    cluster.hosts.kill(host);
    cluster.hosts.reconfigure(|builder| builder.quiescence(false));
    cluster.hosts.start(host);
    cluster.run(20_000);
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [1; 3]);
    assert_eq!(cluster.hosts.coverage()["elections"], 1);
}

#[test]
fn host_heartbeats_do_not_extend_a_lease() {
    let mut cluster = Cluster::with(1, 3, |builder| builder.lease_reads(1));
    cluster.create_all(1);
    let host = cluster.leader(1);
    // The leader can receive but not send, so its peers elect another leader.
    cluster.hosts.links.cut.extend([(host, after(host)), (host, after(after(host)))]);
    let raft = cluster.raft(host, 1);
    let read = cluster.wait(async move { raft.read_with(ReadMode::Lease, Ledger::count).await });
    assert!(read.is_err(), "{read:?}");
}

fn cut_link(cluster: &mut Cluster, a: u64, b: u64) {
    cluster.hosts.links.cut.extend([(a, b), (b, a)]);
}

#[test]
fn a_partitioned_link_to_one_follower_causes_no_election() {
    let mut cluster = Cluster::idle(12);
    cluster.run(15_000); // until the leaders are balanced
    let leaders = |cluster: &Cluster| (1..=12).map(|it| cluster.leaders(it)).collect::<Vec<_>>();
    let before = leaders(&cluster);
    cut_link(&mut cluster, 1, 2);
    cluster.run(20_000);
    assert_eq!(leaders(&cluster), before);
    assert_eq!(cluster.awake(3), 0);
    cluster.hosts.links.cut.clear();
    cluster.run(2_000);
    assert_eq!(leaders(&cluster), before);
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
}

#[test]
fn a_quiescent_leader_steps_down_if_its_successor_cannot_reach_it() {
    for seed in 1..=8 {
        let mut cluster = Cluster::with(seed, 3, |builder| builder);
        cluster.create_all(1);
        let old = cluster.leader(1);
        let (cut_off, other) = (after(old), after(after(old)));
        // The leader still receives the heartbeats of a quorum of hosts.
        cut_link(&mut cluster, old, cut_off);
        cluster.hosts.links.cut.insert((old, other));
        cluster.run(6_000);
        assert_ne!(cluster.leader(1), old, "seed {seed}");
    }
}

#[test]
fn a_quiescent_leader_steps_down_if_its_followers_stop() {
    let mut cluster = Cluster::idle(1);
    let leader = cluster.leader(1);
    for host in [after(leader), after(after(leader))] {
        cluster.wait(cluster.raft(host, 1).shutdown()).unwrap();
    }
    cluster.run(3_000);
    assert!(cluster.leaders(1).is_empty());
}
