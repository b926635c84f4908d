//! A running server's listeners and background tasks, and their shutdown.

pub(super) mod recovery;

use super::{
    Listener, bootstrap, listener, metrics_port, peer_verification, raft_node::queue_sizing,
    run_blocking,
};
use std::sync::Arc;

use kontiki::{Disk, Raft};

use tokio::{sync::watch, task::JoinSet};

use crate::{
    ServerOptions,
    api::http,
    archive::{Archive, origin::Origin},
    config::{self, ServerConfig, settings::Settings},
    environment::Env,
    error::ShutdownError,
    net::{sockets, tls::Protection},
    server::listener::Manner,
    shutdown::Shutdown,
    state::{machine::KvMachine, service::Service},
    storage::data_dir::Marker,
    tasks,
};

/// A handle to a running server. Call [`shutdown`](Self::shutdown) to stop it.
#[derive(Debug)]
pub struct RunningServer {
    pub(crate) service: Arc<Service>,
    pub(super) raft: Raft<KvMachine>,
    client_addresses: Vec<std::net::SocketAddr>,
    stop: watch::Sender<bool>,
    listeners: JoinSet<()>,
    companions: JoinSet<()>,
    config: ServerConfig,
    options: ServerOptions,
    disk: Arc<dyn Disk>,
}

/// The sockets that serve no gRPC.
pub(super) struct HttpPorts {
    pub(super) clients: Vec<Listener>,
    pub(super) metrics: Vec<Listener>,
}

impl RunningServer {
    /// Builds the service and spawns the listeners and background tasks.
    pub(super) fn assemble(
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
        let first =
            config::alternatives(advertised).next().and_then(|at| config::Url::parse(at).host());
        let host = first.unwrap_or("localhost");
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
    pub(super) fn start_tasks(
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
    pub(super) fn serve_http(&mut self, ports: HttpPorts) {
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

    /// Returns whether authentication is enabled, as far as this member has applied the log.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.service.auth.is_enabled()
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
