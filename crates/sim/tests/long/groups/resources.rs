//! The groups of a host share its disk and memory, but a fault in one group does not affect the
//! others.

use kontiki::{Fault, GroupError, ProposeError, Rejection};
use kontiki_sim::groups::{IN_MEMORY, Ledger};

use super::{Cluster, after, command};

#[test]
fn concurrent_writes_to_many_groups_share_syncs() {
    let mut cluster = Cluster::idle(30);
    let before = cluster.hosts.disk(1).ops();
    for group in 1..=30 {
        let raft = cluster.raft(cluster.leader(group), group);
        cluster.hosts.spawn(async move { _ = raft.propose(command(8)).await.unwrap() });
    }
    cluster.run(100);
    (1..=30).for_each(|group| assert_eq!(cluster.count(1, group), 1));
    let writes_and_syncs = cluster.hosts.disk(1).ops() - before;
    assert!(writes_and_syncs <= 16, "{writes_and_syncs}");
}

#[test]
fn idle_groups_do_not_pin_old_segments() {
    let mut cluster = Cluster::with(1, 3, |builder| builder.log_bytes_max(256 << 10));
    cluster.create_all(6);
    // Groups 2 and 3 are too large to be copied, and the others are small.
    for (group, bytes) in [(2, 20_000), (3, 20_000), (4, 100), (5, 100)] {
        cluster.write_bytes(1, group, bytes).unwrap();
    }
    for _ in 0..600 {
        cluster.write_bytes(1, 1, 4_000).unwrap();
    }
    let log_bytes = cluster.status(1).log_bytes;
    assert!(log_bytes <= 448 << 10, "{log_bytes} bytes remain of 2.4 MB");
    (1..=3).for_each(|host| cluster.hosts.crash(host));
    (1..=3).for_each(|host| cluster.hosts.start(host));
    cluster.run(10);
    assert_eq!([1, 2, 3, 4, 5, 6].map(|group| cluster.write(1, group)), [601, 2, 2, 2, 2, 1]);
}

#[test]
fn a_full_disk_does_not_block_votes() {
    let mut cluster = Cluster::idle(4);
    let dead = cluster.leader(1);
    let (full, other) = (after(dead), after(after(dead)));
    let disk = cluster.hosts.disk(full);
    disk.set_capacity(disk.used());
    for _ in 0..40 {
        cluster.write_bytes(dead, 1, 4_000).unwrap();
    }
    assert!(cluster.status(full).is_storage_full && cluster.count(full, 1) < 40);
    assert!(matches!(cluster.create(full, 9, IN_MEMORY, [1, 2, 3]), Err(GroupError::NoSpace)));
    cluster.hosts.kill(dead);
    cluster.run(5_000);
    (1..=4).for_each(|group| assert!([full, other].contains(&cluster.leader(group))));

    disk.set_capacity(u64::MAX);
    cluster.run(3_000);
    assert_eq!(cluster.write(full, 1), 41);
    cluster.hosts.crash(full);
    cluster.hosts.start(full);
    cluster.run(10);
    assert_eq!(cluster.write(full, 1), 42);
}

#[test]
fn a_failed_sync_acknowledges_nothing_and_stops_every_group() {
    let mut cluster = Cluster::new(1);
    (1..=2).for_each(|group| cluster.create(1, group, IN_MEMORY, [1]).unwrap());
    cluster.run(3_000);
    let (host, disk) = (cluster.host(1), cluster.hosts.disk(1));
    let (first, second) = (cluster.raft(1, 1), cluster.raft(1, 2));
    cluster.hosts.exits_on_errors = false;
    disk.fail_at(disk.ops() + 2, kontiki_disk::sim::Fault::Io);
    let result = cluster.wait(async move { first.propose(command(8)).await });
    assert!(matches!(result, Err(ProposeError::Stopped(Fault::Log(_)))), "{result:?}");
    assert!(matches!(cluster.wait(async move { second.stopped().await }), Fault::Log(_)));
    assert!(matches!(
        cluster.wait(async move { host.delete(2).await }),
        Err(GroupError::HostStopped(_))
    ));
}

#[test]
fn a_group_over_its_share_of_memory_is_throttled_alone() {
    let mut cluster = Cluster::with(1, 3, |builder| builder.memory_budget(100_000));
    cluster.create_all(1);
    let host = cluster.leader(1);
    cluster.create(host, 2, IN_MEMORY, [host]).unwrap();
    // Without its followers, the group can neither commit nor evict its entries.
    cluster.isolate(host);
    for _ in 0..50 {
        let raft = cluster.raft(host, 1);
        cluster.hosts.spawn(async move { drop(raft.propose(command(10_000)).await) });
        cluster.run(5);
    }
    let rejected = cluster.write_bytes(host, 1, 10_000);
    assert!(matches!(rejected, Err(ProposeError::Rejected(Rejection::Busy))), "{rejected:?}");
    assert!(cluster.status(host).memory_bytes <= 120_000);
    assert_eq!(cluster.write(host, 2), 1);
    cluster.hosts.links.cut.clear();
    cluster.run(3_000);
    cluster.write_bytes(host, 1, 10_000).unwrap();
}

/// Corrupts the `nth` command of 2,000 bytes in a host's log.
fn corrupt_command(cluster: &Cluster, host: u64, nth: usize) {
    let disk = cluster.hosts.disk(host);
    let segments =
        disk.files().into_iter().filter(|it| it.extension().is_some_and(|it| it == "wal"));
    let mut commands = segments.flat_map(|path| {
        let content = disk.content(&path);
        let starts = (1..content.len() - 64)
            .filter(|&at| content[at - 1] != 7 && content[at..at + 64] == [7; 64]);
        starts.map(|at| (path.clone(), at as u64)).collect::<Vec<_>>()
    });
    let (path, at) = commands.nth(nth).unwrap();
    disk.overwrite(&path, (at + 500).next_multiple_of(512), &[0x5A; 512]);
}

#[test]
fn bad_sectors_on_all_hosts_stop_no_group() {
    let mut cluster = Cluster::idle(4);
    for group in 1..=4 {
        cluster.write_bytes(1, group, 2_000).unwrap();
    }
    cluster.run(3_000);
    for host in 1..=3 {
        cluster.hosts.crash(host);
        corrupt_command(&cluster, host, usize::try_from(host).unwrap() - 1);
    }
    (1..=3).for_each(|host| cluster.hosts.start(host));
    cluster.run(10);
    for (host, group) in (1..=3).flat_map(|host| (1..=4).map(move |group| (host, group))) {
        let raft = cluster.raft(host, group);
        let status = cluster.wait(async move { raft.status().await }).unwrap();
        assert_eq!(status.damaged.is_some(), host == group, "host {host}, group {group}");
    }
    cluster.run(5_000);
    // Each repaired replica is now needed for a quorum.
    for host in 1..=3 {
        cluster.hosts.kill(after(host));
        cluster.run(3_000);
        assert_eq!(cluster.write(host, host), 2);
        cluster.hosts.start(after(host));
    }
}

#[test]
fn corruption_that_appears_while_running_is_repaired_by_reopening_the_replica() {
    let mut cluster = Cluster::idle(1);
    cluster.write_bytes(1, 1, 2_000).unwrap();
    cluster.write(1, 1);
    cluster.run(1_000);
    corrupt_command(&cluster, 1, 0);
    cluster.wait(cluster.raft(1, 1).shutdown()).unwrap();
    let reopen = |cluster: &mut Cluster| {
        let host = cluster.host(1);
        drop(cluster.wait(async move { host.open::<Ledger>(1).await }));
        cluster.run(100);
        cluster.try_raft(1, 1)
    };
    let replayed = reopen(&mut cluster);
    assert!(matches!(replayed, Err(GroupError::Stopped { fault: Fault::Log(_), .. })));
    reopen(&mut cluster).unwrap();
    cluster.run(5_000);
    assert_eq!(cluster.write(1, 1), 3);
}

/// Runs one caller for a second, and returns the number of its writes.
fn write_continuously(cluster: &mut Cluster, host: u64) -> u64 {
    let (before, until) = (cluster.count(host, 1), cluster.hosts.now().as_millis() + 1_000);
    while cluster.hosts.now().as_millis() < until {
        cluster.write(host, 1);
    }
    cluster.count(host, 1) - before
}

#[test]
fn followers_learn_of_a_commit_without_waiting_for_a_heartbeat() {
    let mut cluster = Cluster::idle(1);
    let leader = cluster.leader(1);
    for round in 1..=10 {
        cluster.write(leader, 1);
        cluster.run(20);
        assert_eq!(cluster.count(after(leader), 1), round);
    }
    assert!(20 < write_continuously(&mut cluster, after(leader)));
}

#[test]
fn on_a_full_disk_groups_can_be_deleted_and_the_host_restarts() {
    let mut cluster = Cluster::new(1);
    (1..=4).for_each(|group| cluster.create(1, group, IN_MEMORY, [1]).unwrap());
    cluster.run(3_000);
    let disk = cluster.hosts.disk(1);
    for group in 1..=3 {
        disk.set_capacity(disk.used());
        cluster.delete(1, group).unwrap();
    }
    cluster.hosts.crash(1);
    // The second copy lacks the latest batch, and there is no room for a temporary file.
    let path = std::path::Path::new("data/registry-2");
    disk.cut(path, disk.content(path).len() as u64 - 10);
    disk.set_capacity(disk.used());
    cluster.hosts.start(1);
    cluster.run(3_000);
    assert_eq!(cluster.host(1).groups(), [kontiki::groups::GroupId(4)]);
    assert_eq!(disk.content(path), disk.content(std::path::Path::new("data/registry-1")));
}

#[test]
fn a_creation_that_finds_the_disk_full_fails_and_completes_later() {
    let mut cluster = Cluster::new(1);
    cluster.run(1_000);
    let disk = cluster.hosts.disk(1);
    disk.set_capacity(0);
    let result = cluster.create(1, 1, IN_MEMORY, [1]);
    assert!(matches!(result, Err(GroupError::NoSpace)), "{result:?}");
    disk.set_capacity(u64::MAX);
    cluster.run(3_000);
    assert_eq!(cluster.write(1, 1), 1);
}
