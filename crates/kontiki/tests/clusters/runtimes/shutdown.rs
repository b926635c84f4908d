//! A shutdown does not wait for a snapshot or a restore, and loses nothing by canceling them.
//! Neither does the end of the tokio runtime.

use std::{io, path::Path, time::Duration};

use kontiki::{Command, Compaction, Disk, EntryId, Index, Raft, StateMachine};
use tokio::time::timeout;

use super::{ByteMap, Cluster, Machine, PersistentMap, Runtime, Setup, table};
use crate::support::{
    eventually,
    runtimes::{DATA_DIR, gates::Gate},
};

const VALUES: u32 = 8;
const VALUE_BYTES: usize = 512 << 10;

/// Snapshot files are written and read in chunks of 1 MiB, and the one at the gate completes.
const CANCELED_BYTES_MAX: usize = 2 << 20;

table!(a_shutdown_cancels_a_snapshot, a_shutdown_cancels_a_restore);

async fn fill<M: Machine>(cluster: &Cluster<M>) {
    for key in 0..VALUES {
        cluster.put(1, key, VALUE_BYTES).await.unwrap();
    }
}

/// Shuts member `id` down while it waits at `gate`, and opens the gate once its node has stopped.
async fn shut_down_at<M: Machine>(cluster: &mut Cluster<M>, id: u64, gate: &Gate) {
    gate.wait_for_arrival().await;
    let mut roles = cluster.raft(id).watch();
    let open = async {
        while roles.changed().await.is_ok() {}
        gate.open();
    };
    tokio::join!(cluster.take(id).unwrap().shutdown(), open);
    assert!(gate.bytes() < CANCELED_BYTES_MAX, "the shutdown waited for {} bytes", gate.bytes());
}

async fn a_shutdown_cancels_a_snapshot<M: Machine>(runtime: Runtime) {
    let mut cluster = Cluster::<M>::start(Setup::new(runtime)).await;
    fill(&cluster).await;
    let sizes = cluster.sizes(1).await;
    let gates = cluster.gates(1).clone();
    gates.snapshot.close();
    let raft = cluster.raft(1);
    let (snapshot, ()) =
        tokio::join!(raft.snapshot_now(), shut_down_at(&mut cluster, 1, &gates.snapshot));
    snapshot.unwrap_err();
    assert_has_no_snapshot(&cluster);

    cluster.restart(1).await;
    assert_eq!(cluster.sizes(1).await, sizes);
    cluster.raft(1).snapshot_now().await.unwrap();
}

fn assert_has_no_snapshot<M: Machine>(cluster: &Cluster<M>) {
    let mut files = cluster.disk(1).files();
    files.retain(|path| path.to_string_lossy().contains("snapshot"));
    assert!(files.is_empty(), "{files:?}");
}

async fn a_shutdown_cancels_a_restore<M: Machine>(runtime: Runtime) {
    let compaction =
        Compaction { keep_bytes: 0, slow_follower_bytes_max: 1, ..Compaction::default() };
    let setup = Setup { members: 3, compaction, ..Setup::new(runtime) };
    let mut cluster = Cluster::<M>::start(setup).await;
    cluster.put(3, VALUES, 10).await.unwrap();
    let last = cluster.raft(3).status().await.unwrap().last.index;
    cluster.stop(3).await;
    cluster.sizes(1).await;
    fill(&cluster).await;
    cluster.delete(1, VALUES).await.unwrap();
    for id in [1, 2] {
        purge_beyond(&cluster, id, Index(last.get() + u64::from(VALUES) / 2)).await;
    }

    let gates = cluster.gates(3).clone();
    gates.restore.close();
    cluster.restart(3).await;
    gates.restore.wait_for_arrival().await;
    // This entry must not be applied to the old state after the restore was canceled.
    cluster.put(1, VALUES + 1, 10).await.unwrap();
    shut_down_at(&mut cluster, 3, &gates.restore).await;
    let stored = M::open(cluster.disk(3)).unwrap();
    if stored.stored().is_some() {
        assert_eq!(stored.map().sizes(), [(VALUES, 10)].into());
    }

    cluster.disk(3).crash(0);
    cluster.restart(3).await;
    assert_eq!(cluster.sizes(3).await, cluster.sizes(1).await);
}

async fn purge_beyond<M: Machine>(cluster: &Cluster<M>, id: u64, index: Index) {
    let raft = cluster.raft(id);
    cluster.sizes(id).await;
    raft.snapshot_now().await.unwrap();
    eventually("the log is purged", || async {
        (index < raft.status().await.unwrap().log_start.index).then_some(())
    })
    .await;
}

fn tokio_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

async fn wait_until_unlocked<M: Machine>(cluster: &Cluster<M>) {
    let path = Path::new(DATA_DIR).join("LOCK");
    eventually("the directory is unlocked", || async { cluster.disk(1).lock(&path).ok() }).await;
}

#[test]
fn a_node_keeps_its_directory_locked_while_a_snapshot_outlives_the_runtime() {
    drop_the_runtime_during_a_snapshot(Runtime::Standalone);
}

#[test]
fn a_host_keeps_its_directory_locked_while_a_snapshot_outlives_the_runtime() {
    drop_the_runtime_during_a_snapshot(Runtime::Host);
}

fn drop_the_runtime_during_a_snapshot(runtime: Runtime) {
    let (mut cluster, sizes) = tokio_runtime().block_on(async {
        let cluster = Cluster::<ByteMap>::start(Setup::new(runtime)).await;
        fill(&cluster).await;
        let sizes = cluster.sizes(1).await;
        cluster.gates(1).snapshot.close();
        let raft = cluster.raft(1);
        tokio::spawn(async move { raft.snapshot_now().await });
        cluster.gates(1).snapshot.wait_for_arrival().await;
        (cluster, sizes)
    });
    tokio_runtime().block_on(async {
        let unlocked = timeout(Duration::from_millis(200), wait_until_unlocked(&cluster)).await;
        assert!(unlocked.is_err(), "the directory was unlocked during a write");
        let gate = &cluster.gates(1).snapshot;
        gate.open();
        wait_until_unlocked(&cluster).await;
        assert!(gate.bytes() < CANCELED_BYTES_MAX, "{} bytes were written", gate.bytes());
        assert_has_no_snapshot(&cluster);

        drop(cluster.take(1));
        cluster.restart(1).await;
        assert_eq!(cluster.sizes(1).await, sizes);
    });
}

#[test]
fn a_member_restarts_immediately_after_its_runtime_was_dropped() {
    for runtime in [Runtime::Standalone, Runtime::Host] {
        let start = Cluster::<PersistentMap>::start(Setup::new(runtime));
        let mut cluster = tokio_runtime().block_on(start);
        for key in 0..VALUES {
            drop(cluster.take(1));
            tokio_runtime().block_on(async {
                cluster.restart(1).await;
                assert_eq!(cluster.sizes(1).await.len(), key as usize);
                cluster.put(1, key, VALUE_BYTES).await.unwrap();
                timeout(Duration::ZERO, cluster.raft(1).snapshot_now()).await.ok();
            });
        }
    }
}

/// Takes a while for each command, of which no two fit into one batch.
struct Slow;

impl StateMachine for Slow {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {
        std::thread::sleep(Duration::from_millis(500));
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_end_of_the_runtime_does_not_wait_for_queued_commands() {
    let dir = tempfile::tempdir().unwrap();
    let start =
        || Raft::builder(1, Slow).data_dir(dir.path()).bootstrap([(1, "127.0.0.1:0")]).start();
    let _raft = tokio_runtime().block_on(async {
        let raft = start().await.unwrap();
        raft.read_barrier().await.unwrap();
        for _ in 0..16 {
            let last = raft.status().await.unwrap().last.index;
            let proposer = raft.clone();
            tokio::spawn(async move { proposer.propose(vec![0; 1 << 20]).await });
            eventually("the command is committed", || async {
                (last < raft.status().await.unwrap().commit_index).then_some(())
            })
            .await;
        }
        raft
    });
    tokio_runtime().block_on(start()).unwrap();
}
