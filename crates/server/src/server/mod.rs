//! A whole server: its store, its replication, its sockets, and how it comes and goes.

mod bootstrap;
mod http_port;
pub(crate) mod listener;
mod metrics_port;
pub(crate) mod rebuild;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kontiki::{Builder, LogOptions, Raft, ReadMode, with_causes};
use kontiki_store::{OpenError, Store, StoreOptions, Torn};
use kontiki_tls::Tls;
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time};

use crate::{
    ServerOptions,
    api::{health::Health, leases::LeaseClock},
    config::{
        Birth, Checked, ConfigError, ENTRY_BYTES_MAX, ServerConfig, features::Outgrown, memory,
    },
    net::{sockets, tls::Protection},
    server::listener::Manner,
    state::{
        auth::{AuthStore, Tokens},
        machine::{Cues, KvMachine, announcement},
        members::Roster,
        service::{Limits, Service},
    },
    storage::{
        data_dir::{self, log_dir, store_dir},
        repair::{self, RepairError},
        reserve::{self, Reserve},
    },
    tasks,
    telemetry::slow_log::SlowLog,
};

/// etcd's, too.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// etcd's `--warning-unary-request-duration` and `--warning-apply-duration`.
const WARNING_REQUEST: Duration = Duration::from_millis(300);
const WARNING_APPLY: Duration = Duration::from_millis(100);

fn warning_apply(options: &ServerOptions) -> Duration {
    options.warning_apply_duration.unwrap_or(WARNING_APPLY)
}

/// How often the store is asked whether its own thread has failed.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be made or used.
    #[error("cannot use --data-dir {path}", path = path.display())]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The address of a `--listen-client-urls` cannot be listened on.
    #[error("--listen-client-urls: cannot listen on {address}")]
    Listen {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The address of a `--listen-metrics-urls` cannot be listened on.
    #[error("--listen-metrics-urls: cannot listen on {address}")]
    ListenMetrics {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The address of a `--listen-client-http-urls` cannot be listened on.
    #[error("--listen-client-http-urls: cannot listen on {address}")]
    ListenHttp {
        /// The address.
        address: String,
        /// Why; most often it is in use.
        source: io::Error,
    },
    /// The certificates for clients cannot be used.
    #[error("TLS for clients")]
    ClientTls(#[source] kontiki_tls::TlsError),
    /// The certificates for the other servers cannot be used.
    #[error("TLS between the servers")]
    PeerTls(#[source] kontiki_tls::TlsError),
    /// The data directory has the files of another program.
    #[error("--data-dir {dir} is {whose}", dir = dir.display())]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// Whose it is, and what to do.
        whose: &'static str,
    },
    /// The data directory is that of another server of the cluster.
    #[error(
        "--data-dir {dir} is the data directory of {owner:?}, and --name is {name:?}: start each \
         server with the directory that it had. Only if that of {name:?} is lost, replace it: \
         kontiki members replace {name}", dir = dir.display()
    )]
    OtherServer {
        /// The directory.
        dir: PathBuf,
        /// Whose it is.
        owner: String,
        /// Who was to be started with it.
        name: String,
    },
    /// The file system cannot do what a server needs.
    #[error(
        "the file system of {path} has no {call}, without which two servers could write to one \
         directory: use another file system for --data-dir, a local one at best",
        path = path.display()
    )]
    FileSystem {
        /// The system call.
        call: &'static str,
        /// The directory.
        path: PathBuf,
        /// What it answered.
        source: io::Error,
    },
    /// The server is new, and the cluster does not take it in.
    #[error("this server has no data, and cannot join the cluster{advice}")]
    Join {
        /// Why.
        source: kontiki::DiscoverError,
        /// What else may be the reason.
        advice: &'static str,
    },
    /// The store cannot be opened.
    #[error("cannot open the store")]
    Store(#[source] OpenError),
    /// The replication cannot be started.
    #[error("{}cannot start the replication{}", crate::config::flag_at_fault(.0), advice(.0))]
    Raft(#[source] kontiki::StartError),
    /// The store is damaged, and cannot be fetched anew.
    #[error("{damage}")]
    Damaged {
        /// What is damaged.
        damage: String,
        /// Why it cannot.
        source: RepairError,
    },
    /// The cluster uses what this server does not know.
    #[error(transparent)]
    Outgrown(Outgrown),
}

/// Starts servers.
#[derive(Debug)]
#[non_exhaustive]
pub struct Server;

/// A server that runs until [`shutdown`](Self::shutdown).
#[derive(Debug)]
pub struct RunningServer {
    pub(crate) service: Arc<Service>,
    client_addresses: Vec<std::net::SocketAddr>,
    is_ready: watch::Receiver<bool>,
    stop: watch::Sender<bool>,
    listeners: JoinSet<()>,
    companions: JoinSet<()>,
    config: ServerConfig,
    options: ServerOptions,
}

impl Server {
    /// Starts a server on the current tokio runtime; one with a single thread serves best.
    ///
    /// When this returns, the server listens; it can serve once it has found or become a leader,
    /// for which [`RunningServer::ready`] waits.
    ///
    /// # Errors
    ///
    /// When a setting is wrong, or something that the server needs is not to be had.
    pub async fn start(config: ServerConfig) -> Result<RunningServer, StartError> {
        Self::start_with(config, ServerOptions::default()).await
    }

    /// As [`start`](Self::start), with more settings.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start), and when the cluster has a higher feature level already.
    pub async fn start_with(
        config: ServerConfig,
        options: ServerOptions,
    ) -> Result<RunningServer, StartError> {
        Self::start_anew(config, options, false).await
    }

    /// As [`start_with`](Self::start_with); `is_repaired` if the store was damaged and is empty now.
    async fn start_anew(
        config: ServerConfig,
        options: ServerOptions,
        is_repaired: bool,
    ) -> Result<RunningServer, StartError> {
        let (data_dir, wal_dir) = (config.data_dir.clone(), options.wal_dir.clone());
        let found = data_dir::identity(&data_dir)?;
        let checked = config.check(found.is_some())?;
        checked.roster.limit_level(options.feature_level_max.unwrap_or(u64::MAX));
        beside(move || data_dir::prepare(&data_dir, wal_dir.as_deref())).await?;
        let settings = (config.clone(), options.clone());
        let (protection, tokens) = beside(move || {
            let protection = Protection::new(&settings.0, &settings.1)?;
            Ok::<_, StartError>((protection, Tokens::new(&settings.1)?))
        })
        .await?;
        let listeners = listen(&checked, protection.clients.as_ref()).await?;
        if let Some(found) = &found {
            bootstrap::return_as(&config, found, &checked.roster)?;
        }
        let (birth, advertised) =
            bootstrap::arrive(&config, &checked, protection.peers.as_ref()).await?;
        let Checked { roster, listen_peers, advertised: own_address, .. } = checked;
        let roster = Arc::new(roster);

        let (store, is_empty) = open_store(&config).await?;
        let cues = Arc::new(Cues::new(warning_apply(&options)));
        let (kept_free, quota) = (options.disk_reserve_bytes, options.quota_bytes);
        let reserve = Reserve::new(store_dir(&config.data_dir), kept_free, quota);
        let reserve = Arc::new(reserve.with_faults(options.faults.clone()));
        let leases = Arc::new(LeaseClock::new(&store));
        let auth = Arc::new(AuthStore::new(&store, &options, tokens));
        let machine = KvMachine {
            store: Arc::clone(&store),
            auth: Arc::clone(&auth),
            roster: Arc::clone(&roster),
            cues: Arc::clone(&cues),
            reserve: Arc::clone(&reserve),
            leases: Arc::clone(&leases),
        };
        let mut node = node(&config, machine, birth)
            .advertise(advertised)
            .listen(sockets::everywhere(&listen_peers));
        if let Some(tls) = protection.peers {
            node = node.tls(tls);
        }
        if let Some(faults) = &options.faults {
            node = node.isolation(faults.isolation());
        }
        let raft = node.start().await.map_err(StartError::Raft)?;
        roster.set_node(raft.identity().id);
        if let Ok(status) = raft.status().await {
            roster.know_rebuilt(raft.identity().cluster, &status.membership);
            roster.expect(&status.membership);
            let corrupt = is_repaired || is_empty || status.needs_snapshot.is_some();
            roster.change_own_alarms(|alarms| alarms.corrupt = corrupt);
        }
        if let Some(outgrown) = roster.outgrown() {
            drop(raft.shutdown().await); // what it has applied is whole
            return Err(StartError::Outgrown(outgrown));
        }
        let service = Parts { raft, store, roster, cues, reserve, leases, auth };
        let mut server =
            RunningServer::assemble((config, options), &own_address, service, listeners);
        let others = async {
            server.serve_http(protection.clients.clone()).await?;
            server.serve_metrics(protection.clients).await
        };
        if let Err(error) = others.await {
            drop(server.shutdown().await); // what was asked for cannot be had: that is told
            return Err(error);
        }
        Ok(server)
    }
}

/// Where clients come, with TLS or without.
type Listener = (TcpListener, Option<Tls>);

async fn listen(checked: &Checked, tls: Option<&Tls>) -> Result<Vec<Listener>, StartError> {
    let mut listeners = Vec::new();
    for (addresses, tls) in
        [(&checked.listen_clients, None), (&checked.listen_clients_tls, tls.cloned())]
    {
        let bound = sockets::listen(addresses).await;
        let bound = bound.map_err(|(address, source)| StartError::Listen { address, source })?;
        listeners.extend(bound.into_iter().map(|socket| (socket, tls.clone())));
    }
    Ok(listeners)
}

/// The node of the server, as the settings want it.
fn node(config: &ServerConfig, machine: KvMachine, birth: Birth) -> Builder<KvMachine> {
    let log_bytes_max = reserve::log_bytes_max(config);
    let builder = match birth {
        Birth::Founder { me, voters } => Raft::builder(me, machine).bootstrap(voters),
        Birth::Joiner { others } | Birth::Known { others } => Raft::joiner(machine).join(others),
    };
    builder
        .data_dir(log_dir(&config.data_dir))
        .cluster_token(config.initial_cluster_token.clone())
        .request_timeout(config.request_timeout())
        .log_options(LogOptions {
            segment_bytes: config.log_segment_bytes,
            ..LogOptions::default()
        })
        .priority(config.priority)
        .lease_reads(config.lease_reads_drift_ppm)
        .tune(|tuned| {
            tuned.heartbeat_interval = config.heartbeat_interval;
            tuned.election_timeout = config.election_timeout;
            tuned.entry_bytes_max = ENTRY_BYTES_MAX;
            tuned.log_keep_bytes = config.log_keep_bytes;
            tuned.log_bytes_max = log_bytes_max;
        })
}

/// What to do about a log that the server cannot start from.
fn advice(error: &kontiki::StartError) -> &'static str {
    use kontiki::RestoreError::{AppliedBeyondLog, CommitBeyondLog, DamagedAlone};
    let why = match error {
        kontiki::StartError::Restore(why) => why,
        // What can be done without was set aside: this is all of the log, or whose it is.
        kontiki::StartError::Log(why)
            if why.downcast_ref().is_some_and(kontiki::LogError::is_damage) =>
        {
            return " (is the disk under it mounted? If not, mount it. If it is lost and others have its \
                    data, replace this server; if no other has, kontiki rebuild goes on with what the \
                    store has)";
        }
        _ => return "",
    };
    match why {
        DamagedAlone { .. } | AppliedBeyondLog { .. } | CommitBeyondLog { .. } => {
            " (if no other server has what is missing, kontiki rebuild goes on without it and keeps \
             what the store has; if others do, add this server anew with an empty data directory)"
        }
        _ => "",
    }
}

/// Opens the store beside the runtime: it reads all keys, and that takes as long as it takes. One
/// that is damaged is moved aside; says whether that was so.
async fn open_store(config: &ServerConfig) -> Result<(Arc<Store>, bool), StartError> {
    let data_dir = config.data_dir.clone();
    let path = store_dir(&data_dir);
    let value_cache_bytes = config.cache_bytes.unwrap_or_else(memory::default_cache_bytes);
    tracing::info!(value_cache_bytes, "opening the store");
    let options = StoreOptions { value_cache_bytes, ..StoreOptions::default() };
    beside(move || match Store::open(&path, options.clone()) {
        Ok(store) => {
            if let Some(Torn { path, offset, bytes }) = store.torn() {
                tracing::warn!(
                    file = %path.display(),
                    offset,
                    bytes,
                    "a crash has torn the end of the store; it was cut, and what it held comes \
                     from the log",
                );
            }
            Ok((Arc::new(store), false))
        }
        Err(error @ OpenError::Damaged { .. }) => {
            let damage = with_causes(&error);
            move_aside(&data_dir, &damage)
                .map_err(|source| StartError::Damaged { damage, source })?;
            let store = Store::open(&path, options).map_err(StartError::Store)?;
            Ok((Arc::new(store), true))
        }
        Err(error) => Err(StartError::Store(error)),
    })
    .await
}

/// Moves a damaged store aside, and says so.
fn move_aside(data_dir: &Path, damage: &str) -> Result<(), RepairError> {
    tracing::error!(damage, "the store is damaged");
    let moved_to = repair::move_aside(data_dir)?;
    tracing::error!(
        moved_to = %moved_to.display(),
        "the damaged store was moved aside; its data is fetched anew from the log or from the \
         other servers",
    );
    Ok(())
}

/// Runs what may block beside the runtime.
async fn beside<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(run).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// What a server has when its replication has started.
struct Parts {
    raft: Raft<KvMachine>,
    store: Arc<Store>,
    roster: Arc<Roster>,
    cues: Arc<Cues>,
    reserve: Arc<Reserve>,
    leases: Arc<LeaseClock>,
    auth: Arc<AuthStore>,
}

impl RunningServer {
    /// Sets everything going.
    fn assemble(
        (config, options): (ServerConfig, ServerOptions),
        advertised: &str,
        Parts { raft, store, roster, cues, reserve, leases, auth }: Parts,
        sockets: Vec<Listener>,
    ) -> Self {
        let (set_ready, is_ready) = watch::channel(false);
        let (stop, is_stopping) = watch::channel(false);
        let bound =
            sockets.iter().filter_map(|(s, tls)| Some((s.local_addr().ok()?, tls.is_some())));
        let bound: Vec<_> = bound.collect();
        let client_addresses = bound.iter().map(|(at, _)| *at).collect();
        let host = advertised.rsplit_once(':').map_or("localhost", |(host, _)| host);
        let given = config.advertise_client_urls.iter();
        let mut client_urls: Vec<_> = given.map(|url| sockets::reachable_url(url, host)).collect();
        if client_urls.is_empty() {
            let url = |&(at, has_tls): &(_, bool)| {
                let scheme = if has_tls { "https" } else { "http" };
                format!("{scheme}://{}", sockets::reachable(at, host))
            };
            client_urls = bound.iter().map(url).collect();
        }
        roster.set_client_urls(client_urls);
        let limits = Limits {
            request_bytes_max: config.max_request_bytes,
            txn_ops_max: config.max_txn_ops,
            request_timeout: config.request_timeout(),
            election_timeout: config.election_timeout,
            read_mode: match config.lease_reads_drift_ppm {
                0 => ReadMode::ReadIndex,
                _ => ReadMode::Lease,
            },
            watch_progress_interval: options
                .watch_progress_notify_interval
                .unwrap_or(WATCH_PROGRESS_INTERVAL),
            cors: options.cors.clone(),
            hosts: options.host_whitelist.clone(),
            quota_bytes: options.quota_bytes,
            has_no_gateway: options.has_no_gateway,
            web_page: options.web_page,
            data_dir: config.data_dir.clone(),
        };
        let health = Health::new(is_stopping.clone());
        let warning = options.warning_unary_request_duration.unwrap_or(WARNING_REQUEST);
        let slow_log = SlowLog::new(warning, warning_apply(&options));
        let service = Arc::new(Service::new(
            raft,
            store,
            roster,
            limits,
            (health, slow_log),
            (cues, leases, auth),
        ));

        let mut listeners = JoinSet::new();
        for socket in sockets {
            let (service, is_stopping) = (Arc::clone(&service), is_stopping.clone());
            let manner = Manner::new(config.max_concurrent_streams, &options);
            listeners.spawn(listener::serve(socket, service, manner, is_stopping));
        }
        let card = (config.data_dir.clone(), bootstrap::card(&config, advertised));
        let told = (&options, reserve);
        let companions = tasks::start(&service, told, card, set_ready, &is_ready);
        Self { service, client_addresses, is_ready, stop, listeners, companions, config, options }
    }

    /// Waits until this server can serve: it knows a leader, and has applied what was committed
    /// when it asked. `false` when it has stopped instead.
    pub async fn ready(&self) -> bool {
        self.is_ready.clone().wait_for(|is_ready| *is_ready).await.is_ok()
    }

    /// Waits until the replication has stopped by itself, because its disk failed for example,
    /// or the store has failed, and says why. A server that has failed has to be stopped: it
    /// answers no one any more, and only a new start finds out what is on the disk.
    pub async fn failed(&self) -> ServerFault {
        tokio::select! {
            fault = self.service.raft.stopped() => ServerFault::Raft(fault),
            fatal = store_failed(&self.service.store) => ServerFault::Store(fatal),
            fatal = store_damaged(&self.service.cues) => ServerFault::Store(fatal),
            () = removed(&self.service) => ServerFault::Removed,
        }
    }

    /// Starts this server anew after a fault, if that was a damaged store: the store is moved
    /// aside, and its data is fetched from the log or from the other servers.
    ///
    /// # Errors
    ///
    /// The fault, if it was another one; or why the server does not come up again.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the server stops, or is stopped already.
    pub async fn recover(self, fault: ServerFault) -> Result<Self, RecoverError> {
        let Some(damage) = repair::damage_of(&fault) else {
            if matches!(fault, ServerFault::Removed) {
                // It may lead still, and answer whoever has asked for its removal.
                drop(self.shutdown().await);
            }
            return Err(RecoverError::Fault(fault));
        };
        self.raise_corrupt().await;
        let (config, options) = (self.config.clone(), self.options.clone());
        if let Err(error) = self.shutdown().await {
            tracing::debug!(error = with_causes(&error), "what is to be fetched anew has failed");
        }
        let data_dir = config.data_dir.clone();
        let moved = beside(move || {
            move_aside(&data_dir, &damage).map_err(|source| StartError::Damaged {
                damage,
                source: source.after(&fault, &data_dir),
            })
        });
        moved.await.map_err(RecoverError::Start)?;
        Server::start_anew(config, options, true).await.map_err(RecoverError::Start)
    }

    /// Tells the others that this server is about to fetch its store anew. If they cannot be told
    /// now, they are when it is back.
    async fn raise_corrupt(&self) {
        let service = &self.service;
        service.roster.change_own_alarms(|alarms| alarms.corrupt = true);
        let proposed = service.raft.propose(announcement(&service.roster, false));
        let patience = service.limits.election_timeout;
        if !matches!(time::timeout(patience, proposed).await, Ok(Ok(_))) {
            tracing::warn!("the others are told of the damage later");
        }
    }

    /// Where clients are listened for, with the ports that the system chose.
    #[must_use]
    pub fn client_addresses(&self) -> &[std::net::SocketAddr] {
        &self.client_addresses
    }

    /// Whether this server leads the cluster.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.service.soft_state().role == kontiki::Role::Leader
    }

    /// Ends the calls in flight, hands the leadership over if it can, and makes everything
    /// durable.
    ///
    /// # Errors
    ///
    /// When the replication or the store had failed before.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the server stops, less gracefully.
    pub async fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop.send_replace(true);
        while self.listeners.join_next().await.is_some() {}
        self.companions.shutdown().await;
        let store = Arc::clone(&self.service.store);
        store.wait_no_more();
        // It hands the leadership over by itself.
        let stopped = self.service.raft.clone().shutdown().await;
        // What is intact of the store is closed in any case: the next start is quicker then.
        let closed = beside(move || store.finish()).await;
        stopped.map_err(ShutdownError::Raft)?;
        closed.map_err(ShutdownError::Store)
    }
}

/// Why a server has stopped working by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerFault {
    /// Its replication failed.
    #[error(transparent)]
    Raft(kontiki::Fault),
    /// Its store failed: most often a disk that did not write out what it was given.
    #[error("the store has failed; check the disk and start this server anew")]
    Store(#[source] kontiki_store::Fatal),
    /// It was removed from the cluster.
    #[error(
        "this server was removed from its cluster and serves no more; its data directory is of \
         no use to any other server"
    )]
    Removed,
}

/// Why a server that has failed does not come up again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// What it failed of cannot be helped while it runs.
    #[error(transparent)]
    Fault(ServerFault),
    /// It could not be started anew.
    #[error(transparent)]
    Start(StartError),
}

/// What a server that is being stopped had suffered before.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShutdownError {
    /// Its replication had failed.
    #[error("the replication had failed")]
    Raft(#[source] kontiki::Fault),
    /// Its store cannot be written out. Nothing is lost: the log has it.
    #[error("the store cannot be written out")]
    Store(#[source] kontiki_store::Fatal),
}

/// Waits until the store has failed. Its thread writes to the disk and compacts by itself, and
/// without a write of a client nothing else would hear of its errors.
async fn store_failed(store: &Store) -> kontiki_store::Fatal {
    let mut ticks = time::interval(STORE_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if let Err(fatal) = store.check() {
            return fatal;
        }
    }
}

/// Waits until a read has met damage.
async fn store_damaged(cues: &Cues) -> kontiki_store::Fatal {
    let mut faults = cues.store_fault.subscribe();
    loop {
        if let Some(fatal) = faults.borrow_and_update().clone() {
            return fatal;
        }
        if faults.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until this server is a member no more.
async fn removed(service: &Service) {
    while !service.roster.is_removed() {
        service.cues.removed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use kontiki::{SnapshotWriter as _, StateMachine as _};
    use kontiki_store::{Bytes, PutRequest, Request};

    use super::*;

    /// Replaces `from` wherever it lies in the file.
    fn damage(path: &Path, from: &[u8]) {
        let mut content = std::fs::read(path).unwrap();
        let places: Vec<usize> =
            (0..content.len()).filter(|&at| content[at..].starts_with(from)).collect();
        assert!(!places.is_empty(), "the value is on disk");
        places.iter().for_each(|&at| content[at] ^= 1);
        std::fs::write(path, content).unwrap();
    }

    fn corrupt() -> kontiki_store::Fatal {
        kontiki_store::Fatal::Corrupt { file: "1.seg".into(), offset: 7, what: "a test".to_owned() }
    }

    /// What a read has met is served to nobody, and heard of though nothing is written.
    #[tokio::test]
    async fn damage_that_a_read_meets_ends_the_server() {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            data_dir: dir.path().join("data"),
            listen_client_urls: vec!["http://127.0.0.1:0".into()],
            listen_peer_urls: vec!["http://127.0.0.1:0".into()],
            ..ServerConfig::default()
        };
        let server = Server::start(config).await.unwrap();
        let read = server.service.noted::<()>(Err(corrupt().into()));
        assert!(read.is_err());
        let fault = time::timeout(Duration::from_secs(30), server.failed()).await.unwrap();
        assert!(repair::damage_of(&fault).is_some(), "{fault}");
        server.shutdown().await.unwrap();
    }

    /// A leader that cannot send what it has must not try for ever.
    #[test]
    fn damage_that_a_snapshot_meets_is_heard_of() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { value_cache_bytes: 0, background: false, ..StoreOptions::default() };
        let store = Arc::new(Store::open(dir.path(), options).unwrap());
        let value = Bytes::from_static(b"a value that is nowhere else");
        let put = PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() };
        store.apply(&[(1, 1, Request::Put(put))], (1, 1)).unwrap();
        store.flush().unwrap();
        let roster = Arc::new(Roster::new(&[], "t", "a", false));
        let cues = Arc::new(Cues::new(WARNING_APPLY));
        let reserve = Arc::new(Reserve::new(dir.path().to_owned(), None, None));
        let leases = Arc::new(LeaseClock::new(&store));
        let options = ServerOptions::default();
        let auth = Arc::new(AuthStore::new(&store, &options, Tokens::new(&options).unwrap()));
        let cues_too = Arc::clone(&cues);
        let mut machine = KvMachine { store, roster, cues: cues_too, reserve, leases, auth };
        damage(&dir.path().join("00000001-0000000000000001-00000000.seg"), &value);
        let snapshot = machine.snapshot().unwrap();
        assert!(snapshot.write_to(&mut Vec::new()).is_err());
        let fault = cues.store_fault.borrow().clone();
        assert!(matches!(fault, Some(kontiki_store::Fatal::Corrupt { .. })), "{fault:?}");
    }

    /// Pitfall D4: a server whose store has failed must not go on because nobody writes.
    #[tokio::test]
    async fn a_failed_store_is_heard_of_without_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { value_cache_bytes: 0, background: false, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options).unwrap();
        let value = Bytes::from_static(b"a value that is nowhere else");
        let put = PutRequest { key: "k".into(), value: value.clone(), ..PutRequest::default() };
        store.apply(&[(1, 1, Request::Put(put.clone()))], (1, 1)).unwrap();
        store.flush().unwrap();
        let well = time::timeout(Duration::from_millis(10), store_failed(&store)).await;
        assert!(well.is_err());

        damage(&dir.path().join("00000001-0000000000000001-00000000.seg"), &value);
        let put = PutRequest { prev_kv: true, ..put };
        assert!(store.apply(&[(2, 1, Request::Put(put))], (2, 1)).is_err());
        let fatal = time::timeout(Duration::from_secs(30), store_failed(&store)).await.unwrap();
        assert!(matches!(fatal, kontiki_store::Fatal::Corrupt { .. }), "{fatal}");
    }
}
