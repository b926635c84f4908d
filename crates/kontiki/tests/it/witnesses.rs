//! Tests clusters of two data nodes and a witness, with real sockets and files.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki::{
    Builder, Change, ChangeSet, Disk, ForceRequest, LogError, LogOptions, NodeId, ProposeError,
    Raft, ReadError, RealDisk, Rejection, StartError, Witness, force_single_member,
};

use crate::support::{
    Cluster, List, WAIT_LIMIT, eventually, free_address, leader, quick, small_log,
};

fn witness_in(dir: &Path) -> Builder<Witness> {
    Raft::witness().data_dir(dir).log_options(small_log()).tune(quick)
}

fn founding_witness(cluster: &Cluster) -> Builder<Witness> {
    witness_in(&cluster.data_dir(3)).bootstrap(cluster.members.clone()).bootstrap_witness(3)
}

fn contains(path: &Path, text: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(files) => files.flatten().any(|file| contains(&file.path(), text)),
        Err(_) => fs::read(path).unwrap().windows(text.len()).any(|it| it == text),
    }
}

/// Waits until the leader has caught every member up.
async fn until_redundant(nodes: &[Raft<List>]) {
    eventually("normal mode", || async {
        let status = nodes[leader(nodes).await].status().await.unwrap();
        let is_current = status.progress.iter().all(|it| it.match_index == status.last.index);
        (is_current && !status.redundancy.is_degraded).then_some(())
    })
    .await;
}

/// Checks that `node` does not acknowledge a proposal while `leader` detects a failed follower.
pub(crate) async fn propose_during_failure(node: &Raft<List>, leader: &Raft<List>) -> ProposeError {
    // This covers several election timeouts. A slow machine can only hide a failure.
    let deadline = Instant::now() + Duration::from_secs(2);
    let error = node.propose_until("in flight", deadline).await.unwrap_err();
    eventually("the failure is detected", || async {
        leader.status().await.unwrap().redundancy.is_degraded.then_some(())
    })
    .await;
    error
}

#[tokio::test]
async fn either_data_node_continues_with_a_witness_that_stores_no_commands() {
    let cluster = Cluster::new(3);
    let start = async |id| cluster.builder(id).bootstrap_witness(3).start().await.unwrap();
    let witness = founding_witness(&cluster).start().await.unwrap();
    let mut nodes = vec![start(1).await, start(2).await];
    for id in [1, 2] {
        until_redundant(&nodes).await;
        nodes.remove(0).shutdown().await.unwrap();
        nodes[0].propose("secret").await.unwrap();
        let redundancy = nodes[0].status().await.unwrap().redundancy;
        assert!(redundancy.is_single_copy && 0 < redundancy.single_copy_entries, "{redundancy:?}");
        nodes.push(start(id).await);
    }
    assert_eq!(nodes[1].read(|list| list.0.len()).await.unwrap(), 2);
    let error = witness.propose("x").await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NotLeader { .. })), "{error}");
    let error = witness.read_stale(|_| ()).await.unwrap_err();
    assert!(matches!(error, ReadError::Rejected(Rejection::NotLeader { .. })), "{error}");
    witness.shutdown().await.unwrap();
    nodes.remove(0).shutdown().await.unwrap();
    assert!(contains(&cluster.data_dir(1), b"secret"));
    assert!(!contains(&cluster.data_dir(3), b"secret"));
}

#[tokio::test]
async fn a_witness_is_added_replaced_and_removed() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all().await;
    nodes[0].propose("x").await.unwrap();
    let join = async |id, address: &str, change| {
        let builder = witness_in(&cluster.data_dir(id)).listen(address);
        let (witness, changed) = tokio::join!(
            builder.join([cluster.members[0].1.clone()]).start(),
            nodes[0].change_membership_and_wait(ChangeSet::one(change), WAIT_LIMIT),
        );
        let membership = changed.unwrap();
        assert!(membership.voters().eq([1, 2, id].map(NodeId)));
        assert!(membership.is_witness(NodeId(id)));
        witness.unwrap()
    };
    let (first, second) = (free_address(), free_address());
    join(3, &first, Change::add_witness(&*first)).await.shutdown().await.unwrap();
    let witness = join(4, &second, Change::replace_with_witness(NodeId(3), &*second)).await;
    nodes[0].change_membership(ChangeSet::one(Change::Remove(NodeId(4)))).await.unwrap();
    tokio::time::timeout(WAIT_LIMIT, witness.removed()).await.unwrap().unwrap();
}

#[tokio::test]
async fn no_single_copy_is_acknowledged_if_two_are_required() {
    let cluster = Cluster::new(3);
    let builder = |id| cluster.builder(id).bootstrap_witness(3).require_two_copies();
    let _witness = founding_witness(&cluster).start().await.unwrap();
    let mut nodes = vec![builder(1).start().await.unwrap(), builder(2).start().await.unwrap()];
    until_redundant(&nodes).await;
    nodes.remove(1 - leader(&nodes).await).shutdown().await.unwrap();
    // The leader may accept this one, because it has not noticed the failure yet.
    propose_during_failure(&nodes[0], &nodes[0]).await;
    let error = nodes[0].propose("later").await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NoQuorum)), "{error}");
    nodes[0].read_barrier().await.unwrap();
}

#[tokio::test]
async fn the_directory_of_a_witness_never_becomes_a_data_node() {
    let cluster = Cluster::new(3);
    founding_witness(&cluster).start().await.unwrap().shutdown().await.unwrap();
    let error = cluster.builder(3).bootstrap_witness(3).start().await.unwrap_err();
    assert!(matches!(error, StartError::Setting { .. }), "{error}");
    let error = cluster.builder(3).start().await.unwrap_err();
    assert!(matches!(error, StartError::Log(_)), "{error}");

    let (disk, log): (Arc<dyn Disk>, _) = (Arc::new(RealDisk), LogOptions::default());
    let request = ForceRequest { cluster: 7, address: None, accept_loss: true, applied: None, log };
    let error = force_single_member(&disk, &cluster.data_dir(3), &request).unwrap_err();
    assert!(matches!(error, LogError::Witness { .. }), "{error}");
}
