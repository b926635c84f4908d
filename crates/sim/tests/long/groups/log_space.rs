//! The shared log stays within its limit and recovers from a full disk, without starving replicas.

use std::{cell::Cell, rc::Rc};

use kontiki::{Compaction, Disk, LogOptions, ProposeError, Rejection};
use kontiki_sim::groups::{DELETION, IN_MEMORY, Ledger, PERSISTENT};

use super::{Cluster, after, command};

const MIB: u64 = 1 << 20;
const COMMAND_BYTES: usize = 16_000;

/// Three hosts with the groups `1..=count`.
fn cluster(kind: &'static str, count: u64, log_bytes_max: u64) -> Cluster {
    let mut cluster = Cluster::with(1, 3, move |builder| builder.log_bytes_max(log_bytes_max));
    (1..=count).for_each(|group| cluster.create(1, group, kind, [1, 2, 3]).unwrap());
    cluster.run(3_000);
    cluster
}

fn is_no_space<T>(result: &Result<T, ProposeError>) -> bool {
    matches!(result, Err(ProposeError::Rejected(Rejection::NoSpace)))
}

/// Writes one command, and retries for 20 seconds.
#[track_caller]
fn write_eventually(cluster: &mut Cluster, host: u64, group: u64) {
    let until = cluster.hosts.now().as_secs() + 20;
    while let Err(error) = cluster.write_bytes(host, group, COMMAND_BYTES) {
        assert!(cluster.hosts.now().as_secs() < until, "group {group}: {error}");
        cluster.run(200);
    }
}

fn restart_all(cluster: &mut Cluster) {
    (1..=3).for_each(|host| cluster.hosts.crash(host));
    (1..=3).for_each(|host| cluster.hosts.start(host));
    cluster.run(5_000);
}

#[test]
fn the_log_adapts_to_a_disk_that_is_smaller_than_its_limit() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut cluster = cluster(kind, 4, 1 << 30);
        (1..=3).for_each(|host| cluster.hosts.disk(host).set_capacity(2 * MIB));
        for round in 0..300 {
            cluster.write_bytes(1, 1 + round % 4, COMMAND_BYTES).unwrap();
        }
    }
}

#[test]
fn a_disk_that_is_full_of_applied_entries_recovers() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut cluster = cluster(kind, 4, 1 << 30);
        (0..100).for_each(|round| write_eventually(&mut cluster, 1, 1 + round % 4));
        cluster.run(1_000);
        for host in 1..=3 {
            let disk = cluster.hosts.disk(host);
            disk.set_capacity(disk.used());
        }
        (0..100).for_each(|round| write_eventually(&mut cluster, 1, 1 + round % 4));
        cluster.run(3_000);
        (1..=3).for_each(|host| assert!(!cluster.status(host).is_storage_full, "{kind}"));
    }
}

/// Otherwise, all hosts could report free space, and reject every write but the next one.
#[test]
fn an_idle_host_reports_that_its_disk_has_filled_up() {
    let mut cluster = cluster(IN_MEMORY, 1, 1 << 30);
    cluster.run(3_000);
    assert!(!cluster.status(1).is_storage_full);
    let disk = cluster.hosts.disk(1);
    disk.create("data/filler".as_ref()).unwrap().allocate(8 * MIB).unwrap();
    disk.set_capacity(disk.used());
    cluster.run(2_000);
    assert!(cluster.status(1).is_storage_full);
}

#[test]
fn a_follower_writes_a_backlog_that_is_larger_than_its_disk() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut cluster = cluster(kind, 1, 1 << 30);
        let leader = cluster.leader(1);
        let follower = after(leader);
        cluster.hosts.disk(follower).set_capacity(MIB);
        cluster.hosts.set_disk_bandwidth(follower, 0);
        (0..100).for_each(|_| write_eventually(&mut cluster, leader, 1));
        cluster.hosts.set_disk_bandwidth(follower, u64::MAX);
        cluster.run(30_000);
        assert_eq!(cluster.count(follower, 1), 100, "{kind}");
    }
}

#[test]
fn a_backlog_that_is_written_at_once_leaves_space_for_a_snapshot() {
    // The backlog is just over 512 KiB. A segment of the next regular size does not fit on the first
    // disk, and fills the second.
    for capacity in [1248 << 10, 1408 << 10] {
        let options = || LogOptions { segment_bytes: MIB, ..LogOptions::default() };
        let mut cluster = Cluster::with(1, 3, move |builder| builder.log_options(options()));
        cluster.create_all(1);
        let leader = cluster.leader(1);
        let follower = after(leader);
        cluster.hosts.disk(follower).set_capacity(capacity);
        cluster.hosts.set_costs(follower, 1, |costs| costs.snapshot_bytes = 150_000);
        cluster.hosts.set_disk_bandwidth(follower, 0);
        (0..35).for_each(|_| write_eventually(&mut cluster, leader, 1));
        cluster.hosts.set_disk_bandwidth(follower, u64::MAX);
        cluster.run(15_000);
        write_eventually(&mut cluster, leader, 1);
        cluster.run(1_000);
        assert_eq!(cluster.count(follower, 1), 36, "on {capacity} bytes");
    }
}

/// Fills the disks with entries that a persistent state machine has applied, but not flushed.
fn full_of_unflushed_entries() -> Cluster {
    let mut cluster = cluster(PERSISTENT, 1, 1 << 30);
    (1..=3).for_each(|host| cluster.hosts.defer_flushes(host, 1));
    (0..100).for_each(|_| write_eventually(&mut cluster, 1, 1));
    // Rewriting the segments frees some space after the first round.
    for _ in 0..2 {
        for host in 1..=3 {
            let disk = cluster.hosts.disk(host);
            disk.set_capacity(disk.used() + 20_000); // enough for a snapshot
        }
        cluster.run(2_000);
    }
    (1..=3).for_each(|host| assert!(cluster.status(host).is_storage_full));
    cluster
}

#[test]
fn a_full_disk_recovers_when_a_state_machine_flushes_after_its_last_batch() {
    let mut cluster = full_of_unflushed_entries();
    (1..=3).for_each(|host| cluster.hosts.flush(host, 1));
    cluster.run(4_000);
    (1..=3).for_each(|host| assert!(!cluster.status(host).is_storage_full));
    assert_eq!(cluster.hosts.coverage().get("snapshots taken"), None);
}

#[test]
fn a_full_disk_recovers_through_a_snapshot_if_a_state_machine_never_flushes() {
    let mut cluster = full_of_unflushed_entries();
    write_eventually(&mut cluster, 1, 1);
    let count = cluster.count(1, 1);
    restart_all(&mut cluster);
    (1..=3).for_each(|host| assert_eq!(cluster.count(host, 1), count));
}

#[test]
fn after_a_burst_and_a_restart_on_full_disks_groups_serve_reads_and_can_be_deleted() {
    let mut cluster = cluster(IN_MEMORY, 8, 1 << 30);
    for host in 1..=3 {
        cluster.hosts.disk(host).set_capacity(3 * MIB);
        // No snapshot fits, so only deleting groups frees space.
        for group in 1..=8 {
            cluster.hosts.set_costs(host, group, |costs| costs.snapshot_bytes = 4 << 20);
        }
    }
    for _ in 0..12 {
        for group in (1..=8).cycle().take(24) {
            let raft = cluster.raft(1 + group % 3, group);
            cluster.hosts.spawn(async move { drop(raft.propose(command(COMMAND_BYTES)).await) });
        }
        cluster.run(100);
    }
    cluster.run(2_000);
    assert!(is_no_space(&cluster.write_bytes(1, 1, COMMAND_BYTES)));
    // The elections use up the rest of the current segment.
    (0..8).for_each(|_| restart_all(&mut cluster));
    for (host, group) in (1..=3).flat_map(|host| (1..=8).map(move |group| (host, group))) {
        let raft = cluster.raft(host, group);
        let count = cluster.wait(async move { raft.read(Ledger::count).await });
        assert!(count.is_ok(), "host {host}, group {group}: {count:?}");
    }
    // Every segment also holds entries of the remaining groups.
    (1..=4).for_each(|group| cluster.delete(1, group).unwrap());
    (5..=8).for_each(|group| write_eventually(&mut cluster, 1, group));
}

/// Writes four times the limit of 1 MiB, and checks the size of the log on `observed` throughout.
fn write_within_limit(cluster: &mut Cluster, (host, group): (u64, u64), observed: u64) {
    for _ in 0..260 {
        write_eventually(cluster, host, group);
        let log_bytes = cluster.status(observed).log_bytes;
        assert!(log_bytes <= MIB + MIB / 2, "the log has {log_bytes} bytes");
    }
}

#[test]
fn a_panicked_replica_does_not_keep_the_log_above_its_limit() {
    let mut cluster = cluster(IN_MEMORY, 2, MIB);
    (0..15).for_each(|_| write_eventually(&mut cluster, 1, 2));
    let raft = cluster.raft(1, 2);
    cluster.wait(async move {
        raft.read(Ledger::poison).await.unwrap();
        drop(raft.snapshot_now().await);
    });
    cluster.run(100);
    assert!(cluster.try_raft(1, 2).is_err());
    write_within_limit(&mut cluster, (1, 1), 1);
    restart_all(&mut cluster);
    assert_eq!([1, 2].map(|group| cluster.count(1, group)), [260, 15]);
}

#[test]
fn a_blocked_replica_falls_behind_instead_of_filling_the_log() {
    for kind in [IN_MEMORY, PERSISTENT] {
        let mut cluster = cluster(kind, 2, MIB);
        let leader = cluster.leader(1);
        let blocked = after(leader);
        cluster.hosts.block(blocked, 1);
        write_within_limit(&mut cluster, (leader, 1), blocked);
        write_within_limit(&mut cluster, (blocked, 2), blocked);
        assert!(!cluster.status(blocked).is_storage_full);
        cluster.hosts.unblock(blocked, 1);
        cluster.run(10_000);
        assert_eq!(cluster.count(blocked, 1), 260, "{kind}");
    }
}

/// Polls the status for longer than the interval between two attempts to write a snapshot.
#[track_caller]
fn assert_stays_full(cluster: &mut Cluster, host: u64) {
    for _ in 0..16 {
        assert!(cluster.status(host).is_storage_full);
        cluster.run(500);
    }
}

#[test]
fn a_host_reports_a_full_disk_while_a_required_snapshot_does_not_fit() {
    let mut cluster = cluster(IN_MEMORY, 2, MIB);
    let leader = cluster.leader(1);
    let small = after(leader);
    cluster.hosts.disk(small).set_capacity(4 * MIB);
    cluster.hosts.set_costs(small, 1, |costs| costs.snapshot_bytes = 4 << 20);
    // After many more, the leader purges what the host needs, and may send it a snapshot that fits.
    (0..70).for_each(|_| write_eventually(&mut cluster, leader, 1));
    cluster.run(5_000);
    assert_stays_full(&mut cluster, small);
    write_eventually(&mut cluster, small, 2);

    cluster.hosts.set_costs(small, 1, |costs| costs.snapshot_bytes = 0);
    cluster.run(15_000);
    assert!(!cluster.status(small).is_storage_full);
    assert_eq!(cluster.count(small, 1), 70);
}

/// The follower holds back entries until it has purged, and only a deletion can make its snapshot fit.
#[test]
fn a_deletion_reaches_a_held_replica_that_the_quorum_needs() {
    let delete = |(fails_first, leader_disk): (bool, u64)| {
        let mut cluster = cluster(IN_MEMORY, 1, MIB);
        let leader = cluster.leader(1);
        let small = after(leader);
        cluster.hosts.disk(leader).set_capacity(leader_disk);
        cluster.hosts.disk(small).set_capacity(4 * MIB);
        cluster.hosts.set_costs(small, 1, |costs| costs.snapshot_bytes = 4 << 20);
        if fails_first {
            cluster.hosts.crash(after(small));
        }
        while cluster.write_bytes(leader, 1, COMMAND_BYTES).is_ok()
            && cluster.count(leader, 1) < cluster.count(small, 1) + 5
        {}
        cluster.hosts.crash(after(small));
        cluster.hosts.crash(leader);
        cluster.hosts.start(leader);
        cluster.run(5_000);

        let raft = cluster.raft(leader, 1);
        let deletion = [command(8).as_slice(), DELETION].concat();
        let result = cluster.wait(async move { raft.propose(deletion).await.map(drop) });
        result.map_err(|error| error.to_string())
    };
    let cases = [(true, u64::MAX), (true, 64 * MIB), (false, u64::MAX)];
    assert_eq!(cases.map(delete), [Ok(()), Ok(()), Ok(())]);
}

#[test]
fn a_deletion_reaches_a_blocked_replica_on_a_full_disk() {
    let mut cluster = cluster(IN_MEMORY, 1, MIB);
    let leader = cluster.leader(1);
    let blocked = after(leader);
    cluster.hosts.block(blocked, 1);
    cluster.hosts.crash(after(blocked));
    while cluster.write_bytes(leader, 1, COMMAND_BYTES).is_ok() {}
    let disk = cluster.hosts.disk(blocked);
    disk.set_capacity(disk.used() + MIB / 16);
    cluster.run(5_000);
    assert!(cluster.status(blocked).is_storage_full);

    let raft = cluster.raft(leader, 1);
    let deletion = [command(8).as_slice(), DELETION].concat();
    cluster.wait(async move { raft.propose(deletion).await.map(drop) }).unwrap();
}

#[test]
fn a_host_reports_a_full_disk_while_an_incoming_snapshot_does_not_fit() {
    let mut cluster = cluster(IN_MEMORY, 1, MIB);
    let leader = cluster.leader(1);
    let small = after(leader);
    cluster.hosts.crash(small);
    cluster.hosts.set_costs(leader, 1, |costs| costs.snapshot_bytes = 4 << 20);
    (0..100).for_each(|_| write_eventually(&mut cluster, leader, 1));
    cluster.hosts.disk(small).set_capacity(3 * MIB);
    cluster.hosts.start(small);
    cluster.run(10_000);
    assert_stays_full(&mut cluster, small);

    cluster.hosts.disk(small).set_capacity(64 * MIB);
    cluster.run(15_000);
    assert!(!cluster.status(small).is_storage_full);
    assert_eq!(cluster.count(small, 1), 100);
}

#[test]
fn a_replica_moves_over_a_slow_link_while_another_group_is_busy() {
    for kind in [IN_MEMORY, PERSISTENT] {
        // The busy group purges often, so most of each segment is garbage.
        let compaction = Compaction {
            snapshot_after_bytes: 150_000,
            keep_bytes: 150_000,
            slow_follower_bytes_max: 4 * MIB,
        };
        let mut cluster = Cluster::with(1, 4, move |builder| {
            builder.compaction(compaction).tune(|config| config.purge_entries_min = 1)
        });
        (1..=2).for_each(|group| cluster.create(1, group, kind, [1, 2, 3]).unwrap());
        for host in 1..=3 {
            cluster.hosts.set_link_bandwidth(host, 4, 100_000);
            cluster.hosts.set_costs(host, 1, |costs| costs.snapshot_bytes = 200_000);
        }
        let write = |cluster: &mut Cluster| {
            cluster.write_bytes(1, 1, 2_000).unwrap();
            cluster.write_bytes(1, 2, 40_000).unwrap();
            cluster.run(100);
        };
        (0..30).for_each(|_| write(&mut cluster));
        let (host, is_moved) = (cluster.host(1), Rc::new(Cell::new(false)));
        let flag = Rc::clone(&is_moved);
        cluster.hosts.spawn(async move { flag.set(host.move_replica(1, 3, 4).await.is_ok()) });
        for _ in (0..150).take_while(|_| !is_moved.get()) {
            write(&mut cluster);
        }
        assert!(is_moved.get(), "{kind}");
        assert!(cluster.hosts.coverage().contains_key("snapshots restored"), "{kind}");
    }
}

#[test]
fn an_older_snapshot_is_removed_once_the_log_is_purged_beyond_it() {
    let compaction =
        Compaction { snapshot_after_bytes: 50_000, keep_bytes: 1, slow_follower_bytes_max: MIB };
    let mut cluster = Cluster::with(1, 3, move |builder| {
        builder.compaction(compaction).tune(|config| config.purge_entries_min = 1)
    });
    cluster.create(1, 1, IN_MEMORY, [1, 2, 3]).unwrap();
    (0..20).for_each(|_| write_eventually(&mut cluster, 1, 1));
    cluster.run(2_000);
    assert_has_one_snapshot(&cluster, 1);
}

#[track_caller]
fn assert_has_one_snapshot(cluster: &Cluster, host: u64) {
    let files = cluster.hosts.disk(host).files();
    let snapshots = files.iter().filter(|path| path.iter().any(|part| part == "snapshots"));
    assert_eq!(snapshots.count(), 1, "{files:?}");
}

/// No purge follows an installation in an idle group, and a full disk accepts no entries to purge.
#[test]
fn an_older_snapshot_is_removed_once_a_received_one_has_replaced_the_log() {
    let compaction =
        Compaction { snapshot_after_bytes: MIB, keep_bytes: 1, slow_follower_bytes_max: 1 };
    let mut cluster = Cluster::with(1, 3, move |builder| builder.compaction(compaction));
    cluster.create_all(1);
    let leader = cluster.leader(1);
    let follower = after(leader);
    let write_and_snapshot = |cluster: &mut Cluster, host: u64| {
        (0..5).for_each(|_| write_eventually(cluster, host, 1));
        let raft = cluster.raft(host, 1);
        cluster.wait(async move { raft.snapshot_now().await }).unwrap();
        cluster.run(1_000);
    };
    write_and_snapshot(&mut cluster, follower);
    cluster.hosts.kill(follower);
    write_and_snapshot(&mut cluster, leader);
    cluster.hosts.start(follower);
    cluster.run(10_000);
    assert_eq!(cluster.count(follower, 1), 10);
    assert!(cluster.hosts.coverage().contains_key("snapshots restored"));
    assert_has_one_snapshot(&cluster, follower);
}

/// An interrupted transfer can resume only from the same file.
#[test]
fn a_snapshot_is_kept_during_its_transfer_although_the_log_has_passed_it() {
    let compaction =
        Compaction { snapshot_after_bytes: MIB, keep_bytes: 1, slow_follower_bytes_max: 1 };
    let mut cluster = Cluster::with(1, 3, move |builder| {
        builder.compaction(compaction).tune(|config| config.purge_entries_min = 1)
    });
    cluster.create(1, 1, PERSISTENT, [1, 2, 3]).unwrap();
    cluster.run(3_000);
    let leader = cluster.leader(1);
    let follower = after(leader);
    cluster.hosts.set_costs(leader, 1, |costs| costs.snapshot_bytes = 200_000);
    cluster.hosts.kill(follower);
    (0..5).for_each(|_| write_eventually(&mut cluster, leader, 1));
    cluster.run(2_000);
    cluster.hosts.set_link_bandwidth(leader, follower, 20_000);
    cluster.hosts.start(follower);
    cluster.run(3_000);
    assert_has_one_snapshot(&cluster, leader);

    // The log retains only three times the snapshot's size for the follower.
    (0..60).for_each(|_| write_eventually(&mut cluster, leader, 1));
    cluster.run(1_000);
    let raft = cluster.raft(leader, 1);
    let status = cluster.wait(async move { raft.status().await }).unwrap();
    assert!(20 < status.log_start.index.get(), "{status:?}");
    assert_has_one_snapshot(&cluster, leader);
}

#[test]
fn persistent_state_machines_purge_without_snapshots() {
    let mut cluster = cluster(PERSISTENT, 2, MIB);
    for _ in 0..30 {
        for group in (1..=2).cycle().take(8) {
            let raft = cluster.raft(1, group);
            cluster
                .hosts
                .spawn(async move { _ = raft.propose(command(COMMAND_BYTES)).await.unwrap() });
            cluster.run(1);
        }
        cluster.run(10);
    }
    cluster.run(1_000);
    assert!(cluster.status(1).log_bytes <= MIB);
    assert_eq!(cluster.hosts.coverage().get("snapshots taken"), None);
}
