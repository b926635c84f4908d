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

struct Control {
    durable: Arc<AtomicU64>,
    has_blocked: Arc<Notify>,
    /// Dropped to unblock the state machine for good.
    release: mpsc::Sender<()>,
}

fn blocking() -> (Blocking, Control) {
    let (durable, has_blocked) = (Arc::new(AtomicU64::new(0)), Arc::new(Notify::new()));
    let (release, released) = mpsc::channel();
    let machine = Blocking {
        durable: Arc::clone(&durable),
        has_blocked: Arc::clone(&has_blocked),
        release: Mutex::new(released),
    };
    (machine, Control { durable, has_blocked, release })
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
        .tune(|config| (config.unapplied_bytes_max, config.log_cache_bytes_max) = (1 << 20, 0))
        .start()
        .await
        .unwrap()
}

/// Fills several segments, and returns the last index.
async fn fill<S: StateMachine>(node: &Raft<S>) -> Index {
    let mut last = Index::ZERO;
    for _ in 0..100 {
        last = node.propose(vec![0; 64 << 10]).await.unwrap().at.index;
    }
    last
}

/// Makes the entries up to `last` durable once the machine has blocked, and waits for a purge.
async fn flush_while_blocked(node: &Raft<Blocking>, control: Control, last: Index) {
    control.has_blocked.notified().await;
    assert_eq!(node.status().await.unwrap().log_start.index, Index::ZERO);
    control.durable.store(last.get(), Ordering::Relaxed);
    eventually("the log is purged", || async {
        node.report_durable(last).unwrap();
        (Index(50) < node.status().await.unwrap().log_start.index).then_some(())
    })
    .await;
    drop(control.release);
}

#[tokio::test]
async fn the_log_is_purged_while_the_state_machine_is_blocked() {
    let cluster = Cluster::new(1);
    let (machine, control) = blocking();
    let node = start(&cluster, machine).await;
    let last = fill(&node).await;
    let (blocked, ()) = tokio::join!(node.propose(""), flush_while_blocked(&node, control, last));
    blocked.unwrap();
    node.shutdown().await.unwrap();
}

/// The entries are not in the cache, so the state machine gets them as ranges of the log.
#[tokio::test]
async fn the_log_is_purged_while_the_state_machine_is_blocked_in_a_backlog() {
    let cluster = Cluster::new(1);
    let (machine, control) = blocking();
    drop(control);
    let node = start(&cluster, machine).await;
    let last = fill(&node).await;
    node.propose("").await.unwrap();
    fill(&node).await; // the last entries may get a range of their own
    node.shutdown().await.unwrap();

    let (machine, control) = blocking();
    let node = start(&cluster, machine).await;
    flush_while_blocked(&node, control, last).await;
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
