//! Evidence of a host's exit replaces its leaders at once, and is harmless if it is false.

use std::time::Duration;

use super::{Cluster, after};

#[test]
fn quiescent_and_awake_groups_fail_over_without_an_election_timeout() {
    for (groups, is_quiescent) in [(200, true), (10, false)] {
        let mut cluster = Cluster::with(1, 3, move |it| it.quiescence(is_quiescent));
        (cluster.hosts.reports_exits, cluster.hosts.observes_replicas) = (true, false);
        cluster.create_all(groups);
        let dead = cluster.leader(1);
        cluster.hosts.kill(dead);
        cluster.run(100);
        (1..=groups).for_each(|group| assert_ne!(cluster.leader(group), dead));
    }
}

#[test]
fn a_pre_vote_may_arrive_before_or_after_the_voters_own_evidence() {
    for (millis, is_reversed) in [(0, false), (5, false), (5, true), (60, false), (60, true)] {
        let mut cluster = Cluster::idle(1);
        let dead = cluster.leader(1);
        let mut survivors = [after(dead), after(after(dead))];
        survivors.rotate_left(is_reversed.into());
        cluster.hosts.kill(dead);
        cluster.hosts.report_exit(survivors[0], dead);
        cluster.run(millis);
        assert!(cluster.leaders(1).is_empty());
        cluster.hosts.report_exit(survivors[1], dead);
        cluster.run(millis + 30);
        assert_ne!(cluster.leader(1), dead);
    }
}

#[test]
fn a_new_incarnation_is_evidence_but_its_predecessors_frames_are_not() {
    let mut cluster = Cluster::with(1, 3, |it| it.quiescence(false));
    cluster.hosts.links.replays_after = Some(Duration::from_secs(20));
    cluster.create_all(6);
    let restarted = cluster.leader(1);
    cluster.hosts.crash(restarted);
    cluster.hosts.start(restarted);
    cluster.run(150);
    assert_ne!(cluster.leader(1), restarted);
    cluster.run(16_000);
    assert!(0 < cluster.status(restarted).leaders, "the leaders were not balanced");
    let elections = cluster.hosts.coverage()["elections"];
    cluster.run(5_000);
    assert_eq!(cluster.hosts.coverage()["elections"], elections);
}

#[test]
fn false_evidence_causes_no_election_and_the_groups_quiesce_again() {
    let mut cluster = Cluster::with(1, 3, |it| it.leader_balancing(false));
    (7..=12).for_each(|group| cluster.create_with_witness(group, [1, 2], 3).unwrap());
    cluster.create_all(6);
    let elections = cluster.hosts.coverage()["elections"];
    for (to, host) in [(3, 1), (2, 1), (3, 2), (1, 2), (1, 3), (2, 3)] {
        cluster.hosts.report_exit(to, host);
        cluster.run(900);
        assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3], "{to} about {host}");
        assert_eq!(cluster.status(to).degraded_groups, 0);
    }
    assert_eq!(cluster.hosts.coverage()["elections"], elections);
}

#[test]
fn followers_wait_for_a_leader_that_may_hold_a_lease() {
    let mut cluster = Cluster::with(1, 3, |builder| builder.lease_reads(500));
    cluster.hosts.reports_exits = true;
    cluster.create_all(1);
    let dead = cluster.leader(1);
    cluster.write(dead, 1);
    cluster.run(400);
    cluster.hosts.kill(dead);
    cluster.run(550);
    assert!(cluster.leaders(1).is_empty());
    assert_eq!(cluster.write(after(dead), 1), 2);
}
