//! Client sessions in the transactions of a persistent, async state machine.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use kontiki::{
    Batch, Compaction, EntryId, Index,
    session::{SessionBatch, SessionRows},
    state::{AsyncStateMachine, BlockOn},
    testing::Cluster,
    with_causes,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Tables {
    count: u64,
    applied: u64,
    sessions: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A database that outlives its node.
#[derive(Clone, Default)]
struct Database {
    committed: Arc<Mutex<Tables>>,
    omits_sessions_from_snapshots: bool,
}

impl Database {
    fn begin(&self) -> Tables {
        self.committed.lock().unwrap().clone()
    }

    /// Like a real client, this needs the runtime to make progress.
    async fn commit(&self, tables: Tables) -> io::Result<()> {
        let committed = Arc::clone(&self.committed);
        Ok(tokio::spawn(async move { *committed.lock().unwrap() = tables }).await?)
    }
}

impl AsyncStateMachine for Database {
    type Response = u64;
    type Snapshot = Vec<u8>;

    async fn apply_batch(&mut self, batch: Batch<'_>) -> io::Result<Vec<u64>> {
        let before = self.begin();
        let count = before.count + batch.commands.len() as u64;
        let responses = (before.count + 1..=count).collect();
        self.commit(Tables { count, applied: batch.upto.index.get(), ..before }).await?;
        Ok(responses)
    }

    async fn apply_with_sessions(&mut self, batch: SessionBatch<'_, u64>) -> io::Result<()> {
        let mut tables = Tables { applied: batch.upto().index.get(), ..self.begin() };
        let changes = batch.run_async(async |_| {
            tables.count += 1;
            Ok(tables.count)
        });
        for (key, value) in changes.await? {
            match value {
                Some(value) => tables.sessions.insert(key, value),
                None => tables.sessions.remove(&key),
            };
        }
        self.commit(tables).await
    }

    async fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(Some(self.begin().sessions.into_iter().collect()))
    }

    async fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        let mut tables = self.begin();
        tables.sessions.retain(|_, _| !self.omits_sessions_from_snapshots);
        rmp_serde::to_vec(&tables).map_err(io::Error::other)
    }

    async fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.commit(rmp_serde::from_read(from).map_err(io::Error::other)?).await
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.begin().applied))
    }
}

async fn start(omits_sessions_from_snapshots: bool) -> Cluster<BlockOn<Database>> {
    let databases =
        [(); 3].map(|()| Database { omits_sessions_from_snapshots, ..Database::default() });
    let compaction = Compaction { keep_bytes: 0, slow_follower_bytes_max: 0, ..<_>::default() };
    let machine = move |id| BlockOn(databases[usize::try_from(id - 1).unwrap()].clone());
    Cluster::configured(3, machine, move |builder| builder.sessions().compaction(compaction)).await
}

/// Applies commands until node 3 can only catch up with a snapshot. Returns the first of them.
async fn leave_node_3_behind(cluster: &mut Cluster<BlockOn<Database>>) -> kontiki::NumberedCommand {
    cluster.stop(3).await;
    let leader = cluster.node(cluster.leader().await);
    let session = leader.session().await.unwrap();
    let first = session.number("first");
    assert_eq!(leader.propose_numbered(&first).await.unwrap().response, 1);
    while leader.status().await.unwrap().log_start.index < Index(5) {
        session.propose(vec![0; 100_000]).await.unwrap();
    }
    cluster.restart(3).await;
    first
}

#[tokio::test]
async fn duplicates_are_detected_after_a_restart_and_after_a_snapshot_transfer() {
    let mut cluster = start(false).await;
    let first = leave_node_3_behind(&mut cluster).await;
    let count = cluster.node(1).read(|it| it.0.begin().count).await.unwrap();
    for id in [3, 1, 2, 3] {
        assert_eq!(cluster.node(id).propose_numbered(&first).await.unwrap().response, 1);
        cluster.restart(id).await;
    }
    assert_eq!(
        cluster.node(cluster.leader().await).propose("plain").await.unwrap().response,
        count + 1
    );
}

#[tokio::test]
async fn a_snapshot_without_the_session_rows_stops_the_receiver() {
    let mut cluster = start(true).await;
    leave_node_3_behind(&mut cluster).await;
    let fault = with_causes(&cluster.node(3).stopped().await);
    assert!(fault.contains("include the rows"), "{fault}");
}

#[tokio::test]
async fn an_async_state_machine_applies_plain_batches() {
    let cluster = Cluster::new(1, BlockOn::<Database>::default).await;
    let applied = cluster.node(1).propose_many(["a", "b"]).await;
    assert_eq!(applied.into_iter().map(|it| it.unwrap().response).collect::<Vec<_>>(), [1, 2]);
}
