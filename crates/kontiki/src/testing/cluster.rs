//! A cluster of real nodes in one process, without ports or directories.

use std::{collections::BTreeMap, fmt};

use tokio::{task::JoinSet, time::timeout};

use super::{TIMEOUT, tune_for_tests};
use crate::{
    Builder, ChannelTransport, MemoryLog, Raft, StateMachine, api::handle::Request, with_causes,
};

/// A test cluster with real [`Raft`] handles, a [`MemoryLog`] per node and a [`ChannelTransport`].
///
/// Nodes are numbered from 1. They run on real threads and clocks, with an election timeout of
/// 500 ms, so do not pause tokio's clock. A stopped node keeps its log and snapshots. Its state
/// machine is created again when it restarts.
///
/// ```
/// use kontiki::{Application, Context, Typed, testing::Cluster};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Sum(u64);
///
/// impl Application for Sum {
///     type Command = u64;
///     type Response = u64;
///
///     fn apply(&mut self, step: u64, _: &Context) -> u64 {
///         self.0 += step;
///         self.0
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let mut cluster = Cluster::new(3, Typed::<Sum>::default).await;
/// let old = cluster.leader().await;
/// cluster.node(old).execute(2).await.unwrap();
///
/// cluster.stop(old).await;
/// let new = cluster.leader().await;
/// assert_eq!(cluster.node(new).execute(3).await.unwrap(), 5);
/// # }
/// ```
pub struct Cluster<S: StateMachine> {
    network: ChannelTransport,
    logs: BTreeMap<u64, MemoryLog>,
    running: BTreeMap<u64, Raft<S>>,
    builder: Box<dyn Fn(u64) -> Builder<S> + Send + Sync>,
}

impl<S: StateMachine> Cluster<S> {
    /// Starts `size` voters, each with a state machine from `machine`.
    ///
    /// # Panics
    ///
    /// Panics if a node fails to start.
    pub async fn new(size: u64, machine: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::configured(size, move |_| machine(), |builder| builder).await
    }

    /// Like [`new`](Self::new), but `machine` receives the node's ID, and `configure` can change
    /// its settings.
    ///
    /// # Panics
    ///
    /// Panics if a node fails to start.
    pub async fn configured(
        size: u64,
        machine: impl Fn(u64) -> S + Send + Sync + 'static,
        configure: impl Fn(Builder<S>) -> Builder<S> + Send + Sync + 'static,
    ) -> Self {
        let builder = move |id| {
            let members = (1..=size).map(|id| (id, format!("n{id}")));
            configure(Raft::builder(id, machine(id)).bootstrap(members).tune(tune_for_tests))
        };
        let mut cluster = Self {
            network: ChannelTransport::new(),
            logs: (1..=size).map(|id| (id, MemoryLog::new())).collect(),
            running: BTreeMap::new(),
            builder: Box::new(builder),
        };
        for id in 1..=size {
            cluster.restart(id).await;
        }
        cluster
    }

    /// Returns a handle to a running node.
    ///
    /// # Panics
    ///
    /// Panics if the node is stopped or does not exist.
    #[must_use]
    #[track_caller]
    pub fn node(&self, id: u64) -> Raft<S> {
        let Some(raft) = self.running.get(&id) else { panic!("node {id} is not running") };
        raft.clone()
    }

    /// Returns the IDs of the running nodes, in ascending order.
    #[must_use]
    pub fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Waits for a leader that a quorum confirms, and returns its ID. A partitioned node that still
    /// considers itself the leader is never returned.
    ///
    /// # Panics
    ///
    /// Panics if there is no such leader within 30 seconds.
    pub async fn leader(&self) -> u64 {
        let mut candidates = JoinSet::new();
        for (id, raft) in self.running.clone() {
            candidates.spawn(async move { raft.leadership().await.map(|_| id) });
        }
        let elected = async {
            loop {
                if let Ok(Ok(id)) = candidates.join_next().await? {
                    return Some(id);
                }
            }
        };
        let leader = timeout(TIMEOUT, elected).await.ok().flatten();
        leader.expect("no leader was elected; check that a majority is running and connected")
    }

    /// Stops a node abruptly, without a leadership transfer. All its handles then fail. Does nothing
    /// if it is already stopped.
    #[doc(alias("kill", "crash"))]
    pub async fn stop(&mut self, id: u64) {
        if let Some(raft) = self.running.remove(&id) {
            raft.send(Request::Abort).await;
            raft.stopped().await;
        }
    }

    /// Starts a node from its log and snapshots. A running node is [stopped](Self::stop) first.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist or fails to start.
    #[doc(alias = "start")]
    pub async fn restart(&mut self, id: u64) {
        self.stop(id).await;
        let Some(log) = self.logs.get(&id) else { panic!("node {id} does not exist") };
        let builder = (self.builder)(id).log_store(log.clone()).transport(self.network.clone());
        match Box::pin(builder.start()).await {
            Ok(raft) => self.running.insert(id, raft),
            Err(error) => panic!("cannot start node {id}: {}", with_causes(&error)),
        };
    }

    /// Drops all messages between the nodes in `group` and the other nodes, until
    /// [`heal`](Self::heal).
    pub fn partition(&self, group: &[u64]) {
        for &outside in self.logs.keys().filter(|id| !group.contains(id)) {
            for &inside in group {
                self.network.block(inside, outside);
                self.network.block(outside, inside);
            }
        }
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, id: u64) {
        self.partition(&[id]);
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.network.heal();
    }
}

impl<S: StateMachine> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("running", &self.running()).finish_non_exhaustive()
    }
}
