//! Tests client sessions over real sockets: a retried command is applied once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, Compaction, Raft, Rejection, SessionError, StartError,
    session::SessionLimits,
};

use crate::{
    faults::Durable,
    support::{
        Cluster, List, WAIT_LIMIT, by_majority, eventually, free_address, leader, quick,
        until_applied,
    },
};

fn with_sessions(cluster: &Cluster, id: u64) -> Builder<List> {
    cluster
        .builder(id)
        .sessions()
        .compaction(Compaction { snapshot_after_bytes: 50_000, ..Compaction::default() })
}

/// The leadership is transferred repeatedly while a client retries until it gets a response.
#[tokio::test]
async fn a_session_command_is_applied_once_across_leader_changes() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(with_sessions(&cluster, id).start().await.unwrap());
    }
    leader(&nodes).await;
    let session = nodes[0].session().await.unwrap().with_timeout(Duration::from_secs(60));
    let is_transferring = Arc::new(AtomicBool::new(true));
    let client = {
        let is_transferring = Arc::clone(&is_transferring);
        // The client uses any running node.
        let through = nodes.iter().map(|node| session.through(node.clone())).collect::<Vec<_>>();
        drop(session);
        tokio::spawn(async move {
            let mut at = 0;
            let mut count = 0u32;
            while count < 300 || is_transferring.load(Ordering::Relaxed) {
                let command = format!("{count:06} {}", "x".repeat(1000));
                // The session retries internally. Switch nodes only if this one has stopped.
                loop {
                    match through[at % 3].propose(command.clone()).await {
                        Ok(_) => break,
                        Err(SessionError::Stopped(_)) => at += 1,
                        Err(error) => panic!("{count}: {error:?}"),
                    }
                }
                count += 1;
            }
            count
        })
    };
    for count in [50, 125, 200] {
        until_applied(&nodes[0], count).await;
        eventually("the leadership is transferred", || async {
            nodes[leader(&nodes).await].transfer_leadership(None).await.ok()
        })
        .await;
    }
    is_transferring.store(false, Ordering::Relaxed);
    let count = client.await.unwrap();
    for node in &nodes {
        let list = node.read(|list| list.0.clone()).await.unwrap();
        let numbers: Vec<u32> =
            list.iter().map(|c| std::str::from_utf8(&c[..6]).unwrap().parse().unwrap()).collect();
        assert_eq!(numbers, (0..count).collect::<Vec<_>>());
    }
}

/// The limits are part of the cluster's identity, because a node with different limits would evict
/// different sessions.
#[tokio::test]
async fn session_limits_are_fixed_at_bootstrap() {
    let cluster = Cluster::new(1);
    let limits = SessionLimits { session_count_max: 1, ..SessionLimits::default() };
    let node = with_sessions(&cluster, 1).session_limits(limits).start().await.unwrap();
    let first = node.clone().with_timeout(WAIT_LIMIT).session().await.unwrap();
    let second = node.session().await.unwrap();
    let expired = first.propose("x").await;
    assert!(matches!(expired, Err(SessionError::Expired)), "{expired:?}");
    second.propose("y").await.unwrap();
    node.shutdown().await.unwrap();

    let other = with_sessions(&cluster, 1).start().await;
    assert!(matches!(other, Err(StartError::Log(_))), "{other:?}");
}

/// The session table is replicated, so a joining node's own limits are ignored. This holds whether
/// it replays the entire log or starts from a snapshot.
#[tokio::test]
async fn a_joiner_uses_the_clusters_session_limits() {
    let cluster = Cluster::new(1);
    let limits = SessionLimits { session_count_max: 1, ..SessionLimits::default() };
    let compaction = Compaction { keep_bytes: 0, ..Compaction::default() };
    let with_limits = with_sessions(&cluster, 1).session_limits(limits).compaction(compaction);
    let node = with_limits.start().await.unwrap();
    let expired = node.clone().with_timeout(WAIT_LIMIT).session().await.unwrap();
    for (name, others) in [("second", SessionLimits::default()), ("third", LARGE)] {
        let address = free_address();
        let (to, context) = ((*address).into(), Bytes::new());
        let add = Change::AddLearner { address: to, context, auto_promote: false };
        node.change_membership(ChangeSet::one(add)).await.unwrap();
        let joiner = Raft::joiner(List::default())
            .data_dir(cluster.dir.path().join(name))
            .listen(address)
            .join([cluster.members[0].1.clone()])
            .sessions()
            .session_limits(others)
            .tune(quick);
        let joined = joiner.start().await.unwrap();
        let newest = joined.clone().with_timeout(WAIT_LIMIT).session().await.unwrap();
        for through in [&node, &joined] {
            let refused = expired.through(through.clone()).propose("x").await;
            assert!(matches!(refused, Err(SessionError::Expired)), "{name}: {refused:?}");
        }
        newest.propose(name).await.unwrap();
        let list = node.read(|list| list.0.clone()).await.unwrap();
        assert_eq!(joined.read(|list| list.0.clone()).await.unwrap(), list);
        node.snapshot_now().await.unwrap();
    }
}

/// An eviction by size would depend on each node's encoding of the responses, and leave no entry.
#[tokio::test]
async fn an_eviction_is_an_entry_in_the_log() {
    let cluster = Cluster::new(1);
    let limits = SessionLimits { answer_bytes_max: 1, ..SessionLimits::default() };
    let node = with_sessions(&cluster, 1).session_limits(limits).start().await.unwrap();
    let session = node.session().await.unwrap();
    let applied = session.propose("first").await.unwrap();
    let mut status = node.watch_status().await.unwrap();
    let evicted = status.wait_for(|status| applied.at.index < status.applied_index);
    tokio::time::timeout(WAIT_LIMIT, evicted).await.expect("no entry follows").unwrap();
    assert!(matches!(session.propose("second").await, Err(SessionError::Expired)));
}

/// Higher than the limits of any cluster in these tests.
const LARGE: SessionLimits = SessionLimits { session_count_max: 9, answer_bytes_max: 1 << 30 };

/// Cached responses survive a restart, because snapshots include the session table.
#[tokio::test]
async fn the_session_table_is_restored_from_a_snapshot() {
    let cluster = Cluster::new(1);
    let node = with_sessions(&cluster, 1).start().await.unwrap();
    let session = node.session().await.unwrap();
    let first = session.propose("first").await.unwrap();
    node.snapshot_now().await.unwrap();
    node.shutdown().await.unwrap();

    let node = with_sessions(&cluster, 1).start().await.unwrap();
    let session = session.through(node.clone());
    let second = session.propose("second").await.unwrap();
    assert_eq!((first.response, second.response), (1, 2));
    session.close().await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 2);
}

#[tokio::test]
async fn sessions_are_rejected_if_unsupported() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let error = node.session().await.unwrap_err();
    assert!(matches!(error, SessionError::Off), "{error:?}");
    node.shutdown().await.unwrap();

    let durable = Raft::builder(1, Durable::default())
        .data_dir(cluster.data_dir(1))
        .bootstrap(cluster.members.clone())
        .sessions();
    let error = durable.start().await.unwrap_err();
    assert!(matches!(error, StartError::Setting { .. }), "{error:?}");
    assert!(error.to_string().contains("in-memory"), "{error}");
}

/// Proposes many commands concurrently, each with its own sequence number.
#[tokio::test]
async fn commands_of_one_session_can_run_concurrently() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(with_sessions(&cluster, id).start().await.unwrap());
    }
    leader(&nodes).await;
    let session = nodes[1].session().await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for count in 0..100u32 {
        let session = session.clone();
        tasks.spawn(async move { session.propose(count.to_string()).await.unwrap() });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    eventually("all nodes have applied the commands", || async {
        let len = nodes[2].read(|list| list.0.len()).await.ok()?;
        (len == 100).then_some(())
    })
    .await;
}

/// A node whose session setting differs from the cluster's gets an error, and does not stop the
/// other nodes.
#[tokio::test]
async fn a_leader_without_sessions_rejects_forwarded_session_commands() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=2 {
        nodes.push(cluster.builder(id).tune(by_majority).start().await.unwrap());
    }
    leader(&nodes).await;
    let odd = with_sessions(&cluster, 3).start().await.unwrap();
    let refused = odd.session().await.unwrap_err();
    let is_it = matches!(refused, SessionError::Rejected(Rejection::NoSessions));
    assert!(is_it, "{refused:?}");
    nodes[0].propose("and on").await.unwrap();
    assert_eq!(nodes[1].read(|list| list.0.len()).await.unwrap(), 1);
}
