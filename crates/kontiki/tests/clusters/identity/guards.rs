//! Lineages, scopes and the owners of persistent state machines.

use std::{
    fs, io,
    sync::{Arc, Mutex},
};

use kontiki::{
    Batch, ChannelTransport, Command, EntryId, Index, NodeId, Raft, StartError, StateMachine,
    StoreId,
    clock::BoxFuture,
    transport::{Inbox, Links, Local, Transport},
    with_causes,
};
use tokio::sync::oneshot;

use super::{founder, joiner, rebuild, start_all};
use crate::support::{Cluster, small_log};

#[tokio::test]
async fn all_members_keep_one_lineage() {
    let cluster = Cluster::new(3);
    let nodes = start_all(&cluster).await;
    for node in &nodes {
        node.execute(1).await.unwrap();
    }
    let lineage = nodes[0].lineage();
    assert!(lineage.is_some());
    for node in nodes {
        assert_eq!(node.lineage(), lineage);
        node.shutdown().await.unwrap();
    }
    assert_eq!(founder(&cluster, 2).start().await.unwrap().lineage(), lineage);
}

/// Passes on what the node gives to its transport.
#[derive(Debug)]
struct Revealing(oneshot::Sender<Local>);

impl Transport for Revealing {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        self.0.send(local.clone()).unwrap();
        Box::new(ChannelTransport::new()).start(local, inbox)
    }
}

/// A transport checks peers on the blocking pool, and cannot cancel that when it closes.
#[tokio::test]
async fn a_handshake_that_outlives_its_node_does_not_write_to_the_directory() {
    let cluster = Cluster::new(3);
    let (sender, local) = oneshot::channel();
    let node = founder(&cluster, 1).transport(Revealing(sender)).start().await.unwrap();
    let local = local.await.unwrap();
    node.shutdown().await.unwrap();
    _ = local.check_peer(&local.membership, NodeId(2), StoreId(2));
    assert!(!cluster.data_dir(1).join("peers").exists());
}

#[tokio::test]
async fn a_directory_starts_only_in_its_scope() {
    let cluster = Cluster::new(1);
    let start = async |scope: &str, previous: &str| {
        let node = founder(&cluster, 1).scope(scope).previous_scope(previous).start().await?;
        node.execute(1).await.unwrap();
        node.shutdown().await.unwrap();
        Ok::<_, StartError>(())
    };
    start("", "").await.unwrap();
    start("production", "").await.unwrap();
    for (scope, previous) in [("staging", ""), ("", ""), ("staging", "other")] {
        let error = start(scope, previous).await.unwrap_err();
        assert!(matches!(&error, StartError::Scope { recorded, .. } if recorded == "production"));
    }
    start("moved", "production").await.unwrap();
    start("production", "").await.unwrap_err();
    rebuild(&cluster.data_dir(1));
    let rebuilt = joiner(&cluster.data_dir(1), &cluster.members[0].1, &[]).scope("drill");
    assert_eq!(rebuilt.start().await.unwrap().execute(1).await.unwrap().0, 4);
}

#[tokio::test]
async fn a_corrupt_lineage_file_is_reported_and_may_be_deleted() {
    let cluster = Cluster::new(1);
    let node = founder(&cluster, 1).start().await.unwrap();
    node.execute(1).await.unwrap();
    node.shutdown().await.unwrap();
    let file = cluster.data_dir(1).join("lineage");
    fs::write(&file, "corrupt").unwrap();
    let error = with_causes(&founder(&cluster, 1).start().await.unwrap_err());
    assert!(error.starts_with("cannot use the lineage file"), "{error}");
    fs::remove_file(file).unwrap();
    assert_eq!(founder(&cluster, 1).start().await.unwrap().execute(1).await.unwrap().0, 2);
}

/// Outlives its node, as a database file does.
#[derive(Clone, Default)]
pub(super) struct Database(Arc<Mutex<(Index, Option<StoreId>)>>);

impl StateMachine for Database {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {}

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        self.0.lock().unwrap().0 = batch.upto.index;
        batch.commands.iter().for_each(|_| respond(()));
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, at: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        self.0.lock().unwrap().0 = at.index;
        Ok(())
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(self.0.lock().unwrap().0)
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(self.0.lock().unwrap().1)
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        self.0.lock().unwrap().1 = Some(owner);
        Ok(())
    }
}

/// Applies one command to `database`, with the log of `cluster`.
pub(super) async fn write_once(cluster: &Cluster, database: &Database) -> Result<(), StartError> {
    let builder = Raft::builder(1, database.clone()).data_dir(cluster.data_dir(1));
    let node = builder.bootstrap(cluster.members.clone()).log_options(small_log()).start().await?;
    node.propose("x").await.unwrap();
    node.shutdown().await.unwrap();
    Ok(())
}

#[tokio::test]
async fn another_clusters_database_is_rejected_and_an_unmarked_one_is_adopted() {
    let clusters = [Cluster::new(1), Cluster::new(1)];
    let databases = [Database::default(), Database::default()];
    for (cluster, database) in clusters.iter().zip(&databases) {
        write_once(cluster, database).await.unwrap();
    }
    let before = *databases[1].0.lock().unwrap();
    let error = write_once(&clusters[0], &databases[1]).await.unwrap_err();
    assert!(matches!(error, StartError::ForeignState { .. }), "{error}");
    assert_eq!(*databases[1].0.lock().unwrap(), before);

    databases[1].0.lock().unwrap().1 = None;
    write_once(&clusters[1], &databases[1]).await.unwrap();
    assert_eq!(databases[1].0.lock().unwrap().1, before.1);
}

#[tokio::test]
async fn a_restore_takes_over_an_empty_database_that_has_an_owner() {
    let cluster = Cluster::new(1);
    let builder = |database, number| {
        let builder = Raft::builder(1, database).data_dir(cluster.data_dir(number));
        builder.bootstrap(cluster.members.clone()).log_options(small_log())
    };
    let source = builder(Database::default(), 1).start().await.unwrap();
    source.propose("x").await.unwrap();
    let path = cluster.dir.path().join("backup");
    source.backup(fs::File::create(&path).unwrap()).await.unwrap();
    source.shutdown().await.unwrap();

    let marked = Database(Arc::new(Mutex::new((Index::ZERO, Some(StoreId(7))))));
    let restore = builder(marked.clone(), 2).restore(fs::File::open(path).unwrap());
    let restored = restore.start().await.unwrap();
    assert_eq!(marked.0.lock().unwrap().1, Some(restored.identity().store));
}
