//! Node startup: recovers the log and the state machine, then starts the threads.

use std::{
    collections::BTreeSet,
    fmt::Write,
    io,
    path::PathBuf,
    sync::{Arc, mpsc as std_mpsc},
    time::Duration,
};

use kontiki_disk::Disk;
use kontiki_log::{Identity, IdentityRequest, KnownPeers, LogOptions, Snapshots};
use kontiki_raft::{
    Config, Index, Member, Membership, NodeId, Recovered, Reporting, RestoreError, StoreId,
};
use tokio::{net::TcpListener, sync::mpsc};
use tracing::{Instrument, Span};

use crate::{
    Builder, Clock, Discovered, FileLog, Inbox, KnownStores, Local, LogStore, MonotonicClock,
    NodeIdentity, OpenedLog, Raft, SessionLimits, StartError, StateMachine, Transport,
    backup::{Restore, Target},
    machine::snapshots::Sessions,
    metrics::{NodeMetrics, log_sync_seconds},
    node_logic::{
        Applier, ApplierParts, NodeSettings, SessionPolicy, Start,
        lifecycle::{
            fence::Place,
            history::Summary,
            lineage::{cluster_hash, hash},
            open::{OpenOptions, OpenedNode, StoredNode, node_settings},
            owner::check_owner,
            record::{Opening, Record, Scope},
            reservation::twins,
            seeds::Settings,
        },
    },
    runtime::{
        driver::{Driver, DriverParts, WorkerEvent},
        handle_parts::{Adapter, HandleParts},
        queue_budget::QueueBudget,
        worker::Worker,
    },
    standalone::{
        apply_thread::{self, ApplyWorker, apply_thread},
        entry_recovery::EntryRecovery,
        log_thread::{self, LogJobs, LogLoop, LogRunner, Space, run_stored_reads, run_upkeep},
        running::{Dedicated, Sources, Standalone, Threads},
        snapshot_thread::run_snapshots,
    },
    storage::snapshot_files::DirSnapshots,
    targets,
    transport::{
        group_span,
        guard::Guard,
        isolation::with_isolation,
        tcp::{ConfiguredTcp, Hints},
    },
};

impl<S: StateMachine> Builder<S> {
    /// Starts the node on the current tokio runtime, which must have its I/O and time drivers
    /// enabled.
    ///
    /// # Errors
    ///
    /// Fails if a setting is missing or invalid, the log cannot be opened, the state machine cannot
    /// be recovered, or the listen address is in use.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the startup and stops the node.
    pub async fn start(self) -> Result<Raft<S>, StartError> {
        let span = self.group.as_deref().map_or_else(Span::none, group_span);
        let on_start = self.on_start;
        let restored_seeds = self.seeds.as_ref().filter(|_| self.backup.is_some());
        let restored_seeds = restored_seeds.map(|seeds| BTreeSet::from_iter(seeds).len());
        let raft = Box::pin(self.start_in(span.clone())).instrument(span).await?;
        on_start(&raft);
        if let Some(seeds) = restored_seeds {
            super::restore::wait_for_voters(&raft, seeds).await;
        }
        Ok(raft)
    }

    async fn start_in(mut self, span: Span) -> Result<Raft<S>, StartError> {
        self.config.seed = random()?;
        if self.log_options.seed == 0 {
            self.log_options.seed = random()?;
        }
        let sessions = self.sessions.map(Sessions::new);
        self.choose_snapshot_storage();
        let seeds = self.seed_settings()?;
        self.check_restore().await?;
        let entry_recovery = self.entry_recovery()?;
        let keeps_identity = (self.join.is_some() || seeds.is_some()) && self.log_store.is_some();
        // A joining node adopts the policy recorded in the log.
        let session_policy = sessions.as_ref().map(|sessions| match self.join {
            Some(_) => SessionPolicy::default(),
            None => sessions.policy(self.session_limits),
        });
        let token = hash(self.cluster_token.bytes());
        let listed = seeds.as_ref().map_or(self.bootstrap.len(), |it| it.seeds.len());
        let token_to_join = seeds.as_ref().map(|_| token);
        let (mut network, request, listen) = self.find_identity(seeds).await?;
        let restore = self.take_restore().await?;
        self.config.id = request.node;
        let clock = self.clock.take().unwrap_or_else(|| Arc::new(MonotonicClock::new()));
        let can_save = self.data_dir.is_some();
        let settings = node_settings(&self.config, self.request_timeout, self.compaction, can_save);
        let disks = Disks {
            disk: self.disk,
            dir: self.data_dir,
            log_store: self.log_store,
            log_options: self.log_options,
            keeps_identity,
            is_witness: self.is_witness,
            restore,
            shares_lineage: matches!(network, Network::Tcp(_)),
            token,
            scope: self.scope,
        };
        // Recovery may block for a long time, so it runs on the blocking pool.
        let (machine, within) = (self.machine, span.clone());
        let open = move || within.in_scope(|| disks.open(&request, machine, sessions));
        let opened = blocking(open).await??;
        let membership = newest_membership(&opened.stored.recovered)?;
        warn_if_outgrown(listed, &membership);
        warn_of_twins(&membership);
        if let Network::Tcp(tcp) = &mut network {
            opened.check_place(tcp, token_to_join).await?;
        }
        let transport = with_isolation(network.into_transport(), self.isolation);
        let ready = Ready {
            config: self.config,
            settings,
            has_strict_log_limit: self.has_strict_log_limit,
            has_disk_reserve: self.has_disk_reserve,
            requires_two_copies: self.requires_two_copies,
            yields_when_slow: self.yields_when_slow,
            applies_early: self.applies_early,
            entry_recovery,
            clock,
            listen,
            opened,
            session_policy,
            group: self.group,
            extension: self.extension,
            application: self.application,
            span,
        };
        ready.start(transport).await
    }

    /// Prepares the transport, and determines the node's identity and listen address.
    async fn find_identity(
        &mut self,
        seeds: Option<Settings>,
    ) -> Result<(Network, IdentityRequest, String), StartError> {
        if let Some(mut custom) = self.transport.take() {
            let (request, listen) = self.introduce(&mut *custom).await?;
            check_kind(&request, self.is_witness)?;
            return Ok((Network::Custom(custom), request, listen));
        }
        let mut tcp = self.configure_tcp(seeds.as_ref()).await?;
        let (request, listen) = match seeds {
            Some(seeds) => self.ask_seeds(seeds, &mut tcp).await?,
            None => self.introduce(&mut tcp).await?,
        };
        check_kind(&request, self.is_witness)?;
        if let Err(source) = tcp.bind(&listen).await
            && let Some(dir) = self.data_dir.clone()
            && identity_of(Arc::clone(&self.disk), dir).await?.is_none()
        {
            // Fail before writing anything, so that the next attempt may bootstrap with different
            // members. For an existing directory, storage errors are reported first.
            return Err(StartError::Listen { address: listen, source });
        }
        Ok((Network::Tcp(Box::new(tcp)), request, listen))
    }

    /// Determines the node's identity and listen address. Takes `&mut self` so that the future is
    /// `Send` without requiring `Sync`.
    async fn introduce(
        &mut self,
        transport: &mut dyn Transport,
    ) -> Result<(IdentityRequest, String), StartError> {
        if let Some(peers) = self.join.take() {
            return self.ask_to_join(transport, &peers).await;
        }
        let (genesis, listen) = self.check_members()?;
        let SessionLimits { session_count_max, answer_bytes_max } = self.session_limits;
        let mut token = self.cluster_token.clone();
        if self.session_limits != SessionLimits::default() {
            // Session tables with different limits would diverge, so the limits are part of the
            // cluster ID.
            write!(token, "\0{session_count_max}\0{answer_bytes_max}").unwrap_or_default();
        }
        let request = IdentityRequest {
            cluster: cluster_hash(&genesis, &token),
            node: self.config.id,
            genesis,
            new_store: StoreId(random()?),
        };
        Ok((request, listen))
    }

    /// Also binds the addresses of [`also_listen`](Self::also_listen).
    async fn configure_tcp(
        &mut self,
        seeds: Option<&Settings>,
    ) -> Result<ConfiguredTcp, StartError> {
        let mut others = Vec::new();
        for address in std::mem::take(&mut self.also_listen) {
            let bound = TcpListener::bind(&address).await;
            others.push(bound.map_err(|source| StartError::Listen { address, source })?);
        }
        let adopt = |socket: std::net::TcpListener| {
            socket.set_nonblocking(true)?;
            TcpListener::from_std(socket)
        };
        let socket = self.socket.take().map(adopt).transpose().map_err(|source| {
            StartError::Listen { address: self.listen.clone().unwrap_or_default(), source }
        })?;
        let hints = Hints {
            advertised: seeds.map(|it| it.address.to_string()).or_else(|| self.advertise.clone()),
            others: self.join.clone().or_else(|| self.seeds.clone()).unwrap_or_default(),
            encryption: std::mem::take(&mut self.encryption),
            ..Hints::default()
        };
        Ok(ConfiguredTcp { socket, others, hints })
    }

    /// Uses the stored identity, or discovers it from peers on the first start.
    async fn ask_to_join(
        &mut self,
        transport: &mut dyn Transport,
        peers: &[String],
    ) -> Result<(IdentityRequest, String), StartError> {
        let Some(listen) = self.listen.clone() else {
            return Err(setting("a joining node requires a listen address; set `listen`"));
        };
        if !self.bootstrap.is_empty() {
            return Err(setting("`bootstrap` and `join` are mutually exclusive"));
        }
        let new_store = StoreId(random()?);
        if let Some(found) = self.stored_identity().await? {
            let Identity { cluster, node, genesis, .. } = found;
            return Ok((IdentityRequest { cluster, node, genesis, new_store }, listen));
        }
        let address = self.advertise.as_ref().unwrap_or(&listen);
        let found = transport.discover(peers, address, JOIN_TIMEOUT);
        let Discovered { cluster, id, membership } = found.await.map_err(StartError::Join)?;
        tracing::info!(
            target: targets::START,
            %id, cluster = format!("{cluster:016x}"), "joining cluster",
        );
        let genesis = Membership::clone(&membership);
        Ok((IdentityRequest { cluster, node: id, genesis, new_store }, listen))
    }

    /// Returns the initial membership and the listen address.
    fn check_members(&self) -> Result<(Membership, String), StartError> {
        let id = self.config.id;
        let ids: BTreeSet<u64> = self.bootstrap.iter().map(|(id, _)| *id).collect();
        if ids.len() != self.bootstrap.len() {
            return Err(setting("`bootstrap` contains a duplicate node ID"));
        }
        if ids.contains(&0) {
            return Err(setting("`bootstrap` contains node ID 0; IDs start at 1"));
        }
        if self.is_witness && self.bootstrap_witness.is_none() {
            return Err(setting(
                "a witness requires `join`, or `bootstrap` with `bootstrap_witness`",
            ));
        }
        let Some((_, own_address)) = self.bootstrap.iter().find(|(voter, _)| *voter == id.get())
        else {
            return Err(setting(format!("`bootstrap` does not include this node ({id})")));
        };
        let listen = self.listen.clone().unwrap_or_else(|| own_address.clone());
        let voters = self.bootstrap.iter().map(|(id, address)| (NodeId(*id), address.as_str()));
        let mut genesis = Membership::of_voters(voters);
        if let Some(witness) = self.bootstrap_witness {
            let member = genesis.members.iter_mut().find(|it| it.id.get() == witness);
            let Some(member) = member.filter(|_| 1 < ids.len()) else {
                return Err(setting(
                    "`bootstrap` must list the witness and at least one data node",
                ));
            };
            member.context = Member::witness_context(&[]);
        }
        Ok((genesis, listen))
    }

    /// Reads the identity of a node that has run before.
    pub(super) async fn stored_identity(&mut self) -> Result<Option<Identity>, StartError> {
        if let Some(log) = self.log_store.take() {
            let (found, log) = blocking(move || (log.identity(), log)).await?;
            self.log_store = Some(log);
            if let Some(identity) = found.map_err(StartError::Log)? {
                return Ok(Some(identity));
            }
        }
        match self.data_dir.clone() {
            Some(dir) => identity_of(Arc::clone(&self.disk), dir).await,
            None => Ok(None),
        }
    }

    /// Uses the disk of a custom log in place of a missing data directory.
    fn choose_snapshot_storage(&mut self) {
        let Some(log) = self.log_store.as_ref().filter(|_| self.data_dir.is_none()) else { return };
        match log.snapshot_disk() {
            Some(disk) => (self.disk, self.data_dir) = (disk, Some("kontiki".into())),
            None => tracing::warn!(
                target: targets::START,
                "this node cannot create or receive snapshots, so its log may grow without bound; \
                 set `data_dir`, or implement `LogStore::snapshot_disk`",
            ),
        }
    }
}

/// The transport of a starting node. Only the default one exchanges lineages, probes and claims.
enum Network {
    Tcp(Box<ConfiguredTcp>),
    Custom(Box<dyn Transport>),
}

impl Network {
    fn into_transport(self) -> Box<dyn Transport> {
        match self {
            Self::Tcp(tcp) => tcp,
            Self::Custom(custom) => custom,
        }
    }
}

fn warn_if_outgrown(listed: usize, membership: &Membership) {
    if listed == 1 && 1 < membership.members.len() {
        tracing::warn!(
            target: targets::START,
            "`bootstrap` or `seeds` lists only one node, but the cluster has grown. After a loss of its \
             disk, that node would bootstrap a new cluster and accept writes until a peer fences it; \
             list three seeds instead",
        );
    }
}

fn warn_of_twins(membership: &Membership) {
    if let Some((one, other)) = twins(membership) {
        tracing::warn!(
            target: targets::START,
            %one, %other,
            "two members have the same store ID, because they were cloned from an image on which a \
             node had run. Under version 0.1.3, a reimaged node would return as its old voter and \
             could lose acknowledged writes; upgrade the image, or remove the data directory from it",
        );
    }
}

/// Checks that a member starts as what it was added as. The data directory records that membership.
fn check_kind(request: &IdentityRequest, is_witness: bool) -> Result<(), StartError> {
    let id = request.node;
    match (request.genesis.is_witness(id), is_witness) {
        (true, false) => Err(setting(format!("{id} is a witness; start it with `Raft::witness`"))),
        (false, true) => Err(setting(format!(
            "{id} is a data node; start it with its state machine, or replace it with a new witness"
        ))),
        _ => Ok(()),
    }
}

/// Reads the identity of a data directory. Returns `None` for a new one.
async fn identity_of(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Option<Identity>, StartError> {
    tokio::task::spawn_blocking(move || Identity::of_dir(&*disk, &dir))
        .await
        .map_err(|panic| StartError::System(io::Error::other(panic)))?
        .map_err(|error| StartError::Log(error.into()))
}

/// How long a joining node waits for an operator to add it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A recovered and validated node that is not running yet.
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
struct Ready<S: StateMachine> {
    config: Config,
    settings: NodeSettings,
    has_strict_log_limit: bool,
    has_disk_reserve: bool,
    requires_two_copies: bool,
    yields_when_slow: bool,
    applies_early: bool,
    entry_recovery: EntryRecovery,
    clock: Arc<dyn Clock>,
    listen: String,
    opened: Opened<S>,
    /// The policy proposed when opening a session. `None` if sessions are disabled.
    session_policy: Option<SessionPolicy>,
    group: Option<Arc<str>>,
    extension: Option<Arc<dyn Adapter>>,
    application: Arc<str>,
    /// The group span for all of the node's log events.
    span: Span,
}

impl<S: StateMachine> Ready<S> {
    async fn start(self, transport: Box<dyn Transport>) -> Result<Raft<S>, StartError> {
        let Self { config, settings, clock, listen, opened, group, span, .. } = self;
        let Opened { identity, log, known_stores, guard, stored, start } = opened;
        let snapshots = stored.snapshots.clone();
        let identity =
            NodeIdentity { id: identity.node, cluster: identity.cluster, store: identity.store };
        let has_had_peers = !known_stores.is_empty();
        let queue_budget = Arc::new(QueueBudget::new(config.uncommitted_bytes_max));
        let (inbox, outlet) = Inbox::new();
        let local = Local {
            id: identity.id,
            cluster: identity.cluster,
            store: identity.store,
            listen: listen.clone(),
            membership: newest_membership(&stored.recovered)?,
            known_stores: Arc::clone(&known_stores),
            snapshots: snapshots.clone().map(|files| Arc::new(DirSnapshots(files)) as _),
            message_bytes_max: message_bytes_max(&config),
        };
        let heartbeat_interval = config.heartbeat_interval;
        let options = OpenOptions {
            config,
            settings,
            has_had_peers,
            requires_two_copies: self.requires_two_copies,
            yields_when_slow: self.yields_when_slow,
            applies_early: self.applies_early,
            narrows_read_rounds: true,
            reporting: Reporting::Periodic,
            apply_before: self.entry_recovery.apply_before,
            traces_replay: self.entry_recovery.traces_replay,
        };
        let OpenedNode { node, applier } =
            stored.open(start, options, clock.now()).map_err(StartError::Restore)?;
        guard.publish(Summary::of(node.replica()));
        let links = transport
            .start(local, inbox.clone())
            .await
            .map_err(|source| StartError::Listen { address: listen, source })?;

        let (events, internal) = mpsc::unbounded_channel();
        let (events_of, group_of, joins) = (&events, group.as_deref(), Vec::new());
        let starter = Spawner { identity, group: group_of, span: &span, events: events_of, joins };
        let threads =
            starter.start(applier, log, self.has_disk_reserve).map_err(StartError::System)?;
        let meters = Some(NodeMetrics::new(identity.id, group.as_deref(), heartbeat_interval));
        let (driver, handle) = Driver::new(DriverParts {
            node,
            identity,
            clock: Arc::clone(&clock),
            queue_budget,
            meters,
        });
        let sources = Sources { internal, outlet, _keep: (events, inbox) };
        let has_strict_log_limit = self.has_strict_log_limit;
        let removals = tokio::task::JoinSet::new();
        let resources = Dedicated {
            links,
            threads,
            snapshots,
            removals,
            has_strict_log_limit,
            has_new_members: false,
        };
        let record = Some(guard.subscribe());
        let group = Standalone::new(driver, resources, sources, known_stores, guard);
        tokio::spawn(group.run(clock).instrument(span));
        let Self { session_policy, extension, application, .. } = self;
        Ok(Raft::new(HandleParts { record, session_policy, extension, application, ..handle }))
    }
}

/// The storage configuration of a node.
struct Disks {
    disk: Arc<dyn Disk>,
    dir: Option<PathBuf>,
    log_store: Option<Box<dyn LogStore>>,
    log_options: LogOptions,
    /// Whether the data directory needs a copy of a custom log's identity.
    keeps_identity: bool,
    is_witness: bool,
    restore: Option<Restore>,
    /// Whether the transport can exchange the lineage.
    shares_lineage: bool,
    /// The hash of the cluster token.
    token: u64,
    scope: Scope,
}

/// The state recovered from disk.
struct Opened<S: StateMachine> {
    identity: Identity,
    log: LogHandles,
    known_stores: Arc<KnownStores>,
    guard: Arc<Guard>,
    stored: StoredNode<S>,
    start: Start,
}

impl<S: StateMachine> Opened<S> {
    /// Connects the transport to the record, and checks that the node is not a copy that would take
    /// the place of its original.
    fn check_place<'a>(
        &self,
        tcp: &'a mut ConfiguredTcp,
        token_to_join: Option<u64>,
    ) -> impl Future<Output = Result<(), StartError>> + use<'a, S> {
        tcp.hints.initial = Arc::new(self.identity.genesis.clone());
        tcp.hints.token_to_join = token_to_join;
        tcp.hints.guard = Arc::clone(&self.guard);
        let id = self.identity.node;
        let last_index = self.stored.recovered.last.index;
        let membership = newest_membership(&self.stored.recovered);
        // The future must not borrow the state machine, which need not be `Sync`.
        async move {
            let advertised = tcp.hints.advertised.as_deref();
            let place =
                Place { id, membership: &*membership?, initial: &tcp.hints.initial, advertised };
            let fence = tcp.check_move(place, random()?).await;
            fence.map_or(Ok(()), |cause| Err(StartError::Fenced { cause, last_index }))
        }
    }
}

impl Disks {
    /// Returns the application's log store, or the file log in the data directory.
    fn take_log_store(&mut self) -> Result<Box<dyn LogStore>, StartError> {
        match (self.log_store.take(), &self.dir) {
            (Some(store), _) => Ok(store),
            (None, Some(dir)) => {
                let options = std::mem::take(&mut self.log_options);
                Ok(Box::new(FileLog::new(Arc::clone(&self.disk), dir.clone(), options)))
            }
            (None, None) => {
                Err(setting("no log storage configured; set `data_dir` or `log_store`"))
            }
        }
    }

    /// Opens the data directory and restores the state machine to a position covered by the log.
    fn open<S: StateMachine>(
        mut self,
        request: &IdentityRequest,
        mut machine: S,
        mut sessions: Option<Sessions<S::Response>>,
    ) -> Result<Opened<S>, StartError> {
        let is_custom_log = self.log_store.is_some();
        let is_filled = self.restore.is_some() && machine.durable_applied() == Some(Index::ZERO);
        let store = self.take_log_store()?;
        let log = match &self.dir {
            None => store.open(request).map_err(StartError::Log)?,
            Some(dir) => {
                let target = Target { disk: &self.disk, dir, store, is_custom_log, request };
                match self.restore {
                    None => target.open()?,
                    Some(restore) => restore.run(target, &mut machine, sessions.as_mut())?,
                }
            }
        };
        let (mut known_stores, mut snapshots) = (KnownStores::in_memory(), None);
        let mut guard = Guard::default();
        if let Some(dir) = self.dir {
            self.disk.create_dir_all(&dir).map_err(|error| {
                StartError::Log(format!("cannot create {}: {error}", dir.display()).into())
            })?;
            if self.keeps_identity {
                let recorded = log.identity.record_in(&*self.disk, &dir);
                recorded.map_err(|error| StartError::Log(error.into()))?;
            }
            let opening = Opening {
                identity: &log.identity,
                recovered: &log.recovered,
                shares_lineage: self.shares_lineage,
                token: self.token,
                scope: &self.scope,
            };
            let record = Record::open(&*self.disk, &dir, opening)?;
            guard = Guard::new(record, Arc::clone(&self.disk), dir.clone());
            let failed = |dir| move |source| StartError::Peers { dir, source };
            let peers = KnownPeers::open(Arc::clone(&self.disk), &dir)
                .map_err(|source| failed(dir.clone())(source.into()))?;
            known_stores = KnownStores::in_file(peers);
            let files = Snapshots::open(self.disk, &dir).map_err(|e| StartError::Log(e.into()))?;
            snapshots = Some(files).filter(|_| !self.is_witness);
        } else if self.scope.current.is_some() {
            return Err(setting("a scope requires a data directory; set `data_dir`"));
        }
        if is_filled {
            // The state is this node's, whatever the empty database was marked with.
            machine.store_owner(log.identity.store).map_err(StartError::Owner)?;
        }
        check_owner(&mut machine, log.identity.store, &log.recovered)?;
        let OpenedLog { identity, recovered, writer, reader, upkeep } = log;
        let mut stored = StoredNode {
            id: identity.node,
            is_witness: self.is_witness,
            recovered,
            log: reader,
            machine,
            sessions,
            snapshots,
        };
        let start = stored.recover()?;
        let log = LogHandles { writer, upkeep };
        Ok(Opened {
            identity,
            log,
            known_stores: Arc::new(known_stores),
            guard: Arc::new(guard),
            stored,
            start,
        })
    }
}

/// The log handles for the worker threads.
struct LogHandles {
    writer: Box<dyn crate::LogWriter>,
    upkeep: Option<Box<dyn crate::Upkeep>>,
}

/// Spawns threads that report panics to the event loop.
struct Spawner<'a, R> {
    identity: NodeIdentity,
    group: Option<&'a str>,
    span: &'a Span,
    events: &'a mpsc::UnboundedSender<WorkerEvent<R>>,
    joins: Vec<Worker>,
}

impl<R: Send + 'static> Spawner<'_, R> {
    fn start<S: StateMachine<Response = R>>(
        mut self,
        parts: ApplierParts<S>,
        log_ends: LogHandles,
        has_reserve: bool,
    ) -> io::Result<Threads<S>> {
        let LogHandles { mut writer, upkeep } = log_ends;
        if has_reserve {
            writer.adapt_to_disk(false); // before preallocation takes the space of a snapshot
        }
        let (log, jobs) = std_mpsc::channel();
        let (stored, stored_jobs) = std_mpsc::channel();

        let events = self.events.clone();
        let space = Arc::new(Space::new(events.clone()));
        let wake_upkeep = match upkeep {
            None => None,
            Some(upkeep) => {
                let (wake, wakes) = std_mpsc::sync_channel(1);
                let space = Arc::clone(&space);
                self.spawn("upkeep", move || run_upkeep(upkeep, &wakes, &space))?;
                Some(wake)
            }
        };
        let syncs = log_sync_seconds(self.identity.id, self.group);
        let of_machine = Arc::clone(&space);
        let log_loop = LogLoop { log: writer, jobs, events, space, upkeep: wake_upkeep, syncs };
        let (log_thread, runner) = std_mpsc::channel();
        self.spawn(log_thread::PART, move || runner.into_iter().take(1).for_each(LogRunner::run))?;
        let runner = log_loop.into_runner().with_reserve(has_reserve.then_some(S::needs_no_space));
        let log = LogJobs::new(runner, log, log_thread);
        let (tell, log_reader) = (self.events.clone(), Arc::clone(&parts.log));
        self.spawn("reads", move || run_stored_reads(&log_reader, &stored_jobs, &tell))?;

        let writer = match parts.snapshots.clone() {
            None => None,
            Some(files) => {
                let (writer, frozen) = std_mpsc::channel();
                let tell = self.events.clone();
                self.spawn("snapshot", move || run_snapshots(&files, &frozen, &tell))?;
                Some(writer)
            }
        };
        let (apply, thread) = apply_thread(ApplyWorker {
            identity: self.identity,
            applier: Applier::new(parts),
            events: self.events.clone(),
            space: of_machine,
            writer,
            retry_at: None,
            clock: Arc::new(MonotonicClock::new()),
            inline_limit: apply_thread::InlineLimit::default(),
        });
        self.spawn(apply_thread::PART, move || thread.run())?;
        Ok(Threads { log, apply, stored, joins: self.joins })
    }

    fn spawn(&mut self, part: &'static str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let alarm = PanicGuard { part, events: self.events.clone() };
        let name = format!("kontiki-{}-{part}", self.identity.id);
        let (span, runtime) = (self.span.clone(), tokio::runtime::Handle::current());
        self.joins.push(Worker::spawn(name, move || {
            let _alarm = alarm;
            let _runtime = runtime.enter(); // for state machines and logs with async clients
            span.in_scope(run);
        })?);
        Ok(())
    }
}

/// Reports a panic of its thread when dropped.
struct PanicGuard<R> {
    part: &'static str,
    events: mpsc::UnboundedSender<WorkerEvent<R>>,
}

impl<R> Drop for PanicGuard<R> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The node may have stopped already.
            drop(self.events.send(WorkerEvent::Panicked { part: self.part }));
        }
    }
}

fn newest_membership(recovered: &Recovered) -> Result<Arc<Membership>, StartError> {
    let newest = recovered.memberships.last().map(|(_, membership)| Arc::clone(membership));
    newest.ok_or(StartError::Restore(RestoreError::NoVoters))
}

/// Upper bound of an encoded message: all pending proposals, or a full batch plus one entry, with
/// encoding overhead.
pub(crate) fn message_bytes_max(config: &Config) -> usize {
    let entries = config.append_bytes_max.saturating_add(config.entry_bytes_max);
    // The overhead of a tiny command exceeds its payload.
    2 * config.uncommitted_bytes_max.max(entries) + (1 << 20)
}

pub(super) async fn blocking<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StartError> {
    // Without the box, the task's code would be compiled again for each state machine.
    let run: Box<dyn FnOnce() -> T + Send> = Box::new(run);
    tokio::task::spawn_blocking(run)
        .await
        .map_err(|panic| StartError::System(io::Error::other(panic)))
}

pub(crate) fn random() -> Result<u64, StartError> {
    getrandom::u64().map_err(|error| StartError::System(io::Error::other(error)))
}

pub(crate) fn setting(what: impl Into<String>) -> StartError {
    StartError::Setting { what: what.into() }
}
