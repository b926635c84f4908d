//! The kinds of state machines that a host can open.

use std::{any::TypeId, fmt, io, panic::AssertUnwindSafe, sync::Arc};

use kontiki_log::{
    RecyclingVeto, SnapshotReader,
    shared::{GroupId, GroupReader, ReplicaFiles, ReplicaSpec},
};
use kontiki_raft::{Config, Index, Recovered, Reporting};

use super::handle::AnyRaft;
use crate::{
    Builder, Raft, StartError, StateMachine, StoreId,
    backup::{BackupError, BackupInfo, StateKind},
    clock::Clock,
    machine::{
        sessions::SessionResponse,
        snapshots::{self, SessionCodec, Sessions},
    },
    metrics::NodeMetrics,
    multi::{
        GroupError,
        engine::Survivor,
        replica::instance::{GroupFiles, Instance, Occupancy, TypedInstance},
    },
    node_logic::{
        Applier, NodeSettings, Observer, SessionPolicy,
        lifecycle::{
            lineage::hash,
            open::{OpenOptions, OpenedNode, StoredNode},
            owner::check_owner,
        },
        status::NodeIdentity,
    },
    runtime::{
        driver::{Driver, DriverParts},
        handle_parts::HandleParts,
        queue_budget::QueueBudget,
    },
};

type Callback<T> = Box<dyn Fn(GroupId) -> io::Result<T> + Send + Sync>;
type Observe = Box<dyn Fn(&ReplicaSpec, &Recovered) -> Observer + Send + Sync>;

/// Opens and removes the state machines of one kind. See
/// [`HostBuilder::machines_with`](crate::groups::HostBuilder::machines_with).
#[must_use]
pub struct Machines<S: StateMachine> {
    open: Callback<S>,
    remove: Option<Callback<()>>,
    sessions: Option<SessionCodec<S::Response>>,
    observe: Option<Observe>,
}

impl<S: StateMachine> Machines<S> {
    /// `open` returns the state machine of a new or existing replica. It may block.
    pub fn new(open: impl Fn(GroupId) -> io::Result<S> + Send + Sync + 'static) -> Self {
        Self { open: Box::new(open), remove: None, sessions: None, observe: None }
    }

    /// Sets the function that durably deletes a persistent state machine's data after its replica
    /// was moved away or deleted. It may block.
    ///
    /// It runs after the state machine is dropped, and before the host accepts another replica of
    /// the group. It is called again after an error or a crash, so it must be idempotent.
    ///
    /// ```rust
    /// use std::{fs, io, path::PathBuf};
    ///
    /// use kontiki::{StateMachine, groups::{GroupId, HostBuilder, Machines}};
    ///
    /// fn register<S: StateMachine>(builder: HostBuilder, open: fn(PathBuf) -> io::Result<S>) -> HostBuilder {
    ///     let dir = |group: GroupId| PathBuf::from(format!("state/{}", group.0));
    ///     let machines = Machines::new(move |group| open(dir(group))).on_remove(move |group| {
    ///         match fs::remove_dir_all(dir(group)) {
    ///             Err(error) if error.kind() == io::ErrorKind::NotFound => {}
    ///             removed => removed?,
    ///         }
    ///         fs::create_dir_all("state")?;
    ///         fs::File::open("state")?.sync_all()
    ///     });
    ///     builder.machines_with("orders", machines)
    /// }
    /// ```
    ///
    /// Without it, a replica that later returns to this host finds stale state, and fails to open
    /// with `acknowledged entries are missing from the log`. Delete that state, and call
    /// [`Host::open`](crate::Host::open).
    pub fn on_remove(
        mut self,
        remove: impl Fn(GroupId) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.remove = Some(Box::new(remove));
        self
    }

    /// Attaches an observer to each replica that is opened.
    #[doc(hidden)] // public for the simulator
    pub fn observed_by(
        mut self,
        observe: impl Fn(&ReplicaSpec, &Recovered) -> Observer + Send + Sync + 'static,
    ) -> Self {
        self.observe = Some(Box::new(observe));
        self
    }

    /// Enables client sessions. See [`Builder::sessions`](crate::Builder::sessions).
    pub fn sessions(mut self) -> Self
    where
        S::Response: SessionResponse,
    {
        self.sessions.get_or_insert_with(SessionCodec::new);
        self
    }
}

impl<S: StateMachine> fmt::Debug for Machines<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machines").finish_non_exhaustive()
    }
}

/// Everything needed to open a replica, except its state machine.
pub(crate) struct OpenParts {
    pub(crate) spec: ReplicaSpec,
    pub(crate) identity: NodeIdentity,
    pub(crate) config: Config,
    pub(crate) settings: NodeSettings,
    pub(crate) recovered: Recovered,
    pub(crate) reader: GroupReader,
    pub(crate) files: ReplicaFiles,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) queue_budget: Arc<QueueBudget>,
    pub(crate) has_metrics: bool,
    pub(crate) requires_two_copies: bool,
    pub(crate) occupancy: Occupancy,
    pub(crate) recycling_veto: Option<RecyclingVeto>,
}

/// A replica that is ready to run.
pub(crate) struct Opened {
    pub(crate) instance: Box<dyn Instance>,
    pub(crate) handle: Arc<dyn AnyRaft>,
    pub(crate) files: GroupFiles,
}

/// [`Machines`] without their type. The functions that return a `Result` may block.
pub(crate) trait Kind: Send + Sync {
    fn machine_type(&self) -> TypeId;
    fn open(&self, parts: OpenParts) -> Result<Opened, StartError>;
    /// Opens the state machine only to find its position.
    fn inspect(&self, parts: OpenParts) -> Result<Survivor, StartError>;
    /// Restores a new replica's state machine from the snapshot that holds a backup.
    fn restore(
        &self,
        spec: &ReplicaSpec,
        info: &BackupInfo,
        from: SnapshotReader,
    ) -> Result<(), GroupError>;
    fn remove(&self, group: GroupId) -> io::Result<()>;
}

/// A state machine in its builder, with its empty session table.
type Built<S> = (Builder<S>, Option<Sessions<<S as StateMachine>::Response>>);

impl<S: StateMachine> Machines<S> {
    fn build(&self, spec: &ReplicaSpec) -> Result<Built<S>, StartError> {
        let machine = (self.open)(spec.group).map_err(StartError::Machine)?;
        // Adapters such as `Typed` add their settings to the builder.
        let builder = Raft::builder(spec.node.get(), machine);
        let sessions = builder.sessions.or(self.sessions).map(Sessions::new);
        Ok((builder, sessions))
    }
}

impl<S: StateMachine> Kind for Machines<S> {
    fn machine_type(&self) -> TypeId {
        TypeId::of::<S>()
    }

    fn open(&self, parts: OpenParts) -> Result<Opened, StartError> {
        let OpenParts { spec, identity, config, settings, recovered, clock, .. } = parts;
        let (mut builder, sessions) = self.build(&spec)?;
        // The groups of a host share its store ID, but must not accept each other's state.
        let owner = StoreId(identity.store.get() ^ hash(spec.group.0.to_le_bytes()));
        check_owner(&mut builder.machine, owner, &recovered)?;
        let session_policy = sessions.is_some().then(|| SessionPolicy::new(builder.session_limits));

        let snapshots = parts.files.open(&spec).map_err(|error| StartError::Log(error.into()))?;
        let log = Arc::new(parts.reader);
        let id = spec.node;
        let mut stored = StoredNode {
            id,
            is_witness: builder.is_witness,
            recovered,
            log: Arc::clone(&log) as _,
            machine: builder.machine,
            sessions,
            snapshots: Some(snapshots.clone()),
        };
        let start = stored.recover()?;
        let observer = self.observe.as_ref().map(|observe| observe(&spec, &stored.recovered));
        let label = parts.has_metrics.then(|| spec.group.0.to_string());
        let meters = label.map(|it| NodeMetrics::new(id, Some(&it), config.heartbeat_interval));
        let options = OpenOptions {
            config,
            settings,
            // The lost entries of a lone founder may have added other members, which then repair it.
            has_had_peers: true,
            requires_two_copies: parts.requires_two_copies,
            yields_when_slow: false,    // a host balances its leaders itself
            applies_early: false, // its groups share a memory budget, which unsynced entries would fill
            narrows_read_rounds: false, // its groups share their wakeups, and would each need a timer
            reporting: Reporting::OnRequest,
            apply_before: None,
            traces_replay: false,
            learner_timeout: None, // the learner of a move is removed or promoted
        };
        let OpenedNode { node, applier } =
            stored.open(start, options, clock.now()).map_err(StartError::Restore)?;
        let applier = Applier::new(applier).with_recycling_veto(parts.recycling_veto);
        let (queue_budget, driver_clock) = (parts.queue_budget, Arc::clone(&clock));
        let (mut driver, handle) =
            Driver::new(DriverParts { node, identity, clock: driver_clock, queue_budget, meters });
        driver.is_multi_group = true;
        driver.node.remove_stale_snapshots();
        driver.node.observer = observer;
        let extension = AssertUnwindSafe(builder.extension);
        let application = Arc::clone(&spec.kind);
        let raft = Raft::new(HandleParts { session_policy, extension, application, ..handle });
        (builder.on_start)(&raft);
        let files = GroupFiles::new(snapshots, log, parts.occupancy);
        let instance = Box::new(TypedInstance::new(driver, applier, files.clone(), clock));
        Ok(Opened { instance, handle: Arc::new(raft), files })
    }

    fn inspect(&self, parts: OpenParts) -> Result<Survivor, StartError> {
        let OpenParts { spec, recovered, .. } = parts;
        let (builder, sessions) = self.build(&spec)?;
        let snapshots = parts.files.open(&spec).map_err(|error| StartError::Log(error.into()))?;
        let mut stored = StoredNode {
            id: spec.node,
            is_witness: builder.is_witness,
            recovered,
            log: Arc::new(parts.reader),
            machine: builder.machine,
            sessions,
            snapshots: Some(snapshots),
        };
        let start = stored.recover()?;
        Ok(Survivor { recovered: stored.recovered, start })
    }

    fn restore(
        &self,
        spec: &ReplicaSpec,
        info: &BackupInfo,
        mut from: SnapshotReader,
    ) -> Result<(), GroupError> {
        let of_start = |source| GroupError::Open { group: spec.group, source: Arc::new(source) };
        let (Builder { mut machine, extension, .. }, mut sessions) =
            self.build(spec).map_err(of_start)?;
        let applied = machine.durable_applied();
        info.check_owner(StateKind::of(extension.is_some(), applied.is_some()), &spec.kind)?;
        // An interrupted attempt may have restored it already.
        if applied.is_some_and(|it| it != Index::ZERO && it != info.last.index) {
            return Err(BackupError::NotEmpty { what: "the state machine" }.into());
        }
        if let Some(sessions) = sessions.as_mut().filter(|_| applied.is_some()) {
            sessions.load_required(&mut machine).map_err(of_start)?;
        }
        let meta = from.info().meta.clone();
        snapshots::restore(&mut machine, sessions.as_mut(), &mut from, &meta).map_err(|error| {
            GroupError::Backup(match snapshots::is_no_space(&error) {
                true => BackupError::storage(error),
                false => BackupError::Rejected(Arc::new(error)),
            })
        })
    }

    fn remove(&self, group: GroupId) -> io::Result<()> {
        self.remove.as_ref().map_or(Ok(()), |remove| remove(group))
    }
}
