//! A cluster of real nodes in one process, without ports or directories.

use std::{
    any::{Any, type_name},
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{task::JoinSet, time::timeout};

use super::{
    TIMEOUT,
    release::{AnyNode, AnyRelease, Environment, Release},
};
use crate::{
    Builder, ChannelTransport, Raft, StartError, StateMachine, storage::MemoryLog, with_causes,
};

/// A test cluster with real [`Raft`] handles, a [`MemoryLog`] per node and a [`ChannelTransport`].
///
/// Nodes are numbered from 1. They run on real threads and clocks, with an election timeout of
/// 500 ms, so do not pause tokio's clock. A stopped node keeps its log and snapshots. Its state
/// machine is created again when it restarts.
///
/// `S` is the state machine of the initial release. [`restart_as`](Self::restart_as) upgrades or
/// rolls back a node to another [`Release`].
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
    initial: Release<S>,
    initial_size: u64,
    installed: BTreeMap<u64, Installed>,
    running: BTreeMap<u64, Arc<dyn AnyNode>>,
    /// The groups that are partitioned from all other nodes, including those added later.
    partitions: Mutex<Vec<Vec<u64>>>,
}

/// What a node keeps across restarts.
struct Installed {
    log: MemoryLog,
    release: Box<dyn AnyRelease>,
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
        let mut cluster = Self {
            network: ChannelTransport::new(),
            initial: Release::configured(machine, configure),
            initial_size: size,
            installed: BTreeMap::new(),
            running: BTreeMap::new(),
            partitions: Mutex::default(),
        };
        for _ in 0..size {
            let id = cluster.provision(Box::new(cluster.initial.clone()));
            cluster.restart(id).await;
        }
        cluster
    }

    /// Returns a handle to a running node.
    ///
    /// # Panics
    ///
    /// Panics if the node is stopped, does not exist, or runs another state machine than `S`.
    #[must_use]
    #[track_caller]
    pub fn node(&self, id: u64) -> Raft<S> {
        self.node_as(id)
    }

    /// Like [`node`](Self::node), for a node whose release has the state machine `T`.
    ///
    /// # Panics
    ///
    /// Panics if the node is stopped, does not exist, or runs another state machine than `T`.
    #[must_use]
    #[track_caller]
    pub fn node_as<T: StateMachine>(&self, id: u64) -> Raft<T> {
        let Some(node) = self.running.get(&id) else { panic!("node {id} is not running") };
        let Some(raft) = (&**node as &dyn Any).downcast_ref::<Raft<T>>() else {
            panic!("node {id} does not run {}; pass its type to `node_as`", type_name::<T>())
        };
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
        for (id, node) in self.running.clone() {
            candidates.spawn(async move { node.becomes_leader().await.then_some(id) });
        }
        let elected = async {
            loop {
                if let Ok(Some(id)) = candidates.join_next().await? {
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
        if let Some(node) = self.running.remove(&id) {
            node.abort().await;
            node.exited().await;
        }
    }

    /// Starts a node from its log and snapshots, with the release that it last ran. A running node
    /// is [stopped](Self::stop) first.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist or fails to start.
    #[doc(alias = "start")]
    pub async fn restart(&mut self, id: u64) {
        self.stop(id).await;
        let environment = self.environment(id);
        match self.installed[&id].release.start(environment).await {
            Ok(node) => self.running.insert(id, node),
            Err(error) => panic!("cannot start node {id}: {}", with_causes(&error)),
        };
    }

    /// Like [`restart`](Self::restart), but replaces the node's release. Returns its new handle.
    ///
    /// # Errors
    ///
    /// Fails if the release cannot start, for example because it cannot restore the node's
    /// snapshot. The node is then stopped, and keeps its previous release. A release that cannot
    /// apply a log entry starts, and then [stops](Raft::stopped).
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist.
    #[doc(alias("upgrade", "downgrade", "rollback"))]
    pub async fn restart_as<T: StateMachine>(
        &mut self,
        id: u64,
        release: &Release<T>,
    ) -> Result<Raft<T>, StartError> {
        self.stop(id).await;
        let node = release.start(self.environment(id)).await?;
        self.running.insert(id, node);
        self.installed.entry(id).and_modify(|it| it.release = Box::new(release.clone()));
        Ok(self.node_as(id))
    }

    /// Adds a node of the initial release, and returns its ID. Waits until the node is a voter, or
    /// has [stopped](Raft::stopped) with a fault.
    ///
    /// # Panics
    ///
    /// Panics if the node fails to start, or is not promoted within 30 seconds.
    #[doc(alias("add_member", "join"))]
    pub async fn add_node(&mut self) -> u64 {
        self.add_node_as(&self.initial.clone()).await
    }

    /// Like [`add_node`](Self::add_node), for a node of another release.
    ///
    /// # Panics
    ///
    /// See [`add_node`](Self::add_node).
    pub async fn add_node_as<T: StateMachine>(&mut self, release: &Release<T>) -> u64 {
        let leader = self.leader().await;
        let leader = Arc::clone(&self.running[&leader]);
        let id = self.provision(Box::new(release.clone()));
        let mut promoted = tokio::spawn(async move { leader.add_voter(id).await });
        self.restart(id).await;
        tokio::select! {
            Ok(added) = &mut promoted => {
                added.unwrap_or_else(|error| panic!("cannot add node {id}: {}", with_causes(&error)));
            }
            () = self.running[&id].exited() => promoted.abort(),
        }
        id
    }

    /// Creates an empty log for the next node, and returns its ID.
    fn provision(&mut self, release: Box<dyn AnyRelease>) -> u64 {
        let id = self.installed.last_key_value().map_or(1, |(last, _)| last + 1);
        self.installed.insert(id, Installed { log: MemoryLog::new(), release });
        self.partitions().iter().for_each(|group| self.block(group));
        id
    }

    fn environment(&self, id: u64) -> Environment {
        let Some(installed) = self.installed.get(&id) else { panic!("node {id} does not exist") };
        let (log, network) = (installed.log.clone(), self.network.clone());
        Environment { id, initial_size: self.initial_size, log, network }
    }

    /// Drops all messages between the nodes in `group` and the other nodes, including those that
    /// are added later, until [`heal`](Self::heal).
    pub fn partition(&self, group: &[u64]) {
        self.partitions().push(group.to_vec());
        self.block(group);
    }

    fn block(&self, group: &[u64]) {
        for &outside in self.installed.keys().filter(|id| !group.contains(id)) {
            for &inside in group {
                self.network.block(inside, outside);
                self.network.block(outside, inside);
            }
        }
    }

    fn partitions(&self) -> MutexGuard<'_, Vec<Vec<u64>>> {
        self.partitions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, id: u64) {
        self.partition(&[id]);
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.partitions().clear();
        self.network.heal();
    }
}

impl<S: StateMachine> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("running", &self.running()).finish_non_exhaustive()
    }
}
