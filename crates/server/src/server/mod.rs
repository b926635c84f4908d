//! The server lifecycle: starts, recovers and stops the store, the Raft node and the listeners.

mod bootstrap;
mod directory;
mod etcd_peers;
mod export;
mod force_new_cluster;
mod http_port;
pub(crate) mod inspect;
pub(crate) mod listener;
mod metrics_port;
mod peer_verification;
pub(crate) mod rebuild;
mod recovery_record;
pub(crate) mod restore;
pub(crate) mod witness;

use std::{path::Path, sync::Arc, time::Duration};

use kontiki::{
    Builder, Disk, Identity, Index, LogOptions, Raft, RealDisk, StateMachine, with_causes,
};
use kontiki_store::{OpenError, Store, StoreOptions, Torn};
use kontiki_tls::Tls;
use tokio::{sync::watch, task::JoinSet, time};

use crate::{
    ServerOptions,
    api::http,
    archive::{Archive, origin::Origin},
    config::{self, BootstrapMode, Checked, ENTRY_BYTES_MAX, ServerConfig, settings::Settings},
    environment::{Env, System},
    error::{RecoverError, RepairError, ServerFault, ShutdownError, StartError},
    net::{
        schemes::{self, Schemes},
        sockets,
        tls::Protection,
    },
    server::{listener::Manner, restore::adoption::Adoption},
    shutdown::Shutdown,
    state::{
        auth::Tokens,
        machine::{KvMachine, Signals, command::announcement},
        members::MemberRegistry,
        readiness::Readiness,
        service::Service,
    },
    storage::{
        data_dir::{self, Marker, log_dir, store_dir},
        repair::{self, Repair, Source},
        reserve::Reserve,
        sizing::{QueueSizing, Sizing},
        snapshots,
        store_owner::StoreOwner,
    },
    tasks,
};

/// The interval between checks for a failure of the store's background thread.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What has happened to the store before a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreOrigin {
    Found,
    Quarantined,
    /// It ran out of memory and was cleared. Only a snapshot from `first` on may replace it.
    Outgrown {
        first: Index,
    },
}

/// Starts servers.
#[derive(Debug)]
#[non_exhaustive]
pub struct Server;

/// A handle to a running server. Call [`shutdown`](Self::shutdown) to stop it.
#[derive(Debug)]
pub struct RunningServer {
    pub(crate) service: Arc<Service>,
    raft: Raft<KvMachine>,
    client_addresses: Vec<std::net::SocketAddr>,
    stop: watch::Sender<bool>,
    listeners: JoinSet<()>,
    companions: JoinSet<()>,
    config: ServerConfig,
    options: ServerOptions,
    disk: Arc<dyn Disk>,
}

impl Server {
    /// Starts a server on the current tokio runtime. A single-threaded runtime performs best.
    ///
    /// The listeners are bound when this returns. Use [`RunningServer::ready`] to wait until the
    /// server can serve requests.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if a port, the data directory or the cluster is
    /// unavailable.
    pub async fn start(config: ServerConfig) -> Result<RunningServer, StartError> {
        Self::start_with(config, ServerOptions::default()).await
    }

    /// Like [`start`](Self::start), with additional options.
    ///
    /// # Errors
    ///
    /// Fails like [`start`](Self::start), or if the cluster's feature level exceeds
    /// [`ServerOptions::feature_level_max`].
    pub async fn start_with(
        config: ServerConfig,
        options: ServerOptions,
    ) -> Result<RunningServer, StartError> {
        Self::start_inner(config, options, Arc::new(RealDisk), StoreOrigin::Found).await
    }

    /// Returns the errors that `options` would cause at startup: in URLs, certificates and JWT
    /// keys. Reads files, but writes nothing and binds no port. Use [`ServerConfig::validate`] for
    /// `config` itself.
    #[must_use]
    pub fn check_options(config: &ServerConfig, options: &ServerOptions) -> Vec<StartError> {
        let invalid = [
            config::http_addresses(&options.listen_client_http_urls).err(),
            config::metrics_addresses(&options.listen_metrics_urls).err(),
            Tokens::new(options).err(),
            options.archive.as_ref().and_then(|it| tasks::archive::open(it).err()),
        ];
        invalid
            .into_iter()
            .flatten()
            .map(Into::into)
            .chain(Protection::check(config, options))
            .collect()
    }

    /// Checks that the data directory is unused or has this server's kind of data. Writes nothing.
    ///
    /// # Errors
    ///
    /// Fails if it is another program's, has an incomplete restore, or cannot be read.
    pub fn check_data_dir(data_dir: &Path) -> Result<(), StartError> {
        data_dir::identity(data_dir).map(drop)
    }

    /// Like [`start_with`](Self::start_with). The log and the store use `disk`, which tests wrap to
    /// limit its capacity.
    async fn start_inner(
        config: ServerConfig,
        options: ServerOptions,
        disk: Arc<dyn Disk>,
        origin: StoreOrigin,
    ) -> Result<RunningServer, StartError> {
        let (found, adoption) = with_settings(&config, &options, directory::open).await?;
        found.iter().try_for_each(|it| bootstrap::check_kind(&it.genesis, it.node, false))?;
        let has_data = found.is_some();
        let checked = config.check(has_data)?;
        let load = move |config: &_, options: &_| load_settings(config, options, has_data);
        let (protection, tokens, archive) = with_settings(&config, &options, load).await?;
        let listeners = listen(&checked, protection.clients.as_ref()).await?;
        let registry = identify(&config, &checked, &options, found.as_ref()).await?;
        let resolved =
            bootstrap::resolve_mode(&config, &checked, &registry, protection.peers.as_ref())
                .await?;
        let Checked { listen_peers, advertised: own_address, .. } = checked;

        let env = System::current();
        let settings = occupy(&config, &options, resolved.clone(), adoption.is_some()).await?;
        let (store, was_quarantined) = open_store(&config, &settings, Arc::clone(&disk)).await?;
        if !options.forces_new_cluster {
            let data_dir = config.data_dir.clone();
            run_blocking(move || force_new_cluster::enable(&data_dir)).await;
        }
        let readiness = open_readiness(&config, &store).await?;
        if origin == StoreOrigin::Quarantined || was_quarantined {
            readiness.begin_repair();
        }
        let reserve = Reserve::new(Arc::clone(&disk), store_dir(&config.data_dir), &options);
        let mut machine =
            KvMachine::new(&env, &settings, store, registry, readiness, reserve, tokens);
        machine.owner = Some(StoreOwner::new(Arc::clone(&disk), &store_dir(&config.data_dir)));
        if let StoreOrigin::Outgrown { first } = origin {
            machine.await_snapshot(first);
        }
        let node = data_node(&config, &options, &disk, machine.clone(), resolved.mode);
        let node = configure_node(node, &config, &options, &settings, &listen_peers, &protection)
            .advertise(resolved.advertised);
        let raft = node.start().await.map_err(StartError::Raft)?;
        if let Ok(status) = raft.status().await {
            machine.on_node_started(raft.identity().id, raft.identity().cluster, &status);
            bootstrap::warn_if_outgrown(&config, &status.membership);
        }
        let http_ports = match confirm(&config, &options, &machine, &protection, adoption).await {
            Ok(ports) => ports,
            Err(error) => {
                drop(raft.shutdown().await); // the applied state is intact
                drop(run_blocking(move || machine.store.finish()).await);
                return Err(error);
            }
        };
        bootstrap::log_started(&config, &options, &machine.registry);

        let mut server = RunningServer::assemble(
            (config, options, disk),
            &own_address,
            raft,
            machine,
            env,
            settings,
            listeners,
        );
        let (data_dir, audit_log) =
            (server.config.data_dir.clone(), server.options.audit_log.clone());
        let origin =
            run_blocking(move || recovery_record::read(&data_dir, audit_log.as_ref())).await;
        server.start_tasks(&protection, archive, origin);
        server.serve_http(http_ports);
        Ok(server)
    }
}

/// Creates the directories, and reads the certificates and other files that the settings name. Blocks.
fn load_settings(
    config: &ServerConfig,
    options: &ServerOptions,
    has_data: bool,
) -> Result<(Protection, Tokens, Option<Archive>), StartError> {
    data_dir::prepare(&config.data_dir, options.wal_dir.as_deref())?;
    let verifies_peers = peer_verification::is_enforced(config, options, has_data);
    let protection = Protection::new(config, options, verifies_peers)?;
    let archive = options.archive.as_ref().map(tasks::archive::open).transpose()?;
    if let Some(archive) = &archive {
        tasks::archive::check_location(archive, &config.data_dir);
    }
    Ok((protection, Tokens::new(options)?, archive))
}

/// Determines this member's identity from the data directory, in which `found` is stored.
async fn identify(
    config: &ServerConfig,
    checked: &Checked,
    options: &ServerOptions,
    found: Option<&Identity>,
) -> Result<MemberRegistry, StartError> {
    let mut registry =
        MemberRegistry::from_config(config, checked).with_log_names(options.member_names.clone());
    if options.archive.is_some() {
        registry.found_with_archive();
    }
    registry.limit_level(options.feature_level_max.unwrap_or(u64::MAX));
    let has_data = found.is_some();
    let has_https_ids = with_settings(config, options, move |config, options| {
        bootstrap::has_https_ids(config, options.etcd_member_ids, has_data)
    });
    if has_https_ids.await? {
        registry.use_https_ids();
    }
    // This rejects the directory of another member, so it must precede a rebuild.
    found.map_or(Ok(()), |found| bootstrap::adopt_identity(config, found, &registry))?;
    let (data_dir, is_forced) = (config.data_dir.clone(), options.forces_new_cluster);
    run_blocking(move || force_new_cluster::apply(&data_dir, is_forced, has_data)).await?;
    Ok(registry)
}

/// Marks the data directory as Kontiki's, and returns the settings that apply to it.
async fn occupy(
    config: &ServerConfig,
    options: &ServerOptions,
    resolved: bootstrap::Resolved,
    is_adopting: bool,
) -> Result<Settings, StartError> {
    with_settings(config, options, move |config, options| {
        // An adoption leaves the directory to etcd until the node has started.
        if !is_adopting {
            directory::occupy(config, options, &resolved)?;
        }
        let root_password = directory::root_password(config, options)?;
        Ok(Settings { root_password, ..Settings::new(config, options) })
    })
    .await
}

/// The sockets that serve no gRPC.
struct HttpPorts {
    clients: Vec<Listener>,
    metrics: Vec<Listener>,
}

/// Takes the last steps that can fail, and then ends an adoption.
async fn confirm(
    config: &ServerConfig,
    options: &ServerOptions,
    machine: &KvMachine,
    protection: &Protection,
    adoption: Option<Adoption>,
) -> Result<HttpPorts, StartError> {
    if let Some(outgrown) = machine.registry.outgrown() {
        return Err(StartError::Outgrown(outgrown));
    }
    let clients = http_port::bind(options, protection.clients.as_ref()).await?;
    let metrics = metrics_port::bind(options, protection.clients.as_ref()).await?;
    with_settings(config, options, |config, _| directory::confirm(config, adoption)).await?;
    Ok(HttpPorts { clients, metrics })
}

/// Ends the effect of the root password once the member serves, and warns if it has had none.
async fn retire_root_password(service: Arc<Service>, pending: Marker, is_configured: bool) {
    service.readiness.wait_until_ready().await;
    if is_configured && !service.auth.is_enabled() {
        tracing::warn!(
            "authentication is disabled, because ETCD_ROOT_PASSWORD applies only to a new cluster; \
             run `kontiki user add root` and `kontiki auth enable`"
        );
    }
    // If this fails, the next start repeats it.
    drop(run_blocking(move || pending.clear()).await);
}

/// A client socket and the schemes that it serves.
type Listener = (sockets::Listener, Schemes);

async fn listen(checked: &Checked, tls: Option<&Tls>) -> Result<Vec<Listener>, StartError> {
    let bound = schemes::listen(&checked.listen_clients, &checked.listen_clients_tls, tls).await;
    bound.map_err(|(address, source)| StartError::Listen { address, source })
}

/// Configures the storage and the leadership of a data node.
fn data_node(
    config: &ServerConfig,
    options: &ServerOptions,
    disk: &Arc<dyn Disk>,
    machine: KvMachine,
    bootstrap_mode: BootstrapMode,
) -> Builder<KvMachine> {
    let sizing = Sizing::of_log(&**disk, config);
    let builder = match bootstrap_mode {
        BootstrapMode::Founder { me, voters } => Raft::builder(me, machine).bootstrap(voters),
        BootstrapMode::Joiner { others } | BootstrapMode::Known { others } => {
            Raft::joiner(machine).join(others)
        }
    };
    let builder = if options.requires_two_copies { builder.require_two_copies() } else { builder };
    let builder = if options.keeps_slow_leader { builder } else { builder.yield_when_slow() };
    builder
        .apply_early()
        .disk(Arc::clone(disk))
        .log_options(LogOptions {
            segment_bytes: sizing.log_segment_bytes,
            ..LogOptions::default()
        })
        .priority(config.priority)
        .tune(|tuned| {
            tuned.log_keep_bytes = config.log_keep_bytes;
            tuned.log_bytes_max = sizing.log_bytes_max;
            tuned.purge_entries_min = sizing.purge_entries_min;
        })
}

/// Applies the Raft settings that data nodes and witnesses share.
fn configure_node<S: StateMachine>(
    mut builder: Builder<S>,
    config: &ServerConfig,
    options: &ServerOptions,
    settings: &Settings,
    listen: &[String],
    protection: &Protection,
) -> Builder<S> {
    if let Some(tls) = protection.peers.clone() {
        builder = builder.tls(tls);
    }
    if let Some(faults) = &options.faults {
        builder = builder.isolation(faults.isolation());
    }
    let mut listen = listen.iter().map(|address| sockets::everywhere(address));
    let builder = builder.listen(listen.next().unwrap_or_default());
    listen
        .fold(builder, Builder::also_listen)
        .data_dir(log_dir(&config.data_dir))
        // The server has its own reserve, which also counts the store's tombstones.
        .without_disk_reserve()
        .cluster_token(config.initial_cluster_token.clone())
        .scope(options.scope.clone().unwrap_or_default())
        .previous_scope(options.previous_scope.clone().unwrap_or_default())
        .request_timeout(config.request_timeout())
        .lease_reads(config.lease_reads_drift_ppm)
        .tune(|tuned| {
            tuned.heartbeat_interval = config.heartbeat_interval;
            tuned.election_timeout = config.election_timeout;
            tuned.entry_bytes_max = ENTRY_BYTES_MAX;
            queue_sizing(settings).tune(tuned);
        })
}

fn queue_sizing(settings: &Settings) -> QueueSizing {
    QueueSizing::new(settings.memory.capacity())
}

/// Opens the store on a blocking thread, because it scans all keys. Also returns whether a corrupt
/// store was quarantined.
async fn open_store(
    config: &ServerConfig,
    settings: &Settings,
    disk: Arc<dyn Disk>,
) -> Result<(Arc<Store>, bool), StartError> {
    let data_dir = config.data_dir.clone();
    let path = store_dir(&data_dir);
    let value_cache_bytes = settings.memory.cache_bytes;
    let memory_limit_bytes = settings.memory.limit_bytes;
    settings.memory.log("opening the store");
    if let Some(available_bytes) = crate::detected_hard_limit()
        && Some(available_bytes) < memory_limit_bytes
    {
        tracing::warn!(
            memory_limit_bytes,
            available_bytes,
            "--memory-limit-bytes exceeds the memory of the cgroup or the machine, so this member \
             can be killed before it rejects writes; lower or remove the flag",
        );
    }
    let options =
        queue_sizing(settings).limit_store(Sizing::of_store(&*disk, config).store_options());
    let options = StoreOptions { value_cache_bytes, ..options };
    run_blocking(move || match Store::open_on(Arc::clone(&disk), &path, options.clone()) {
        Ok(store) => {
            if let Some(Torn { path, offset, bytes }) = store.torn() {
                tracing::warn!(
                    file = %path.display(),
                    offset,
                    bytes,
                    "truncated a torn write at the end of the store; the data will be replayed \
                     from the Raft log",
                );
            }
            snapshots::remove_superseded(&*disk, &data_dir, store.durable_applied());
            Ok((Arc::new(store), false))
        }
        Err(error @ OpenError::Damaged { .. }) => {
            let damage = with_causes(&error);
            move_aside(&data_dir, &damage)
                .map_err(|source| StartError::Damaged { damage, source })?;
            let store = Store::open_on(disk, &path, options).map_err(StartError::Store)?;
            Ok((Arc::new(store), true))
        }
        Err(error) => Err(StartError::Store(error)),
    })
    .await
}

async fn open_readiness(
    config: &ServerConfig,
    store: &Arc<Store>,
) -> Result<Readiness, StartError> {
    let (path, store) = (data_dir::member_dir(&config.data_dir), Arc::clone(store));
    run_blocking(move || {
        Readiness::open(Arc::new(RealDisk), path.clone(), &store)
            .map_err(|source| StartError::DataDir { path, source })
    })
    .await
}

/// Quarantines a corrupt store and logs its new location.
fn move_aside(data_dir: &Path, damage: &str) -> Result<(), RepairError> {
    tracing::error!(damage, "store corruption detected");
    let moved_to = repair::move_aside(data_dir)?;
    tracing::error!(
        moved_to = %moved_to.display(),
        "quarantined the corrupt store; resynchronizing from the Raft log or from peers",
    );
    Ok(())
}

/// Runs `run` on the blocking thread pool and propagates panics.
async fn run_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(run).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Like [`run_blocking`], with a copy of the settings.
async fn with_settings<T: Send + 'static>(
    config: &ServerConfig,
    options: &ServerOptions,
    run: impl FnOnce(&ServerConfig, &ServerOptions) -> T + Send + 'static,
) -> T {
    let settings = Box::new((config.clone(), options.clone()));
    run_blocking(move || run(&settings.0, &settings.1)).await
}

impl RunningServer {
    /// Builds the service and spawns the listeners and background tasks.
    fn assemble(
        (config, options, disk): (ServerConfig, ServerOptions, Arc<dyn Disk>),
        advertised: &str,
        raft: Raft<KvMachine>,
        machine: KvMachine,
        env: Env,
        settings: Settings,
        sockets: Vec<Listener>,
    ) -> Self {
        let (stop, shutdown) = Shutdown::channel();
        let bound = sockets.iter().filter_map(|(s, it)| Some((s.local_addr()?, it.names())));
        let bound: Vec<_> = bound.collect();
        let client_addresses = bound.iter().map(|(at, _)| *at).collect();
        let first = config::alternatives(advertised).next().and_then(|at| at.rsplit_once(':'));
        let host = first.map_or("localhost", |(host, _)| host);
        let given = config.advertise_client_urls.iter();
        let mut client_urls: Vec<_> = given.map(|url| sockets::reachable_url(url, host)).collect();
        if client_urls.is_empty() {
            for &(at, names) in &bound {
                let at = sockets::reachable(at, host);
                client_urls.extend(names.iter().map(|scheme| format!("{scheme}://{at}")));
            }
        }
        machine.registry.set_client_urls(client_urls);
        if let Some(log) = &settings.audit_log {
            log.limit_queue(queue_sizing(&settings).audit_bytes());
        }
        let is_stopping = shutdown.subscribe();
        let service =
            Arc::new(Service::new(machine, Arc::new(raft.clone()), env, settings, shutdown));

        let mut listeners = JoinSet::new();
        for socket in sockets {
            let (service, is_stopping) = (Arc::clone(&service), is_stopping.clone());
            let manner = Manner::new(config.max_concurrent_streams, &options);
            listeners.spawn(listener::serve(socket, service, manner, is_stopping));
        }
        let published = (config.data_dir.clone(), bootstrap::published(&config, advertised));
        let companions = tasks::start(&service, &options, published);
        Self { raft, service, client_addresses, stop, listeners, companions, config, options, disk }
    }

    /// Starts the background tasks that use files or connections of their own.
    fn start_tasks(
        &mut self,
        protection: &Protection,
        archive: Option<Archive>,
        origin: Option<Origin>,
    ) {
        let Service { env, telemetry, .. } = &*self.service;
        let (env, certificates) = (Arc::clone(env), telemetry.certificates.clone());
        self.companions.spawn(tasks::certificates::run(env, certificates, protection.clone()));
        let Self { companions, config, options, raft, service, .. } = self;
        companions.spawn(peer_verification::task(raft.clone(), protection, config, options));
        let pending = Marker::root_pending(&config.data_dir);
        let is_configured = options.root_password.is_some();
        companions.spawn(retire_root_password(Arc::clone(service), pending, is_configured));
        if let Some((archive, options)) = archive.zip(self.options.archive.clone()) {
            let object_bytes = tasks::archive::OBJECT_BYTES;
            let setup = tasks::archive::Setup { archive, options, object_bytes, origin };
            self.companions.spawn(tasks::archive::run(Arc::clone(&self.service), setup));
        }
    }

    /// Starts the listeners that serve no gRPC.
    fn serve_http(&mut self, ports: HttpPorts) {
        let manner = Manner::new(self.config.max_concurrent_streams, &self.options).http();
        for socket in ports.clients {
            let (service, is_stopping) = (Arc::clone(&self.service), self.stop.subscribe());
            self.listeners.spawn(listener::serve(socket, service, manner, is_stopping));
        }
        for socket in ports.metrics {
            let respond = metrics_port::responder(&self.service, |service, request| async move {
                http::answer(&service, request).await
            });
            self.listeners.spawn(metrics_port::serve(
                socket,
                respond,
                metrics_port::CONNECTIONS_MAX,
                self.stop.subscribe(),
            ));
        }
    }

    /// Waits until the server has a leader and has applied all entries that were committed when it
    /// checked. Returns `false` if the server stops first.
    pub async fn ready(&self) -> bool {
        tokio::select! {
            biased;
            () = self.service.readiness.wait_until_ready() => true,
            _ = self.raft.stopped() => false,
        }
    }

    /// Waits until the Raft node or the store fails, or the member is removed, and returns the
    /// cause.
    ///
    /// A corrupt store is reported only once the log or another member is known to have its data.
    /// Until then, the server keeps running, and serves the intact data if it can.
    ///
    /// A failed server no longer serves requests. Call [`recover`](Self::recover) or
    /// [`shutdown`](Self::shutdown). Only a restart can determine what reached the disk.
    pub async fn failed(&self) -> ServerFault {
        tokio::select! {
            fault = self.raft.stopped() => ServerFault::Raft(fault),
            fatal = store_failed(&self.service.store) => ServerFault::Store(fatal),
            fatal = repair_due(&self.service.signals) => ServerFault::Store(fatal),
            () = removed(&self.service) => ServerFault::Removed,
        }
    }

    /// Restarts the server after store corruption or divergence. The store is quarantined and
    /// resynchronized from the Raft log or from peers. If `fault` reports corruption that
    /// [`failed`](Self::failed) has not returned, this first waits until another copy is known.
    ///
    /// Also restarts a server whose disk or memory has no space for both its outdated store and the
    /// store from a received snapshot, or that ran out of memory while its peers kept the data. The
    /// outdated store is deleted.
    ///
    /// # Errors
    ///
    /// Returns the original fault if it is not repairable, or the error that prevented the restart.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the server stopped.
    #[doc(alias = "repair")]
    pub async fn recover(self, fault: ServerFault) -> Result<Self, RecoverError> {
        let fault = self.confirm(fault).await;
        let outgrown = match &fault {
            ServerFault::Store(fatal) => repair::fresh_snapshot_from(fatal),
            ServerFault::Raft(fault) => repair::received_snapshot(fault),
            _ => None,
        };
        if outgrown.is_some() || repair::needs_store_space(&fault) {
            let origin =
                outgrown.map_or(StoreOrigin::Found, |first| StoreOrigin::Outgrown { first });
            return Box::pin(self.replace_store(fault, origin)).await.map_err(RecoverError::Start);
        }
        let Some(damage) = repair::damage_of(&fault) else {
            if matches!(fault, ServerFault::Removed) {
                // Stop gracefully: it may still be the leader, or be serving the removal request.
                drop(self.shutdown().await);
            }
            return Err(RecoverError::Fault(fault));
        };
        self.raise_corrupt().await;
        let planned = self.service.signals.repair.borrow().clone();
        let (config, options) = (self.config.clone(), self.options.clone());
        let disk = Arc::clone(&self.disk);
        if let Err(error) = self.shutdown().await {
            tracing::debug!(error = with_causes(&error), "shutdown before store repair failed");
        }
        let data_dir = config.data_dir.clone();
        let relies_on_log = planned.as_ref().is_some_and(|it| it.source == Source::Log);
        let moved = run_blocking(move || {
            let quarantine = || {
                // The log may have been purged between the decision and the shutdown.
                if relies_on_log && repair::is_log_purged(&data_dir)? {
                    return Ok(false);
                }
                move_aside(&data_dir, &damage).map(|()| true)
            };
            quarantine().map_err(|source| StartError::Damaged {
                damage,
                source: source.after(&fault, &data_dir),
            })
        });
        let is_moved = moved.await.map_err(RecoverError::Start)?;
        let origin = if is_moved { StoreOrigin::Quarantined } else { StoreOrigin::Found };
        let started = Box::pin(Server::start_inner(config, options, disk, origin)).await;
        let server = started.map_err(RecoverError::Start)?;
        if !is_moved {
            server.service.signals.store_fault.send_replace(planned.map(|it| it.damage));
        }
        Ok(server)
    }

    /// Subjects corruption that the caller reports to the same rule as any other.
    async fn confirm(&self, fault: ServerFault) -> ServerFault {
        let Service { signals, readiness, .. } = &*self.service;
        let ServerFault::Store(fatal) = &fault else { return fault };
        let Some(damage) = repair::damage(fatal) else { return fault };
        if signals.repair.borrow().is_some() {
            return fault;
        }
        readiness.fail();
        signals.store_fault.send_replace(Some(damage));
        self.failed().await
    }

    /// Restarts with an empty store, into which the Raft node restores its latest snapshot.
    async fn replace_store(
        self,
        fault: ServerFault,
        origin: StoreOrigin,
    ) -> Result<Self, StartError> {
        let cause = match &fault {
            // The text of this fault would advise checking the disk.
            ServerFault::Store(fatal) => with_causes(fatal),
            other => with_causes(other),
        };
        tracing::warn!(cause, "deleting the outdated store to make space for a snapshot");
        let (config, options) = (self.config.clone(), self.options.clone());
        let disk = Arc::clone(&self.disk);
        drop(self.shutdown().await); // it reports `fault` again
        let (path, store_disk) = (config.data_dir.clone(), Arc::clone(&disk));
        run_blocking(move || {
            repair::clear_store(store_disk, &path)
                .map_err(|source| StartError::DataDir { path, source })
        })
        .await?;
        Server::start_inner(config, options, disk, origin).await
    }

    /// Announces the CORRUPT alarm before a repair. On failure, it is announced after the restart.
    async fn raise_corrupt(&self) {
        let service = &self.service;
        service.readiness.begin_repair();
        service.registry.change_own_alarms(|alarms| alarms.corrupt = true);
        let proposed = self.raft.propose(announcement(service, false));
        let timeout = service.settings.timing.election_timeout;
        if !matches!(time::timeout(timeout, proposed).await, Ok(Ok(_))) {
            tracing::warn!("cannot announce the CORRUPT alarm; retrying after the restart");
        }
    }

    /// Returns the bound client addresses, including ports assigned by the operating system.
    #[must_use]
    pub fn client_addresses(&self) -> &[std::net::SocketAddr] {
        &self.client_addresses
    }

    /// Returns whether this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.service.soft_state().role == kontiki::Role::Leader
    }

    /// Drains in-flight requests, transfers leadership if possible, and flushes all data to disk.
    ///
    /// # Errors
    ///
    /// Fails if the Raft node or the store has failed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the server without completing the graceful shutdown.
    pub async fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop.send_replace(true);
        while self.listeners.join_next().await.is_some() {}
        tasks::archive::flush(&self.service).await;
        self.companions.shutdown().await;
        let store = Arc::clone(&self.service.store);
        store.wait_no_more();
        // This also transfers leadership.
        let stopped = self.raft.clone().shutdown().await;
        // Close the store even if Raft failed, to speed up the next start.
        let closed = run_blocking(move || store.finish()).await;
        stopped.map_err(ShutdownError::Raft)?;
        closed.map_err(ShutdownError::Store)
    }
}

/// Polls until the store fails, except from corruption. Background flush and compaction errors would
/// otherwise go unnoticed until the next write.
async fn store_failed(store: &Store) -> kontiki_store::Fatal {
    let mut ticks = time::interval(STORE_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if let Err(fatal) = store.check()
            && repair::damage(&fatal).is_none()
        {
            return fatal;
        }
    }
}

/// Waits until the store is corrupt and may be quarantined.
async fn repair_due(signals: &Signals) -> kontiki_store::Fatal {
    let mut repairs = signals.repair.subscribe();
    loop {
        if let Some(Repair { damage, .. }) = repairs.borrow_and_update().clone() {
            return damage;
        }
        if repairs.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until this server is removed from the cluster.
async fn removed(service: &Service) {
    while !service.registry.is_removed() {
        service.signals.removed.notified().await;
    }
}

#[cfg(test)]
mod tests;
