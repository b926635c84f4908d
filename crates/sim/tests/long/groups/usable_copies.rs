//! Groups exchange health reports on request, and a move waits for a working replica.

use std::time::Duration;

use kontiki::{Tolerance, health::Problem};
use kontiki_sim::groups::IN_MEMORY;

use super::Cluster;

#[test]
fn a_move_keeps_the_old_replica_until_the_new_one_applies_the_log() {
    let mut cluster = Cluster::new(2);
    cluster.create(1, 1, IN_MEMORY, [1]).unwrap();
    cluster.run(3_000);
    cluster.write(1, 1);
    cluster.hosts.set_costs(2, 1, |costs| costs.apply = Duration::from_secs(15));
    let host = cluster.host(1);
    cluster.hosts.spawn(async move { drop(host.move_replica(1, 1, 2).await) });
    cluster.run(10_000);
    assert_eq!(cluster.leaders(1), [1]);

    cluster.hosts.set_costs(2, 1, |costs| costs.apply = Duration::ZERO);
    cluster.run(30_000);
    assert_eq!(cluster.leaders(1), [2]);
    assert_eq!(cluster.count(2, 1), 1);
}

#[test]
fn a_quiescent_group_reports_its_health_and_falls_silent_again() {
    let mut cluster = Cluster::idle(1);
    let leader = cluster.leader(1);
    let health = |cluster: &mut Cluster| {
        let raft = cluster.raft(leader, 1);
        cluster.wait(async move { raft.health().await.unwrap() })
    };
    assert_eq!(health(&mut cluster).tolerance, Tolerance::Failures(1));
    cluster.run(3_000);
    let raft = cluster.raft(leader, 1);
    assert_eq!(cluster.wait(async move { raft.status().await.unwrap().health }), None);
    assert_eq!(cluster.awake(leader), 0);

    cluster.hosts.crash(super::after(leader));
    let degraded = health(&mut cluster);
    assert_eq!(degraded.tolerance, Tolerance::Failures(0));
    assert_eq!(degraded.limited_by().map(|(_, problem)| problem), Some(Problem::Unreachable));
}
