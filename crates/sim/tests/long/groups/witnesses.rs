//! Groups with two data replicas and a witness.

use kontiki::{
    Change, ChangeSet, Compaction, GroupError, NodeId, ProposeError, Rejection, Status, Witness,
    groups::{HostBuilder, HostId},
};
use kontiki_sim::groups::{IN_MEMORY, Ledger};

use super::Cluster;

impl Cluster {
    pub(super) fn create_with_witness(
        &mut self,
        group: u64,
        hosts: [u64; 2],
        witness: u64,
    ) -> Result<(), GroupError> {
        let host = self.host(1);
        self.wait(async move {
            host.create_with_witness::<Ledger>(group, IN_MEMORY, hosts, witness).await.map(drop)
        })
    }

    /// Four hosts. Group 1 is quiescent, and has its witness on host 3.
    fn witnessed(configure: impl Fn(HostBuilder) -> HostBuilder + 'static) -> Self {
        let mut cluster = Self::with(1, 4, configure);
        cluster.hosts.reports_exits = true;
        cluster.create_with_witness(1, [1, 2], 3).unwrap();
        cluster.run(3_000);
        cluster
    }

    fn add_witness(&mut self, to: u64) -> Result<(), GroupError> {
        let host = self.host(1);
        self.wait(async move { host.add_witness(1, to).await })
    }

    fn witness_status(&mut self, host: u64) -> Status {
        let raft = self.host(host).group::<Witness>(1).unwrap();
        self.wait(async move { raft.status().await }).unwrap()
    }

    fn degradation(&mut self, host: u64) -> (usize, u64) {
        let status = self.status(host);
        (status.degraded_groups, status.single_copy_entries)
    }
}

#[test]
fn a_quiescent_group_is_degraded_until_its_data_replica_returns() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    let leader = cluster.leader(1);
    cluster.hosts.crash(3 - leader);
    cluster.run(2_000);
    assert_eq!((cluster.degradation(leader), cluster.awake(leader)), ((1, 0), 0));
    cluster.write(leader, 1);
    cluster.run(2_000);
    assert_eq!((cluster.degradation(leader), cluster.awake(leader)), ((1, 1), 0));
    cluster.hosts.start(3 - leader);
    cluster.run(2_000);
    assert_eq!((cluster.degradation(leader), cluster.awake(leader)), ((0, 0), 0));
    cluster.hosts.kill(leader);
    let began = cluster.hosts.now();
    assert_eq!(cluster.write(3 - leader, 1), 2);
    assert!(cluster.hosts.now().abs_diff(began).as_millis() < 200);
}

#[test]
fn single_copy_writes_can_be_rejected() {
    let mut cluster = Cluster::witnessed(HostBuilder::require_two_copies);
    let leader = cluster.leader(1);
    cluster.hosts.kill(3 - leader);
    cluster.run(100);
    let result = cluster.write_bytes(leader, 1, 8);
    assert!(matches!(result, Err(ProposeError::Rejected(Rejection::NoQuorum))), "{result:?}");
    cluster.hosts.start(3 - leader);
    cluster.run(2_000);
    assert_eq!(cluster.write(leader, 1), 1);
}

#[test]
fn a_witness_skips_purged_entries_and_stores_neither_commands_nor_snapshots() {
    let compaction =
        Compaction { snapshot_after_bytes: 500, keep_bytes: 0, slow_follower_bytes_max: 2_000 };
    let mut cluster = Cluster::witnessed(move |builder| {
        builder.compaction(compaction).tune(|config| config.purge_entries_min = 1)
    });
    for count in 1..=40 {
        assert_eq!(cluster.write_bytes(1, 1, 500).unwrap(), count);
        if count == 10 {
            cluster.hosts.crash(3);
        }
    }
    for _ in 0..2 {
        cluster.hosts.start(3);
        cluster.run(3_000);
        let status = cluster.witness_status(3);
        assert!(40 < status.log_start.index.get(), "{status:?}");
        assert_eq!((cluster.status(3).witnesses, cluster.awake(3)), (1, 0));
        cluster.hosts.crash(3);
    }
    let has_data = |host| {
        let disk = cluster.hosts.disk(host);
        disk.files().iter().any(|path| {
            path.extension().is_some_and(|it| it == "snap")
                || disk.content(path).windows(100).any(|it| it == [7; 100])
        })
    };
    assert_eq!([1, 3].map(has_data), [true, false]);
}

#[test]
fn a_witness_is_moved_removed_added_and_deleted() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    assert!(matches!(cluster.add_witness(2), Err(GroupError::AlreadyPlaced { .. })));
    assert!(cluster.add_witness(4).unwrap_err().to_string().contains("only one witness"));
    cluster.move_replica(1, 1, 3, 4).unwrap();
    cluster.run(5_000);
    let host = cluster.host(3);
    let placement = cluster.wait(async move { host.locate(1).await }).unwrap();
    assert_eq!(placement.voters, [HostId(1), HostId(2)]);
    assert_eq!(placement.witnesses, [HostId(4)]);

    let (raft, removal) = (cluster.raft(1, 1), ChangeSet::one(Change::Remove(NodeId(4))));
    cluster.wait(async move { raft.change_membership(removal).await }).unwrap();
    (0..2).for_each(|_| cluster.add_witness(3).unwrap());
    cluster.run(5_000);
    assert_eq!([3, 4].map(|host| cluster.status(host).witnesses), [1, 0]);
    cluster.delete(1, 1).unwrap();
    cluster.run(5_000);
    assert!(matches!(cluster.try_raft(3, 1), Err(GroupError::Deleted(_))));
}

#[test]
fn a_replacement_host_gets_the_same_kind_of_replica() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    cluster.create_with_witness(2, [1, 3], 2).unwrap();
    cluster.write(1, 2);
    cluster.run(1_000);
    cluster.hosts.crash(3);
    let host = cluster.host(4);
    cluster.wait(async move { host.replace_host(3).await }).unwrap();
    assert!(cluster.witness_status(4).membership.is_voter(NodeId(4)));
    assert_eq!(cluster.write(4, 2), 2);
}

#[test]
fn operations_that_need_data_are_rejected_on_a_witness() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    let host = cluster.host(3);
    let errors = cluster.wait(async move {
        [
            host.group::<Ledger>(1).err(),
            host.backup(1, Vec::new()).await.err(),
            host.force_recover(1, [3]).await.err(),
            host.move_replica(1, 3, 4).await.err(),
            host.add_witness(1, 4).await.err(),
            host.delete(1).await.err(),
        ]
    });
    assert!(errors.iter().all(|it| matches!(it, Some(GroupError::Witness(_)))), "{errors:?}");
    for (hosts, witness) in [([1, 2], 2), ([2, 3], 1)] {
        let result = cluster.create_with_witness(2, hosts, witness);
        assert!(matches!(result, Err(GroupError::InvalidHosts(_))), "{result:?}");
    }
}

#[test]
fn a_replica_that_is_behind_its_witness_is_recovered_by_force() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    cluster.write(1, 1);
    cluster.hosts.kill(1);
    cluster.write(2, 1);
    cluster.hosts.kill(2);
    cluster.hosts.start(1);
    cluster.run(5_000);
    assert!(cluster.leaders(1).is_empty());
    cluster.hosts.expect_history(1, 1, 1);
    let host = cluster.host(1);
    cluster.wait(async move { host.force_recover(1, [1, 4]).await }).unwrap();
    cluster.add_witness(3).unwrap();
    assert_eq!((cluster.write(1, 1), cluster.status(3).witnesses), (2, 1));
}

#[test]
fn leaders_are_balanced_between_the_data_replicas() {
    let mut cluster = Cluster::witnessed(|builder| builder);
    (2..=12).for_each(|group| cluster.create_with_witness(group, [1, 2], 3).unwrap());
    cluster.run(3_000);
    cluster.hosts.kill(2);
    cluster.run(1_000);
    cluster.hosts.start(2);
    cluster.run(60_000);
    assert_eq!([1, 2, 3].map(|host| cluster.status(host).leaders), [6, 6, 0]);
}
