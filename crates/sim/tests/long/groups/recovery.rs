//! Recovering groups that have lost their quorum, despite crashes and former replicas that return.

use std::time::Duration;

use kontiki::{
    GroupError, HostEvent, Status,
    groups::{HostId, RecoveryReport},
};
use kontiki_sim::groups::{IN_MEMORY, Ledger, PERSISTENT};

use super::{Cluster, command};

impl Cluster {
    /// Group 1 with three commands on hosts 1 to 3, of which only host 1 is still running.
    fn without_quorum(seed: u64, kind: &'static str) -> Self {
        let mut cluster = Self::with(seed, 5, |builder| builder);
        cluster.create(1, 1, kind, [1, 2, 3]).unwrap();
        (0..3).for_each(|_| _ = cluster.write(1, 1));
        cluster.run(1_000);
        (2..=3).for_each(|host| cluster.hosts.crash(host));
        cluster
    }

    fn recover(&mut self, host: u64, hosts: &[u64]) -> Result<RecoveryReport, GroupError> {
        let (host, hosts) = (self.host(host), hosts.to_vec());
        self.wait(async move { host.force_recover(1, hosts).await })
    }

    fn replica_status(&mut self, host: u64, group: u64) -> Status {
        let raft = self.raft(host, group);
        self.wait(async move { raft.status().await }).unwrap()
    }

    /// Checks that exactly `hosts` have voters of one cluster, and that they have `count` commands.
    #[track_caller]
    pub(super) fn assert_replicas(&mut self, group: u64, hosts: &[u64], count: u64) {
        let first = self.replica_status(hosts[0], group);
        assert_eq!(first.membership.members.len(), hosts.len());
        for &host in hosts {
            let Status { identity, .. } = self.replica_status(host, group);
            assert!(first.membership.is_voter(identity.id), "host {host}: {:?}", first.membership);
            assert_eq!(
                (identity.cluster, self.count(host, group)),
                (first.identity.cluster, count)
            );
        }
    }

    pub(super) fn is_superseded(&self, host: u64) -> bool {
        matches!(self.try_raft(host, 1), Err(GroupError::Superseded(_)))
    }

    pub(super) fn restart(&mut self, host: u64) {
        self.hosts.crash(host);
        self.hosts.start(host);
    }

    /// Restarts a host after overwriting its log from the last block that matches.
    fn corrupt_log_from(&mut self, host: u64, is_match: impl Fn(&[u8]) -> bool) {
        self.hosts.crash(host);
        let disk = self.hosts.disk(host);
        let is_segment = |path: &std::path::PathBuf| path.extension().is_some_and(|it| it == "wal");
        let path = disk.files().into_iter().rfind(is_segment).unwrap();
        let content = disk.content(&path);
        let start = content.chunks(4096).rposition(is_match).unwrap() * 4096;
        let used = content.iter().rposition(|&byte| byte != 0).unwrap();
        let garbage = vec![0x5A; (used + 1).next_multiple_of(4096) - start];
        disk.overwrite(&path, start as u64, &garbage);
        self.hosts.start(host);
        self.run(100);
    }

    fn corrupt_last_block(&mut self, host: u64) {
        self.corrupt_log_from(host, |block| block.iter().any(|&byte| byte != 0));
    }
}

#[test]
fn a_recovered_group_keeps_its_state_and_gets_new_replicas() {
    for (kind, has_purged) in [(IN_MEMORY, false), (IN_MEMORY, true), (PERSISTENT, false)] {
        let mut cluster = Cluster::without_quorum(1, kind);
        let old = cluster.raft(1, 1);
        if has_purged {
            let raft = old.clone();
            cluster.wait(async move { raft.snapshot_now().await }).unwrap();
        }
        let report = cluster.recover(1, &[1, 4, 5]).unwrap();
        assert_eq!((report.left_behind, report.damaged), (vec![HostId(2), HostId(3)], None));
        assert_ne!(cluster.raft(1, 1).identity().cluster, old.identity().cluster);
        assert_eq!(cluster.write(1, 1), 4);
        cluster.run(3_000);
        cluster.assert_replicas(1, &[1, 4, 5], 4);
        cluster.hosts.crash(1);
        cluster.restart(4);
        cluster.run(5_000);
        assert_eq!(cluster.write(5, 1), 5);
    }
}

#[test]
fn a_recovery_that_is_unnecessary_or_impossible_changes_nothing() {
    let mut cluster = Cluster::without_quorum(1, IN_MEMORY);
    let identity = cluster.raft(1, 1).identity();
    let mut errors =
        [(4, &[4][..]), (1, &[4]), (1, &[1, 2])].map(|(on, to)| cluster.recover(on, to)).to_vec();
    let disk = cluster.hosts.disk(1);
    disk.set_capacity(disk.used());
    cluster.restart(1);
    cluster.run(2_000);
    errors.push(cluster.recover(1, &[1]));
    disk.set_capacity(u64::MAX);
    cluster.hosts.start(2);
    cluster.run(5_000);
    errors.push(cluster.recover(1, &[1]));
    // A blocked state machine fails reads, although its group has a quorum.
    cluster.hosts.block(1, 1);
    assert_eq!(cluster.write(2, 1), 4);
    errors.push(cluster.recover(1, &[1]));
    let expected = [
        "group 1 has no replica on this host",
        "invalid hosts: the list must include",
        "host 2 is unreachable",
        "cannot create or recover a group: the disk is full",
        "cannot recover group 1: it has a quorum",
        "cannot recover group 1: it has a quorum",
    ];
    for (error, expected) in errors.into_iter().zip(expected) {
        let error = error.expect_err(expected).to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!(cluster.raft(1, 1).identity(), identity);
}

#[test]
fn former_replicas_stop_for_good_and_give_way_to_new_ones() {
    for (seed, kind) in [(1, IN_MEMORY), (2, PERSISTENT), (3, IN_MEMORY)] {
        let mut cluster = Cluster::without_quorum(seed, kind);
        cluster.hosts.links.replays_after = Some(Duration::from_secs(9));
        cluster.recover(1, &[1, 4]).unwrap();
        assert_eq!(cluster.write(1, 1), 4);
        (2..=3).for_each(|host| cluster.hosts.start(host));
        cluster.run(5_000);
        assert!(cluster.is_superseded(2) && cluster.is_superseded(3), "seed {seed}");
        assert!(matches!(cluster.recover(2, &[2]), Err(GroupError::Superseded(_))));

        cluster.hosts.links.replays_after = None;
        cluster.run(10_000);

        // They are a majority of the former group, and now reach only each other.
        for host in [2, 3] {
            cluster.isolate(host);
            cluster.restart(host);
        }
        cluster.hosts.links.cut.retain(|link| !matches!(link, (2, 3) | (3, 2)));
        cluster.run(10_000);
        assert_eq!(cluster.leaders(1).iter().filter(|host| [2, 3].contains(host)).count(), 0);

        cluster.hosts.links.cut.clear();
        cluster.hosts.links.replays_after = Some(Duration::from_secs(9));
        cluster.run(1_000);
        cluster.move_replica(1, 1, 4, 2).unwrap();
        let host = cluster.host(3);
        cluster.run(5_000);
        cluster.wait(async move { host.force_discard(1).await }).unwrap();
        cluster.move_replica(2, 1, 1, 3).unwrap();
        cluster.run(20_000);
        assert_eq!(cluster.write(3, 1), 5);
        cluster.run(1_000);
        cluster.assert_replicas(1, &[2, 3], 5);
    }
}

#[test]
fn the_data_of_a_superseded_replica_can_be_extracted() {
    let mut cluster = Cluster::without_quorum(1, IN_MEMORY);
    cluster.recover(1, &[1]).unwrap();
    cluster.hosts.start(2);
    let mut events = cluster.host(2).events();
    let failure = cluster.wait(async move {
        loop {
            if let HostEvent::ReplicaFailed { error, .. } = events.recv().await.unwrap() {
                return error;
            }
        }
    });
    assert!(matches!(failure, GroupError::Superseded(_)), "{failure}");
    cluster.run(1_000);
    cluster.isolate(2);
    cluster.restart(2);
    cluster.hosts.observes_replicas = false;
    cluster.recover(2, &[2]).unwrap();
    cluster.hosts.links.cut.clear();
    cluster.run(5_000);
    assert_eq!([cluster.count(2, 1), cluster.write(1, 1)], [3, 4]);
}

#[test]
fn a_partitioned_majority_cannot_remove_or_delete_the_recovered_group() {
    for deletes in [false, true] {
        let mut cluster = Cluster::without_quorum(1, IN_MEMORY);
        // Both groups elect leaders in the same terms.
        cluster.hosts.observes_replicas = false;
        cluster.isolate(1);
        cluster.hosts.links.replays_after = Some(Duration::from_secs(30));
        (2..=3).for_each(|host| cluster.hosts.start(host));
        cluster.recover(1, &[1]).unwrap();
        assert_eq!(cluster.write(1, 1), 4);
        cluster.move_replica(2, 1, 1, 4).unwrap();
        if deletes {
            cluster.delete(2, 1).unwrap();
        }
        cluster.hosts.links.cut.clear();
        cluster.run(40_000);
        assert_eq!(cluster.write(1, 1), 5);
        cluster.assert_replicas(1, &[1], 5);
        assert!(deletes || [2, 3, 4].iter().all(|&host| cluster.is_superseded(host)));
    }
}

#[test]
fn an_uncommitted_deletion_does_not_delete_the_recovered_group() {
    // New replicas receive and commit one entry at a time.
    let one_by_one = |config: &mut kontiki::Config| config.append_bytes_max = 1;
    let mut cluster = Cluster::with(1, 4, move |builder| builder.tune(one_by_one));
    cluster.create(1, 1, IN_MEMORY, [1, 2, 3]).unwrap();
    cluster.write(1, 1);
    cluster.run(1_000);
    let leader = cluster.leader(1);
    (1..=3).filter(|&host| host != leader).for_each(|host| cluster.hosts.crash(host));
    let raft = cluster.raft(leader, 1);
    let mark = |member: &kontiki::Member| kontiki::Change::Update {
        id: member.id,
        address: member.address.clone(),
        context: "\0kontiki: group deleted\0".into(),
    };
    let changes = cluster.replica_status(leader, 1).membership.members.iter().map(mark).collect();
    let change = kontiki::ChangeSet { changes, expect: None };
    let (proposer, command) = (raft.clone(), command(8));
    cluster.hosts.spawn(async move { drop(raft.change_membership(change).await) });
    cluster.run(10);
    cluster.wait(async move { proposer.propose(command).await }).unwrap_err();
    cluster.hosts.links.jitter = Duration::from_millis(20);
    assert_eq!(cluster.recover(leader, &[leader, 4]).unwrap().declared_committed, 2);
    cluster.run(10_000);
    cluster.assert_replicas(1, &[leader, 4], 2);
}

#[test]
fn a_recovery_can_be_repeated_after_a_power_failure_at_any_operation() {
    let mut outcomes = std::collections::BTreeSet::new();
    for operations in 0.. {
        let mut cluster = Cluster::without_quorum(1, PERSISTENT);
        cluster.run(3_000);
        let (old, disk) = (cluster.raft(1, 1).identity(), cluster.hosts.disk(1));
        disk.halt_after(disk.ops() + operations);
        if cluster.recover(1, &[1, 4]).is_ok() {
            break;
        }
        cluster.hosts.start(1);
        cluster.run(100);
        let is_new = cluster.raft(1, 1).identity() != old;
        match cluster.recover(1, &[1, 4]) {
            Ok(_) => outcomes.insert((is_new, "repeated")),
            Err(GroupError::HasQuorum(_)) => outcomes.insert((is_new, "complete")),
            Err(error) => panic!("after {operations} operations: {error}"),
        };
        (2..=3).for_each(|host| cluster.hosts.start(host));
        assert_eq!(cluster.write(1, 1), 4);
        cluster.run(5_000);
        cluster.assert_replicas(1, &[1, 4], 4);
        assert!(cluster.is_superseded(2) && cluster.is_superseded(3));
    }
    assert!(outcomes.contains(&(false, "repeated")) && outcomes.contains(&(true, "repeated")));
    assert!(!outcomes.contains(&(false, "complete")));
}

#[test]
fn a_single_replica_keeps_every_intact_write_after_a_bad_last_block() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut cluster = Cluster::new(1);
        cluster.create(1, 1, kind, [1]).unwrap();
        cluster.hosts.defer_flushes(1, 1);
        (0..3).for_each(|_| _ = cluster.write(1, 1));
        cluster.run(2_000);
        cluster.corrupt_last_block(1);
        assert!(cluster.write_bytes(1, 1, 8).is_err());
        assert!(cluster.recover(1, &[1]).unwrap().damaged.is_some());
        assert_eq!(cluster.write(1, 1), 4);
        // Every start finds the bad block again.
        cluster.restart(1);
        cluster.run(100);
        assert_eq!(cluster.write(1, 1), 5);
    }
}

#[test]
fn a_state_that_is_ahead_of_the_corrupt_log_is_kept() {
    for (kind, has_snapshot, kept) in
        [(IN_MEMORY, false, 1), (IN_MEMORY, true, 3), (PERSISTENT, false, 3)]
    {
        let mut cluster = Cluster::new(2);
        cluster.create(1, 1, kind, [1]).unwrap();
        cluster.write(1, 1);
        cluster.run(2_000);
        let (raft, marked) = (cluster.raft(1, 1), [command(8), vec![0xEE; 64]].concat());
        let proposer = raft.clone();
        cluster.wait(async move { proposer.propose(marked).await }).unwrap();
        cluster.write(1, 1);
        if has_snapshot {
            cluster.wait(async move { raft.snapshot_now().await }).unwrap();
        }
        cluster.corrupt_log_from(1, |block| block.windows(32).any(|it| it == [0xEE; 32]));
        cluster.hosts.expect_history(1, 1, kept);
        cluster.recover(1, &[1, 2]).unwrap();
        cluster.restart(1);
        cluster.run(5_000);
        assert_eq!(cluster.write(1, 1), kept as u64 + 1);
        cluster.run(1_000);
        cluster.assert_replicas(1, &[1, 2], kept as u64 + 1);
    }
}

#[test]
fn a_group_with_two_corrupt_replicas_is_recovered_onto_the_same_hosts_repeatedly() {
    let mut cluster = Cluster::idle(1);
    for (count, survivor) in [(1, 1), (2, 3), (3, 3)] {
        assert_eq!(cluster.write(survivor, 1), count);
        cluster.run(3_000);
        (1..=3).filter(|&host| host != survivor).for_each(|host| cluster.corrupt_last_block(host));
        cluster.run(5_000);
        cluster.recover(survivor, &[1, 2, 3]).unwrap();
        cluster.run(5_000);
        cluster.assert_replicas(1, &[1, 2, 3], count);
    }
    let raft = cluster.raft(2, 1);
    assert_eq!(cluster.wait(async move { raft.read(Ledger::count).await }).unwrap(), 3);
}
