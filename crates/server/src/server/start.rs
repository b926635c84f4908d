//! The steps of a start, in their order.

use super::{
    Listener, RunningServer, Server, StoreOrigin, bootstrap, directory, force_new_cluster,
    http_port, metrics_port, peer_verification,
    raft_node::{configure_node, data_node},
    recovery_record, run_blocking,
    running::HttpPorts,
    store::{open_readiness, open_store},
    with_settings,
};
use std::{path::Path, sync::Arc};

use kontiki::{Disk, Identity, RealDisk};

use kontiki_tls::Tls;

use crate::{
    ServerOptions,
    archive::Archive,
    config::{self, Checked, ServerConfig, features, settings::Settings},
    environment::System,
    error::StartError,
    net::{
        schemes::{self},
        tls::Protection,
    },
    server::restore::adoption::Adoption,
    state::{auth::Tokens, machine::KvMachine, members::MemberRegistry},
    storage::{
        data_dir::{self, store_dir},
        reserve::Reserve,
        store_owner::StoreOwner,
    },
    tasks,
};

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
            features::check_limit(options.feature_level_max).err(),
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
    pub(super) async fn start_inner(
        config: ServerConfig,
        options: ServerOptions,
        disk: Arc<dyn Disk>,
        origin: StoreOrigin,
    ) -> Result<RunningServer, StartError> {
        features::check_limit(options.feature_level_max)?;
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

        let data_dir = config.data_dir.clone();
        let audit_log = options.audit_log.clone();
        let mut server = RunningServer::assemble(
            (config, options, disk),
            &own_address,
            raft,
            machine,
            env,
            settings,
            listeners,
        );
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
    let mut registry = MemberRegistry::from_config(config, checked)
        .with_log_names(options.member_names.clone())
        .with_requested_roles(options.shows_requested_roles);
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
    with_settings(config, options, move |config, options| {
        force_new_cluster::apply(&config.data_dir, options, has_data)
    })
    .await?;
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

pub(super) async fn listen(
    checked: &Checked,
    tls: Option<&Tls>,
) -> Result<Vec<Listener>, StartError> {
    let bound = schemes::listen(&checked.listen_clients, &checked.listen_clients_tls, tls).await;
    bound.map_err(|(address, source)| StartError::Listen { address, source })
}
