//! Backups, restores and forced recovery of a host's groups.

use std::{fs, io::Cursor, path::Path, time::Duration};

use kontiki::{
    GroupError, Host, Raft, Typed,
    backup::BackupError,
    groups::{HostBuilder, HostId},
};

use super::{Hosts, Sum, replica};
use crate::support::{List, eventually, small_log};

/// Overwrites the last written block of a host's log.
fn corrupt_last_block(data_dir: &Path, fill: u8) {
    let files = fs::read_dir(data_dir.join("shared-wal")).unwrap().map(|it| it.unwrap().path());
    let path = files.filter(|path| path.extension().is_some_and(|it| it == "wal")).max().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let start = bytes.iter().rposition(|&byte| byte != 0).unwrap() / 4096 * 4096;
    bytes[start..start + 4096].fill(fill);
    fs::write(path, bytes).unwrap();
}

/// Creates three groups with one replica and two items, and shuts the host down.
async fn write_single_replica_groups(cluster: &Hosts) {
    let host = cluster.builder(1).start().await.unwrap();
    for group in 1..=3 {
        let list: Raft<List> = host.create(group, "list", [1]).await.unwrap();
        list.propose("first").await.unwrap();
        list.propose("second").await.unwrap();
    }
    // The last block then holds no data of the other groups.
    let filler: Raft<List> = host.create(9, "list", [1]).await.unwrap();
    filler.propose(vec![1; 8192]).await.unwrap();
    host.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_bad_last_block_after_a_shutdown_disables_no_other_groups() {
    let cluster = Hosts::new(1);
    write_single_replica_groups(&cluster).await;
    corrupt_last_block(&cluster.dir.path().join("1"), 0x5A);
    let host = cluster.builder(1).start().await.unwrap();
    for group in 1..=3 {
        let list = replica::<List>(&host, group).await;
        assert_eq!(list.status().await.unwrap().damaged, None);
        assert_eq!(list.propose("third").await.unwrap().response, 3);
    }
}

#[tokio::test]
async fn single_replica_groups_are_recovered_from_a_bad_last_block_after_a_crash() {
    let cluster = Hosts::new(1);
    write_single_replica_groups(&cluster).await;
    fs::remove_file(cluster.dir.path().join("1/shared-wal/spare-end")).unwrap();
    corrupt_last_block(&cluster.dir.path().join("1"), 0x5A);
    let host = cluster.builder(1).start().await.unwrap();
    for group in 1..=3 {
        assert!(replica::<List>(&host, group).await.status().await.unwrap().damaged.is_some());
        let report = host.force_recover(group, [1]).await.unwrap();
        assert!(report.to_string().contains("the log was corrupt"), "{report}");
        let list = host.group::<List>(group).unwrap();
        assert_eq!(list.propose("third").await.unwrap().response, 3, "an intact write is lost");
    }
}

#[tokio::test]
async fn a_zeroed_last_block_after_a_shutdown_marks_only_its_group_as_corrupt() {
    let cluster = Hosts::new(1);
    write_single_replica_groups(&cluster).await;
    // The filler's entry ends in one of the last two blocks, and starts before them.
    (0..2).for_each(|_| corrupt_last_block(&cluster.dir.path().join("1"), 0));
    let host = cluster.builder(1).start().await.unwrap();
    for group in [1, 2, 3, 9] {
        let status = replica::<List>(&host, group).await.status().await.unwrap();
        assert_eq!(status.damaged.is_some(), group == 9, "group {group}");
    }
}

async fn wait_for_voters(host: &Host, group: u64, count: usize) {
    let sum = replica::<Typed<Sum>>(host, group).await;
    eventually("the new replicas are voters", || async {
        let membership = sum.status().await.unwrap().membership;
        (membership.voters().count() == count && !membership.is_joint()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_typed_group_is_recovered_and_its_former_majority_stops() {
    let cluster = Hosts::new(4);
    let mut hosts = cluster.start(|builder| builder).await;
    let old: Raft<Typed<Sum>> = hosts[0].create(7, "sum", [1, 2, 3]).await.unwrap();
    assert_eq!(old.execute(5).await.unwrap(), 5);
    assert!(matches!(hosts[0].force_recover(7, [1]).await, Err(GroupError::HasQuorum(_))));
    for host in &hosts[1..3] {
        replica::<Typed<Sum>>(host, 7).await;
    }
    for host in hosts.drain(..3).rev() {
        host.shutdown().await.unwrap();
    }

    let hasty = |builder: HostBuilder| builder.request_timeout(Duration::from_secs(2));
    let survivor = hasty(cluster.builder(1)).start().await.unwrap();
    let report = survivor.force_recover(7, [1, 4]).await.unwrap();
    assert_eq!((report.left_behind, report.damaged), (vec![HostId(2), HostId(3)], None));
    wait_for_voters(&survivor, 7, 2).await;
    let added = replica::<Typed<Sum>>(&hosts[0], 7).await;
    assert_ne!(added.identity().cluster, old.identity().cluster);
    assert_eq!(added.execute(1).await.unwrap(), 6);

    for id in [2, 3] {
        hosts.push(cluster.builder(id).start().await.unwrap());
    }
    for host in &hosts[1..] {
        eventually("the former replica stops", || async {
            matches!(host.group::<Typed<Sum>>(7), Err(GroupError::Superseded(_))).then_some(())
        })
        .await;
    }
    assert_eq!(added.execute(1).await.unwrap(), 7);
}

#[tokio::test]
async fn a_typed_group_is_restored_on_new_hosts_after_all_hosts_are_lost() {
    let lost = Hosts::new(1);
    let host = lost.builder(1).start().await.unwrap();
    let old: Raft<Typed<Sum>> = host.create(7, "sum", [1]).await.unwrap();
    old.execute(5).await.unwrap();
    let (backup, info) = host.backup(7, Vec::new()).await.unwrap();
    assert_eq!((info.cluster, &*info.application), (old.identity().cluster, "sum"));
    let prepared = old.prepare(100).await.unwrap();
    host.shutdown().await.unwrap();

    let cluster = Hosts::new(3);
    let hosts = cluster.start(|builder| builder).await;
    let foreign = hosts[0].restore::<List>(7, "list", [1], Cursor::new(backup.clone())).await;
    assert!(matches!(foreign, Err(GroupError::Backup(BackupError::WrongApplication { .. }))));
    let restore = hosts[0].restore::<Typed<Sum>>(7, "sum", [1, 2], Cursor::new(backup));
    let sum = restore.await.unwrap();
    sum.execute_prepared(&prepared).await.unwrap_err();
    wait_for_voters(&hosts[0], 7, 2).await;
    hosts[1].move_replica(7, 1, 3).await.unwrap();
    assert_eq!(replica::<Typed<Sum>>(&hosts[2], 7).await.execute(1).await.unwrap(), 6);
}

#[tokio::test]
async fn a_backup_of_another_state_machine_type_creates_nothing() {
    let cluster = Hosts::new(1);
    let host = cluster.builder(1).start().await.unwrap();
    host.create::<List>(1, "list", [1]).await.unwrap().propose("item").await.unwrap();
    let (backup, _) = host.backup(1, Vec::new()).await.unwrap();
    host.shutdown().await.unwrap();
    // The same kind name stands for another type.
    let other = Host::builder(1).data_dir(cluster.dir.path().join("other")).listen("127.0.0.1:0");
    let other = other.log_options(small_log()).machines("list", |_| Ok(Typed::new(Sum(0))));
    let host = other.start().await.unwrap();
    let result = host.restore::<Typed<Sum>>(1, "list", [1], Cursor::new(backup)).await;
    assert!(matches!(result, Err(GroupError::Backup(BackupError::WrongKind { .. }))), "{result:?}");
    assert_eq!(fs::read_dir(cluster.dir.path().join("other/snapshots")).unwrap().count(), 0);
    host.create::<Typed<Sum>>(1, "list", [1]).await.unwrap();
}
