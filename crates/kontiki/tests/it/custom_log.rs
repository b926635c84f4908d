//! Nodes with a custom log, with and without a data directory.

use kontiki::{
    Builder, Bytes, Change, ChangeSet, ChannelTransport, Compaction, IdentityRequest, LogFailure,
    LogStore, OpenedLog, Raft, storage::MemoryLog, testing::Cluster,
};

use crate::support::{List, WAIT_LIMIT, log::Log, quick};

/// Implements only the required method.
#[derive(Clone, Debug, Default)]
struct MinimalLog(MemoryLog);

impl LogStore for MinimalLog {
    fn open(self: Box<Self>, request: &IdentityRequest) -> Result<OpenedLog, LogFailure> {
        Box::new(self.0).open(request)
    }
}

fn alone() -> Builder<List> {
    Raft::builder(1, List::default()).bootstrap([(1, "n1")]).transport(ChannelTransport::new())
}

async fn joins_and_restarts(with_storage: impl Fn(Builder<List>) -> Builder<List>) {
    let network = ChannelTransport::new();
    let founder = alone().log_store(MemoryLog::new()).transport(network.clone()).tune(quick);
    let founder = founder.bootstrap_once().start().await.unwrap();
    let add =
        Change::AddLearner { address: "n2".into(), context: Bytes::new(), auto_promote: false };
    founder.change_membership(ChangeSet::one(add)).await.unwrap();
    for count in 1..=2 {
        let joiner = Raft::joiner(List::default()).listen("n2").join(["n1"]).tune(quick);
        let joiner = with_storage(joiner).transport(network.clone()).start().await.unwrap();
        founder.propose("command").await.unwrap();
        joiner.wait_until(move |list| list.0.len() == count).await.unwrap();
        let mut status = founder.watch_status().await.unwrap();
        status.wait_for(|it| it.membership.members[1].store.is_some()).await.unwrap();
        joiner.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_joiner_restarts_with_the_identity_in_its_log() {
    let log = MemoryLog::new();
    joins_and_restarts(|builder| builder.log_store(log.clone())).await;
}

#[tokio::test]
async fn a_joiner_restarts_with_the_identity_in_a_new_data_directory() {
    let (log, dir) = (MinimalLog::default(), tempfile::tempdir().unwrap());
    let dir = dir.path().join("does/not/exist");
    joins_and_restarts(|builder| builder.log_store(log.clone()).data_dir(&dir)).await;
}

#[tokio::test]
async fn a_memory_log_is_purged_without_a_data_directory() {
    let compaction = Compaction { snapshot_after_bytes: 1000, keep_bytes: 0, ..<_>::default() };
    let mut cluster =
        Cluster::configured(1, |_| List::default(), move |it| it.compaction(compaction)).await;
    for _ in 0..10 {
        cluster.node(1).propose(vec![0; 100_000]).await.unwrap();
    }
    let mut status = cluster.node(1).watch_status().await.unwrap();
    let purged = status.wait_for(|it| 0 < it.log_start.index.get());
    tokio::time::timeout(WAIT_LIMIT, purged).await.unwrap().unwrap();
    cluster.restart(1).await;
    assert_eq!(cluster.node(1).read(|list| list.0.len()).await.unwrap(), 10);
}

/// Snapshots in memory would lose the state of a durable log, so the log is never purged.
#[tokio::test]
async fn a_log_without_snapshot_storage_causes_a_warning() {
    let log = Log::capture();
    alone().log_store(MinimalLog::default()).start().await.unwrap();
    let output = log.to_string();
    assert!(output.contains("WARN") && output.contains("grow without bound"), "{output}");
}

#[tokio::test]
async fn two_nodes_cannot_share_a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let log = MemoryLog::new();
    let start = |log| alone().log_store(MinimalLog(log)).data_dir(dir.path()).start();
    let first = start(log.clone()).await.unwrap();
    let error = kontiki::with_causes(&start(MemoryLog::new()).await.unwrap_err());
    assert!(error.contains("another process is using this data directory"), "{error}");
    first.shutdown().await.unwrap();
    start(log).await.unwrap().propose("restarted").await.unwrap();
}
