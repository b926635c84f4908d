//! Tests node startup, leadership, leadership transfer and shutdown.

use std::{
    fs, io,
    net::TcpListener,
    sync::{Arc, OnceLock, mpsc},
    thread,
};

use kontiki::{
    Batch, Bytes, Command, EntryId, Fault, ProposeError, Raft, Role, StateMachine, TransferError,
};
use tokio::{runtime::Handle, time::Instant};

use crate::support::{Cluster, WAIT_LIMIT, eventually, leader, small_log};

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// The threads of this process that belong to the node.
#[cfg(target_os = "linux")]
fn threads_of(id: u64) -> Vec<String> {
    let prefix = format!("kontiki-n{id}-");
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    // Ignore threads that exit during the scan.
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .filter(|name| name.starts_with(&prefix))
        .collect()
}

#[tokio::test]
async fn shutdown_releases_all_resources() {
    let mut cluster = Cluster::new(3);
    for (member, id) in cluster.members.iter_mut().zip([971, 972, 973]) {
        member.0 = id; // unique to this test, so the thread names identify its nodes
    }
    let tasks_before = Handle::current().metrics().num_alive_tasks();
    let nodes = cluster.start_all().await;
    nodes[0].propose("x").await.unwrap();
    #[cfg(target_os = "linux")]
    for &(id, _) in &cluster.members {
        assert!(!threads_of(id).is_empty());
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    for (id, address) in &cluster.members {
        // The threads were joined, so they have already exited.
        #[cfg(target_os = "linux")]
        assert_eq!(threads_of(*id), Vec::<String>::new());
        TcpListener::bind(address).unwrap();
        fs::File::open(cluster.data_dir(*id).join("LOCK")).unwrap().try_lock().unwrap();
    }
    eventually("no task is left", || async {
        (Handle::current().metrics().num_alive_tasks() <= tasks_before).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_node_stops_when_its_last_handle_is_dropped() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let other = node.clone();
    drop(node);
    other.propose("one handle is enough").await.unwrap();
    drop(other);
    cluster.start(1).await.propose("its directory is free").await.unwrap();
}

#[tokio::test]
async fn every_handle_reports_the_shutdown() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let other = node.clone();
    node.shutdown().await.unwrap();
    let error = other.propose("too late").await.unwrap_err();
    assert!(matches!(error, ProposeError::Stopped(Fault::Shutdown)), "{error:?}");
    assert!(other.status().await.is_err());
    assert!(matches!(other.stopped().await, Fault::Shutdown));
    other.shutdown().await.unwrap();
}

/// This happens if tests share a node, because each test has its own runtime.
#[test]
fn a_node_reports_that_its_runtime_has_ended() {
    let cluster = Cluster::new(1);
    let first = runtime();
    let node = first.block_on(cluster.start(1));
    drop(first);
    let error = runtime().block_on(node.propose("too late")).unwrap_err();
    assert!(matches!(error, ProposeError::Stopped(Fault::RuntimeEnded)), "{error:?}");
    assert!(matches!(runtime().block_on(node.stopped()), Fault::RuntimeEnded));
}

/// A state machine that sends a request to its own node from `apply`, and waits for the response.
#[derive(Debug, Default)]
struct Introspective(Arc<OnceLock<Raft<Self>>>);

impl StateMachine for Introspective {
    type Response = Vec<String>;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> Vec<String> {
        let node = self.0.get().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            vec![
                node.propose("one more").await.unwrap_err().to_string(),
                node.read(|_| ()).await.unwrap_err().to_string(),
                node.snapshot_now().await.unwrap_err().to_string(),
            ]
        })
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// The request would deadlock.
#[tokio::test]
async fn a_request_from_the_state_machine_fails_instead_of_deadlocking() {
    let cluster = Cluster::new(1);
    let own = Arc::new(OnceLock::new());
    let node = Raft::builder(1, Introspective(Arc::clone(&own)))
        .data_dir(cluster.data_dir(1))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .start()
        .await
        .unwrap();
    assert!(own.set(node.clone()).is_ok());
    let told = node.propose("look inside").await.unwrap().response;
    assert_eq!(told.len(), 3);
    for error in told {
        assert!(error.contains("must not wait for its own node"), "{error}");
    }
}

/// The ports are allocated before any node starts.
#[tokio::test]
async fn nodes_accept_bound_listeners() {
    let mut cluster = Cluster::new(3);
    let mut sockets = Vec::new();
    for (_, address) in &mut cluster.members {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        *address = socket.local_addr().unwrap().to_string();
        sockets.push(socket);
    }
    let mut nodes = Vec::new();
    for (id, socket) in (1..).zip(sockets) {
        nodes.push(cluster.builder(id).listener(socket).start().await.unwrap());
    }
    for node in &nodes {
        node.propose("x").await.unwrap();
    }
}

/// The election timeout is minutes long, so only a leadership transfer can produce a leader in
/// time.
#[tokio::test]
async fn a_leader_transfers_leadership_on_shutdown() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let patient = |config: &mut kontiki::Config| config.election_timeout = 20 * WAIT_LIMIT;
        nodes.push(cluster.builder(id).tune(patient).start().await.unwrap());
    }
    let first = 1;
    eventually("the campaign is won", || async {
        // A campaign is lost if the peers are not connected yet. The next one discards its votes,
        // so each must outlast their syncs.
        nodes[first].campaign().unwrap();
        let mut watch = nodes[first].watch();
        let won = watch.wait_for(|state| state.role == Role::Leader);
        tokio::time::timeout(WAIT_LIMIT / 10, won).await.ok().map(drop)
    })
    .await;
    nodes[first].propose("x").await.unwrap();
    let old = nodes.remove(first);
    let start = Instant::now();
    old.shutdown().await.unwrap();
    leader(&nodes).await;
    assert!(start.elapsed() < WAIT_LIMIT);
}

#[tokio::test]
async fn leadership_can_be_watched_and_transferred() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    let old = leader(&nodes).await;
    nodes[old].propose("x").await.unwrap();
    let target = (old + 1) % 3;
    let id = nodes[target].identity().id;
    let mut watch = nodes[target].watch();

    let follower = nodes[target].transfer_leadership(None).await;
    assert!(matches!(follower, Err(TransferError::NotLeader { .. })), "{follower:?}");
    assert_eq!(nodes[old].transfer_leadership(Some(id)).await.unwrap(), id);
    let leads = watch.wait_for(|state| state.role == Role::Leader);
    let state = *tokio::time::timeout(WAIT_LIMIT, leads).await.unwrap().unwrap();
    assert_eq!(state.leader, Some(id));
    nodes[old].propose("forwarded now").await.unwrap();
}

#[tokio::test]
async fn status_describes_the_node() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    let at = leader(&nodes).await;
    let applied = nodes[at].propose("x").await.unwrap();
    let status = nodes[at].status().await.unwrap();
    assert_eq!(status.soft_state.role, Role::Leader);
    assert!(applied.at.index <= status.applied_index);
    assert!(status.applied_index <= status.commit_index);
    assert_eq!(status.membership.members.len(), 3);
    assert_eq!(status.progress.len(), 2);
    assert_eq!(status.identity, nodes[at].identity());
}

/// Entries that are no longer in the leader's cache are read from its log.
#[tokio::test]
async fn a_lagging_follower_catches_up_from_the_stored_log() {
    let cluster = Cluster::new(3);
    let forgetful = |config: &mut kontiki::Config| {
        config.log_cache_bytes_max = 1000;
        config.append_bytes_max = 5000;
    };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.builder(id).tune(forgetful).start().await.unwrap());
    }
    let at = (leader(&nodes).await + 1) % 3;
    let away = nodes.remove(at);
    let id = away.identity().id.get();
    away.shutdown().await.unwrap();
    leader(&nodes).await;
    for count in 0..200u8 {
        nodes[0].propose(vec![count; 1000]).await.unwrap();
    }
    let back = cluster.start(id).await;
    let list = eventually("the node has caught up", || async {
        let list = back.read_stale(|list| list.0.clone()).await.unwrap();
        (list.len() == 200).then_some(list)
    })
    .await;
    assert!(list.iter().zip(0..).all(|(command, count)| *command == vec![count; 1000]));
}

#[tokio::test]
async fn concurrent_proposals_all_complete_in_order() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    leader(&nodes).await;
    nodes[0].propose("warm").await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..64usize {
        let node = nodes[client % 3].clone();
        tasks.spawn(async move {
            let mut last = 0;
            for _ in 0..20 {
                let applied = node.propose(client.to_string()).await.unwrap();
                assert!(last < applied.response, "a later proposal must be applied later");
                last = applied.response;
            }
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    for node in &nodes {
        assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 64 * 20 + 1);
    }
}

/// After a read barrier, a direct read of the state must observe every acknowledged write.
#[tokio::test]
async fn a_read_barrier_covers_writes_acknowledged_on_other_nodes() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    leader(&nodes).await;
    for round in 1..=30usize {
        let applied = nodes[round % 3].propose("x").await.unwrap();
        let reader = &nodes[(round + 1) % 3];
        let index = reader.read_barrier().await.unwrap();
        assert!(applied.at.index <= index);
        let count = reader.read_stale(|list| list.0.len()).await.unwrap();
        assert!(round <= count, "{round} writes were acknowledged, but {count} are visible");
    }
}

/// Fails on command, and reports the name of the thread that drops it.
struct DropReporter {
    is_brief: bool,
    dropped_on: mpsc::Sender<String>,
}

impl Drop for DropReporter {
    fn drop(&mut self) {
        drop(self.dropped_on.send(thread::current().name().unwrap_or_default().to_owned()));
    }
}

impl StateMachine for DropReporter {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {}

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        for command in batch.commands {
            match &command.data[..] {
                b"error" => return Err(io::Error::other("as it was told")),
                b"panic" => panic!("injected panic"),
                _ => respond(()),
            }
        }
        Ok(())
    }

    fn is_brief(&self, _: &Bytes) -> bool {
        self.is_brief
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Its `Drop` may block. One that owns a tokio runtime panics on an async thread.
#[test]
fn the_state_machine_is_dropped_on_the_apply_thread_however_the_node_ends() {
    for end in ["shutdown", "error", "panic", "runtime"] {
        for is_brief in [false, true] {
            let cluster = Cluster::new(1);
            let (dropped_on, dropped) = mpsc::channel();
            let builder = Raft::builder(1, DropReporter { is_brief, dropped_on })
                .data_dir(cluster.data_dir(1))
                .bootstrap(cluster.members.clone())
                .log_options(small_log());
            runtime().block_on(async {
                let node = builder.start().await.unwrap();
                node.propose("fine").await.unwrap();
                let has_failed = node.propose(end).await.is_err();
                if end != "runtime" {
                    assert_eq!(node.shutdown().await.is_err(), has_failed);
                }
            });
            let thread = dropped.recv_timeout(WAIT_LIMIT).unwrap();
            assert_eq!(thread, "kontiki-n1-apply", "{end}, brief: {is_brief}");
        }
    }
}
