//! Creating, moving and deleting groups, despite crashes, absent hosts and late messages.

use kontiki::{
    Bytes, Change, ChangeSet, Fault, GroupError, NodeId, ProposeError,
    groups::{GroupId, HostId},
};
use kontiki_sim::groups::{IN_MEMORY, Ledger, PERSISTENT};

use super::{Cluster, after};

#[test]
fn invalid_operations_return_typed_errors() {
    let mut cluster = Cluster::new(5);
    cluster.create(1, 1, IN_MEMORY, [1, 2, 3]).unwrap();
    cluster.create(1, 2, IN_MEMORY, [1, 2, 3]).unwrap();
    cluster.run(1_000);
    cluster.delete(2, 2).unwrap();
    cluster.run(1_000);
    let errors = [
        cluster.try_raft(1, 9).map(drop),
        cluster.create(1, 1, IN_MEMORY, [1, 2, 3]),
        cluster.create(4, 1, IN_MEMORY, [3, 4, 5]),
        cluster.create(1, 2, IN_MEMORY, [1, 2, 3]),
        cluster.create(4, 2, IN_MEMORY, [3, 4, 5]),
        cluster.delete(1, 2),
        cluster.delete(4, 1),
        cluster.create(1, 3, "other", [1]),
        cluster.create(1, 3, IN_MEMORY, [2, 3]),
        cluster.create(1, 3, IN_MEMORY, [1, 2, 2]),
        cluster.create(1, 3, IN_MEMORY, [1, 2, 9]),
        cluster.move_replica(1, 1, 4, 5),
        cluster.move_replica(1, 1, 2, 9),
        cluster.move_replica(1, 1, 2, 3),
    ];
    let expected = [
        "group 9 has no replica on this host",
        "group 1 already exists",
        "group 1 already exists",
        "group 2 was deleted",
        "group 2 was deleted",
        "group 2 was deleted",
        "group 1 has no replica on this host",
        "host 1 has no machines of kind \"other\"",
        "invalid hosts: the list must include",
        "invalid hosts: the list contains a host twice",
        "host 9 is unreachable",
        "host 4 has no voting replica of group 1",
        "host 9 is unreachable",
        "host 3 already has a replica of group 1",
    ];
    for (error, expected) in errors.into_iter().zip(expected) {
        let error = error.expect_err(expected).to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!([1, 4].map(|host| cluster.host(host).groups()), [vec![GroupId(1)], vec![]]);
}

#[test]
fn all_founders_may_create_a_group_concurrently() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        let host = cluster.host(id);
        cluster.hosts.spawn(async move {
            match host.create::<Ledger>(1, IN_MEMORY, [id, after(id), after(after(id))]).await {
                Ok(_) | Err(GroupError::AlreadyExists(_)) => drop(host.group::<Ledger>(1).unwrap()),
                Err(error) => panic!("{error}"),
            }
        });
    }
    cluster.run(2_000);
    assert_eq!([1, 2, 3].map(|host| cluster.write(host, 1)), [1, 2, 3]);
}

#[test]
fn a_founder_that_was_down_gets_its_replica_when_it_returns() {
    let mut cluster = Cluster::idle(0);
    cluster.hosts.kill(3);
    cluster.create(1, 1, IN_MEMORY, [1, 2, 3]).unwrap();
    cluster.write(1, 1);
    cluster.run(5_000);
    cluster.hosts.start(3);
    cluster.run(2_000);
    assert_eq!(cluster.count(3, 1), 1);
}

#[test]
fn groups_with_the_same_id_and_different_founders_do_not_merge() {
    let mut cluster = Cluster::new(5);
    cluster.run(3_000);
    cluster.isolate(3);
    cluster.run(2_000);
    // Host 3 is the third replica of one and the first of the other.
    cluster.create(1, 1, IN_MEMORY, [1, 2, 3]).unwrap();
    cluster.hosts.observes_replicas = false;
    cluster.create(4, 1, IN_MEMORY, [3, 4, 5]).unwrap();
    cluster.run(2_000);
    cluster.hosts.links.cut.clear();
    cluster.run(5_000);
    let [first, shared, second] = [1, 3, 4].map(|host| cluster.raft(host, 1).identity().cluster);
    assert!(first != second && [first, second].contains(&shared));
    assert_eq!(cluster.leaders(1).len(), 2);
}

#[test]
fn a_wiped_host_is_rejected_and_its_replicas_can_be_moved() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    cluster.write(1, 1);
    cluster.hosts.crash(3);
    cluster.hosts.wipe(3);
    // The host stops at the first rejection, so it takes several starts to meet every peer.
    for _ in 0..5 {
        cluster.hosts.start(3);
        let wiped = cluster.host(3);
        cluster.run(3_000);
        let error = wiped.group::<Ledger>(1).unwrap_err();
        assert!(
            matches!(error, GroupError::HostStopped(Fault::HostStoreChanged { .. })),
            "{error}"
        );
        cluster.hosts.kill(3);
        // Long enough for the peers to consider forgetting the directory.
        cluster.run(20_000);
    }
    cluster.move_replica(1, 1, 3, 4).unwrap();
    assert_eq!(cluster.write(4, 1), 2);
}

#[test]
fn a_replica_that_returns_to_a_host_has_a_new_id() {
    let mut cluster = Cluster::new(4);
    cluster.hosts.links.duplicate_percent = 50;
    cluster.create(1, 1, PERSISTENT, [1, 2, 3]).unwrap();
    cluster.write(1, 1);
    cluster.move_replica(1, 1, 3, 4).unwrap();
    cluster.move_replica(1, 1, 3, 4).expect("repeating a move is safe");
    cluster.run(4_000);
    assert!(matches!(cluster.try_raft(3, 1), Err(GroupError::Moved(GroupId(1)))));
    cluster.move_replica(4, 1, 4, 3).expect("a replica can move itself");
    assert_eq!((cluster.raft(3, 1).identity().id, cluster.write(3, 1)), (NodeId(5), 2));
}

#[test]
fn a_replica_learns_of_its_removal_after_all_members_it_knew_have_left() {
    let mut cluster = Cluster::new(6);
    cluster.create_all(1);
    cluster.hosts.kill(3);
    for (from, to) in [(3, 4), (2, 5), (1, 6)] {
        cluster.move_replica(1, 1, from, to).unwrap();
    }
    cluster.run(3_000);
    cluster.hosts.start(3);
    cluster.run(8_000);
    assert!(matches!(cluster.try_raft(3, 1), Err(GroupError::Moved(_))));
    assert_eq!(cluster.status(3).peers.iter().map(|peer| peer.id).max(), Some(HostId(6)));
}

#[test]
fn a_host_that_was_down_learns_of_a_deletion_from_tombstones() {
    let mut cluster = Cluster::idle(1);
    cluster.write(3, 1);
    let raft = cluster.raft(3, 1);
    cluster.wait(async move { raft.snapshot_now().await }).unwrap();
    cluster.hosts.kill(3);
    cluster.delete(1, 1).unwrap();
    cluster.run(1_000);
    (1..=3).for_each(|host| cluster.hosts.crash(host));
    (1..=3).for_each(|host| cluster.hosts.start(host));
    cluster.run(3_000);
    for host in 1..=3 {
        assert!(matches!(cluster.try_raft(host, 1), Err(GroupError::Deleted(_))));
    }
    assert!(!cluster.hosts.disk(3).files().iter().any(|path| path.starts_with("data/snapshots")));
}

/// The checker fails the run if a replica returns after its data was removed.
#[test]
fn late_invitations_do_not_recreate_a_deleted_or_moved_replica() {
    for seed in 1..=6 {
        let mut cluster = Cluster::with(seed, 4, |builder| builder);
        cluster.run(1_000);
        cluster.hosts.links.replays_after = Some(std::time::Duration::from_secs(6));
        for group in [1, 2] {
            cluster.create(1, group, PERSISTENT, [1, 2, 3]).unwrap();
        }
        cluster.run(600);
        cluster.delete(1, 1).unwrap();
        cluster.move_replica(1, 2, 3, 4).unwrap();
        cluster.run(500);
        if seed % 2 == 0 {
            cluster.hosts.crash(3);
            cluster.hosts.start(3);
        }
        cluster.hosts.links.replays_after = None;
        cluster.run(12_000);
        assert_eq!(cluster.host(3).groups(), []);
        assert_eq!(cluster.write(4, 2), 1);
    }
}

#[test]
fn a_deletion_finishes_after_a_power_failure_at_any_point() {
    for operations in 0..16 {
        let mut cluster = Cluster::with(operations, 3, |builder| builder);
        cluster.create(1, 1, PERSISTENT, [1, 2, 3]).unwrap();
        cluster.write(1, 1);
        cluster.run(2_000);
        let (raft, disk) = (cluster.raft(2, 1), cluster.hosts.disk(2));
        cluster.wait(async move { raft.snapshot_now().await }).unwrap();
        disk.halt_after(disk.ops() + operations);
        while !matches!(cluster.delete(1, 1), Ok(()) | Err(GroupError::Deleted(_))) {}
        cluster.run(1_000);
        cluster.hosts.crash(2);
        cluster.hosts.start(2);
        cluster.run(5_000);
        assert!(matches!(cluster.try_raft(2, 1), Err(GroupError::Deleted(_))), "{operations}");
        assert!(
            !disk.files().iter().any(|path| path.starts_with("data/snapshots")),
            "{operations}"
        );
    }
}

#[test]
fn a_replica_that_was_shut_down_reopens_from_the_shared_log() {
    let mut cluster = Cluster::idle(1);
    cluster.write(1, 1);
    let (host, raft) = (cluster.host(1), cluster.raft(1, 1));
    cluster.wait(raft.shutdown()).unwrap();
    let error = cluster.try_raft(1, 1).unwrap_err();
    assert!(matches!(error, GroupError::Stopped { fault: Fault::Shutdown, .. }), "{error}");
    cluster.write(2, 1);
    cluster.wait(async move { host.open::<Ledger>(1).await }).unwrap();
    assert_eq!(cluster.write(1, 1), 3);
}

fn change(cluster: &mut Cluster, host: u64, changes: Vec<Change>) -> Result<(), ProposeError> {
    let raft = cluster.raft(host, 1);
    cluster.wait(async move {
        raft.change_membership(ChangeSet { changes, expect: None }).await.map(drop)
    })
}

fn learner(address: &str) -> Change {
    Change::AddLearner { address: address.into(), context: Bytes::new(), auto_promote: false }
}

#[test]
fn a_second_member_on_a_host_does_not_discard_its_voter() {
    let mut cluster = Cluster::new(2);
    cluster.create(1, 1, IN_MEMORY, [1, 2]).unwrap();
    cluster.write(1, 1);
    let replace = |old, address: &str| {
        vec![Change::Replace { old: NodeId(old), address: address.into(), context: Bytes::new() }]
    };
    let error = change(&mut cluster, 1, replace(2, "2")).unwrap_err();
    assert!(error.to_string().contains("address is already used"), "{error}");
    for address in ["01", "+2"] {
        change(&mut cluster, 1, vec![learner(address)]).unwrap();
    }
    cluster.run(5_000);
    assert_eq!([1, 2].map(|host| cluster.write(host, 1)), [2, 3]);
}

#[test]
fn a_replica_is_replaced_on_its_host_only_after_its_removal_is_committed() {
    for seed in 1..=4 {
        let mut cluster = Cluster::with(seed, 2, |builder| builder);
        cluster.create(1, 1, IN_MEMORY, [1, 2]).unwrap();
        cluster.write(1, 1);
        let (leader, follower) = (cluster.leader(1), 3 - cluster.leader(1));
        cluster.hosts.links.jitter = std::time::Duration::from_millis(50);
        let changes = vec![Change::Remove(NodeId(follower)), learner(&follower.to_string())];
        change(&mut cluster, leader, changes).unwrap();
        cluster.run(8_000);
        assert_eq!(cluster.raft(follower, 1).identity().id, NodeId(3));
        assert_eq!(cluster.write(leader, 1), 2);
    }
}

#[test]
fn a_stopped_replica_learns_that_it_was_moved_or_deleted() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(2);
    for group in [1, 2] {
        cluster.wait(cluster.raft(3, group).shutdown()).unwrap();
    }
    cluster.isolate(3);
    cluster.move_replica(1, 1, 3, 4).unwrap();
    cluster.delete(1, 2).unwrap();
    cluster.run(3_000);
    cluster.hosts.links.cut.clear();
    cluster.run(3_000);
    assert_eq!(cluster.host(3).groups(), []);
    cluster.move_replica(3, 1, 3, 4).expect("repeating a move on its source is safe");
}

#[test]
fn a_host_recovers_from_one_start_with_the_wrong_directory() {
    let mut cluster = Cluster::new(4);
    cluster.hosts.kill(4);
    cluster.hosts.wipe(4);
    cluster.create_all(1);
    cluster.hosts.kill(3);
    let original = cluster.hosts.disk(3);
    // Only host 4, which is new, connects to the empty directory.
    cluster.hosts.wipe(3);
    cluster.hosts.links.cut.extend([(1, 3), (3, 1), (2, 3), (3, 2)]);
    [3, 4].into_iter().for_each(|host| cluster.hosts.start(host));
    cluster.run(2_000);
    cluster.hosts.kill(3);
    cluster.hosts.set_disk(3, original);
    cluster.hosts.links.cut.clear();
    cluster.hosts.start(3);
    cluster.run(5_000);
    assert_eq!(cluster.write(3, 1), 1);
    cluster.create(4, 2, IN_MEMORY, [3, 4]).unwrap();
    assert_eq!(cluster.write(4, 2), 1);
}

#[test]
fn removing_the_learner_aborts_a_move() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    // The learner cannot catch up, because its host receives nothing from the leader.
    let leader = cluster.leader(1);
    cluster.hosts.links.cut.insert((leader, 4));
    let host = cluster.host(after(leader));
    let (sender, result) = std::sync::mpsc::channel();
    cluster.hosts.spawn(async move { sender.send(host.move_replica(1, 3, 4).await).unwrap() });
    cluster.run(1_000);
    change(&mut cluster, 2, vec![Change::Remove(NodeId(4))]).unwrap();
    cluster.run(1_000);
    assert!(matches!(result.try_recv(), Ok(Err(GroupError::MoveAborted(GroupId(1))))));
}

#[test]
fn a_pending_creation_does_not_make_the_group_exist() {
    let mut cluster = Cluster::new(1);
    let host = cluster.host(1);
    cluster.hosts.spawn(async move { drop(host.create::<Ledger>(1, IN_MEMORY, [1, 8, 9]).await) });
    cluster.run(100);
    let result = cluster.create(1, 1, IN_MEMORY, [1, 8, 9]);
    assert!(matches!(result, Err(GroupError::Unreachable(_))), "{result:?}");
}

#[test]
fn a_removed_replica_reports_its_removal() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    let raft = cluster.raft(3, 1);
    cluster.move_replica(1, 1, 3, 4).unwrap();
    cluster.run(5_000);
    cluster.wait(async move { raft.removed().await }).unwrap();
}

#[test]
fn a_replica_without_a_leader_queries_any_host_that_returns() {
    let mut cluster = Cluster::new(6);
    cluster.create_all(1);
    cluster.isolate(3);
    for (from, to) in [(3, 4), (2, 5), (1, 6)] {
        cluster.move_replica(1, 1, from, to).unwrap();
    }
    cluster.run(15_000);
    [1, 2].into_iter().for_each(|host| cluster.hosts.kill(host));
    cluster.hosts.links.cut.clear();
    cluster.run(8_000);
    assert_eq!(cluster.host(3).groups(), []);
}

#[test]
fn a_host_transfers_leadership_when_it_shuts_down() {
    let mut cluster = Cluster::idle(12);
    let leaving = cluster.leader(1);
    let host = cluster.host(leaving);
    cluster.hosts.spawn(async move { drop(host.shutdown().await) });
    cluster.run(200);
    assert!(matches!(cluster.try_raft(leaving, 1), Err(GroupError::HostStopped(Fault::Shutdown))));
    (1..=12).for_each(|group| assert_ne!(cluster.leader(group), leaving));
}

#[test]
fn a_stopped_replica_can_be_discarded_by_force_and_does_not_return() {
    let mut cluster = Cluster::idle(1);
    let discard = |cluster: &mut Cluster| {
        let host = cluster.host(3);
        cluster.wait(async move { host.force_discard(1).await })
    };
    assert!(matches!(discard(&mut cluster), Err(GroupError::NotStopped(GroupId(1)))));
    cluster.wait(cluster.raft(3, 1).shutdown()).unwrap();
    assert_eq!(cluster.status(3).stopped_groups, 1);
    (0..2).for_each(|_| discard(&mut cluster).unwrap());
    cluster.run(3_000);
    assert_eq!(cluster.write(1, 1), 1);
    cluster.run(5_000);
    assert_eq!((cluster.host(3).groups(), cluster.status(3).stopped_groups), (vec![], 0));
}

#[test]
fn a_replacement_in_place_from_a_stale_follower_does_not_discard_the_voter() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    let (leader, stale) = (cluster.leader(1), after(cluster.leader(1)));
    cluster.write(leader, 1);
    cluster.hosts.links.cut.insert((leader, stale));
    change(&mut cluster, leader, vec![learner("4")]).unwrap();
    cluster.run(400);
    change(&mut cluster, leader, vec![Change::Promote(NodeId(4))]).unwrap();
    let replace = Change::Replace { old: NodeId(4), address: "4".into(), context: Bytes::new() };
    let raft = cluster.raft(stale, 1);
    cluster.hosts.spawn(async move { drop(raft.change_membership(ChangeSet::one(replace)).await) });
    cluster.run(200);
    cluster.hosts.links.cut.clear();
    cluster.run(5_000);
    let raft = cluster.raft(4, 1);
    let status = cluster.wait(async move { raft.status().await }).unwrap();
    assert_eq!((status.identity.id, status.membership.members.len()), (NodeId(4), 5));
}

/// Host 4 is new, and has connected to host 3 only while that used an empty directory. Returns the
/// original directory.
fn meet_the_wrong_directory(cluster: &mut Cluster) -> kontiki_sim::SimDisk {
    cluster.hosts.kill(4);
    cluster.hosts.wipe(4);
    cluster.create_all(1);
    cluster.hosts.kill(3);
    let original = cluster.hosts.disk(3);
    cluster.hosts.wipe(3);
    cluster.hosts.links.cut.extend([(1, 3), (3, 1), (2, 3), (3, 2)]);
    [3, 4].into_iter().for_each(|host| cluster.hosts.start(host));
    cluster.run(2_000);
    cluster.hosts.kill(3);
    cluster.hosts.links.cut.clear();
    original
}

#[test]
fn a_new_host_accepts_the_directory_that_a_shared_group_names() {
    let mut cluster = Cluster::new(4);
    let original = meet_the_wrong_directory(&mut cluster);
    cluster.move_replica(1, 1, 2, 4).unwrap();
    cluster.hosts.set_disk(3, original);
    cluster.hosts.start(3);
    cluster.run(5_000);
    // Hosts 3 and 4 are now needed for a quorum.
    cluster.hosts.kill(1);
    assert_eq!(cluster.write(4, 1), 1);
    cluster.hosts.crash(4);
    cluster.hosts.start(4);
    cluster.run(3_000);
    assert_eq!(cluster.write(4, 1), 2);
}

#[test]
fn an_unrelated_stopped_replica_does_not_pin_the_wrong_directory() {
    let mut cluster = Cluster::new(4);
    let original = meet_the_wrong_directory(&mut cluster);
    cluster.create(4, 2, IN_MEMORY, [4]).unwrap();
    cluster.wait(cluster.raft(4, 2).shutdown()).unwrap();
    cluster.hosts.set_disk(3, original);
    cluster.hosts.start(3);
    cluster.run(5_000);
    cluster.create(4, 3, IN_MEMORY, [3, 4]).unwrap();
    assert_eq!(cluster.write(4, 3), 1);
}

#[test]
fn a_move_from_a_discarded_replica_succeeds_only_if_it_has_happened() {
    let mut cluster = Cluster::new(5);
    cluster.create_all(1);
    cluster.wait(cluster.raft(3, 1).shutdown()).unwrap();
    let host = cluster.host(3);
    cluster.wait(async move { host.force_discard(1).await }).unwrap();
    let assert_not_moved = |cluster: &mut Cluster, to| {
        let result = cluster.move_replica(3, 1, 3, to);
        assert!(matches!(result, Err(GroupError::Moved(_))), "to host {to}: {result:?}");
    };
    assert_not_moved(&mut cluster, 4);
    assert_not_moved(&mut cluster, 2);
    cluster.hosts.crash(3);
    cluster.hosts.start(3);
    assert_not_moved(&mut cluster, 4);

    cluster.move_replica(1, 1, 3, 4).unwrap();
    cluster.move_replica(3, 1, 3, 4).unwrap();
    assert_not_moved(&mut cluster, 5);
}
