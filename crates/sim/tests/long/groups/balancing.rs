//! Hosts spread their leaders evenly, and then leave the groups alone.

use kontiki::groups::HostBuilder;
use kontiki_sim::groups::IN_MEMORY;

use super::Cluster;

impl Cluster {
    fn leader_counts<const N: usize>(&mut self, hosts: [u64; N]) -> [usize; N] {
        hosts.map(|host| self.status(host).leaders)
    }

    fn restart_gracefully(&mut self, id: u64) {
        let host = self.host(id);
        self.hosts.spawn(async move { drop(host.shutdown().await) });
        self.run(2_000);
        self.hosts.kill(id);
        self.hosts.start(id);
        self.run(2_000);
    }

    /// Three hosts, of which the third has just restarted and leads nothing.
    fn after_restart(groups: u64, configure: fn(HostBuilder) -> HostBuilder) -> Self {
        let mut cluster = Self::with(1, 3, configure);
        cluster.create_all(groups);
        cluster.restart_gracefully(3);
        assert_eq!(cluster.status(3).leaders, 0);
        cluster
    }
}

#[test]
fn leaders_are_balanced_after_a_rolling_restart_and_then_stay() {
    let mut cluster = Cluster::idle(90);
    (1..=3).for_each(|host| cluster.restart_gracefully(host));
    cluster.run(20_000);
    assert_eq!(cluster.leader_counts([1, 2, 3]), [30; 3]);
    let elections = cluster.hosts.coverage()["elections"];
    cluster.run(30_000);
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
    assert_eq!(cluster.hosts.coverage()["elections"], elections);
}

#[test]
fn balancing_can_be_disabled_and_respects_priorities() {
    let configurations: [fn(HostBuilder) -> HostBuilder; 2] =
        [|it| it.leader_balancing(false), |it| it.tune(|config| config.priority = 1)];
    for configure in configurations {
        let mut cluster = Cluster::after_restart(6, configure);
        cluster.run(20_000);
        assert_eq!(cluster.status(3).leaders, 0);
    }
}

#[test]
fn a_host_that_cannot_reach_a_peer_receives_no_leaders() {
    let mut cluster = Cluster::after_restart(6, |it| it);
    cluster.hosts.links.cut.extend([(2, 3), (3, 2)]);
    cluster.run(20_000);
    assert_eq!(cluster.status(3).leaders, 0);
    cluster.hosts.links.cut.clear();
    cluster.run(20_000);
    assert_eq!(cluster.leader_counts([1, 2, 3]), [2; 3]);
}

#[test]
fn a_host_receives_no_leaders_while_it_replays_its_logs() {
    let mut cluster = Cluster::after_restart(6, |it| it);
    cluster.hosts.crash(3);
    cluster.hosts.block(3, 1);
    cluster.hosts.start(3);
    cluster.run(15_000);
    assert_eq!(cluster.status(3).leaders, 0);
    cluster.hosts.unblock(3, 1);
    cluster.run(15_000);
    assert_eq!(cluster.status(3).leaders, 2);
}

#[test]
fn a_stopped_replica_is_never_a_target() {
    let mut cluster = Cluster::after_restart(6, |it| it);
    for group in 1..=6 {
        let raft = cluster.raft(3, group);
        cluster.wait(raft.shutdown()).unwrap();
    }
    for _ in 0..30 {
        cluster.run(500);
        for group in 1..=6 {
            let started = cluster.hosts.now();
            cluster.write(1, group);
            assert!((cluster.hosts.now() - started).as_millis() < 300, "a transfer blocked writes");
        }
    }
}

#[test]
fn hosts_balance_only_the_groups_that_they_share() {
    let mut cluster = Cluster::new(4);
    (1..=12).for_each(|group| cluster.create(1, group, IN_MEMORY, [1, 2, 3]).unwrap());
    cluster.run(40_000);
    assert_eq!(cluster.leader_counts([1, 2, 3, 4]), [4, 4, 4, 0]);
}

#[test]
fn a_replica_is_no_target_while_its_state_is_corrupt() {
    let mut cluster = Cluster::after_restart(6, |builder| builder);
    for (is_corrupt, leaders) in [(true, 0), (false, 2)] {
        (1..=6).for_each(|group| {
            kontiki::unstable::set_state_corrupt(&cluster.raft(3, group), is_corrupt).unwrap();
        });
        cluster.run(30_000);
        assert_eq!(cluster.status(3).leaders, leaders);
    }
}

#[test]
fn a_graceful_stop_passes_no_group_to_a_corrupt_replica() {
    for corrupt in [1, 2] {
        let mut cluster = Cluster::idle(6);
        cluster.run(30_000);
        assert_eq!(cluster.leader_counts([1, 2, 3]), [2; 3]);
        (1..=6).for_each(|group| {
            kontiki::unstable::set_state_corrupt(&cluster.raft(corrupt, group), true).unwrap();
        });
        cluster.run(10_000);
        cluster.restart_gracefully(3);
        assert_eq!(cluster.status(corrupt).leaders, 2);
    }
}
