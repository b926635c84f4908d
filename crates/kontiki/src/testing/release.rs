//! Erases the type of a node's state machine, so that a cluster can mix releases.

use std::{any::Any, fmt, sync::Arc};

use kontiki_raft::{Change, ChangeSet};

use super::{TIMEOUT, tune_for_tests};
use crate::{
    Builder, ChannelTransport, ProposeError, Raft, StartError, StateMachine, clock::BoxFuture,
    runtime::request::Request, storage::MemoryLog,
};

/// One release of an application: its state machine and its settings. Pass it to
/// [`Cluster::restart_as`](super::Cluster::restart_as) or
/// [`Cluster::add_node_as`](super::Cluster::add_node_as).
pub struct Release<S: StateMachine> {
    machine: Arc<dyn Fn(u64) -> S + Send + Sync>,
    configure: Arc<dyn Fn(Builder<S>) -> Builder<S> + Send + Sync>,
}

impl<S: StateMachine> Release<S> {
    /// Creates a release whose nodes get their state machine from `machine`.
    ///
    /// It does not inherit the settings of a configured cluster. Repeat them in
    /// [`configured`](Self::configured).
    pub fn new(machine: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::configured(move |_| machine(), |builder| builder)
    }

    /// Like [`new`](Self::new), but `machine` receives the node's ID, and `configure` can change
    /// its settings.
    pub fn configured(
        machine: impl Fn(u64) -> S + Send + Sync + 'static,
        configure: impl Fn(Builder<S>) -> Builder<S> + Send + Sync + 'static,
    ) -> Self {
        Self { machine: Arc::new(machine), configure: Arc::new(configure) }
    }
}

impl<S: StateMachine> Clone for Release<S> {
    fn clone(&self) -> Self {
        Self { machine: Arc::clone(&self.machine), configure: Arc::clone(&self.configure) }
    }
}

impl<S: StateMachine> fmt::Debug for Release<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Release").finish_non_exhaustive()
    }
}

/// Everything that a node needs to start, apart from its release.
pub(super) struct Environment {
    pub(super) id: u64,
    /// The nodes up to this ID bootstrap the cluster. Later ones join it.
    pub(super) initial_size: u64,
    pub(super) log: MemoryLog,
    pub(super) network: ChannelTransport,
}

/// A [`Release`] of any state machine.
pub(super) trait AnyRelease: Send + Sync {
    fn start(&self, node: Environment) -> BoxFuture<'static, Result<Arc<dyn AnyNode>, StartError>>;
}

impl<S: StateMachine> AnyRelease for Release<S> {
    fn start(&self, node: Environment) -> BoxFuture<'static, Result<Arc<dyn AnyNode>, StartError>> {
        let Environment { id, initial_size, log, network } = node;
        let machine = (self.machine)(id);
        let builder = if id <= initial_size {
            let voters = (1..=initial_size).map(|id| (id, address(id)));
            // A node of a test cluster never loses its log, and a test may stop one at once.
            let founder = Raft::builder(id, machine).bootstrap(voters).bootstrap_once();
            founder.tune(|config| config.awaits_all_founders = false)
        } else {
            Raft::joiner(machine).listen(address(id)).join((1..id).map(address))
        };
        let builder = (self.configure)(builder.tune(tune_for_tests));
        let start = builder.log_store(log).transport(network).start();
        Box::pin(async { Ok(Arc::new(start.await?) as _) })
    }
}

fn address(id: u64) -> String {
    format!("n{id}")
}

/// A [`Raft`] handle of any state machine.
pub(super) trait AnyNode: Any + Send + Sync {
    /// Waits until a quorum confirms that this node is the leader. Returns `false` if it stops.
    fn becomes_leader(&self) -> BoxFuture<'_, bool>;

    /// Adds the node that will get `id`, and waits until it is a voter.
    fn add_voter(&self, id: u64) -> BoxFuture<'_, Result<(), ProposeError>>;

    fn abort(&self) -> BoxFuture<'_, ()>;

    fn exited(&self) -> BoxFuture<'_, ()>;
}

impl<S: StateMachine> AnyNode for Raft<S> {
    fn becomes_leader(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.leadership().await.is_ok() })
    }

    fn add_voter(&self, id: u64) -> BoxFuture<'_, Result<(), ProposeError>> {
        let (address, context) = (address(id).into(), <_>::default());
        let change = ChangeSet::one(Change::AddLearner { address, context, auto_promote: true });
        Box::pin(async { self.change_membership_and_wait(change, TIMEOUT).await.map(drop) })
    }

    fn abort(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.send(Request::Abort).await;
        })
    }

    fn exited(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.stopped().await;
        })
    }
}
