//! Tests `Raft::report_durable`.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
};

use kontiki::{Command, EntryId, Index, Raft, StateMachine};
use tokio::sync::Notify;

use crate::support::{Cluster, List, eventually, quick, small_log};

/// Flushes in the background, and blocks on an empty command.
struct Blocking {
    durable: Arc<AtomicU64>,
    has_blocked: Arc<Notify>,
    release: Mutex<mpsc::Receiver<()>>,
}

impl StateMachine for Blocking {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        if command.data.is_empty() {
            self.has_blocked.notify_one();
            self.release.lock().unwrap().recv().unwrap_err();
        }
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        unreachable!("a single node receives no snapshot")
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.durable.load(Ordering::Relaxed)))
    }
}

async fn start<S: StateMachine>(cluster: &Cluster, machine: S) -> Raft<S> {
    Raft::builder(1, machine)
        .data_dir(cluster.data_dir(1))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .tune(quick)
        .tune(|config| (config.purge_entries_min, config.log_keep_bytes) = (10, 0))
        .start()
        .await
        .unwrap()
}

/// Fills several segments, and returns the last index.
async fn fill<S: StateMachine>(node: &Raft<S>) -> Index {
    let mut last = Index::ZERO;
    for _ in 0..100 {
        last = node.propose(vec![0; 4000]).await.unwrap().at.index;
    }
    last
}

#[tokio::test]
async fn the_log_is_purged_while_the_state_machine_is_blocked() {
    let cluster = Cluster::new(1);
    let (durable, has_blocked) = (Arc::new(AtomicU64::new(0)), Arc::new(Notify::new()));
    let (release, released) = mpsc::channel();
    let machine = Blocking {
        durable: Arc::clone(&durable),
        has_blocked: Arc::clone(&has_blocked),
        release: Mutex::new(released),
    };
    let node = start(&cluster, machine).await;
    let last = fill(&node).await;

    let flush = async {
        has_blocked.notified().await;
        assert_eq!(node.status().await.unwrap().log_start.index, Index::ZERO);
        durable.store(last.get(), Ordering::Relaxed);
        node.report_durable(last).unwrap();
        eventually("the log is purged", || async {
            (Index(50) < node.status().await.unwrap().log_start.index).then_some(())
        })
        .await;
        drop(release);
    };
    let (blocked, ()) = tokio::join!(node.propose(""), flush);
    blocked.unwrap();
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_report_does_not_purge_the_log_of_an_in_memory_state_machine() {
    let cluster = Cluster::new(1);
    let node = start(&cluster, List::default()).await;
    node.report_durable(fill(&node).await).unwrap();
    node.status().await.unwrap();
    node.shutdown().await.unwrap();

    let node = start(&cluster, List::default()).await;
    assert_eq!(node.status().await.unwrap().log_start.index, Index::ZERO);
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 100);
    node.shutdown().await.unwrap();
}
