//! Tests snapshots of an in-memory state machine, log purging, and recovery from both.

use std::{fs, path::PathBuf, sync::atomic::Ordering, time::Duration};

use kontiki::{
    Builder, Compaction, Index, ProposeError, Raft, ReadError, Rejection, SnapshotError,
    StartError,
    unstable::{Isolation, with_isolation},
};

use crate::{
    faults::Durable,
    support::{Cluster, List, eventually, leader, quick, small_log, until_applied},
};

/// Configures frequent snapshots and short retention. A segment holds 64 of these tests' commands.
fn often(builder: Builder<List>) -> Builder<List> {
    builder
        .compaction(Compaction {
            snapshot_after_bytes: 100_000,
            keep_bytes: 0,
            ..Compaction::default()
        })
        .tune(|config| config.purge_entries_min = 10)
}

async fn fill(node: &Raft<List>, count: usize) {
    for _ in 0..count {
        node.propose(vec![7; 4000]).await.unwrap();
    }
}

/// Without a leader, nothing is applied, so the request fails. That must not delay later snapshots.
#[tokio::test]
async fn a_snapshot_fails_before_any_entry_is_applied() {
    let cluster = Cluster::new(3);
    let node = often(cluster.builder(1)).start().await.unwrap();
    let error = node.snapshot_now().await.unwrap_err();
    let nodes = [node, cluster.start(2).await, cluster.start(3).await];
    leader(&nodes).await;
    fill(&nodes[0], 200).await;
    purged(&nodes[0]).await;
    assert!(matches!(error, SnapshotError::Empty), "{error:?}");
}

async fn purged(node: &Raft<List>) -> Index {
    eventually("the log is purged", || async {
        let start = node.status().await.unwrap().log_start.index;
        (Index(100) < start).then_some(start)
    })
    .await
}

/// Pitfall M10.
#[tokio::test]
async fn an_in_memory_machine_recovers_from_its_snapshot_and_log() {
    let cluster = Cluster::new(1);
    for round in 1..=3 {
        let node = often(cluster.builder(1)).start().await.unwrap();
        assert_eq!(node.read(|list| list.0.len()).await.unwrap(), (round - 1) * 200);
        fill(&node, 200).await;
        if round == 1 {
            purged(&node).await;
        }
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_manual_snapshot_covers_all_applied_entries() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let applied = node.propose("x").await.unwrap();
    let meta = node.snapshot_now().await.unwrap();
    assert!(applied.at.index <= meta.last.index);
    assert_eq!(meta.membership.members.len(), 1);
    assert_eq!(
        node.snapshot_now().await.unwrap(),
        meta,
        "no entries were applied since the last snapshot"
    );
    node.shutdown().await.unwrap();
    // The snapshot alone contains the entire state.
    let node = cluster.start(1).await;
    assert_eq!(node.read(|list| list.0.clone()).await.unwrap(), [b"x".to_vec()]);
}

/// If the latest snapshot is corrupt, the previous one is used, provided that the log continues
/// from it.
#[tokio::test]
async fn a_corrupt_snapshot_falls_back_to_an_older_one() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    node.propose("one").await.unwrap();
    node.snapshot_now().await.unwrap();
    node.propose("two").await.unwrap();
    let newest = node.snapshot_now().await.unwrap().last;
    node.shutdown().await.unwrap();

    let name = format!("{:016x}-{:016x}.snap", newest.index.get(), newest.term.get());
    let path = cluster.data_dir(1).join("snapshot").join(name);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();

    let node = cluster.start(1).await;
    let list = node.read(|list| list.0.clone()).await.unwrap();
    assert_eq!(list, [b"one".to_vec(), b"two".to_vec()]);
}

/// Pitfall D9: without the snapshot, the purged entries cannot be recovered, and startup reports
/// that.
#[tokio::test]
async fn a_gap_between_the_state_and_the_log_fails_startup() {
    let cluster = Cluster::new(1);
    let node = often(cluster.builder(1)).start().await.unwrap();
    fill(&node, 200).await;
    purged(&node).await;
    node.shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(1).join("snapshot")).unwrap();
    let error = cluster.builder(1).start().await.unwrap_err();
    assert!(matches!(error, StartError::NoSnapshot { .. }), "{error:?}");
}

/// One node has an intact log, but has lost the state before the log's start. It keeps
/// participating, and receives a snapshot although its log matches the leader's.
#[tokio::test]
async fn a_node_that_lost_only_its_state_receives_a_snapshot() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(often(cluster.builder(id)).start().await.unwrap());
    }
    let at = leader(&nodes).await;
    fill(&nodes[at], 200).await;
    for node in &nodes {
        purged(node).await;
    }
    let lost = (at + 1) % 3;
    let id = u64::try_from(lost).unwrap() + 1;
    let before = nodes[lost].status().await.unwrap();
    nodes.remove(lost).shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(id).join("snapshot")).unwrap();

    let node = often(cluster.builder(id)).start().await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 200);
    let after = node.status().await.unwrap();
    assert_eq!(after.needs_snapshot, None);
    assert!(after.log_start.index <= before.last.index, "the log was not reset: {after:?}");
    node.propose("x").await.unwrap();
    nodes.push(node);
    for node in &nodes {
        assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 201);
    }
    // The received snapshot is now durable.
    let node = nodes.pop().unwrap();
    node.shutdown().await.unwrap();
    let node = often(cluster.builder(id)).start().await.unwrap();
    assert_eq!(node.status().await.unwrap().needs_snapshot, None);
}

/// The empty state machine does not represent any past state, so it must not be read.
#[tokio::test]
async fn a_node_without_its_state_serves_no_reads() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(often(cluster.builder(id)).start().await.unwrap());
    }
    let at = leader(&nodes).await;
    fill(&nodes[at], 200).await;
    for node in &nodes {
        purged(node).await;
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    fs::remove_dir_all(cluster.data_dir(1).join("snapshot")).unwrap();
    let node = often(cluster.builder(1)).start().await.unwrap();
    assert!(node.status().await.unwrap().needs_snapshot.is_some());
    let refused = node.read_stale(|list| list.0.len()).await.unwrap_err();
    assert!(matches!(refused, ReadError::Rejected(Rejection::NoState)), "{refused}");
}

#[tokio::test]
async fn writes_continue_during_a_snapshot() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(often(cluster.builder(id)).start().await.unwrap());
    }
    let at = leader(&nodes).await;
    nodes[at].read_barrier().await.unwrap(); // there is no state to snapshot before the first entry
    let writer = nodes[at].clone();
    let writes = tokio::spawn(async move { fill(&writer, 300).await });
    for count in [0, 50, 100, 150, 200] {
        until_applied(&nodes[at], count).await;
        nodes[at].snapshot_now().await.unwrap();
    }
    writes.await.unwrap();
    for node in &nodes {
        assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 300);
    }
}

/// Pitfalls M11 and M16: a follower that was down for too long receives the snapshot on a dedicated
/// connection, and then the log.
#[tokio::test]
async fn a_follower_that_needs_purged_entries_receives_a_snapshot() {
    let cluster = Cluster::new(3);
    let short = |id| {
        let compaction = Compaction {
            snapshot_after_bytes: 100_000,
            keep_bytes: 0,
            slow_follower_bytes_max: 300_000,
        };
        cluster.builder(id).compaction(compaction).tune(|config| config.purge_entries_min = 10)
    };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(short(id).start().await.unwrap());
    }
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = away.identity().id.get();
    away.shutdown().await.unwrap();
    let at = leader(&nodes).await;
    fill(&nodes[at], 400).await;
    let start = purged(&nodes[leader(&nodes).await]).await;

    let back = eventually("the node starts", || async { short(id).start().await.ok() }).await;
    eventually("the node has caught up", || async {
        let len = back.read_stale(|list| list.0.len()).await.unwrap();
        (len == 400).then_some(())
    })
    .await;
    let status = back.status().await.unwrap();
    assert!(start <= status.log_start.index, "{} after {start}", status.log_start);

    // State installed from a snapshot survives a restart.
    back.shutdown().await.unwrap();
    let back = eventually("the node starts", || async { short(id).start().await.ok() }).await;
    assert_eq!(back.read(|list| list.0.len()).await.unwrap(), 400);
    nodes[0].propose("and on").await.unwrap();
    eventually("the follower has caught up", || async {
        let len = back.read_stale(|list| list.0.len()).await.unwrap();
        (len == 401).then_some(())
    })
    .await;
}

/// Only two snapshots are normally kept, but a blocked state machine has more in its queue.
#[tokio::test]
async fn queued_snapshots_are_kept_until_they_are_restored() {
    let cluster = Cluster::new(3);
    let switches: [Isolation; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, switch) in (1..).zip(&switches) {
        let compaction =
            Compaction { snapshot_after_bytes: 100_000, keep_bytes: 0, slow_follower_bytes_max: 1 };
        let builder = with_isolation(often(cluster.builder(id)).compaction(compaction), switch);
        nodes.push(builder.start().await.unwrap());
    }
    let at = leader(&nodes).await;
    let (writer, slow, switch) = (&nodes[at], &nodes[(at + 1) % 3], &switches[(at + 1) % 3]);
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (blocks, is_blocked) = tokio::sync::oneshot::channel();
    let reader = slow.clone();
    tokio::spawn(
        async move { reader.read_stale(move |_| (blocks.send(()), released.recv())).await },
    );
    is_blocked.await.unwrap();

    let mut count = 0;
    for _ in 0..3 {
        switch.set(true);
        let log_start = async |node: &Raft<List>| node.status().await.unwrap().log_start.index;
        fill(writer, 10).await;
        count += 10;
        let missed = writer.status().await.unwrap().last.index;
        while log_start(writer).await < missed {
            fill(writer, 10).await;
            count += 10;
        }
        switch.set(false);
        eventually("the log is reset to a snapshot", || async {
            let status = slow.status().await.unwrap();
            (missed <= status.log_start.index && status.last.index <= status.durable_index)
                .then_some(())
        })
        .await;
    }
    drop(release);
    assert_eq!(slow.read(|list| list.0.len()).await.unwrap(), count);
    eventually("the restored snapshots are removed", || async {
        let dir = cluster.data_dir(slow.identity().id.get()).join("snapshot");
        (fs::read_dir(dir).unwrap().count() <= 2).then_some(())
    })
    .await;
}

/// A full disk postpones the restore. The node keeps its old state and serves stale reads from it,
/// and restores the snapshot once space is available.
#[tokio::test]
async fn a_snapshot_waits_for_space() {
    let cluster = Cluster::new(3);
    let start = async |id: u64, machine: &Durable| start_persistent(&cluster, id, machine).await;
    let (_nodes, id, machine) = leave_one_behind(&cluster).await;
    let machine = &machine;

    machine.1.store(true, Ordering::Relaxed);
    let back = eventually("the node starts", || start(id, machine)).await;
    eventually("the snapshot is received", || async {
        (Index(100) < back.status().await.unwrap().log_start.index).then_some(())
    })
    .await;
    let len = |machine: &Durable| machine.0.lock().unwrap().1.len();
    assert!(back.read_stale(len).await.unwrap() < 400, "stale reads use the old state");
    assert!(back.status().await.unwrap().is_storage_full);
    // A proposal that commits but cannot be applied locally must not block its caller indefinitely.
    let unknown = back.propose("x").await.unwrap_err();
    assert!(matches!(unknown, ProposeError::Unknown { .. }), "{unknown:?}");

    // After a restart, the log starts after the state machine's applied index, and the disk is
    // still full.
    back.shutdown().await.unwrap();
    let back = eventually("the node starts", || start(id, machine)).await;
    assert!(back.status().await.unwrap().needs_snapshot.is_some());
    let refused = back.read_stale(len).await.unwrap_err();
    assert!(matches!(refused, ReadError::Rejected(Rejection::NoState)), "{refused}");
    eventually("the snapshot is received again", || async {
        back.status().await.unwrap().is_storage_full.then_some(())
    })
    .await;
    let refused = back.read_stale(len).await.unwrap_err();
    assert!(matches!(refused, ReadError::Rejected(Rejection::NoState)), "{refused}");
    machine.1.store(false, Ordering::Relaxed);
    eventually("the follower has caught up", || async {
        (back.read_stale(len).await.ok() == Some(401)).then_some(())
    })
    .await;
    back.shutdown().await.unwrap();
}

async fn start_persistent(cluster: &Cluster, id: u64, machine: &Durable) -> Option<Raft<Durable>> {
    let compaction =
        Compaction { snapshot_after_bytes: 100_000, keep_bytes: 0, slow_follower_bytes_max: 1 };
    let builder = Raft::builder(id, machine.clone())
        .data_dir(cluster.data_dir(id))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .compaction(compaction)
        .request_timeout(Duration::from_secs(2))
        .tune(quick)
        .tune(|config| (config.purge_entries_min, config.log_keep_bytes) = (10, 0));
    builder.start().await.ok()
}

/// Stops one of three persistent nodes, and purges the entries that it needs. Returns the running
/// nodes, and the ID and the state machine of the stopped one.
async fn leave_one_behind(cluster: &Cluster) -> (Vec<Raft<Durable>>, u64, Durable) {
    let machines = [Durable::default(), Durable::default(), Durable::default()];
    let mut nodes = Vec::new();
    for (id, machine) in (1..).zip(&machines) {
        nodes.push(start_persistent(cluster, id, machine).await.unwrap());
    }
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = away.identity().id.get();
    away.shutdown().await.unwrap();
    let at = leader(&nodes).await;
    for _ in 0..400 {
        nodes[at].propose(vec![7; 4000]).await.unwrap();
    }
    eventually("the log is purged", || async {
        (Index(100) < nodes[at].status().await.unwrap().log_start.index).then_some(())
    })
    .await;
    (nodes, id, machines[usize::try_from(id).unwrap() - 1].clone())
}

fn snapshot_files(cluster: &Cluster, id: u64) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.data_dir(id).join("snapshot")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "snap")).collect()
}

#[tokio::test]
async fn an_idle_leader_replaces_a_corrupt_snapshot() {
    let cluster = Cluster::new(3);
    let (nodes, id, machine) = leave_one_behind(&cluster).await;
    let node = &nodes[leader(&nodes).await];
    node.snapshot_now().await.unwrap();
    let path = snapshot_files(&cluster, node.identity().id.get()).pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();

    let _back = eventually("the node starts", || start_persistent(&cluster, id, &machine)).await;
    eventually("the follower has caught up", || async {
        (machine.0.lock().unwrap().1.len() == 400).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_persistent_machine_keeps_no_snapshot_that_the_log_has_passed() {
    let cluster = Cluster::new(3);
    let (mut nodes, id, machine) = leave_one_behind(&cluster).await;
    nodes.push(eventually("the node starts", || start_persistent(&cluster, id, &machine)).await);
    eventually("the follower has caught up", || async {
        (machine.0.lock().unwrap().1.len() == 400).then_some(())
    })
    .await;
    let count = || (1..=3).map(|id| snapshot_files(&cluster, id).len()).sum::<usize>();
    assert_ne!(count(), 0);
    eventually("the snapshots are removed", || async {
        for _ in 0..10 {
            drop(nodes[0].propose(vec![7; 4000]).await);
        }
        (count() == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_full_disk_frees_the_snapshot_of_a_persistent_machine() {
    let (cluster, machine) = (Cluster::new(1), Durable::default());
    let node = start_persistent(&cluster, 1, &machine).await.unwrap();
    node.propose("one").await.unwrap();
    let first = node.snapshot_now().await.unwrap();
    assert_eq!(snapshot_files(&cluster, 1).len(), 1);
    machine.1.store(true, Ordering::Relaxed);
    eventually("the snapshot is removed", || async {
        snapshot_files(&cluster, 1).is_empty().then_some(())
    })
    .await;

    machine.1.store(false, Ordering::Relaxed);
    eventually("the disk has space", || async {
        (!node.status().await.unwrap().is_storage_full).then_some(())
    })
    .await;
    assert_eq!(node.snapshot_now().await.unwrap(), first);
    assert_eq!(snapshot_files(&cluster, 1).len(), 1);
}
