//! Typed nodes across new releases, restarts, removals and rebuilt clusters.

use std::{fs, path::Path, sync::Arc, time::Duration};

use kontiki::{
    Builder, Change, ChangeSet, Disk, ExecuteError, ForceRequest, NodeId, NumberedCommand, Raft,
    RealDisk, Retry, SessionError, Typed, force_single_member, session::SessionLimits, testing,
    with_causes,
};
use tokio::time::timeout;

use crate::support::{Cluster, WAIT_LIMIT, quick, small_log, sum::Sum};

const LIMITS: SessionLimits = SessionLimits { session_count_max: 100, answer_bytes_max: 2_000 };

fn builder(cluster: &Cluster, id: u64, padding: usize) -> Builder<Typed<Sum>> {
    Raft::builder(id, Typed::new(Sum { sum: 0, padding }))
        .data_dir(cluster.data_dir(id))
        .bootstrap(cluster.members.clone())
        .session_limits(LIMITS)
        .log_options(small_log())
        .tune(quick)
}

/// Executes commands in 20 sessions, between those of one older session. Returns the first of them.
async fn fill_sessions(node: &Raft<Typed<Sum>>) -> NumberedCommand {
    node.execute(1).await.unwrap();
    let mut prepared = Vec::new();
    for _ in 0..20 {
        prepared.push(node.prepare(1).await.unwrap());
        node.execute_prepared(prepared.last().unwrap()).await.unwrap();
    }
    assert_eq!(node.execute(1).await.unwrap().0, 22);
    prepared.swap_remove(0)
}

fn is_expired<T>(result: &Result<T, ExecuteError>) -> bool {
    matches!(result, Err(ExecuteError::Session(SessionError::Expired)))
}

#[tokio::test]
async fn a_release_with_other_response_sizes_replays_the_same_commands() {
    for (before, after) in [(0, 500), (500, 0)] {
        let cluster = Cluster::new(1);
        let node = builder(&cluster, 1, before).start().await.unwrap();
        let oldest = fill_sessions(&node).await;
        assert_eq!(is_expired(&node.execute_prepared(&oldest).await), 0 < before);
        node.shutdown().await.unwrap();

        let node = builder(&cluster, 1, after).start().await.unwrap();
        assert_eq!(node.read(|it| it.sum).await.unwrap(), 22, "padding {before}, then {after}");
        assert!(before == 0 || is_expired(&node.execute_prepared(&oldest).await));
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

#[tokio::test]
async fn a_rebuilt_cluster_rejects_a_command_whose_session_id_it_has_assigned_again() {
    let cluster = Cluster::new(1);
    let node = builder(&cluster, 1, 0).start().await.unwrap();
    node.execute(1).await.unwrap();
    node.shutdown().await.unwrap();
    let survivor = cluster.dir.path().join("survivor");
    copy(&cluster.data_dir(1), &survivor);

    let (node, mut lost) = (builder(&cluster, 1, 0).start().await.unwrap(), Vec::new());
    for _ in 0..20 {
        lost.push(node.prepare(10).await.unwrap());
    }
    node.shutdown().await.unwrap();

    let (address, applied, log) = (None, None, small_log());
    let request = ForceRequest { cluster: 42, address, accept_loss: false, applied, log };
    force_single_member(&(Arc::new(RealDisk) as Arc<dyn Disk>), &survivor, &request).unwrap();
    let joiner = Raft::joiner(Typed::<Sum>::default()).data_dir(survivor).join([""; 0]);
    let node = joiner.listen(&cluster.members[0].1).log_options(small_log()).start().await.unwrap();
    // A session's ID is a log index, and the nodes' own entries leave gaps in both lists.
    let mut reopened = Vec::new();
    for _ in 0..10 {
        reopened.push(node.prepare(100).await.unwrap());
    }
    let twin = |new: &NumberedCommand| lost.iter().find(|it| it.session() == new.session());
    let new = reopened.into_iter().find(|new| twin(new).is_some()).expect("the IDs overlap");
    assert_eq!(node.execute_prepared(&new).await.unwrap().0, 101);

    let old = twin(&new).unwrap();
    assert_eq!((old.sequence(), new.sequence()), (1, 1));
    let old = NumberedCommand::from_bytes(old.to_bytes()).unwrap();
    assert!(is_expired(&node.execute_prepared(&old).await));
    assert_eq!(node.execute_prepared(&new).await.unwrap().0, 101);
}

#[tokio::test]
async fn a_removed_node_fails_without_retrying() {
    let cluster = testing::Cluster::new(3, Typed::<Sum>::default).await;
    let leader = cluster.leader().await;
    let (id, removed) = (leader % 3 + 1, cluster.node(leader % 3 + 1));
    removed.execute(1).await.unwrap();
    let removal = ChangeSet::one(Change::Remove(NodeId(id)));
    cluster.node(leader).change_membership(removal).await.unwrap();
    removed.removed().await.unwrap();
    let result =
        timeout(WAIT_LIMIT, removed.clone().with_timeout(Duration::MAX).execute(1)).await.unwrap();
    assert_eq!(result.unwrap_err().retry(), Retry::Elsewhere);
}

#[tokio::test]
async fn a_stale_read_after_a_restart_never_returns_an_earlier_state() {
    let configure = |it: Builder<_>| it.request_timeout(Duration::from_secs(3));
    let mut cluster = testing::Cluster::configured(2, |_| Typed::<Sum>::default(), configure).await;
    cluster.node(1).execute(5).await.unwrap();
    cluster.stop(2).await;
    cluster.restart(1).await;
    let error = cluster.node(1).read_stale(|it| it.sum).await.unwrap_err();
    assert_eq!(error.retry(), Retry::Safe, "{error}");

    cluster.restart(2).await;
    cluster.leader().await;
    assert_eq!(cluster.node(1).read_stale(|it| it.sum).await.unwrap(), 5);
    cluster.stop(2).await;
    assert_eq!(cluster.node(1).read_stale(|it| it.sum).await.unwrap(), 5, "it needs no quorum now");
}

#[tokio::test]
async fn an_edited_bootstrap_list_gets_advice_that_keeps_the_data() {
    let cluster = Cluster::new(2);
    let alone = builder(&cluster, 1, 0).bootstrap(cluster.members[..1].to_vec());
    alone.start().await.unwrap().shutdown().await.unwrap();
    let error = with_causes(&builder(&cluster, 1, 0).start().await.unwrap_err());
    assert!(error.contains("keep it and restore the settings of its first start"), "{error}");
}
