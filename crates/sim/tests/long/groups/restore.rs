//! Creating groups from backups, despite bad input, crashes and former replicas that return.

use std::{collections::BTreeSet, io::Cursor, path::PathBuf};

use kontiki::{GroupError, backup::BackupError, groups::GroupId};
use kontiki_sim::groups::{IN_MEMORY, Ledger, PERSISTENT};

use super::Cluster;

impl Cluster {
    /// Group 1 on hosts 1 to 3 with four commands, and a backup of the first three.
    fn with_backup(kind: &'static str) -> (Self, Vec<u8>) {
        let mut cluster = Self::new(5);
        cluster.create(1, 1, kind, [1, 2, 3]).unwrap();
        cluster.hosts.set_costs(2, 1, |costs| costs.snapshot_bytes = 20_000);
        (0..3).for_each(|_| _ = cluster.write(1, 1));
        cluster.run(1_000);
        let raft = cluster.raft(2, 1);
        let prepared = cluster.wait(async move { raft.prepare_backup().await }).unwrap();
        let mut backup = Vec::new();
        prepared.write_to(&mut backup).unwrap();
        cluster.write(1, 1);
        cluster.run(3_000);
        (cluster, backup)
    }

    /// Restores on the first of `hosts`.
    fn restore(
        &mut self,
        group: u64,
        kind: &'static str,
        hosts: &[u64],
        backup: &[u8],
    ) -> Result<(), GroupError> {
        let (host, hosts, backup) = (self.host(hosts[0]), hosts.to_vec(), backup.to_vec());
        self.wait(async move {
            host.restore::<Ledger>(group, kind, hosts, Cursor::new(backup)).await.map(drop)
        })
    }

    fn discard(&mut self, host: u64) {
        let (raft, host) = (self.raft(host, 1), self.host(host));
        self.wait(async move { raft.shutdown().await }).unwrap();
        self.wait(async move { host.force_discard(1).await }).unwrap();
    }

    fn snapshot_files(&self, host: u64) -> Vec<PathBuf> {
        let files = self.hosts.disk(host).files().into_iter();
        files.filter(|path| path.starts_with("data/snapshots")).collect()
    }
}

#[test]
fn all_replicas_of_a_restored_group_receive_its_state() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let (mut cluster, backup) = Cluster::with_backup(kind);
        cluster.hosts.expect_history(2, 1, 3);
        cluster.restore(2, kind, &[4, 1, 2], &backup).unwrap();
        cluster.restart(4);
        cluster.run(5_000);
        cluster.assert_replicas(2, &[1, 2, 4], 3);
        assert_eq!(cluster.write(1, 2), 4);
        cluster.hosts.crash(4);
        cluster.move_replica(1, 2, 4, 5).unwrap();
        cluster.run(1_000);
        cluster.assert_replicas(2, &[1, 2, 5], 4);
        assert_eq!(cluster.write(1, 1), 5, "the original is unaffected");
    }
}

#[test]
fn an_unusable_backup_or_target_changes_nothing() {
    let (mut cluster, backup) = Cluster::with_backup(PERSISTENT);
    let is_defect = |result| {
        use BackupError::{Corrupt, NotABackup, Truncated, Version};
        matches!(
            result,
            Err(GroupError::Backup(Corrupt { .. } | NotABackup | Truncated | Version { .. }))
        )
    };
    for at in (0..90).chain([10_000]).chain(backup.len() - 16..backup.len()) {
        let mut altered = backup.clone();
        altered[at] ^= 0x10;
        for input in [&altered, &backup[..at]] {
            assert!(is_defect(cluster.restore(2, PERSISTENT, &[4, 5], input)), "byte {at}");
        }
    }
    let mut errors = vec![
        cluster.restore(2, IN_MEMORY, &[4], &backup),
        cluster.restore(1, PERSISTENT, &[1], &backup),
        cluster.restore(1, PERSISTENT, &[4], &backup),
        cluster.restore(2, PERSISTENT, &[4, 9], &backup),
    ];
    let disk = cluster.hosts.disk(4);
    disk.set_capacity(disk.used() + 10_000);
    errors.push(cluster.restore(2, PERSISTENT, &[4], &backup));
    disk.set_capacity(u64::MAX);
    let expected = [
        "the backup belongs to application \"persistent\"",
        "group 1 already exists",
        "group 1 already exists",
        "host 9 is unreachable",
        "cannot store the restored state",
    ];
    for (error, expected) in errors.into_iter().zip(expected) {
        let error = error.expect_err(expected).to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    cluster.run(2_000);
    assert_eq!((cluster.host(4).groups(), cluster.snapshot_files(4)), (vec![], vec![]));
    cluster.create(4, 2, PERSISTENT, [4, 5]).unwrap();
    assert_eq!(cluster.write(4, 2), 1);
}

#[test]
fn a_restore_excludes_other_creations_of_its_group() {
    let (mut cluster, backup) = Cluster::with_backup(IN_MEMORY);
    cluster.hosts.set_costs(4, 2, |costs| costs.restore = std::time::Duration::from_secs(5));
    let (host, input) = (cluster.host(4), Cursor::new(backup.clone()));
    cluster.hosts.spawn(async move {
        drop(host.restore::<Ledger>(2, IN_MEMORY, [4], input).await.unwrap());
    });
    cluster.run(1_000);
    let again = cluster.restore(2, IN_MEMORY, &[4], &backup);
    assert!(matches!(again, Err(GroupError::Opening(_))), "{again:?}");
    assert!(matches!(cluster.create(4, 2, IN_MEMORY, [4]), Err(GroupError::AlreadyExists(_))));
    assert!(matches!(cluster.create(5, 2, IN_MEMORY, [4, 5]), Err(GroupError::AlreadyExists(_))));
    cluster.run(15_000);
    assert_eq!(cluster.count(4, 2), 3);
}

#[test]
fn a_restore_on_a_former_host_does_not_supersede_the_running_group() {
    let (mut cluster, backup) = Cluster::with_backup(IN_MEMORY);
    cluster.move_replica(2, 1, 1, 4).unwrap();
    cluster.run(2_000);
    cluster.hosts.crash(1);
    cluster.hosts.start(1);
    cluster.run(50);
    let result = cluster.restore(1, IN_MEMORY, &[1], &backup);
    assert!(matches!(result, Err(GroupError::AlreadyExists(_))), "{result:?}");
    cluster.isolate(1);
    cluster.run(3_000);
    let result = cluster.restore(1, IN_MEMORY, &[1], &backup);
    assert!(matches!(result, Err(GroupError::Unreachable(_))), "{result:?}");
}

#[test]
fn a_discarded_group_is_replaced_under_its_id_and_former_replicas_stop() {
    let (mut cluster, backup) = Cluster::with_backup(PERSISTENT);
    let old = cluster.raft(1, 1).identity();
    cluster.discard(1);
    let early = cluster.restore(1, PERSISTENT, &[1], &backup);
    assert!(matches!(early, Err(GroupError::AlreadyExists(_))), "{early:?}");
    cluster.discard(2);
    cluster.hosts.crash(3);
    cluster.run(3_000);
    let uncertain = cluster.restore(1, PERSISTENT, &[1, 2], &backup);
    assert!(matches!(uncertain, Err(GroupError::Unreachable(_))), "{uncertain:?}");
    cluster.forget_host(1, 3).unwrap();
    cluster.hosts.expect_history(1, 1, 3);
    cluster.restore(1, PERSISTENT, &[1, 2], &backup).unwrap();
    assert_ne!(cluster.raft(1, 1).identity().cluster, old.cluster);
    cluster.hosts.start(3);
    cluster.run(5_000);
    assert!(cluster.is_superseded(3));
    cluster.move_replica(1, 1, 1, 3).unwrap();
    cluster.run(1_000);
    cluster.assert_replicas(1, &[2, 3], 3);
}

#[test]
fn a_restore_can_be_repeated_after_a_power_failure_at_any_operation() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut outcomes = BTreeSet::new();
        for operations in 0.. {
            let (mut cluster, backup) = Cluster::with_backup(kind);
            cluster.hosts.expect_history(2, 1, 3);
            let disk = cluster.hosts.disk(4);
            disk.halt_after(disk.ops() + operations);
            if cluster.restore(2, kind, &[4, 5], &backup).is_ok() {
                break;
            }
            cluster.restart(4);
            let exists = cluster.host(4).groups() == [GroupId(2)];
            assert_eq!(cluster.snapshot_files(4).len(), usize::from(exists), "{operations}");
            match cluster.restore(2, kind, &[4, 5], &backup) {
                Err(GroupError::AlreadyExists(_)) if exists => {}
                result => result.unwrap_or_else(|error| panic!("{operations}: {error}")),
            }
            outcomes.insert(exists);
            cluster.run(4_000);
            cluster.assert_replicas(2, &[4, 5], 3);
        }
        assert_eq!(outcomes.len(), 2);
    }
}
