//! The lifecycle of a witness: a member that votes, but has no store and never leads.

use std::{path::PathBuf, sync::Arc, time::Duration};

use kontiki::{Disk as _, Raft, RealDisk};
use tokio::{sync::watch, task::JoinSet, time};

use super::{
    Server, bootstrap, directory, http_port,
    metrics_port::{self, responder},
    peer_verification,
    raft_node::configure_node,
    run_blocking,
    start::listen,
    with_settings,
};
use crate::{
    ServerOptions, api,
    config::{BootstrapMode, Checked, ConfigError, ServerConfig, settings::Settings},
    environment::System,
    error::{ServerFault, ShutdownError, StartError},
    net::tls::Protection,
    state::{members::MemberRegistry, witness::WitnessService},
    storage::{data_dir, links},
    tasks,
    telemetry::Certificates,
};

/// The interval between checks for this member's removal.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between measurements of the free disk space.
const SPACE_INTERVAL: Duration = Duration::from_secs(2);

/// The connection limit per client port. A client that lists the witness as an endpoint stays
/// connected, and each Kubernetes API server opens about a hundred connections.
const CLIENTS_MAX: usize = 512;

/// A handle to a running witness. Call [`shutdown`](Self::shutdown) to stop it.
#[derive(Debug)]
pub struct RunningWitness {
    service: Arc<WitnessService>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Server {
    /// Starts a member that was added as a witness. It ignores the settings of the store and of
    /// authentication, and serves only its status, probes and metrics.
    ///
    /// # Errors
    ///
    /// Fails like [`start`](Self::start), or if the member was added as a data node.
    pub async fn start_witness(
        config: ServerConfig,
        options: ServerOptions,
    ) -> Result<RunningWitness, StartError> {
        let (checked, others) = check(&config, &options)?;
        let has_data = matches!(checked.bootstrap_mode, BootstrapMode::Known { .. });
        let protection = with_settings(&config, &options, move |config, options| {
            data_dir::prepare_witness(&config.data_dir, options.wal_dir.as_deref())?;
            let verifies_peers = peer_verification::is_enforced(config, options, has_data);
            Protection::new(config, options, verifies_peers)
        })
        .await?;
        let tls = protection.clients.as_ref();
        let mut client_ports = listen(&checked, tls).await?;
        client_ports.extend(http_port::bind(&options, tls).await?);
        let registry = MemberRegistry::from_config(&config, &checked)
            .with_log_names(options.member_names.clone());
        let resolved =
            bootstrap::resolve_mode(&config, &checked, &registry, protection.peers.as_ref())
                .await?;
        let advertised = resolved.advertised.clone();
        with_settings(&config, &options, move |config, options| {
            directory::occupy(config, options, &resolved)
        })
        .await?;
        let metrics_ports = metrics_port::bind(&options, tls).await?;

        let node = Raft::witness().join(others).advertise(advertised);
        let settings = Settings::new(&config, &options);
        let node =
            configure_node(node, &config, &options, &settings, &checked.listen_peers, &protection);
        let raft = node.start().await.map_err(StartError::Raft)?;
        if let Some(identity) = data_dir::identity(&config.data_dir)? {
            registry.recall(identity.node, &identity.genesis);
        }
        with_settings(&config, &options, |config, _| links::claim(&config.data_dir)).await;
        let certificates = Certificates::default();
        let (stop, mut tasks) = (watch::Sender::new(false), JoinSet::new());
        bootstrap::log_started(&config, &options, &registry);
        tasks.spawn(peer_verification::task(raft.clone(), &protection, &config, &options));
        tasks.spawn(tasks::certificates::run(System::current(), certificates.clone(), protection));
        tasks.spawn(measure_space(data_dir::log_dir(&config.data_dir)));
        let service = Arc::new(WitnessService { raft, registry, settings, certificates });
        let clients = responder(&service, |service, request| async move {
            api::witness::answer(&service, request).await
        });
        let probes = responder(&service, |service, request| async move {
            api::http::witness::answer(&service, request).await
        });
        for (ports, respond, limit) in [
            (client_ports, clients, CLIENTS_MAX),
            (metrics_ports, probes, metrics_port::CONNECTIONS_MAX),
        ] {
            for port in ports {
                tasks.spawn(metrics_port::serve(
                    port,
                    Arc::clone(&respond),
                    limit,
                    stop.subscribe(),
                ));
            }
        }
        tracing::info!("running as a witness");
        Ok(RunningWitness { service, stop, tasks })
    }
}

/// Exports the free space of the log's disk. The log preallocates its segments, so a witness notices
/// a full disk only when it needs another one, which may be during a failover.
async fn measure_space(dir: PathBuf) {
    let name = "kontiki_witness_disk_free_bytes";
    metrics::describe_gauge!(name, "Free space on the disk of the witness's log.");
    loop {
        let dir = dir.clone();
        // A failure keeps the last value. The health reports cover a disk that has failed.
        if let Ok(space) = run_blocking(move || RealDisk.space(&dir)).await {
            #[expect(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
            metrics::gauge!(name).set(space.free as f64);
        }
        time::sleep(SPACE_INTERVAL).await;
    }
}

/// Validates the settings against the data directory. Also returns the addresses of the peers.
fn check(
    config: &ServerConfig,
    options: &ServerOptions,
) -> Result<(Checked, Vec<String>), StartError> {
    if options.forces_new_cluster {
        let why = "a witness stores no data; use a data node or a backup";
        return Err(ConfigError::new("force-new-cluster", why).into());
    }
    let found = directory::identity(config, options)?;
    found.iter().try_for_each(|it| bootstrap::check_kind(&it.genesis, it.node, true))?;
    let checked = Checked { is_witness: true, ..config.check(found.is_some())? };
    match checked.bootstrap_mode.clone() {
        BootstrapMode::Joiner { others } | BootstrapMode::Known { others } => Ok((checked, others)),
        BootstrapMode::Founder { .. } => {
            let why = "a witness cannot bootstrap a cluster; start the data nodes, run `kontiki \
                       members add --witness` and set --initial-cluster-state existing";
            Err(ConfigError::new("witness", why).into())
        }
    }
}

impl RunningWitness {
    /// Waits until the Raft node fails or the member is removed, and returns the cause.
    pub async fn failed(&self) -> ServerFault {
        while let Ok(status) = self.service.raft.status().await {
            self.service.registry.note_names(&status.membership);
            if status.membership.has_removed(status.identity.id)
                && status.membership_at.index <= status.commit_index
            {
                return ServerFault::Removed;
            }
            time::sleep(REMOVAL_CHECK_INTERVAL).await;
        }
        ServerFault::Raft(self.service.raft.stopped().await)
    }

    /// Closes the listeners and stops the Raft node.
    ///
    /// # Errors
    ///
    /// Fails if the Raft node has failed.
    pub async fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop.send_replace(true);
        self.tasks.shutdown().await;
        self.service.raft.clone().shutdown().await.map_err(ShutdownError::Raft)
    }
}
